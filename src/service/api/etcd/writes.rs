//! Chooses the command for a Put, DeleteRange or Txn: the plain one, or one with fences or with the client's address.
//!
//! A client-side lock recipe joins a lock's queue with a plain Put or Txn. Only such a write is replicated with the
//! client's address, so that lock listings can show it.

use std::net::SocketAddr;

use holdfast_member::node::Node;
use holdfast_state::machine::{
    Command, Fence, Fenced, KvWrite, Put, SESSIONS_SINCE, Txn, TxnOp, WriteFrom, names_lease,
};

use super::fence::{self, Fences};

/// Like [`command`], with fences of both kinds.
pub(super) fn fenced_command(
    node: &Node,
    fences: Fences,
    write: KvWrite,
    client: Option<SocketAddr>,
) -> Command {
    let Fences { mut exclusive, mut shared } = fences;
    // Without sessions every holder is exclusive.
    if !node.supports(SESSIONS_SINCE) {
        exclusive.append(&mut shared);
    }
    if shared.is_empty() {
        return command(node, exclusive, write, client);
    }
    let client = client.map(|client| client.to_string()).unwrap_or_default();
    Command::FencedShared {
        shared,
        write: WriteFrom { client, write: Fenced { fences: exclusive, write } },
    }
}

/// The command for `write` by `client`, with `fences`.
pub fn command(
    node: &Node,
    fences: Vec<Fence>,
    write: KvWrite,
    client: Option<SocketAddr>,
) -> Command {
    let joins_queue = match &write {
        KvWrite::Put(put) => is_queue_put(put),
        KvWrite::Txn(txn) => joins_queue(txn),
        KvWrite::DeleteRange(_) => false,
    };
    match client {
        Some(client) if joins_queue && node.supports(WriteFrom::SINCE) => {
            let (client, write) = (client.to_string(), Fenced { fences, write });
            Command::WriteFrom(WriteFrom { client, write })
        }
        _ => fence::guard(fences, write),
    }
}

fn is_queue_put(put: &Put) -> bool {
    put.lease.is_some_and(|lease| names_lease(&put.key, lease))
}

fn joins_queue(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        TxnOp::Put(put) => is_queue_put(put),
        TxnOp::Txn(nested) => joins_queue(nested),
        TxnOp::Range(_) | TxnOp::DeleteRange(_) => false,
    })
}
