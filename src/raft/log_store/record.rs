//! The format of one record.
//!
//! ```text
//! 0   crc32 of the position (segment, offset) and of everything below
//! 4   length of the payload
//! 8   synced: the offset up to which this segment was durable when the record was written
//! 12  kind, and three zero bytes
//! 16  payload
//! ```
//!
//! Numbers are little-endian. The payload of an entry is its term, index and form (blank, normal or
//! membership), followed by the proposed bytes. Other payloads are bincode. The checksum covers the record's
//! position, so that a copy of it elsewhere (for example, in a client's backup of the log) is not a valid
//! record.
//!
//! `synced` distinguishes a torn write from damage. Between two syncs a disk may write pages in any order, so
//! an intact record after a bad one proves nothing by itself. But if its `synced` offset lies beyond the bad
//! record, then that record had been synced and was damaged afterwards.
//!
//! If the last batch is damaged and nothing after it has reached the disk, the damage looks like a torn
//! write. For an entry this loses one copy of a quorum. For a vote, one lost copy is enough for two leaders
//! in a term. So a vote is followed by a seal and a second sync before it is confirmed. Doing this for every
//! batch would double the time of a write.

use std::io;

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use bytes::Bytes;
use openraft::EntryPayload;
use openraft::alias::CommittedLeaderIdOf;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::contents::LogMeta;
use crate::types::{LogEntry, LogId, Payload, Raft, Vote};
use crate::wire;
use holdfast_base::mutant;

pub const HEADER_BYTES: usize = 16;

/// The maximum length of a record. The limit on requests keeps proposals far below it.
pub const MAX_RECORD_BYTES: usize = 256 << 20;

const ENTRY_HEAD_BYTES: usize = 17;

/// Limits the memory that decoding may allocate if an invalid payload has a valid checksum.
type Format = Configuration<LittleEndian, Fixint, Limit<{ 64 << 20 }>>;
const FORMAT: Format = bincode::config::legacy().with_limit();

/// The records of a log.
#[derive(Debug, Clone, PartialEq)]
pub enum Record {
    Entry(LogEntry),
    Vote(Vote),
    Committed(Option<LogId>),
    /// Removes the entries after this one, or all.
    Truncate(Option<LogId>),
    /// Removes the entries up to this one.
    Purge(LogId),
    /// The first record of every segment.
    Checkpoint(Checkpoint),
    /// Marks that all records before it are durable.
    Seal,
}

/// The combined effect of all earlier segments, so that they can be removed.
#[derive(Debug, Clone, PartialEq)]
pub struct Checkpoint {
    pub meta: LogMeta,
    /// The end of the records in the previous segment. Zero in the first segment.
    pub previous_end: u64,
}

/// The payload of a checkpoint.
#[derive(Serialize, Deserialize)]
struct StoredCheckpoint {
    vote: Option<wire::Vote>,
    committed: Option<wire::LogId>,
    purged: Option<wire::LogId>,
    last: Option<wire::LogId>,
    previous_end: u64,
}

impl From<&Checkpoint> for StoredCheckpoint {
    fn from(checkpoint: &Checkpoint) -> StoredCheckpoint {
        let Checkpoint { meta, previous_end } = checkpoint;
        StoredCheckpoint {
            vote: meta.vote.map(Into::into),
            committed: meta.committed.map(Into::into),
            purged: meta.purged.map(Into::into),
            last: meta.last.map(Into::into),
            previous_end: *previous_end,
        }
    }
}

impl From<StoredCheckpoint> for Checkpoint {
    fn from(stored: StoredCheckpoint) -> Checkpoint {
        let meta = LogMeta {
            vote: stored.vote.map(Into::into),
            committed: stored.committed.map(Into::into),
            purged: stored.purged.map(Into::into),
            last: stored.last.map(Into::into),
        };
        Checkpoint { meta, previous_end: stored.previous_end }
    }
}

/// The position of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordPosition {
    pub segment: u64,
    pub offset: u32,
}

impl RecordPosition {
    /// The checksum of the position, which is the initial value for the record's checksum.
    pub fn checksum(self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.segment.to_le_bytes());
        hasher.update(&self.offset.to_le_bytes());
        hasher.finalize()
    }
}

/// A parsed record header. Its checksum is not verified yet, so it may be arbitrary data.
#[derive(Debug, Clone, Copy)]
pub struct RecordHeader {
    pub checksum: u32,
    /// The length of the payload.
    pub length: usize,
    pub synced: u32,
    /// A [`Kind`], or a kind that a later release has added.
    kind: u8,
}

