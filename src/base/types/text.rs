//! Makes text from users safe for terminals and logs.
//!
//! Names, keys and values are arbitrary bytes. Text in any script is shown as it is. Characters that move the
//! cursor, break the line or reorder it are never shown.

use std::fmt::Write as _;

/// The maximum length of a name or value in a message or a log line.
pub const MAX_SHOWN_CHARS: usize = 1_000;

/// Whether `character` is a control character, a line or paragraph separator, or a bidirectional control.
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61C}' | '\u{200E}' | '\u{200F}' | '\u{2028}'..='\u{202E}' | '\u{2066}'..='\u{2069}'
        )
}

/// Replaces each unprintable character by `?`.
pub fn printable(text: &str) -> String {
    text.replace(is_unprintable, "?")
}

/// A name or key for people, [`shortened`] to [`MAX_SHOWN_CHARS`]. Unprintable characters and bytes that are not
/// UTF-8 become escapes such as `\n` and `\xff`, so that different names look different.
pub fn escaped(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if is_unprintable(character) {
                let mut encoded = [0; 4];
                let encoded = character.encode_utf8(&mut encoded).as_bytes();
                text.extend(encoded.escape_ascii().map(char::from));
            } else {
                text.push(character);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    shortened(&text, MAX_SHOWN_CHARS)
}

/// Replaces the middle of a text of more than `max_chars` by `…`. Names often differ only at their end.
pub fn shortened(text: &str, max_chars: usize) -> String {
    let chars = text.chars().count();
    if chars <= max_chars {
        return text.to_owned();
    }
    let tail_chars = max_chars / 4;
    let head = text.chars().take(max_chars - tail_chars - 1);
    head.chain(['…']).chain(text.chars().skip(chars - tail_chars)).collect()
}

/// Serializes `value` as one line of JSON in which all unprintable characters are escaped. JSON itself requires
/// that only below U+0020.
///
/// # Panics
///
/// If `value` has a map whose keys are not strings.
pub fn json(value: &(impl serde::Serialize + ?Sized)) -> String {
    let json = serde_json::to_string(value).expect("numbers and strings are serializable");
    let mut safe = String::with_capacity(json.len());
    for character in json.chars() {
        if is_unprintable(character) {
            write!(safe, "\\u{:04x}", u32::from(character)).expect("a String takes any text");
        } else {
            safe.push(character);
        }
    }
    safe
}

/// Bytes as etcd's tools print them: `20 kB`, `1.2 MB`.
pub fn byte_size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 1_000 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64;
    let mut unit = "";
    for next in UNITS {
        if value < 1_000.0 {
            break;
        }
        value /= 1_000.0;
        unit = next;
    }
    if value < 10.0 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
}

/// A time in its largest unit of which there are at least two: `90 seconds`, `47 hours`, `3 days`.
pub fn time_span(seconds: u64) -> String {
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    match units.into_iter().find(|(length, _)| seconds >= 2 * length) {
        Some((length, unit)) => format!("{} {unit}", seconds / length),
        None if seconds == 1 => "1 second".to_owned(),
        None => format!("{seconds} seconds"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_like_in_etcds_tools() {
        let sizes = [0, 999, 1_000, 20_512, 1_234_567, 123_456_789].map(byte_size);
        assert_eq!(sizes, ["0 B", "999 B", "1.0 kB", "21 kB", "1.2 MB", "123 MB"]);
    }

    const HOSTILE: &str = "a\n\x1b\x7f\u{9B}\u{2028}\u{202E}\u{2066}b";

    #[test]
    fn text_in_any_script_is_shown_as_it_is() {
        for text in ["größe", "鍵/1", "می\u{200C}خواهم", "it's \"a\\b\""] {
            assert_eq!((printable(text), escaped(text.as_bytes())), (text.into(), text.into()));
        }
    }

    #[test]
    fn unprintable_characters_are_replaced_or_escaped() {
        assert_eq!(printable(HOSTILE), "a???????b");
        assert_eq!(
            escaped(b"a\n\x1b\xc2\x9b\xfc\xe2\x80\xaeb"),
            r"a\n\x1b\xc2\x9b\xfc\xe2\x80\xaeb"
        );
        let json = json(HOSTILE);
        assert!(json.bytes().all(|byte| byte.is_ascii_graphic()), "{json}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), HOSTILE);
    }

    #[test]
    fn a_long_text_keeps_its_beginning_and_its_end() {
        assert_eq!(shortened("äbcdefgh", 8), "äbcdefgh");
        assert_eq!(shortened("äbcdefghï", 8), "äbcde…hï");
        assert_eq!(escaped(&[0xff; 1_000]).chars().count(), MAX_SHOWN_CHARS);
    }
}
