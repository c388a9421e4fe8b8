//! The engine's keys for each part of the state.
//!
//! ```text
//! 'a' ...               the applied log id and the membership, and the seal (sled_store/sealed.rs). Not the machine's
//! 'c' member (8) kind   an alarm
//! 'e' number (8)        a chunk of the places that have left their queues
//! 'f' number (8)        a lock that was released by a client other than its holder
//! 'g'                   whether authentication is on, and its revision
//! 'h' key               the client and times of a place in a queue
//! 'i' cell (4)          the same with the key, for a place of a session that this member has applied
//! 'l' lease id (8)      a lease, without its keys: those follow from the records
//! 'm'                   revision, compacted revision, cluster time
//! 'n'                   the time of day, and that of the last backup
//! 'o' name              a role
//! 'p' member id (8)     the name and client URLs of a member
//! 'q' key               the claims on a queue key, unless only the creating call has one
//! 'r' revision (12)     one record of the key history
//! 's' lease id (8)      a session
//! 't'                   the longest TTL of a lock in each recent week
//! 'u' name              a user
//! 'v' name              what a user has taken from the reserve for locks
//! 'w' lease (8) slot (4) the receipt of a numbered write
//! 'x' member id (8)     a removed member, whose id is never used again
//! ```
//!
//! Numbers are big-endian, so that keys have the order of the numbers (lease ids count as unsigned). The codec defines the
//! values.

use super::locks::Cell;
use super::receipts::Slot;
use super::{Alarm, AlarmKind};
use holdfast_base::types::{LeaseId, MemberId};

/// Reserved for the raft layer.
pub const RAFT_PREFIX: u8 = b'a';
pub const ALARM_PREFIX: u8 = b'c';
pub const PAST_PREFIX: u8 = b'e';
pub const FORCED_PREFIX: u8 = b'f';
pub const AUTH_KEY: [u8; 1] = *b"g";
pub const PLACE_PREFIX: u8 = b'h';
pub(super) const CELL_PREFIX: u8 = b'i';
pub const LEASE_PREFIX: u8 = b'l';
pub const META_KEY: [u8; 1] = *b"m";
pub(super) const NOTES_KEY: [u8; 1] = *b"n";
pub const ROLE_PREFIX: u8 = b'o';
pub const MEMBER_PREFIX: u8 = b'p';
pub const CLAIMS_PREFIX: u8 = b'q';
/// The engine packs these pairs into blocks, because new ones are only added at the end.
pub const RECORD_PREFIX: u8 = holdfast_sled_store::RECORD_PREFIX;
pub const SESSION_PREFIX: u8 = b's';
pub(super) const LONGEST_TTLS_KEY: [u8; 1] = *b"t";
pub const USER_PREFIX: u8 = b'u';
pub(super) const RESERVE_PREFIX: u8 = b'v';
pub(super) const RECEIPT_PREFIX: u8 = b'w';
pub const RETIRED_PREFIX: u8 = b'x';

/// What the pairs of a table describe. This decides how a start, a backup and a restore treat them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// The position in the log. Not part of the machine.
    Raft,
    /// Members of this cluster, their alarms, sessions and receipts, and the history of its locks. A restore drops these pairs.
    Members,
    Leases,
    /// A place in a queue. In an image, the pair's key is the prefix and the key of the place.
    Place,
    /// Users, roles, and whether authentication is on.
    Auth,
    /// Keys, revisions and other history.
    History,
}