impl RecordHeader {
    /// `None` if no record starts here.
    pub fn parse(bytes: &[u8]) -> Option<RecordHeader> {
        let header = bytes.get(..HEADER_BYTES)?;
        // Kind zero means the end of the records.
        let kind = Some(header[12]).filter(|kind| *kind != 0)?;
        let number = |at: usize| {
            u32::from_le_bytes(header[at..at + 4].try_into().expect("a slice of four bytes"))
        };
        let (checksum, length, synced) = (number(0), number(4) as usize, number(8));
        let is_header = header[13..] == [0; 3] && length <= MAX_RECORD_BYTES;
        is_header.then_some(RecordHeader { checksum, length, synced, kind })
    }

    /// The offset within the record of the first byte that the checksum covers.
    pub fn checksum_start(self) -> usize {
        size_of_val(&self.checksum)
    }
}

/// A record ready to be written, in two parts, so that the bytes of a proposal are copied only once.
#[derive(Debug)]
pub struct EncodedRecord<'a> {
    kind: Kind,
    head: Vec<u8>,
    tail: &'a [u8],
}

/// A record with a valid checksum.
#[derive(Debug, Clone, Copy)]
pub struct Frame<'a> {
    /// A [`Kind`], or a kind that a later release has added.
    kind: u8,
    pub synced: u32,
    payload: &'a [u8],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Entry = 1,
    Vote = 2,
    Committed = 3,
    Truncate = 4,
    Purge = 5,
    Checkpoint = 6,
    Seal = 7,
}

impl Kind {
    const ALL: [Kind; 7] = [
        Kind::Entry,
        Kind::Vote,
        Kind::Committed,
        Kind::Truncate,
        Kind::Purge,
        Kind::Checkpoint,
        Kind::Seal,
    ];

    fn from_byte(byte: u8) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }
}

const FORM_BLANK: u8 = 0;
const FORM_NORMAL: u8 = 1;
const FORM_MEMBERSHIP: u8 = 2;

impl<'a> EncodedRecord<'a> {
    pub fn entry(entry: &'a LogEntry) -> io::Result<EncodedRecord<'a>> {
        let (form, membership, tail): (u8, Vec<u8>, &[u8]) = match &entry.payload {
            EntryPayload::Blank => (FORM_BLANK, Vec::new(), &[]),
            EntryPayload::Normal(Payload(bytes)) => (FORM_NORMAL, Vec::new(), bytes),
            EntryPayload::Membership(membership) => {
                (FORM_MEMBERSHIP, to_bytes(&wire::Membership::from(membership))?, &[])
            }
        };
        let mut head = Vec::with_capacity(ENTRY_HEAD_BYTES + membership.len());
        head.extend_from_slice(&entry.log_id.leader_id.term.to_le_bytes());
        head.extend_from_slice(&entry.log_id.index.to_le_bytes());
        head.push(form);
        head.extend_from_slice(&membership);
        Ok(EncodedRecord { kind: Kind::Entry, head, tail })
    }

    pub fn vote(vote: &Vote) -> io::Result<EncodedRecord<'static>> {
        EncodedRecord::small(Kind::Vote, &wire::Vote::from(*vote))
    }

    pub fn committed(committed: &Option<LogId>) -> io::Result<EncodedRecord<'static>> {
        EncodedRecord::small(Kind::Committed, &committed.map(wire::LogId::from))
    }

    pub fn truncate(after: &Option<LogId>) -> io::Result<EncodedRecord<'static>> {
        EncodedRecord::small(Kind::Truncate, &after.map(wire::LogId::from))
    }

    pub fn purge(upto: &LogId) -> io::Result<EncodedRecord<'static>> {
        EncodedRecord::small(Kind::Purge, &wire::LogId::from(*upto))
    }

    pub fn checkpoint(checkpoint: &Checkpoint) -> io::Result<EncodedRecord<'static>> {
        EncodedRecord::small(Kind::Checkpoint, &StoredCheckpoint::from(checkpoint))
    }

    pub fn seal() -> EncodedRecord<'static> {
        EncodedRecord { kind: Kind::Seal, head: Vec::new(), tail: &[] }
    }

    fn small(kind: Kind, value: &impl Serialize) -> io::Result<EncodedRecord<'static>> {
        Ok(EncodedRecord { kind, head: to_bytes(value)?, tail: &[] })
    }

    pub fn is_seal(&self) -> bool {
        self.kind == Kind::Seal
    }

    /// The record's length in the file.
    pub fn len(&self) -> usize {
        HEADER_BYTES + self.head.len() + self.tail.len()
    }

    /// Appends the record to `buffer`. It must then be written at `position`.
    pub fn write(&self, position: RecordPosition, synced: u32, buffer: &mut Vec<u8>) {
        let length = u32::try_from(self.head.len() + self.tail.len())
            .expect("the writer refuses records longer than MAX_RECORD_BYTES");
        let start = buffer.len();
        buffer.extend_from_slice(&[0; 4]);
        buffer.extend_from_slice(&length.to_le_bytes());
        buffer.extend_from_slice(&synced.to_le_bytes());
        buffer.extend_from_slice(&[self.kind as u8, 0, 0, 0]);
        buffer.extend_from_slice(&self.head);
        buffer.extend_from_slice(self.tail);
        let crc = checksum(position, &buffer[start + 4..]);
        buffer[start..start + 4].copy_from_slice(&crc.to_le_bytes());
    }
}

