//! A record as a pair of the storage engine. Its key is the revision, so new records are always added at the end.

use serde::{Deserialize, Serialize};

use super::{Record, RecordParts};
use holdfast_base::encoding::{append, append_as, decode, decode_as};
use holdfast_base::types::{LeaseId, Revision};
use holdfast_sled_store::RECORD_PREFIX;
pub use holdfast_sled_store::record_key;

/// A tombstone as its key and former role.
const FORMAT_WITH_ROLE: u8 = 2;

/// A record without its modification revision, which is in its key.
#[derive(Serialize, Deserialize)]
struct StoredRecord<'a> {
    #[serde(borrow, with = "serde_bytes")]
    key: &'a [u8],
    #[serde(borrow, with = "serde_bytes")]
    value: &'a [u8],
    create_revision: i64,
    version: i64,
    lease: LeaseId,
}

/// The inverse of [`record_key`].
pub fn record_revision(key: &[u8]) -> Option<Revision> {
    Revision::from_bytes(key.strip_prefix(&[RECORD_PREFIX])?)
}

pub fn encode_record(record: &Record) -> Vec<u8> {
    // The format, two lengths and three numbers, of at most nine bytes each.
    let mut bytes = Vec::with_capacity(record.key().len() + record.value().len() + 46);
    append_record(record, &mut bytes);
    bytes
}

pub fn append_record(record: &Record, bytes: &mut Vec<u8>) {
    if let Some(role) = record.former_role() {
        let key = serde_bytes::Bytes::new(record.key());
        return append_as(FORMAT_WITH_ROLE, &(key, role), bytes);
    }
    let stored = StoredRecord {
        key: record.key(),
        value: record.value(),
        create_revision: record.create_revision(),
        version: record.version(),
        lease: record.lease(),
    };
    append(&stored, bytes);
}

pub fn decode_record(revision: Revision, bytes: &[u8]) -> Result<Record, String> {
    if bytes.first() == Some(&FORMAT_WITH_ROLE) {
        let (key, role): (serde_bytes::ByteBuf, _) = decode_as(FORMAT_WITH_ROLE, bytes)?;
        return Ok(Record::tombstone_with(&key, revision, role));
    }
    let stored: StoredRecord<'_> = decode(bytes)?;
    Ok(Record::new(RecordParts {
        key: stored.key,
        value: stored.value,
        create_revision: stored.create_revision,
        mod_revision: revision,
        version: stored.version,
        lease: stored.lease,
    }))
}
