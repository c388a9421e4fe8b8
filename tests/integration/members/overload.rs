//! A member that has as many writes in flight as it allows.

use bytes::Bytes;

use super::*;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_mvcc::{DeleteRange, Put, Txn, TxnOp};
use holdfast_state_machine::{Command, Reply};

const LEASE: LeaseId = LeaseId(7);

fn put(key: &'static str, lease: LeaseId) -> Command {
    let (key, value) = (Bytes::from_static(key.as_bytes()), Some(Bytes::new()));
    Command::put(Put { key, value, lease: Some(lease), prev_kv: false })
}

fn delete(key: &'static str) -> DeleteRange {
    DeleteRange { range: KeyRange::One(Bytes::from_static(key.as_bytes())), prev_kv: false }
}

/// The last three commands are how recipe clients unlock, each with a lock of its own.
#[tokio::test]
async fn renewals_and_unlocks_do_not_wait_for_other_writes() {
    let members = cluster(1, &[]).await;
    let node = members[0].node();
    let propose = |command| within("an outcome", node.proposer.propose(None, command));
    propose(Command::grant(LEASE, 600)).await.unwrap();
    for command in [put("a", LEASE), put("b", LEASE), put("free", LeaseId::NONE)] {
        propose(command).await.unwrap();
    }

    let in_flight = node.write_limit.occupy_write_limit();
    let waiting = [put("c", LEASE), Command::delete(delete("free"))];
    let waiting = waiting.map(|command| {
        let node = node.clone();
        tokio::spawn(async move { node.proposer.propose(None, command).await })
    });
    while node.write_limit.writes_waiting() < waiting.len() {
        tokio::task::yield_now().await;
    }
    assert_eq!(within("a renewal", node.leases.lease_renew(LEASE)).await, Ok(Some(600)));
    let deleted = propose(Command::delete(delete("a"))).await.unwrap().reply;
    assert!(matches!(deleted, Reply::DeleteRange(reply) if reply.deleted == 1));
    let success = vec![TxnOp::DeleteRange(delete("b"))];
    propose(Command::txn(Txn { compares: vec![], success, failure: vec![] })).await.unwrap();
    propose(Command::revoke(LEASE)).await.unwrap();
    assert!(waiting.iter().all(|write| !write.is_finished()));

    drop(in_flight);
    let [put, delete] = waiting;
    // The lease of the put is gone.
    within("an outcome", put).await.unwrap().unwrap_err();
    within("an outcome", delete).await.unwrap().unwrap();
    assert_eq!(node.write_limit.writes_waiting(), 0);
}