/// The subject of the table that `key` belongs to. `None` for a table that this release does not have.
pub fn subject(key: &[u8]) -> Option<Subject> {
    const AUTH_PREFIX: u8 = AUTH_KEY[0];
    const META_PREFIX: u8 = META_KEY[0];
    match *key.first()? {
        RAFT_PREFIX => Some(Subject::Raft),
        ALARM_PREFIX | PAST_PREFIX | MEMBER_PREFIX | RESERVE_PREFIX | RETIRED_PREFIX
        | SESSION_PREFIX | RECEIPT_PREFIX => Some(Subject::Members),
        _ if key == NOTES_KEY || key == LONGEST_TTLS_KEY => Some(Subject::Members),
        LEASE_PREFIX => Some(Subject::Leases),
        CLAIMS_PREFIX | PLACE_PREFIX | CELL_PREFIX => Some(Subject::Place),
        AUTH_PREFIX if key == AUTH_KEY => Some(Subject::Auth),
        ROLE_PREFIX | USER_PREFIX => Some(Subject::Auth),
        META_PREFIX if key == META_KEY => Some(Subject::History),
        FORCED_PREFIX | RECORD_PREFIX => Some(Subject::History),
        _ => None,
    }
}

/// An alarm is stored in its key. The value says whether it is self-clearing.
pub fn alarm_key(alarm: Alarm) -> [u8; 10] {
    let mut key = [0; 10];
    key[..9].copy_from_slice(&encode_u64_key(ALARM_PREFIX, alarm.member.0));
    key[9] = match alarm.kind {
        AlarmKind::NoSpace => 1,
        AlarmKind::Corrupt => 2,
        AlarmKind::Diverged => 3,
    };
    key
}

/// The inverse of [`alarm_key`].
pub fn alarm(key: &[u8]) -> Option<Alarm> {
    let (kind, key) = key.split_last()?;
    let kind = match kind {
        1 => AlarmKind::NoSpace,
        2 => AlarmKind::Corrupt,
        3 => AlarmKind::Diverged,
        _ => return None,
    };
    Some(Alarm { member: MemberId(decode_u64_key(ALARM_PREFIX, key)?), kind })
}

pub fn lease_key(id: LeaseId) -> [u8; 9] {
    encode_u64_key(LEASE_PREFIX, id.0 as u64)
}

/// The inverse of [`lease_key`].
pub fn lease_id(key: &[u8]) -> Option<LeaseId> {
    Some(LeaseId(decode_u64_key(LEASE_PREFIX, key)? as i64))
}

pub fn session_key(lease: LeaseId) -> [u8; 9] {
    encode_u64_key(SESSION_PREFIX, lease.0 as u64)
}

/// The inverse of [`session_key`].
pub fn session_lease(key: &[u8]) -> Option<LeaseId> {
    Some(LeaseId(decode_u64_key(SESSION_PREFIX, key)? as i64))
}

pub(super) fn receipt_key(lease: LeaseId, slot: Slot) -> [u8; 13] {
    let mut key = [0; 13];
    key[..9].copy_from_slice(&encode_u64_key(RECEIPT_PREFIX, lease.0 as u64));
    key[9..].copy_from_slice(&slot.to_be_bytes());
    key
}

/// The inverse of [`receipt_key`].
pub(super) fn receipt_slot(key: &[u8]) -> Option<(LeaseId, Slot)> {
    let (key, slot) = key.split_last_chunk()?;
    Some((LeaseId(decode_u64_key(RECEIPT_PREFIX, key)? as i64), Slot::from_be_bytes(*slot)))
}

pub fn past_key(number: u64) -> [u8; 9] {
    encode_u64_key(PAST_PREFIX, number)
}

/// The inverse of [`past_key`].
pub fn past_number(key: &[u8]) -> Option<u64> {
    decode_u64_key(PAST_PREFIX, key)
}

pub fn forced_key(number: u64) -> [u8; 9] {
    encode_u64_key(FORCED_PREFIX, number)
}

/// The inverse of [`forced_key`].
pub fn forced_number(key: &[u8]) -> Option<u64> {
    decode_u64_key(FORCED_PREFIX, key)
}

pub fn place_key(queue_key: &[u8]) -> Vec<u8> {
    place_key_parts(queue_key).concat()
}

