//! Ranges of keys in requests.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A contiguous set of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyRange {
    /// Exactly this key.
    One(Bytes),
    /// The keys `start <= key < end`; none when `end <= start`.
    Span { start: Bytes, end: Bytes },
    /// All keys `>= start`.
    From(Bytes),
}

impl KeyRange {
    /// Decodes etcd's wire format: an empty `range_end` means one key, a single zero byte means all keys from
    /// `key`, and any other value is the end of a half-open range.
    pub fn from_wire(key: Bytes, range_end: Bytes) -> KeyRange {
        match range_end.as_ref() {
            [] => KeyRange::One(key),
            [0] => KeyRange::From(key),
            _ => KeyRange::Span { start: key, end: range_end },
        }
    }

    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: &[u8]) -> KeyRange {
        let start = Bytes::copy_from_slice(prefix);
        match prefix.iter().rposition(|byte| *byte != 0xff) {
            Some(last) => {
                let mut end = prefix[..=last].to_vec();
                end[last] += 1;
                KeyRange::Span { start, end: end.into() }
            }
            None => KeyRange::From(start),
        }
    }

    /// The smallest key that can be in the range.
    pub fn start(&self) -> &Bytes {
        match self {
            KeyRange::One(key) => key,
            KeyRange::Span { start, .. } | KeyRange::From(start) => start,
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::One(one) => one == key,
            KeyRange::Span { start, end } => start <= key && key < end.as_ref(),
            KeyRange::From(start) => start <= key,
        }
    }

    /// Whether the range ends before `key`, which must not be before its start.
    pub fn ends_before(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::One(one) => key > one.as_ref(),
            KeyRange::Span { end, .. } => key >= end.as_ref(),
            KeyRange::From(_) => false,
        }
    }

    /// Whether the range cannot contain any key.
    pub fn is_empty(&self) -> bool {
        matches!(self, KeyRange::Span { start, end } if end <= start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_ranges_have_etcds_meaning() {
        let range = |key: &'static [u8], end: &'static [u8]| {
            KeyRange::from_wire(Bytes::from_static(key), Bytes::from_static(end))
        };
        assert!(range(b"a", b"").contains(b"a"));
        assert!(!range(b"a", b"").contains(b"aa"));
        assert!(range(b"a", b"\0").contains(b"zzz"));
        assert!(!range(b"b", b"\0").contains(b"a"));
        assert!(range(b"a", b"c").contains(b"b"));
        assert!(!range(b"a", b"c").contains(b"c"));
        assert!(range(b"c", b"a").is_empty());
        assert!(range(b"\0", b"\0").contains(b"\0"));
    }

    #[test]
    fn a_prefix_ends_at_its_last_incrementable_byte() {
        assert!(KeyRange::prefix(b"a\xff").contains(b"a\xff\xff\xff"));
        assert!(!KeyRange::prefix(b"a\xff").contains(b"b"));
        assert_eq!(KeyRange::prefix(b"\xff\xff"), KeyRange::From(Bytes::from_static(b"\xff\xff")));
        assert!(KeyRange::prefix(b"").contains(b""));
    }
}
