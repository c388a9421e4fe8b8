//! The keys of places in queues: `NAME/LEASE`, and `NAME/LEASE.ID` for the requests of sessions.
//!
//! NAME is the queue and may contain slashes. LEASE is the id of a lease, see [`names_lease`]. ID is decimal.

use bytes::Bytes;

use holdfast_base::mutant;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_mvcc::Record;

/// The name of the queue that `key` belongs to, if it is a place.
pub fn queue_name(key: &[u8]) -> Option<&[u8]> {
    let slash = key.iter().rposition(|byte| *byte == b'/')?;
    Some(&key[..slash])
}

/// Whether the last part of `key` is the id of `lease`, in hexadecimal or in decimal.
pub fn names_lease(key: &[u8], lease: LeaseId) -> bool {
    if lease.is_none() {
        return false;
    }
    let Some(name) = queue_name(key) else { return false };
    let id = std::str::from_utf8(&key[name.len() + 1..]).unwrap_or_default();
    if mutant::is("decimal-leases-ignored") && i64::from_str_radix(id, 16) != Ok(lease.0) {
        return false;
    }
    // Both parsers accept a leading plus sign, which no client writes.
    !id.starts_with('+')
        && (i64::from_str_radix(id, 16) == Ok(lease.0) || id.parse() == Ok(lease.0))
}

/// Whether `key` has the form of [`request_key`] for `lease`. Only a session makes such a key a place.
pub fn names_request(key: &[u8], lease: LeaseId) -> bool {
    let Some(name) = queue_name(key).filter(|_| !lease.is_none()) else { return false };
    let last = &key[name.len() + 1..];
    let Some(dot) = last.iter().position(|byte| *byte == b'.') else { return false };
    let id = &last[dot + 1..];
    LeaseId::from_hex(&last[..dot]) == Some(lease)
        && !id.is_empty()
        && id.iter().all(u8::is_ascii_digit)
}

/// Builds the key `NAME/LEASE.ID`.
pub(super) fn request_key(name: &[u8], lease: LeaseId, id: u64) -> Bytes {
    place_key(name, lease, Some(id))
}

fn place_key(name: &[u8], lease: LeaseId, id: Option<u64>) -> Bytes {
    // Written backwards by hand, because `format!` shows in the profile of a lock.
    let (mut end, mut at) = ([0; 40], 40);
    let mut prepend = |byte| {
        at -= 1;
        end[at] = byte;
    };
    if let Some(id) = id {
        digits::<10>(id).for_each(&mut prepend);
        prepend(b'.');
    }
    digits::<16>(lease.0.unsigned_abs()).for_each(&mut prepend);
    [name, if lease.0 < 0 { b"/-" } else { b"/" }, &end[at..]].concat().into()
}

/// The last digit comes first.
fn digits<const BASE: u64>(number: u64) -> impl Iterator<Item = u8> {
    let rests = std::iter::successors(Some(number), |rest| (*rest >= BASE).then_some(rest / BASE));
    rests.map(|rest| b"0123456789abcdef"[(rest % BASE) as usize])
}

/// Splits `key` into its queue name and lease id, by the rule of cluster version 0.
pub(super) fn parse_v0(key: &[u8]) -> Option<(&[u8], LeaseId)> {
    let slash = key.iter().rposition(|byte| *byte == b'/')?;
    Some((&key[..slash], LeaseId::from_hex(&key[slash + 1..])?))
}

/// Builds the queue key `NAME/LEASE`.
pub fn queue_key(name: &[u8], lease: LeaseId) -> Bytes {
    place_key(name, lease, None)
}

/// All direct and indirect children of `name`, which include the keys of the queue.
pub fn queue_range(name: &[u8]) -> KeyRange {
    KeyRange::prefix(&[name, b"/"].concat())
}

/// Whether the pair is attached to the lease that its key names, by the rule of cluster version 0. (The lease
/// of a pair exists as long as the pair does.)
pub(super) fn is_attached_v0(record: &Record) -> bool {
    parse_v0(record.key()).is_some_and(|(_, lease)| lease == record.lease())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_version_0_a_queue_has_the_direct_children_that_name_a_lease() {
        assert_eq!(parse_v0(b"jobs/4d"), Some((&b"jobs"[..], LeaseId(0x4d))));
        assert_eq!(parse_v0(b"jobs/1/4d"), Some((&b"jobs/1"[..], LeaseId(0x4d))));
        assert_eq!(parse_v0(b"/4d"), Some((&b""[..], LeaseId(0x4d))));
        assert_eq!(parse_v0(b"jobs/-4d"), Some((&b"jobs"[..], LeaseId(-0x4d))));
        for other in ["jobs", "4d", "jobs/", "jobs/4D", "jobs/04d", "jobs/0", "jobs/x"] {
            assert_eq!(parse_v0(other.as_bytes()), None, "{other}");
        }
        assert_eq!(queue_key(b"jobs", LeaseId(0x4d)), "jobs/4d");
    }

    #[test]
    fn a_key_names_a_lease_in_hexadecimal_or_decimal() {
        let id = LeaseId(3943643195090703620);
        let named = |last: &str| names_lease(format!("election/db/{last}").as_bytes(), id);
        assert!(named("3943643195090703620"));
        assert!(named(&id.to_hex()) && named(&id.to_hex().to_uppercase()));
        assert!(!named("3943643195090703621") && !named("+3943643195090703620") && !named(""));
        assert!(names_lease(b"/-4d", LeaseId(-0x4d)) && !names_lease(b"4d", LeaseId(0x4d)));
        assert!(!names_lease(b"jobs/0", LeaseId::NONE));
    }

    #[test]
    fn the_key_of_a_lease_ends_in_hexadecimal() {
        assert_eq!(queue_key(b"", LeaseId(-1)), "/-1");
        for (lease, id) in [(i64::MIN, u64::MAX), (i64::MAX, 10), (-16, 0), (15, 9)] {
            assert_eq!(
                request_key(b"a", LeaseId(lease), id),
                format!("a/{}.{id}", LeaseId(lease).to_hex())
            );
            assert_eq!(queue_key(b"a", LeaseId(lease)), format!("a/{}", LeaseId(lease).to_hex()));
        }
    }
}
