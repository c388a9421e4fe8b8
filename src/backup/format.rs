//! The bytes of a snapshot file that releases up to 0.8.0 saved at cluster version 0. All others are in etcd's format: `etcd/`.
//!
//! ```text
//! 0    magic "HOLDSNAP"
//! 8    u32  format version
//! 12   u32  length of the header
//! 16   u32  crc32 of bytes 0..16 and the header
//! 20   the header, JSON
//!      blocks:
//!        u32  length of the payload, not zero
//!        u32  crc32 of the block's number (u64, from zero), the length, and the payload
//!        pairs: u32 length of the key, the key, u32 length of the value, the value
//!      the end:
//!        u32  zero
//!        u32  crc32 as above
//!        u64  how many pairs there were
//!      zeros, so that what comes before the hash is a multiple of 512
//!      SHA-256 of everything before
//! ```
//!
//! Numbers are little-endian. etcd's tools accept a file as a snapshot only if its length is 32 modulo 512, hence
//! the zeros. The pairs are those of the engine, as [`holdfast_state_machine::Image`] yields them.

use serde::{Deserialize, Serialize};

use holdfast_base::encoding::MAX_VALUE_BYTES;
use holdfast_raft::replica::Member;
use holdfast_state_machine::Pair;

pub const MAGIC: [u8; 8] = *b"HOLDSNAP";
/// The only version.
pub const FORMAT: u32 = 1;

/// Magic, version, length and checksum.
pub const HEAD_BYTES: usize = 20;
/// The size of the header of each block, and of the end marker.
pub const BLOCK_HEADER_BYTES: usize = 8;
/// A block holds one chunk of an image: pairs of a small total size, plus one of any size. The header of a file has the
/// same limit, because a membership may have a URL of any size from before that was limited.
pub const MAX_BLOCK_BYTES: usize = MAX_VALUE_BYTES + (1 << 20);

pub const HASH_BYTES: usize = 32;
const ALIGNMENT: u64 = 512;

/// The metadata that precedes the state in a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The release that wrote it.
    pub release: String,
    /// In hexadecimal, like the member ids.
    pub cluster_id: String,
    pub revision: i64,
    /// The index of the last log entry applied to the state.
    pub applied_index: u64,
    /// The term of the member that saved it.
    pub term: u64,
    pub members: Vec<SavedMember>,
    /// See [`LongestTtl`](super::longest_ttl::LongestTtl), also for the next field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub longest_ttl_seconds: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub longest_ttl_lock: Option<String>,
}

/// A member of the cluster that was saved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedMember {
    pub id: String,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
}

impl From<Member> for SavedMember {
    fn from(member: Member) -> SavedMember {
        let Member { id, name, peer_urls, is_learner, .. } = member;
        SavedMember { id: id.to_string(), name, peer_urls, is_learner }
    }
}

/// Whether a file of `bytes` may end with a hash.
pub fn may_have_hash(bytes: u64) -> bool {
    bytes % ALIGNMENT == HASH_BYTES as u64
}

pub fn head_checksum(head: &[u8], header: &[u8]) -> u32 {
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(head);
    checksum.update(header);
    checksum.finalize()
}

pub fn block_checksum(number: u64, length: u32, payload: &[u8]) -> u32 {
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(&number.to_le_bytes());
    checksum.update(&length.to_le_bytes());
    checksum.update(payload);
    checksum.finalize()
}

pub fn encode_header(header: &Header) -> Vec<u8> {
    serde_json::to_vec(header).expect("the header is serializable")
}

/// How many bytes [`encode_pairs`] appends.
pub fn payload_bytes(pairs: &[Pair]) -> usize {
    pairs.iter().map(|(key, value)| 8 + key.len() + value.len()).sum()
}

pub fn encode_pairs(pairs: &[Pair], to: &mut Vec<u8>) {
    for (key, value) in pairs {
        for part in [key, value] {
            to.extend((part.len() as u32).to_le_bytes());
            to.extend(part);
        }
    }
}

/// The inverse of [`encode_pairs`]; `None` for other bytes.
pub(super) fn split_pairs(payload: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let mut pairs = Vec::new();
    let mut rest = payload;
    while !rest.is_empty() {
        let (key, after_key) = split_part(rest)?;
        let (value, after_value) = split_part(after_key)?;
        pairs.push((key, value));
        rest = after_value;
    }
    Some(pairs)
}

/// The key of the record that is stored as `value`, and whether it is a tombstone. `None` for other bytes.
///
/// The state machine's decoder would copy the record, which can take 32 MiB. This knows only the one form that records
/// have at cluster version 0, which cannot change.
pub(super) fn record_head(value: &[u8]) -> Option<(&[u8], bool)> {
    const RECORD_FORMAT: u8 = 1;
    let body = value.strip_prefix(&[RECORD_FORMAT])?;
    let (fields, used_bytes) =
        bincode::serde::borrow_decode_from_slice(body, bincode::config::standard()).ok()?;
    let (key, _value, _create_revision, version, _lease): (&[u8], &[u8], i64, i64, i64) = fields;
    (used_bytes == body.len()).then_some((key, version == 0))
}

fn split_part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

#[cfg(test)]
pub mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    /// A small file, always the same.
    pub fn example() -> (Header, Vec<Vec<Pair>>) {
        let header = Header {
            release: "0.2.0".to_owned(),
            cluster_id: "6103f92ab146184a".to_owned(),
            revision: 7,
            applied_index: 12,
            term: 3,
            members: vec![SavedMember {
                id: "481fba086925ee75".to_owned(),
                name: "m1".to_owned(),
                peer_urls: vec!["http://10.0.0.1:2380".to_owned()],
                is_learner: false,
            }],
            ..Header::default()
        };
        let pair = |key: &[u8], value: &[u8]| (key.to_vec(), value.to_vec());
        let blocks = vec![
            vec![pair(b"m", b"\x01numbers"), pair(b"l12345678", b"")],
            vec![pair(b"r", &[9; 600])],
        ];
        (header, blocks)
    }

    /// A file with one block for each of `blocks`.
    pub fn encode(header: &Header, blocks: &[Vec<Pair>]) -> Vec<u8> {
        let header = encode_header(header);
        let mut file =
            [&MAGIC[..], &FORMAT.to_le_bytes(), &(header.len() as u32).to_le_bytes()].concat();
        file.extend(head_checksum(&file, &header).to_le_bytes());
        file.extend(header);
        let mut add_block = |number: usize, length: usize, payload: &[u8]| {
            file.extend((length as u32).to_le_bytes());
            file.extend(block_checksum(number as u64, length as u32, payload).to_le_bytes());
            file.extend(payload);
        };
        for (number, pairs) in blocks.iter().enumerate() {
            let mut payload = Vec::new();
            encode_pairs(pairs, &mut payload);
            add_block(number, payload.len(), &payload);
        }
        add_block(blocks.len(), 0, &(blocks.iter().flatten().count() as u64).to_le_bytes());
        file.resize(file.len().next_multiple_of(ALIGNMENT as usize), 0);
        file.extend(Sha256::digest(&file));
        file
    }

    #[test]
    fn these_files_equal_those_of_the_releases() {
        let (header, blocks) = example();
        let golden = include_bytes!("../../tests/formats/data/snapshot-v1.holdsnap");
        assert!(encode(&header, &blocks) == golden);
    }
}