pub(super) fn place_key_parts(queue_key: &[u8]) -> [&[u8]; 2] {
    [&[PLACE_PREFIX], queue_key]
}

pub(super) fn cell_key(cell: Cell) -> [u8; 5] {
    let mut key = [CELL_PREFIX; 5];
    key[1..].copy_from_slice(&cell.get().to_be_bytes());
    key
}

/// The inverse of [`cell_key`]. No member has the memory for 2^31 places.
pub(super) fn cell(key: &[u8]) -> Option<Cell> {
    let number = u32::from_be_bytes(key.strip_prefix(&[CELL_PREFIX])?.try_into().ok()?);
    Cell::new(number).filter(|_| number < 1 << 31)
}

pub fn claims_key(queue_key: &[u8]) -> Vec<u8> {
    [&[CLAIMS_PREFIX], queue_key].concat()
}

pub fn user_key(name: &str) -> Vec<u8> {
    [&[USER_PREFIX], name.as_bytes()].concat()
}

pub fn role_key(name: &str) -> Vec<u8> {
    [&[ROLE_PREFIX], name.as_bytes()].concat()
}

/// The inverse of [`user_key`] and [`role_key`].
pub fn name(key: &[u8]) -> Option<String> {
    let (_prefix, name) = key.split_first()?;
    String::from_utf8(name.to_vec()).ok().filter(|name| !name.is_empty())
}

pub(super) fn reserve_key(user: &str) -> Vec<u8> {
    [&[RESERVE_PREFIX], user.as_bytes()].concat()
}

pub fn member_key(id: MemberId) -> [u8; 9] {
    encode_u64_key(MEMBER_PREFIX, id.0)
}

/// The inverse of [`member_key`].
pub fn member_id(key: &[u8]) -> Option<MemberId> {
    Some(MemberId(decode_u64_key(MEMBER_PREFIX, key)?))
}

pub fn retired_key(id: MemberId) -> [u8; 9] {
    encode_u64_key(RETIRED_PREFIX, id.0)
}

/// The inverse of [`retired_key`].
pub fn retired_id(key: &[u8]) -> Option<MemberId> {
    Some(MemberId(decode_u64_key(RETIRED_PREFIX, key)?))
}

fn encode_u64_key(prefix: u8, number: u64) -> [u8; 9] {
    let mut key = [prefix; 9];
    key[1..].copy_from_slice(&number.to_be_bytes());
    key
}

fn decode_u64_key(prefix: u8, key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.strip_prefix(&[prefix])?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::types::Revision;
    use holdfast_mvcc::stored::{record_key, record_revision};

    #[test]
    fn keys_of_records_have_the_order_of_their_revisions() {
        let revisions = [(1, 0), (1, 1), (2, 0), (255, u32::MAX), (256, 0), (i64::MAX, 3)];
        let keys: Vec<_> =
            revisions.iter().map(|&(main, sub)| record_key(Revision::new(main, sub))).collect();
        assert!(keys.is_sorted());
        for (key, (main, sub)) in keys.iter().zip(revisions) {
            assert_eq!(record_revision(key), Some(Revision::new(main, sub)));
        }
    }

    #[test]
    fn malformed_keys_are_not_decoded() {
        assert_eq!(lease_id(&lease_key(LeaseId(-5))), Some(LeaseId(-5)));
        assert_eq!(member_id(&member_key(MemberId(u64::MAX))), Some(MemberId(u64::MAX)));
        assert_eq!(lease_id(&member_key(MemberId(1))), None);
        assert_eq!(lease_id(b"l123"), None);
        let raised = Alarm { member: MemberId(u64::MAX), kind: AlarmKind::Corrupt };
        assert_eq!(alarm(&alarm_key(raised)), Some(raised));
        assert_eq!(alarm(b"c123456780"), None);
        assert_eq!(alarm(b"c\x01"), None);
        assert_eq!(record_revision(b"r"), None);
        assert_eq!(record_revision(b""), None);
    }
}
