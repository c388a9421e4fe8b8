//! Blocks store many records of the history under one key of the engine.
//!
//! Each pair costs an engine about 100 bytes and a microsecond, and the engine rounds its leaves up to fixed
//! slot sizes. Records of the history are written in ascending order and never change, so they are stored in
//! blocks of about [`BLOCK_BYTES`]:
//!
//! ```text
//! 'z' first revision (12)   format byte 1, then for each record
//!                             main revision, as a delta from the first
//!                             sub revision
//!                             length of the value
//!                             the value
//! 'y' first revision (12)   format byte 1, then for each record removed from that block
//!                             main revision, as a delta from the first
//!                             sub revision
//! ```
//!
//! Numbers are LEB128. A block keeps its key even after its first record was removed. This module encodes and
//! decodes blocks; `packed.rs` decides which blocks exist.

use prost::encoding::{decode_varint, encode_varint};

use std::collections::BTreeSet;
use std::io;

use holdfast_base::types::Revision;

/// The key prefix of blocks. It sorts after all others, because an engine fills its leaves best with ascending
/// keys.
pub const BLOCK_PREFIX: u8 = b'z';
/// The key prefix of the lists of removed records.
pub const REMOVED_PREFIX: u8 = b'y';

/// The size limit of a block that has more than one record. Such a block nearly fills five pieces of the engine
/// (`pieces.rs`).
pub const BLOCK_BYTES: usize = 8_680;

const FORMAT: u8 = 1;

/// The varints before a value: up to ten bytes for the main revision, and five each for the sub revision and
/// the length.
const MAX_HEADER_BYTES: usize = 20;

pub fn block_key(first: Revision) -> [u8; 13] {
    key(BLOCK_PREFIX, first)
}

pub fn removed_key(first: Revision) -> [u8; 13] {
    key(REMOVED_PREFIX, first)
}

/// Returns the revision in a key of either kind.
pub fn first_revision(key: &[u8]) -> io::Result<Revision> {
    let revision = key.get(1..).and_then(Revision::from_bytes);
    revision.ok_or_else(|| damaged(key, "it does not contain a revision"))
}

pub fn key(prefix: u8, first: Revision) -> [u8; 13] {
    let mut key = [prefix; 13];
    key[1..].copy_from_slice(&first.to_bytes());
    key
}

/// A block that is being filled.
#[derive(Debug, Clone)]
pub struct Block {
    first: Revision,
    records: u32,
    bytes: Vec<u8>,
}

impl Block {
    pub fn new(first: Revision) -> Block {
        let mut bytes = Vec::with_capacity(BLOCK_BYTES);
        bytes.push(FORMAT);
        Block { first, records: 0, bytes }
    }

    /// Continues a stored block that has `records` records.
    pub fn resume(first: Revision, records: u32, bytes: Vec<u8>) -> Block {
        Block { first, records, bytes }
    }

    pub fn first(&self) -> Revision {
        self.first
    }

