//! Lets HTTP/2 clients send any `:authority`.
//!
//! gRPC's C core with several endpoints sends `A:2379,B:2379`, etcd's Go client 3.5.0 `#initially=[...]`,
//! others a path, a URL or an empty text. The HTTP/2 library resets a call whose `:authority` is not the host
//! and port of a URL, before any code of ours sees it. No service looks at the value, so a value that the library
//! refuses is replaced in the header block.
//!
//! Invariants:
//!
//! - A field that enters the HPACK dynamic table (RFC 7541) still enters it, in the same order, and
//!   takes no more space there than in the client's table. So every entry that the client refers to
//!   later exists, with the replaced value.
//! - Fields that cannot be parsed pass unchanged. The library validates them.

use std::borrow::Cow;
use std::ops::Range;

use http::uri;

use super::huffman;

/// The index of the newest field in HPACK's dynamic table. Smaller indexes belong to the static table.
pub const NEWEST: usize = 62;
/// The static table index of an empty `from` header. Services ignore it, so it serves as filler.
pub const FROM: u8 = 37;

// The prefixes of field representations, in descending order. Lower first bytes start literals that
// do not enter the table.
pub const INDEXED: u8 = 0x80;
pub const INSERTED: u8 = 0x40;
const TABLE_SIZE: u8 = 0x20;

/// Indexed fields of one byte, except for the empty `:authority`.
const ONE_BYTE: Range<u8> = 0x82..0xff;

/// What the filter tracks of the dynamic table.
#[derive(Default)]
pub struct Table {
    /// The index of an empty `:authority` in the client's table. The library's table has a `from` at that index.
    empty_authority: Option<usize>,
}

impl Table {
    /// Replaces the `:authority` in `block`.
    pub fn process(&mut self, block: &mut [u8]) {
        if self.scan(block).is_none() {
            // Unparsed fields may have entered the table and shifted the index.
            self.empty_authority = None;
        }
    }

    /// `None` for a block that cannot be read to its end.
    fn scan(&mut self, block: &mut [u8]) -> Option<()> {
        let mut is_found = false;
        let mut at = 0;
        while at < block.len() {
            // Fast path: after a few calls, nearly all fields are one-byte indexes, which need no rewriting.
            if ONE_BYTE.contains(&block[at]) && self.empty_authority.is_none() {
                at += 1;
                continue;
            }
            let field = Field::read(block, at)?;
            let is_authority = field.name == Name::Authority
                || field.index.is_some_and(|index| Some(index) == self.empty_authority);
            // A second `:authority` is malformed, whatever its value.
            if is_authority && !std::mem::replace(&mut is_found, true) {
                let length = field.end - at;
                if let Some(value) = field.value.as_ref().filter(|value| !value.bytes.is_empty()) {
                    replace(block, value);
                } else if field.is_inserted {
                    if replace_empty_authority(block, at..field.end) {
                        // The filler is the next field to be inserted, which increments this index to `NEWEST`
                        // below.
                        self.empty_authority = Some(NEWEST - 1);
                        continue;
                    }
                } else {
                    block[at..].rotate_left(length);
                    let end = block.len();
                    block[end - length..].fill(INDEXED | FROM);
                    continue;
                }
            }
            match &mut self.empty_authority {
                Some(index) => *index += usize::from(field.is_inserted),
                None if is_found => return Some(()),
                None => {}
            }
            at = field.end;
        }
        Some(())
    }
}

/// Replaces an empty `:authority` that enters the dynamic table with an empty `from`. Pseudo-headers must come
/// first, so the `from` moves behind the static-table fields that follow. It never moves past a field that enters
/// or refers to the dynamic table, because that would change the indexes.
///
/// Returns false, and changes nothing, if another pseudo-header field enters the table next.
fn replace_empty_authority(block: &mut [u8], authority: Range<usize>) -> bool {
    let mut behind = authority.end;
    while let Some(field) = Field::read(block, behind) {
        match field.name {
            Name::Pseudo if field.is_inserted => return false,
            Name::Dynamic => break,
            _ if field.is_inserted => break,
            _ => behind = field.end,
        }
    }
    block[authority.start..behind].rotate_left(authority.len());
    let place = &mut block[behind - authority.len()..behind];
    place.fill(INDEXED | FROM);
    place[..2].copy_from_slice(&[INSERTED | FROM, 0]);
    true
}

