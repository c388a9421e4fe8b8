//! What operations on keys return, and the events that they cause.

use super::Record;

/// One change that watchers see. The kind is the record's: a put or a tombstone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub record: Record,
    /// The pair before this change; `None` if the key did not exist.
    pub prev: Option<Record>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutReply {
    pub prev: Option<Record>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteReply {
    pub deleted: i64,
    /// In key order; empty unless asked for.
    pub prev: Vec<Record>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RangeReply {
    pub records: Vec<Record>,
    /// Whether the limit left out pairs.
    pub more: bool,
    /// The number of keys in the range at the revision read, including those that limit and filters left out.
    pub count: i64,
    /// Whether to leave out the values in the answer.
    pub keys_only: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnReply {
    pub succeeded: bool,
    /// One for each operation of the branch taken.
    pub responses: Vec<TxnOpReply>,
}

/// The reply of one operation in a transaction, with the revision for its header. That is the store's
/// previous revision before the transaction's first write, and the transaction's own revision from that write
/// on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnOpReply {
    Range { revision: i64, reply: RangeReply },
    Put { revision: i64, reply: PutReply },
    DeleteRange { revision: i64, reply: DeleteReply },
    Txn(TxnReply),
}

/// Why the history cannot be read or compacted at a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RevisionError {
    #[error("revision {requested} is compacted, the oldest readable is {oldest}")]
    Compacted { requested: i64, oldest: i64 },
    #[error("revision {requested} is in the future, the current one is {current}")]
    Future { requested: i64, current: i64 },
}
