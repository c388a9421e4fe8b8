//! The Huffman code of HTTP/2's header compression (RFC 7541, appendix B).

/// The number of symbols for each code length. Codes of one length are consecutive numbers, and the
/// first one follows the last shorter one.
const SYMBOLS_BY_BITS: [u32; 31] = [
    0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19,
    29, 0, 4,
];

/// The symbols with codes of up to 15 bits, in the order of their codes: all printable ASCII but the backslash.
const SHORT: &[u8] = b"012aceiost\
    \x20%-./3456789=A_bdfghlmnpru\
    :BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz\
    &*,;XZ\
    !\"()?\
    '+|\
    #>\
    \0$@[]~\
    ^}\
    <`{";

/// The end-of-string symbol, which must not occur.
const END: u32 = 256;

/// Whether `code` begins with a colon, whose code has seven bits.
pub fn begins_with_colon(code: &[u8]) -> bool {
    code.first().is_some_and(|first| first >> 1 == 0b101_1100)
}

/// Decodes `code`, with a zero byte for each symbol that is not in [`SHORT`]; `None` if the code is
/// malformed.
pub fn decode(code: &[u8]) -> Option<Vec<u8>> {
    let mut bits =
        code.iter().flat_map(|byte| (0..8).rev().map(move |bit| u32::from(byte >> bit) & 1));
    // Every symbol has 5 bits or more.
    let mut text = Vec::with_capacity(code.len() * 8 / 5);
    loop {
        // The bits read so far, the first code of that length, and the number of symbols with shorter codes.
        let (mut read, mut first, mut shorter) = (0, 0, 0);
        let mut lengths = SYMBOLS_BY_BITS.iter().enumerate().skip(1);
        let symbol = loop {
            let (length, count) = lengths.next()?;
            let Some(bit) = bits.next() else {
                // The last byte is padded with ones.
                let is_padding = length <= 8 && read == (1 << (length - 1)) - 1;
                return is_padding.then_some(text);
            };
            read = read << 1 | bit;
            if read - first < *count {
                break shorter + (read - first);
            }
            shorter += count;
            first = (first + count) << 1;
        };
        if symbol == END {
            return None;
        }
        text.push(SHORT.get(symbol as usize).copied().unwrap_or(0));
    }
}

/// Encodes `text`, which may only contain symbols in [`SHORT`].
pub fn encode(text: &str) -> Vec<u8> {
    let mut bits = Vec::new();
    for byte in text.bytes() {
        let symbol =
            SHORT.iter().position(|short| *short == byte).expect("a symbol with a short code");
        let (mut first, mut shorter) = (0, 0);
        for (length, count) in SYMBOLS_BY_BITS.iter().enumerate().skip(1) {
            if symbol as u32 - shorter < *count {
                let code = first + symbol as u32 - shorter;
                bits.extend((0..length).rev().map(|bit| (code >> bit) & 1 == 1));
                break;
            }
            shorter += count;
            first = (first + count) << 1;
        }
    }
    let byte = |bits: &[bool]| {
        (0..8).fold(0, |byte, at| byte << 1 | u8::from(*bits.get(at).unwrap_or(&true)))
    };
    bits.chunks(8).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_decoded() {
        // From RFC 7541, appendix C.
        let code = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decode(&code).as_deref(), Some(&b"www.example.com"[..]));
        let code = [
            0x9d, 0x29, 0xad, 0x17, 0x18, 0x63, 0xc7, 0x8f, 0x0b, 0x97, 0xc8, 0xe9, 0xae, 0x82,
            0xae, 0x43, 0xd3,
        ];
        assert_eq!(decode(&code).as_deref(), Some(&b"https://www.example.com"[..]));
        assert_eq!(decode(&[]).as_deref(), Some(&b""[..]));
    }

    #[test]
    fn symbols_outside_of_ascii_count_as_one() {
        // "häns.example", with two bytes for the umlaut.
        let code = [0x9f, 0xff, 0xf8, 0xff, 0xff, 0xb9, 0x52, 0x17, 0x2f, 0x91, 0xd3, 0x5d, 0x05];
        assert_eq!(decode(&code).as_deref(), Some(&b"h\0\0ns.example"[..]));
    }

    #[test]
    fn malformed_codes_are_refused() {
        // Padding of zeros, of a whole byte, and the symbol that means the end.
        for code in [&[0xf1, 0xe3, 0x00][..], &[0x1f, 0xff], &[0xff, 0xff, 0xff, 0xff]] {
            assert_eq!(decode(code), None, "{code:x?}");
        }
    }
}