impl<'a> Frame<'a> {
    /// Parses the record at the start of `bytes`, which were read from `position` and may contain more.
    ///
    /// `None` if there is no valid record. Nothing is allocated or decoded until the checksum has been
    /// verified.
    pub fn parse(bytes: &'a [u8], position: RecordPosition) -> Option<Frame<'a>> {
        let RecordHeader { checksum: expected, length, synced, kind } = RecordHeader::parse(bytes)?;
        let record = bytes.get(..HEADER_BYTES + length)?;
        let mut is_valid = checksum(position, &record[4..]) == expected;
        if mutant::is("log-checksum-unchecked") {
            is_valid = true;
        }
        is_valid.then(|| Frame { kind, synced, payload: &record[HEADER_BYTES..] })
    }

    /// The record's length in the file.
    pub fn len(&self) -> usize {
        HEADER_BYTES + self.payload.len()
    }

    /// # Errors
    ///
    /// `InvalidData` if the payload has another format although its checksum is valid. `Unsupported` if a
    /// later release has added this kind.
    pub fn decode(&self) -> io::Result<Record> {
        let Some(kind) = Kind::from_byte(self.kind) else {
            let text = format!("a record is of the unknown kind {}", self.kind);
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        };
        Ok(match kind {
            Kind::Entry => Record::Entry(decode_entry(self.payload)?),
            Kind::Vote => Record::Vote(from_bytes::<wire::Vote>(self.payload)?.into()),
            Kind::Committed => Record::Committed(decode_log_id(self.payload)?),
            Kind::Truncate => Record::Truncate(decode_log_id(self.payload)?),
            Kind::Purge => Record::Purge(from_bytes::<wire::LogId>(self.payload)?.into()),
            Kind::Checkpoint => {
                Record::Checkpoint(from_bytes::<StoredCheckpoint>(self.payload)?.into())
            }
            Kind::Seal => Record::Seal,
        })
    }
}

fn decode_log_id(payload: &[u8]) -> io::Result<Option<LogId>> {
    Ok(from_bytes::<Option<wire::LogId>>(payload)?.map(Into::into))
}

fn decode_entry(payload: &[u8]) -> io::Result<LogEntry> {
    let (head, body) = payload
        .split_at_checked(ENTRY_HEAD_BYTES)
        .ok_or_else(|| invalid("an entry is shorter than its head"))?;
    let number =
        |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().expect("a slice of eight"));
    let payload = match head[16] {
        FORM_BLANK if body.is_empty() => EntryPayload::Blank,
        // Copies the bytes. A slice would keep the whole read buffer in memory.
        FORM_NORMAL => EntryPayload::Normal(Payload(Bytes::copy_from_slice(body))),
        FORM_MEMBERSHIP => {
            EntryPayload::Membership(from_bytes::<wire::Membership<'_>>(body)?.into())
        }
        form => return Err(invalid(&format!("an entry has the unknown form {form}"))),
    };
    let leader_id = CommittedLeaderIdOf::<Raft>::new(number(0));
    Ok(LogEntry { log_id: LogId { leader_id, index: number(8) }, payload })
}

fn checksum(position: RecordPosition, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(position.checksum());
    hasher.update(bytes);
    hasher.finalize()
}

fn to_bytes(value: &impl Serialize) -> io::Result<Vec<u8>> {
    bincode::serde::encode_to_vec(value, FORMAT).map_err(io::Error::other)
}

fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let (value, used) = bincode::serde::decode_from_slice(bytes, FORMAT)
        .map_err(|e| invalid(&format!("a record cannot be decoded: {e}")))?;
    if used != bytes.len() {
        return Err(invalid("a record is longer than its content"));
    }
    Ok(value)
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::Membership;