/// Replaces the value of an `:authority` if the library would refuse it.
fn replace(block: &mut [u8], value: &StringLiteral) {
    let is_valid = |text: &[u8]| uri::Authority::try_from(text).is_ok();
    let bytes = &mut block[value.bytes.clone()];
    if value.is_huffman {
        // Store the decoded text, truncated to the encoded length, so that the table entry does not grow. Clients
        // use Huffman coding only where it shortens the text.
        let text = huffman::decode(bytes);
        let Some(text) = text.filter(|text| !is_valid(text) && text.len() >= bytes.len()) else {
            return;
        };
        bytes.copy_from_slice(&text[..bytes.len()]);
        block[value.start] &= !HUFFMAN;
    } else if is_valid(bytes) {
        return;
    }
    for byte in &mut block[value.bytes.clone()] {
        if !byte.is_ascii_alphanumeric() && *byte != b'.' {
            *byte = b'-';
        }
    }
}

/// One field of a header block, or a dynamic table size update.
pub struct Field {
    pub end: usize,
    name: Name,
    /// The table index of an indexed field.
    index: Option<usize>,
    pub value: Option<StringLiteral>,
    /// Whether it enters the dynamic table.
    pub is_inserted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Name {
    Authority,
    /// Another pseudo-header field.
    Pseudo,
    Other,
    /// A name from the dynamic table. It is not `:authority`, which clients take from the static
    /// one.
    Dynamic,
}

impl Field {
    /// Parses the field at offset `at`. `None` if it is malformed or incomplete.
    pub fn read(block: &[u8], at: usize) -> Option<Field> {
        Field::begin(block, at).filter(|field| field.end <= block.len())
    }

    /// As [`Field::read`], but the value may continue behind the end of `block`.
    pub fn begin(block: &[u8], mut at: usize) -> Option<Field> {
        let first = *block.get(at)?;
        if first >= INDEXED {
            let index = number(block, &mut at, 7)?;
            let name = Name::at(index);
            return Some(Field {
                end: at,
                name,
                index: Some(index),
                value: None,
                is_inserted: false,
            });
        }
        if (TABLE_SIZE..INSERTED).contains(&first) {
            number(block, &mut at, 5)?;
            let name = Name::Other;
            return Some(Field { end: at, name, index: None, value: None, is_inserted: false });
        }
        let is_inserted = first >= INSERTED;
        let name = match number(block, &mut at, if is_inserted { 6 } else { 4 })? {
            0 => Name::from_literal(block, &StringLiteral::read(block, &mut at)?),
            index => Name::at(index),
        };
        let value = Some(StringLiteral::begin(block, &mut at)?);
        Some(Field { end: at, name, index: None, value, is_inserted })
    }
}

impl Name {
    fn at(index: usize) -> Name {
        match index {
            1 => Name::Authority,
            2..=14 => Name::Pseudo,
            NEWEST.. => Name::Dynamic,
            _ => Name::Other,
        }
    }

    fn from_literal(block: &[u8], text: &StringLiteral) -> Name {
        if text.bytes.len() > MAX_PSEUDO_NAME_BYTES
            || text.is_huffman && !huffman::begins_with_colon(&block[text.bytes.clone()])
        {
            return Name::Other;
        }
        match &text.plain(block)[..] {
            b":authority" => Name::Authority,
            [b':', ..] => Name::Pseudo,
            _ => Name::Other,
        }
    }
}

/// Longer names are not decoded.
const MAX_PSEUDO_NAME_BYTES: usize = 16;

/// Set in the first byte of a Huffman-coded string.
pub const HUFFMAN: u8 = 0x80;

/// The position of a string literal in a block.
pub struct StringLiteral {
    /// The offset of its length prefix.
    pub start: usize,
    pub bytes: Range<usize>,
    pub is_huffman: bool,
}

impl StringLiteral {
    /// The decoded string, or the raw bytes if decoding fails.
    pub fn plain<'a>(&self, block: &'a [u8]) -> Cow<'a, [u8]> {
        let bytes = &block[self.bytes.clone()];
        let plain = if self.is_huffman { huffman::decode(bytes) } else { None };
        plain.map_or(Cow::Borrowed(bytes), Cow::Owned)
    }

    pub fn read(block: &[u8], at: &mut usize) -> Option<StringLiteral> {
        StringLiteral::begin(block, at).filter(|string| string.bytes.end <= block.len())
    }

    /// As [`StringLiteral::read`], but the string may continue behind the end of `block`.
    fn begin(block: &[u8], at: &mut usize) -> Option<StringLiteral> {
        let start = *at;
        let length = number(block, at, 7)?;
        let bytes = *at..*at + length;
        *at = bytes.end;
        Some(StringLiteral { start, bytes, is_huffman: block[start] & HUFFMAN != 0 })
    }
}

/// Reads an HPACK integer whose prefix is the low `bits` of the byte at `at`.
fn number(block: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let mut next = || {
        let byte = usize::from(*block.get(*at)?);
        *at += 1;
        Some(byte)
    };
    let max = (1 << bits) - 1;
    let mut number = next()? & max;
    if number < max {
        return Some(number);
    }
    // Larger numbers cannot be valid in a frame.
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}
