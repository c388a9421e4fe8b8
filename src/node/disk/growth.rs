//! What low disks refuse. The store may grow while the leader and a majority have room, because the cluster outlives
//! the full disks of the others.
//!
//! A leader with a low disk hands over to a member with room. A follower that sees no shortage refuses nothing, and one
//! that sees any asks the leader.
//!
//! Locks go last: a low disk still accepts all that it takes to get a lock, and to finish the work under it. It begins no
//! job that runs once, because that job would run again if the disk were full before its result.
//! Compactions free what those locks take. A member that keeps all history refuses new ones before its disk is
//! full, but still accepts results.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_base::mutant;
use holdfast_base::types::MemberId;
use holdfast_common::once::{Record, State};
use holdfast_mvcc::{Put, Txn, TxnOp};
use holdfast_raft::frame;
use holdfast_raft::replica::Replica;
use holdfast_raft::replica::disk_space::{DiskSpace, LAST_LOCK_BYTES};
use holdfast_state_machine::{Command, Fence, KeyCreator, KvWrite, names_lease};

/// A larger command is data, even if it has the form of a lock.
const MAX_LOCK_BYTES: u64 = 64 << 10;
/// The pause before a leader that did not answer is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A refusal waits for this fraction of the election timeout, in which a member with room usually takes over.
const GRACES_PER_ELECTION_TIMEOUT: u32 = 4;

/// The room of this member's disk, or less if no majority has as much.
pub(crate) fn shared_room(replica: &Replica) -> DiskSpace {
    let mut is_majority_low = replica.shared.is_majority_low.load(Ordering::Relaxed);
    if mutant::is("low-majority-grows") {
        is_majority_low = false;
    }
    replica.disk().room.min(if is_majority_low { DiskSpace::Low } else { DiskSpace::Enough })
}

/// Whether this member grants locks while disks are low. `compacts`: whether it frees their history by itself.
pub(crate) fn grants_locks(replica: &Replica, compacts: impl FnOnce() -> bool) -> bool {
    replica.disk().free_bytes >= LAST_LOCK_BYTES || compacts()
}

/// Whether a leader with this much `room` accepts `command`, which adds `growth_bytes`. Calls `grants_locks` only if that
/// room is low.
pub(crate) fn fits(
    room: DiskSpace,
    command: &Command,
    growth_bytes: u64,
    grants_locks: impl FnOnce() -> bool,
) -> bool {
    if room == DiskSpace::Enough || growth_bytes == 0 {
        return true;
    }
    if mutant::is("low-disk-refuses-locks") {
        return false;
    }
    room == DiskSpace::Low && growth_bytes <= MAX_LOCK_BYTES && serves_lock(command, grants_locks())
}

fn serves_lock(command: &Command, grants_locks: bool) -> bool {
    // etcd's locks need a lease, and so does a result with a retention.
    if let Command::LeaseGrant { is_for_lock: false, .. } = command {
        return true;
    }
    let write = match command.key_creator() {
        Some(KeyCreator::Write(write)) => write,
        Some(KeyCreator::Join(_) | KeyCreator::Enter { .. }) | None => {
            return grants_locks && command.may_use_reserve();
        }
    };
    let is_allowed = |put: &Put| {
        (grants_locks && is_place(put)) || write.all_fences().any(|fence| ends_attempt(put, fence))
    };
    match &write.op {
        KvWrite::Put(put) => is_allowed(put),
        KvWrite::Txn(txn) => all_puts(txn, &is_allowed),
        KvWrite::DeleteRange(_) | KvWrite::DeleteData(_) => true,
    }
}

fn all_puts(txn: &Txn, is_allowed: &impl Fn(&Put) -> bool) -> bool {
    txn.success.iter().chain(&txn.failure).all(|operation| match operation {
        TxnOp::Put(put) => is_allowed(put),
        TxnOp::Txn(nested) => all_puts(nested, is_allowed),
        TxnOp::Range(_) | TxnOp::DeleteRange(_) => true,
    })
}

/// Whether `put` is that of etcd's recipes for locks and elections.
fn is_place(put: &Put) -> bool {
    put.lease.is_some_and(|lease| names_lease(&put.key, lease))
}

