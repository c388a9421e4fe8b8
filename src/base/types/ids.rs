//! Ids of leases, members and clusters.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The id of a lease. Any non-zero `i64` may name one; zero means "no lease".
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct LeaseId(pub i64);

impl LeaseId {
    /// No lease.
    pub const NONE: LeaseId = LeaseId(0);

    pub fn is_none(self) -> bool {
        self.0 == 0
    }

    /// The lease id at the end of a lock or election key: lower-case hexadecimal without padding, with a minus
    /// sign for a negative id.
    pub fn to_hex(self) -> String {
        if self.0 < 0 { format!("-{:x}", self.0.unsigned_abs()) } else { format!("{:x}", self.0) }
    }

    /// The inverse of [`LeaseId::to_hex`]. `None` for anything that `to_hex` does not print:
    /// padding, upper case, a plus sign, zero, or a value outside `i64`.
    pub fn from_hex(text: &[u8]) -> Option<LeaseId> {
        let digits = text.strip_prefix(b"-").unwrap_or(text);
        let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if digits.starts_with(b"0") || !digits.iter().all(is_digit) {
            return None;
        }
        i64::from_str_radix(str::from_utf8(text).ok()?, 16).ok().map(LeaseId)
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_hex())
    }
}

/// The id of a member, never zero for a member that exists.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// The id of a cluster, derived from its first members and its token.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A number that identifies a cluster, assigned at its first election and never zero: the Unix time in seconds
/// in the upper half, a random number in the lower half. Clusters that started with the same flags have the
/// same [`ClusterId`] but different incarnations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// The incarnation of a cluster whose first election is at `unix_ms`.
    pub fn new(unix_ms: u64, random: u64) -> Incarnation {
        Incarnation(((unix_ms / 1000) << 32) | (random >> 32).max(1))
    }

    pub fn unix_seconds(self) -> u64 {
        self.0 >> 32
    }

    /// The inverse of its display format. `None` for anything else, and for zero.
    pub fn from_hex(text: &str) -> Option<Incarnation> {
        u64::from_str_radix(text, 16).ok().filter(|number| *number != 0).map(Incarnation)
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::LeaseId;

    #[test]
    fn a_lease_id_round_trips_through_hexadecimal() {
        for id in [1, 0x4d, -0x4d, i64::MAX, i64::MIN, 7587891234567890123] {
            let text = LeaseId(id).to_hex();
            assert_eq!(LeaseId::from_hex(text.as_bytes()), Some(LeaseId(id)), "{text}");
        }
        assert_eq!(LeaseId(-0x4d).to_hex(), "-4d");
    }

    #[test]
    fn only_the_canonical_form_names_a_lease() {
        for text in
            ["", "-", "0", "00", "01", "4D", "+4d", "4g", "ffffffffffffffff", "1ffffffffffffffff"]
        {
            assert_eq!(LeaseId::from_hex(text.as_bytes()), None, "{text}");
        }
    }
}