    use super::*;
    use crate::types::PeerNode;
    use holdfast_base::fuzz::mutations;

    const PLACE: RecordPosition = RecordPosition { segment: 3, offset: 4096 };

    fn log_id(term: u64, index: u64) -> LogId {
        LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(term), index }
    }

    fn encode(record: &Record) -> Vec<u8> {
        let encoded = match record {
            Record::Entry(entry) => EncodedRecord::entry(entry),
            Record::Vote(vote) => EncodedRecord::vote(vote),
            Record::Committed(committed) => EncodedRecord::committed(committed),
            Record::Truncate(after) => EncodedRecord::truncate(after),
            Record::Purge(upto) => EncodedRecord::purge(upto),
            Record::Checkpoint(checkpoint) => EncodedRecord::checkpoint(checkpoint),
            Record::Seal => Ok(EncodedRecord::seal()),
        }
        .unwrap();
        let mut buffer = Vec::new();
        encoded.write(PLACE, 4000, &mut buffer);
        assert_eq!(buffer.len(), encoded.len());
        buffer
    }

    fn records() -> Vec<Record> {
        let entry = |payload| Record::Entry(LogEntry { log_id: log_id(7, 9), payload });
        let node = PeerNode { name: "m1".into(), peer_urls: vec!["http://m1:2380".into()] };
        let nodes = BTreeMap::from([(1, node)]);
        let membership = Membership::new(vec![BTreeSet::from([1])], nodes).unwrap();
        let meta = LogMeta {
            vote: Some(Vote::new(3, 1)),
            committed: None,
            purged: Some(log_id(1, 5)),
            last: Some(log_id(2, 8)),
        };
        vec![
            entry(EntryPayload::Blank),
            entry(EntryPayload::Normal(Payload(Bytes::from_static(b"a proposal")))),
            entry(EntryPayload::Normal(Payload(Bytes::new()))),
            entry(EntryPayload::Membership(membership)),
            Record::Vote(Vote::new_committed(8, 2)),
            Record::Committed(Some(log_id(7, 8))),
            Record::Truncate(None),
            Record::Purge(log_id(6, 6)),
            Record::Checkpoint(Checkpoint { meta, previous_end: 77 }),
            Record::Seal,
        ]
    }

    #[test]
    fn a_record_is_decoded_as_it_was_written() {
        for record in records() {
            let mut bytes = encode(&record);
            bytes.extend_from_slice(b"what follows");
            let frame = Frame::parse(&bytes, PLACE).unwrap();
            assert_eq!((frame.synced, frame.len()), (4000, bytes.len() - 12));
            assert_eq!(frame.decode().unwrap(), record);
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        for record in records() {
            let bytes = encode(&record);
            for bit in 0..bytes.len() * 8 {
                let mut flipped = bytes.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(Frame::parse(&flipped, PLACE).is_none(), "{record:?}, bit {bit}");
            }
        }
    }

    /// The checksum protects against damage, not against records of another release.
    #[test]
    fn malformed_payloads_do_not_panic() {
        let payload = |record: &Record| encode(record).split_off(HEADER_BYTES);
        let valid: Vec<Vec<u8>> = records().iter().map(payload).collect();
        let mut understood = 0;
        mutations(&valid, |payload, _| {
            for kind in Kind::ALL {
                let record = EncodedRecord { kind, head: payload.to_vec(), tail: &[] };
                let mut bytes = Vec::new();
                record.write(PLACE, 4000, &mut bytes);
                let frame = Frame::parse(&bytes, PLACE).expect("its checksum is right");
                understood +=
                    usize::from(frame.decode().is_ok_and(|record| record != Record::Seal));
            }
        });
        assert!(understood > 0, "nothing got past the decoder");
    }

    #[test]
    fn a_record_is_invalid_at_another_position() {
        let bytes = encode(&Record::Seal);
        assert!(Frame::parse(&bytes, RecordPosition { offset: 4097, ..PLACE }).is_none());
        assert!(Frame::parse(&bytes, RecordPosition { segment: 4, ..PLACE }).is_none());
    }

    #[test]
    fn a_shortened_record_is_invalid() {
        let bytes = encode(&records()[1]);
        for length in 0..bytes.len() {
            assert!(Frame::parse(&bytes[..length], PLACE).is_none());
        }
    }
}
