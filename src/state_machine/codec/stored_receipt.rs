//! The form in which a [`Receipt`] is stored. The order of all variants and fields in this file is the format.

use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;

use crate::receipts::{FirstResponse, MAX_RESPONSE_BYTES};
use crate::{Receipt, Rejection, Reply, WriteNumber};
use holdfast_base::encoding;
use holdfast_base::types::{LeaseId, Revision};
use holdfast_mvcc::{DeleteReply, PutReply, RangeReply, Record, RecordParts, TxnOpReply, TxnReply};

/// What a pair counts towards [`MAX_RESPONSE_BYTES`] beside its key and value: two lengths and five numbers.
pub(crate) const PAIR_BYTES: u64 = 64;

#[derive(Serialize, Deserialize)]
struct StoredReceipt<'a> {
    number: u64,
    abandoned: u64,
    checksum: u32,
    /// With the revision after the write.
    #[serde(borrow)]
    response: Option<(i64, Result<Response<'a>, Refusal>)>,
}

#[derive(Serialize, Deserialize)]
enum Response<'a> {
    Put(#[serde(borrow)] Option<Pair<'a>>),
    DeleteRange {
        deleted: i64,
        prev: Vec<Pair<'a>>,
    },
    Range {
        pairs: Vec<Pair<'a>>,
        more: bool,
        count: i64,
        keys_only: bool,
    },
    /// Each response has its revision. That of a nested transaction is 0.
    Txn {
        succeeded: bool,
        responses: Vec<(i64, Response<'a>)>,
    },
}

#[derive(Serialize, Deserialize)]
struct Pair<'a> {
    #[serde(borrow)]
    key: &'a Bytes,
    value: &'a Bytes,
    create_revision: i64,
    mod_revision: (i64, u32),
    version: i64,
    lease: LeaseId,
}

#[derive(Serialize, Deserialize)]
enum Refusal {
    Compacted { requested: i64, oldest: i64 },
    FutureRevision { requested: i64, current: i64 },
    KeyNotFound,
    LeaseNotFound(LeaseId),
    StaleFence { token: i64 },
    NotOnlyData,
}

impl Rejection {
    /// Whether this is a response of a write itself, which a receipt keeps. Other rejections concern only one attempt.
    pub fn is_final(&self) -> bool {
        Refusal::of(self).is_some()
    }
}

// Encoding.

/// `None` if the response is too large to keep.
pub(crate) fn encode(
    write: &WriteNumber,
    revision: i64,
    result: &Result<Reply, Rejection>,
) -> Option<Receipt> {
    let mut room = Room(MAX_RESPONSE_BYTES);
    let result = match result {
        Ok(Reply::Put(put)) => Ok(room.put(put)?),
        Ok(Reply::DeleteRange(delete)) => Ok(room.delete(delete)?),
        Ok(Reply::Txn(txn)) => Ok(room.txn(txn)?),
        Ok(_) => return None,
        Err(rejection) => Err(Refusal::of(rejection)?),
    };
    Some(receipt(write, Some((revision, result)), MAX_RESPONSE_BYTES - room.0))
}

pub(crate) fn encode_without_response(write: &WriteNumber) -> Receipt {
    receipt(write, None, 0)
}

fn receipt(
    write: &WriteNumber,
    response: Option<(i64, Result<Response<'_>, Refusal>)>,
    response_bytes: u64,
) -> Receipt {
    let &WriteNumber { number, abandoned, checksum, .. } = write;
    let stored = StoredReceipt { number, abandoned, checksum, response };
    let stored = encoding::encode(&stored, (PAIR_BYTES + response_bytes) as usize);
    Receipt { number, checksum, stored: stored.into() }
}

/// The bytes that a response may still take. Each method returns `None` as soon as they are used up.
struct Room(u64);

impl Room {
    fn take(&mut self, bytes: usize) -> Option<()> {
        self.0 = self.0.checked_sub(PAIR_BYTES + bytes as u64)?;
        Some(())
    }

    fn pair<'a>(&mut self, record: &'a Record, keys_only: bool) -> Option<Pair<'a>> {
        let RecordParts { key, value, create_revision, mod_revision, version, lease } =
            record.parts();
        let value = if keys_only { &[][..] } else { value };
        self.take(key.len() + value.len())?;
        let (key, value) = (Bytes::new(key), Bytes::new(value));
        let mod_revision = (mod_revision.main, mod_revision.sub);
        Some(Pair { key, value, create_revision, mod_revision, version, lease })
    }

    fn pairs<'a>(&mut self, records: &'a [Record], keys_only: bool) -> Option<Vec<Pair<'a>>> {
        records.iter().map(|record| self.pair(record, keys_only)).collect()
    }

    fn put<'a>(&mut self, put: &'a PutReply) -> Option<Response<'a>> {
        Some(Response::Put(match &put.prev {
            Some(prev) => Some(self.pair(prev, false)?),
            None => None,
        }))
    }

    fn delete<'a>(&mut self, delete: &'a DeleteReply) -> Option<Response<'a>> {
        let prev = self.pairs(&delete.prev, false)?;
        Some(Response::DeleteRange { deleted: delete.deleted, prev })
    }

    fn txn<'a>(&mut self, txn: &'a TxnReply) -> Option<Response<'a>> {
        let responses = txn.responses.iter().map(|response| self.operation(response));
        let responses = responses.collect::<Option<_>>()?;
        Some(Response::Txn { succeeded: txn.succeeded, responses })
    }

    fn operation<'a>(&mut self, operation: &'a TxnOpReply) -> Option<(i64, Response<'a>)> {
        self.take(0)?;
        Some(match operation {
            TxnOpReply::Range { revision, reply } => {
                let &RangeReply { ref records, more, count, keys_only } = reply;
                let pairs = self.pairs(records, keys_only)?;
                (*revision, Response::Range { pairs, more, count, keys_only })
            }
            TxnOpReply::Put { revision, reply } => (*revision, self.put(reply)?),
            TxnOpReply::DeleteRange { revision, reply } => (*revision, self.delete(reply)?),
            TxnOpReply::Txn(nested) => (0, self.txn(nested)?),
        })
    }
}

