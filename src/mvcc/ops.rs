//! The operations on keys: puts, deletes, reads of ranges, and transactions of those.
//!
//! Entries of the log contain them, so the order of fields and variants is part of the stored format.

use std::cell::Cell;

use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use holdfast_base::types::{KeyRange, LeaseId};

/// How deep transactions may nest in an entry; the outermost is at depth 1. Requests in protobuf or JSON
/// cannot nest deeper than 50.
pub const MAX_TXN_DEPTH: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    pub key: Bytes,
    /// `None` keeps the current value (`ignore_value`).
    pub value: Option<Bytes>,
    /// `None` keeps the current lease (`ignore_lease`); [`LeaseId::NONE`] detaches the key.
    pub lease: Option<LeaseId>,
    /// Whether to return the previous pair.
    pub prev_kv: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRange {
    pub range: KeyRange,
    /// Whether to return the deleted pairs.
    pub prev_kv: bool,
}

/// A read of a range, alone or inside a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub range: KeyRange,
    /// Zero and below: no limit.
    pub limit: i64,
    /// Zero and below: the current revision.
    pub revision: i64,
    pub order: SortOrder,
    pub target: SortTarget,
    pub keys_only: bool,
    pub count_only: bool,
    /// For this and the next three filters, zero means unbounded.
    pub min_mod_revision: i64,
    pub max_mod_revision: i64,
    pub min_create_revision: i64,
    pub max_create_revision: i64,
}

impl Range {
    /// All current pairs in `range`, in key order.
    pub fn all(range: KeyRange) -> Range {
        Range {
            range,
            limit: 0,
            revision: 0,
            order: SortOrder::None,
            target: SortTarget::Key,
            keys_only: false,
            count_only: false,
            min_mod_revision: 0,
            max_mod_revision: 0,
            min_create_revision: 0,
            max_create_revision: 0,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortOrder {
    None,
    Ascend,
    Descend,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortTarget {
    Key,
    Version,
    Create,
    Mod,
    Value,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    pub compares: Vec<Compare>,
    pub success: Vec<TxnOp>,
    pub failure: Vec<TxnOp>,
}

impl Txn {
    /// Whether neither branch, at any depth, can write.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            TxnOp::Range(_) => true,
            TxnOp::Put(_) | TxnOp::DeleteRange(_) => false,
            TxnOp::Txn(txn) => txn.is_read_only(),
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOp {
    Range(Range),
    Put(Put),
    DeleteRange(DeleteRange),
    Txn(#[serde(deserialize_with = "nested_txn")] Txn),
}

/// Holds if every key in `range` passes. A range without keys counts as one absent key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub range: KeyRange,
    pub result: CompareResult,
    pub target: CompareTarget,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareResult {
    Equal,
    Greater,
    Less,
    NotEqual,
    /// An unknown protobuf enum value. As in etcd, such a compare holds.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    Version(i64),
    Create(i64),
    Mod(i64),
    /// Never holds for an absent key, with any [`CompareResult`].
    Value(Bytes),
    Lease(i64),
    /// An unknown protobuf enum value. As in etcd, an existing key counts as equal.
    Unknown,
}

thread_local! {
    static TXN_DEPTH: Cell<usize> = const { Cell::new(1) };
}

/// Decodes a transaction inside a transaction. The depth is limited, because each level takes only a few
/// bytes of input but much stack, which hostile input could overflow.
fn nested_txn<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Txn, D::Error> {
    struct DepthGuard;
    impl Drop for DepthGuard {
        fn drop(&mut self) {
            TXN_DEPTH.set(TXN_DEPTH.get() - 1);
        }
    }
    if TXN_DEPTH.get() >= MAX_TXN_DEPTH {
        return Err(D::Error::custom("transactions are nested too deep"));
    }
    TXN_DEPTH.set(TXN_DEPTH.get() + 1);
    let _guard = DepthGuard;
    Txn::deserialize(deserializer)
}
