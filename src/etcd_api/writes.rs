//! Builds the command for a Put, DeleteRange or Txn.
//!
//! A write is replicated with its client's address only if it may create or end a place in a queue, or delete a record of `once`.
//! Listings, the history of locks and the log show it.

use std::net::SocketAddr;

use holdfast_mvcc::{Txn, TxnOp};
use holdfast_state_machine::{Command, KvWrite, Write, queue_name};

use super::fence::Fences;

pub(super) fn fenced_command(fences: Fences, op: KvWrite, client: Option<SocketAddr>) -> Command {
    let is_named = match &op {
        KvWrite::Put(put) => may_name_place(&put.key),
        KvWrite::Txn(txn) => needs_address(txn),
        KvWrite::DeleteRange(_) | KvWrite::DeleteData(_) => true,
    };
    let client = client.filter(|_| is_named).map(|it| it.to_string()).unwrap_or_default();
    Command::Write(Write { op, fences: fences.exclusive, shared_fences: fences.shared, client })
}

/// Whether `key` may end with the id of a lease. The state of this member may be too old to show that it is a place.
fn may_name_place(key: &[u8]) -> bool {
    let is_of_id = |byte: &u8| byte.is_ascii_hexdigit() || matches!(byte, b'-' | b'.');
    queue_name(key).is_some_and(|name| key[name.len() + 1..].iter().all(is_of_id))
}

fn needs_address(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        TxnOp::Put(put) => may_name_place(&put.key),
        TxnOp::Txn(nested) => needs_address(nested),
        TxnOp::DeleteRange(_) => true,
        TxnOp::Range(_) => false,
    })
}