impl Refusal {
    fn of(rejection: &Rejection) -> Option<Refusal> {
        Some(match *rejection {
            Rejection::Compacted { requested, oldest } => Self::Compacted { requested, oldest },
            Rejection::FutureRevision { requested, current } => {
                Self::FutureRevision { requested, current }
            }
            Rejection::KeyNotFound => Self::KeyNotFound,
            Rejection::LeaseNotFound(lease) => Self::LeaseNotFound(lease),
            Rejection::StaleFence { token } => Self::StaleFence { token },
            Rejection::NotOnlyData => Self::NotOnlyData,
            Rejection::LeaseExists(_)
            | Rejection::Detached(_)
            | Rejection::TooManyHolds(_)
            | Rejection::NoSpace
            | Rejection::TooManyAlarms(_)
            | Rejection::Corrupt
            | Rejection::Auth(_)
            | Rejection::Session(_)
            | Rejection::Number(_) => return None,
        })
    }
}

// Decoding.

/// Also returns [`WriteNumber::abandoned`], and whether there is a response.
pub(crate) fn decode(stored: &[u8]) -> Result<(Receipt, u64, bool), String> {
    let StoredReceipt { number, abandoned, checksum, response } = encoding::decode(stored)?;
    Ok((Receipt { number, checksum, stored: stored.into() }, abandoned, response.is_some()))
}

pub(crate) fn decode_response(stored: &[u8]) -> Result<Option<FirstResponse>, String> {
    let StoredReceipt { response, .. } = encoding::decode(stored)?;
    Ok(response.map(|(revision, result)| {
        let reply = result.map(|response| match response.into_operation(revision) {
            TxnOpReply::Put { reply, .. } => Reply::Put(reply),
            TxnOpReply::DeleteRange { reply, .. } => Reply::DeleteRange(reply),
            TxnOpReply::Txn(reply) => Reply::Txn(reply),
            TxnOpReply::Range { .. } => Reply::Done,
        });
        (revision, reply.map_err(Refusal::into_rejection))
    }))
}

impl Response<'_> {
    fn into_operation(self, revision: i64) -> TxnOpReply {
        let records = |pairs: Vec<Pair<'_>>| pairs.into_iter().map(Pair::into_record).collect();
        match self {
            Self::Put(prev) => {
                TxnOpReply::Put { revision, reply: PutReply { prev: prev.map(Pair::into_record) } }
            }
            Self::DeleteRange { deleted, prev } => {
                let reply = DeleteReply { deleted, prev: records(prev) };
                TxnOpReply::DeleteRange { revision, reply }
            }
            Self::Range { pairs, more, count, keys_only } => {
                let reply = RangeReply { records: records(pairs), more, count, keys_only };
                TxnOpReply::Range { revision, reply }
            }
            Self::Txn { succeeded, responses } => {
                let responses = responses.into_iter().map(|(at, it)| it.into_operation(at));
                TxnOpReply::Txn(TxnReply { succeeded, responses: responses.collect() })
            }
        }
    }
}

impl Pair<'_> {
    fn into_record(self) -> Record {
        let Pair { key, value, create_revision, mod_revision: (main, sub), version, lease } = self;
        let mod_revision = Revision::new(main, sub);
        Record::new(RecordParts { key, value, create_revision, mod_revision, version, lease })
    }
}

impl Refusal {
    fn into_rejection(self) -> Rejection {
        match self {
            Self::Compacted { requested, oldest } => Rejection::Compacted { requested, oldest },
            Self::FutureRevision { requested, current } => {
                Rejection::FutureRevision { requested, current }
            }
            Self::KeyNotFound => Rejection::KeyNotFound,
            Self::LeaseNotFound(lease) => Rejection::LeaseNotFound(lease),
            Self::StaleFence { token } => Rejection::StaleFence { token },
            Self::NotOnlyData => Rejection::NotOnlyData,
        }
    }
}
