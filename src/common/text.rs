//! Turns the bytes of a file into text. Files are in UTF-8, and no other encoding is guessed.

/// The text of a file, without a leading byte order mark. Its line breaks stay as they are.
///
/// # Errors
///
/// The cause and its remedy, to follow the file's name. It quotes nothing, because the file may be secret.
pub fn decode(bytes: &[u8]) -> Result<&str, String> {
    let refusal = |offset: usize| {
        let line = 1 + bytes[..offset].iter().filter(|byte| **byte == b'\n').count();
        format!("line {line} is not in UTF-8; save the file in UTF-8")
    };
    let text = str::from_utf8(bytes).map_err(|error| refusal(error.valid_up_to()))?;
    // UTF-16 without a byte order mark is often valid UTF-8 with NULs, and would silently become another text.
    if let Some(offset) = text.find('\0') {
        return Err(refusal(offset));
    }
    Ok(text.strip_prefix('\u{FEFF}').unwrap_or(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_byte_order_mark_is_dropped() {
        for file in ["sé\r\ncret\n", "\u{FEFF}sé\r\ncret\n"] {
            assert_eq!(decode(file.as_bytes()), Ok("sé\r\ncret\n"));
        }
    }

    #[test]
    fn other_encodings_are_refused_with_their_line() {
        for (file, line) in
            [(&b"a\ncaf\xE9\n"[..], 2), (b"\xFF\xFEa\0", 1), (b"a\0\n\0", 1), (b"\0a\0\n", 1)]
        {
            let expected = format!("line {line} is not in UTF-8; save the file in UTF-8");
            assert_eq!(decode(file), Err(expected));
        }
    }
}
