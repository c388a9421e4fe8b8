//! Keeps a restored cluster from granting locks during its [pause](holdfast_state_machine::Restoration).
//!
//! Before a member proposes a command that joins a queue, it puts a *guard* into that queue: the place of a session
//! without a client, whose lease ends with the pause. To every client, the lock is then simply taken:
//!
//! ```text
//! jobs:  [places from the backup]  [guard]  [first waiter]  [second waiter] ...
//! ```
//!
//! So waiters keep their order, a try reports the guard as the holder, and the lock recipes of etcd's clients wait for its
//! key. The guard is a shared place that takes its whole limit, so it admits no other holder and leads no election.
//!
//! Other recipes take a lock by creating one key with a lease, if it does not exist. Those have no queue, so their writes
//! are refused.
//!
//! Invariant: a guard is committed before the command that it holds back is proposed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::Proposer;
use holdfast_base::types::LeaseId;
use holdfast_common::once::job_of;
use holdfast_mvcc::{Put, Txn, TxnOp};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    Command, Enqueue, Enter, Join, KvWrite, Machine, Principal, Rejection, Restoration, Right,
    SessionAction, SessionCommand, SessionRejection, Want, WriteFrom, names_lease, queue_name,
};

/// The id of a guard's request, and the epoch of its session.
const GUARD_ID: u64 = 1;
/// The smallest limit of a shared place.
const GUARD_WEIGHT: u32 = 2;
/// The time between two attempts to place a guard whose lease has ended meanwhile.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The ways in which a command may take locks.
#[derive(Default)]
struct Attempt<'a> {
    /// The queues that it may join.
    names: BTreeSet<&'a [u8]>,
    /// The leases with which it does so.
    leases: Vec<LeaseId>,
    /// Puts that may take a lock, and that no guard can hold back.
    unguarded: Vec<&'a Put>,
}

impl<'a> Attempt<'a> {
    /// `None` if `command` takes no lock.
    fn of(command: &'a Command) -> Option<Attempt<'a>> {
        let mut attempt = Attempt::default();
        match command {
            Command::Enqueue(enqueue) | Command::Join(Join { enqueue, .. }) => {
                attempt.add_enqueue(enqueue);
            }
            Command::JoinWithClaim(join) => attempt.add_enqueue(join.enqueue()),
            Command::Session(SessionCommand { action: SessionAction::Enter(enter), .. }) => {
                attempt.names.extend(enter.wants.iter().map(|want| &want.name[..]));
            }
            Command::Put(put) => attempt.add_put(put, false),
            Command::Txn(txn) => attempt.add_txn(txn, false),
            Command::Fenced(fenced)
            | Command::WriteFrom(WriteFrom { write: fenced, .. })
            | Command::FencedShared { write: WriteFrom { write: fenced, .. }, .. } => {
                match &fenced.write {
                    KvWrite::Put(put) => attempt.add_put(put, false),
                    KvWrite::Txn(txn) => attempt.add_txn(txn, false),
                    KvWrite::DeleteRange(_) | KvWrite::DeleteData(_) => {}
                }
            }
            _ => {}
        }
        (!attempt.names.is_empty() || !attempt.unguarded.is_empty()).then_some(attempt)
    }

    fn add_enqueue(&mut self, enqueue: &'a Enqueue) {
        self.names.insert(&enqueue.name);
        self.leases.push(enqueue.lease);
    }

    fn add_txn(&mut self, txn: &'a Txn, is_conditional: bool) {
        let is_conditional = is_conditional || !txn.compares.is_empty();
        for operation in txn.success.iter().chain(&txn.failure) {
            match operation {
                TxnOp::Put(put) => self.add_put(put, is_conditional),
                TxnOp::Txn(nested) => self.add_txn(nested, is_conditional),
                TxnOp::Range(_) | TxnOp::DeleteRange(_) => {}
            }
        }
    }

    fn add_put(&mut self, put: &'a Put, is_conditional: bool) {
        let Some(lease) = put.lease.filter(|lease| !lease.is_none()) else { return };
        match (queue_name(&put.key).filter(|_| names_lease(&put.key, lease)), is_conditional) {
            (Some(name), true) => {
                self.names.insert(name);
                self.leases.push(lease);
            }
            // Services register themselves in this way too, and their clients would take a guard for an instance.
            (Some(_), false) => self.unguarded.push(put),
            (None, true) if job_of(&put.key).is_none() => self.unguarded.push(put),
            (None, _) => {}
        }
    }

    /// Fails if the command must not be proposed during the pause.
    fn check(&self, machine: &Machine, principal: Option<&Principal>) -> Result<(), Failure> {
        // Guards are the member's own writes, so `apply` would not keep a caller from causing them anywhere.
        let access = machine.auth().access(principal)?;
        self.names.iter().try_for_each(|name| access.queue(Right::Read, name))?;
        // Its place from the backup would be ahead of the guard, with a token that the old cluster has passed.
        let is_ended = machine.ended_by_restore();
        if let Some(lease) = self.leases.iter().find(|id| is_ended(**id)) {
            return Err(Rejection::LeaseNotFound(*lease).into());
        }
        // Our libraries publish keys on the leases of their sessions, which no recipe has.
        let is_published = |put: &&Put| {
            put.lease.is_some_and(|id| machine.session(id).is_some() && !names_lease(&put.key, id))
        };
        if self.unguarded.iter().all(is_published) { Ok(()) } else { Err(Failure::RestorePause) }
    }
}

/// The session of the guard of `name`. It is the same on all members, and differs from one that is in the backup.
fn guard_lease(machine: &Machine, name: &[u8]) -> LeaseId {
    let incarnation = machine.incarnation().map_or(0, |it| it.0);
    let hash = Sha256::new().chain_update(incarnation.to_be_bytes()).chain_update(name).finalize();
    let (first, _) = hash.split_first_chunk().expect("SHA-256 gives 32 bytes");
    LeaseId((u64::from_be_bytes(*first) >> 1).max(1).cast_signed())
}

impl Proposer {
    /// Whether `command` may take a lock, and the pause lasts as far as this member has applied the log.
    pub(super) fn is_paused_for(&self, command: &Command) -> bool {
        if self.is_pause_over.load(Ordering::Relaxed) || Attempt::of(command).is_none() {
            return false;
        }
        // Only clients take locks. A member that joins serves them after it has the state, and so the record of the pause.
        let is_over = self.replica.machine().pause_left_seconds().is_none();
        self.is_pause_over.fetch_or(is_over, Ordering::Relaxed);
        !is_over
    }

