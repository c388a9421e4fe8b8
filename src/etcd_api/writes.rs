//! Chooses the command for a Put, DeleteRange or Txn: the plain one, or one with fences or with the client's address.
//!
//! A write is replicated with that address only if it may create or end a place in a queue, or delete a record of `once`.
//! Listings, the history of locks and the log show it.

use std::net::SocketAddr;

use holdfast_mvcc::{Txn, TxnOp};
use holdfast_state_machine::{Command, Fence, Fenced, KvWrite, WriteFrom, queue_name};

use super::fence::{self, Fences};

/// Like [`command`], with fences of both kinds.
pub(super) fn fenced_command(
    fences: Fences,
    write: KvWrite,
    client: Option<SocketAddr>,
) -> Command {
    let Fences { exclusive, shared } = fences;
    if shared.is_empty() {
        return command(exclusive, write, client);
    }
    let client = client.map(|client| client.to_string()).unwrap_or_default();
    Command::FencedShared {
        shared,
        write: WriteFrom { client, write: Fenced { fences: exclusive, write } },
    }
}

/// The command for `write` by `client`, with `fences`.
fn command(fences: Vec<Fence>, write: KvWrite, client: Option<SocketAddr>) -> Command {
    let is_named = match &write {
        KvWrite::Put(put) => may_name_place(&put.key),
        KvWrite::Txn(txn) => needs_address(txn),
        KvWrite::DeleteRange(_) | KvWrite::DeleteData(_) => true,
    };
    match client {
        Some(client) if is_named => {
            let (client, write) = (client.to_string(), Fenced { fences, write });
            Command::WriteFrom(WriteFrom { client, write })
        }
        _ => fence::guard(fences, write),
    }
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