/// Whether the holder of `fence` records a result, or restores the record that its unused start has replaced.
fn ends_attempt(put: &Put, fence: &Fence) -> bool {
    let rest = put.key.strip_prefix(&fence.name[..]);
    if !rest.is_some_and(|rest| rest.starts_with(b".once/")) {
        return false;
    }
    let record = put.value.as_ref().and_then(|value| Record::parse(value).ok());
    record.is_some_and(|record| record.state != State::Started || record.token != fence.token)
}

/// Whether the leader finds room for growth. Waits for a leader that answers, without a timeout.
pub(crate) async fn has_leader_room(replica: &Replica) -> bool {
    if mutant::is("low-follower-refuses") {
        return false;
    }
    loop {
        let role = replica.role();
        let answer = async {
            let Some(leader) = role.leader else { return std::future::pending().await };
            loop {
                match ask_for_room(replica, leader).await {
                    Some(true) => return true,
                    Some(false) => break,
                    None => tokio::time::sleep(RETRY_PAUSE).await,
                }
            }
            tokio::time::sleep(replica.limits.election_timeout / GRACES_PER_ELECTION_TIMEOUT).await;
            false
        };
        tokio::select! {
            biased;
            () = replica.other_leader_than(role) => {}
            has_room = answer => return has_room,
        }
    }
}

/// `None` if `member` does not answer.
async fn ask_for_room(replica: &Replica, member: MemberId) -> Option<bool> {
    if member == replica.identity.member_id {
        return Some(shared_room(replica) == DiskSpace::Enough);
    }
    let mut client = replica.links_to(member)?.forward();
    let answer = client.room(frame::encode(&()).ok()?).await.ok()?;
    frame::decode(answer.get_ref()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::types::LeaseId;
    use holdfast_state_machine::Write;

    fn fits(room: DiskSpace, command: &Command) -> bool {
        super::fits(room, command, command.growth_bytes(), || true)
    }

    /// A transaction of the holder of `job` with the token 7, whose puts have the lease 0x4d.
    fn write(pairs: &[(&str, &str)]) -> Command {
        let put = |(key, value): &(&str, &str)| {
            let (key, value) = (key.to_string().into(), Some(value.to_string().into()));
            TxnOp::Put(Put { key, value, lease: Some(LeaseId(0x4d)), prev_kv: false })
        };
        let success = pairs.iter().map(put).collect();
        let txn = Txn { compares: Vec::new(), success, failure: Vec::new() };
        let fences = vec![Fence { name: "job".into(), token: 7 }];
        Command::Write(Write { fences, ..Write::new(KvWrite::Txn(txn)) })
    }

    #[test]
    fn a_low_disk_takes_a_place_but_no_data_beside_it() {
        let place = ("lock/4d", "");
        assert!(fits(DiskSpace::Low, &write(&[place])));
        assert!(!fits(DiskSpace::Low, &write(&[place, ("data", "")])));
        assert!(!fits(DiskSpace::Low, &write(&[("lock/4d", &"x".repeat(64 << 10))])));
        assert!(!fits(DiskSpace::Full, &write(&[place])));
        assert!(fits(DiskSpace::Full, &Command::revoke(LeaseId(1))));
    }

    #[test]
    fn a_low_disk_ends_attempts_but_begins_none() {
        let takes = |key: &str, state: &str, token: i64| {
            let record = format!(
                r#"{{"state":"{state}","attempt":1,"owner":"a","token":{token},"started_ms":1}}"#
            );
            fits(DiskSpace::Low, &write(&[(key, &record)]))
        };
        assert!(takes("job.once/day", "succeeded", 7) && takes("job.once/day", "failed", 7));
        assert!(takes("job.once/day", "started", 6), "an unused start is taken back");
        assert!(!takes("job.once/day", "started", 7));
        assert!(!takes("other.once/day", "succeeded", 7));
    }

    #[test]
    fn a_member_that_grants_no_more_locks_still_takes_results() {
        let takes = |command: &Command| {
            super::fits(DiskSpace::Low, command, command.growth_bytes(), || false)
        };
        let result = r#"{"state":"succeeded","attempt":1,"owner":"a","token":7,"started_ms":1}"#;
        assert!(takes(&write(&[("job.once/day", result)])));
        assert!(!takes(&write(&[("lock/4d", "")])));
    }
}