    /// Returns when `command` can take no lock before the end of the pause.
    ///
    /// # Errors
    ///
    /// [`Failure::RestorePause`] if no guard can hold it back, and the failures of proposing a guard.
    pub(super) async fn hold_back(
        &self,
        principal: Option<&Principal>,
        command: &Command,
    ) -> Result<(), Failure> {
        let Some(attempt) = Attempt::of(command) else { return Ok(()) };
        let principal = self.router.auth.refreshed(principal.cloned());
        attempt.check(&self.replica.machine(), principal.as_ref())?;
        for name in attempt.names {
            self.place_guard(name).await?;
        }
        Ok(())
    }

    /// Any number of calls, on any members, may place the same guard at once.
    async fn place_guard(&self, name: &[u8]) -> Result<(), Failure> {
        while let Some((lease, ttl_seconds)) = self.missing_guard(name) {
            let propose = |action| {
                let command = Command::Session(SessionCommand { lease, epoch: GUARD_ID, action });
                self.submit(Some(Principal::Server), command)
            };
            let (owner, client) = (Restoration::GUARD_OWNER.to_owned(), String::new());
            match propose(SessionAction::Open { ttl_seconds, owner, client }).await?.reply {
                Ok(_) | Err(Rejection::LeaseExists(_)) => {}
                Err(rejection) => return Err(rejection.into()),
            }
            let (name, value) = (Bytes::copy_from_slice(name), Bytes::new());
            let wants = vec![Want { name, weight: GUARD_WEIGHT, limit: GUARD_WEIGHT, value }];
            let enter = Enter { id: GUARD_ID, wants, only_if_free: false, plain_keys: false };
            match propose(SessionAction::Enter(enter)).await?.reply {
                Ok(_) | Err(Rejection::Session(SessionRejection::IdInUse)) => break,
                Err(Rejection::Session(SessionRejection::Ended)) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(rejection) => return Err(rejection.into()),
            }
        }
        Ok(())
    }

    /// The lease for the guard of `name` and its TTL, unless the guard exists or the pause is over. This member's view of
    /// cluster time is never ahead, so the lease cannot end early.
    fn missing_guard(&self, name: &[u8]) -> Option<(LeaseId, i64)> {
        let machine = self.replica.machine();
        let (left, lease) = (machine.pause_left_seconds()?, guard_lease(&machine, name));
        machine.request(lease, GUARD_ID).is_none().then_some((lease, left.cast_signed()))
    }

    /// Logs the pause and its end, if this member starts during it.
    pub(crate) async fn report_pause(self: Arc<Self>) {
        let left = || self.replica.machine().pause_left_seconds();
        let Some(seconds) = left() else { return };
        tracing::warn!(
            seconds,
            "this cluster was restored, and grants no lock until the holders of the old one must have stopped"
        );
        while left().is_some() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        tracing::info!("the pause after the restore is over; granting locks");
    }
}