    pub fn records(&self) -> u32 {
        self.records
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Large records can leave half of the buffer unused, and one batch may hold very many blocks. Those are copied.
    pub fn into_bytes(self) -> Vec<u8> {
        if self.bytes.len() < self.bytes.capacity() / 8 * 7 {
            self.bytes().to_vec()
        } else {
            self.bytes
        }
    }

    /// Whether the block has room for a value of this length.
    pub fn has_capacity(&self, value_bytes: usize) -> bool {
        self.records == 0 || self.bytes.len() + MAX_HEADER_BYTES + value_bytes <= BLOCK_BYTES
    }

    /// Appends a record. It must be later than all others in the block.
    pub fn push(&mut self, revision: Revision, value: &[u8]) {
        put_revision(&mut self.bytes, self.first, revision);
        encode_varint(value.len() as u64, &mut self.bytes);
        self.bytes.extend_from_slice(value);
        self.records += 1;
    }
}

/// Calls `visit` with each record of a stored block, in order, until it returns false. Returns true if all
/// records were visited.
///
/// # Errors
///
/// `InvalidData` for bytes that [`Block`] does not produce.
pub fn read(
    first: Revision,
    bytes: &[u8],
    mut visit: impl FnMut(Revision, &[u8]) -> bool,
) -> io::Result<bool> {
    let damaged = |what: &str| damaged(&block_key(first), what);
    let mut rest =
        bytes.strip_prefix(&[FORMAT]).ok_or_else(|| damaged("its format is not known"))?;
    while !rest.is_empty() {
        let revision = take_revision(&mut rest, first);
        let length = decode_varint(&mut rest).ok().and_then(|length| usize::try_from(length).ok());
        let value = length.and_then(|length| rest.split_at_checked(length));
        let (Some(revision), Some((value, tail))) = (revision, value) else {
            return Err(damaged("a record cannot be decoded"));
        };
        rest = tail;
        if !visit(revision, value) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Encodes the list of records that were removed from a block.
pub fn encode_removed(first: Revision, removed: &BTreeSet<Revision>) -> Vec<u8> {
    let mut bytes = vec![FORMAT];
    removed.iter().for_each(|revision| put_revision(&mut bytes, first, *revision));
    bytes
}

/// The inverse of [`encode_removed`].
pub fn decode_removed(first: Revision, bytes: &[u8]) -> io::Result<BTreeSet<Revision>> {
    let damaged = |what: &str| damaged(&removed_key(first), what);
    let mut rest =
        bytes.strip_prefix(&[FORMAT]).ok_or_else(|| damaged("its format is not known"))?;
    let mut removed = BTreeSet::new();
    while !rest.is_empty() {
        let revision = take_revision(&mut rest, first);
        removed.insert(revision.ok_or_else(|| damaged("a revision cannot be decoded"))?);
    }
    Ok(removed)
}

fn damaged(key: &[u8], what: &str) -> io::Error {
    let text = format!("block at {}: {what}", key.escape_ascii());
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn put_revision(bytes: &mut Vec<u8>, first: Revision, revision: Revision) {
    encode_varint(revision.main.wrapping_sub(first.main) as u64, bytes);
    encode_varint(u64::from(revision.sub), bytes);
}

fn take_revision(bytes: &mut &[u8], first: Revision) -> Option<Revision> {
    let main = i64::try_from(decode_varint(bytes).ok()?).ok()?;
    let sub = u32::try_from(decode_varint(bytes).ok()?).ok()?;
    Some(Revision::new(first.main.checked_add(main)?, sub))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn records(first: Revision, bytes: &[u8]) -> io::Result<Vec<(Revision, Vec<u8>)>> {
        let mut found = Vec::new();
        read(first, bytes, |revision, value| {
            found.push((revision, value.to_vec()));
            true
        })?;
        Ok(found)
    }

    #[test]
    fn a_block_round_trips() {
        let first = Revision::new(i64::MAX / 2, 3);
        let mut block = Block::new(first);
        let all = [
            (first, vec![]),
            (Revision::new(first.main, u32::MAX), vec![7; 300]),
            (Revision::new(first.main + 1_000_000, 0), b"value".to_vec()),
        ];
        all.iter().for_each(|(revision, value)| block.push(*revision, value));
        assert_eq!(block.records(), 3);
        assert_eq!(records(first, block.bytes()).unwrap(), all);
    }

    #[test]
    fn a_block_has_room_up_to_its_bound_and_for_one_record_of_any_size() {
        let mut block = Block::new(Revision::new(2, 0));
        assert!(block.has_capacity(1 << 20));
        let mut main = 2;
        while block.has_capacity(256) {
            block.push(Revision::new(main, 0), &[1; 256]);
            main += 1;
        }
        assert!((BLOCK_BYTES - 300..=BLOCK_BYTES).contains(&block.bytes().len()));
    }

    #[test]
    fn damaged_bytes_are_refused_without_a_panic() {
        let mut random = StdRng::seed_from_u64(5);
        let first = Revision::new(9, 0);
        let mut block = Block::new(first);
        (9..40).for_each(|main| block.push(Revision::new(main, 1), &[3; 9]));
        let removed = (9..40).map(|main| Revision::new(main, 1)).collect();
        for _ in 0..20_000 {
            for original in [block.bytes(), &encode_removed(first, &removed)] {
                let mut bytes = original.to_vec();
                for _ in 0..random.random_range(0..3) {
                    let at = random.random_range(0..bytes.len());
                    bytes[at] = random.random();
                }
                bytes.truncate(random.random_range(0..=bytes.len()));
                let _ = records(first, &bytes);
                let _ = decode_removed(first, &bytes);
            }
        }
        assert!(records(first, &[2]).unwrap_err().to_string().contains("format"));
        assert!(records(first, &[]).is_err());
    }

    #[test]
    fn the_format_is_stable() {
        let first = Revision::new(300, 0);
        let mut block = Block::new(first);
        block.push(first, b"one");
        block.push(Revision::new(300, 200), b"");
        block.push(Revision::new(445, 1), b"two");
        assert_eq!(block.bytes(), b"\x01\0\0\x03one\0\xc8\x01\0\x91\x01\x01\x03two");
        let removed = BTreeSet::from([first, Revision::new(445, 1)]);
        assert_eq!(encode_removed(first, &removed), b"\x01\0\0\x91\x01\x01");
        assert_eq!(block_key(first), *b"z\0\0\0\0\0\0\x01\x2c\0\0\0\0");
        assert_eq!(removed_key(first), *b"y\0\0\0\0\0\0\x01\x2c\0\0\0\0");
    }

    #[test]
    fn removed_revisions_round_trip() {
        let first = Revision::new(5, 1);
        let removed = BTreeSet::from([first, Revision::new(5, 2), Revision::new(900, 0)]);
        assert_eq!(decode_removed(first, &encode_removed(first, &removed)).unwrap(), removed);
    }
}
