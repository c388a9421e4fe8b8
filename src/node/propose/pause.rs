//! Keeps a restored cluster from granting locks during its [pause](holdfast_state_machine::Restoration).
//!
//! Before a member proposes a command that joins a queue, it puts a *guard* into that queue: the place of a session
//! without a client, whose lease ends with the pause. To every client, the lock is then simply taken:
//!
//! ```text
//! jobs:  [places from the backup]  [guard]  [first waiter]  [second waiter] ...
//! ```
//!
//! So waiters keep their order, and the lock recipes of etcd's clients wait for the guard's key. The guard is a shared place that
//! takes its whole limit, so it admits no other holder and leads no election. Each member places its own [`guards`], and
//! removes each after the last waiter that it holds back.
//!
//! A try needs no guard, because the member answers it without a write. Other recipes take a lock by creating one key with a
//! lease, if it does not exist. Those have no queue, so their writes are refused.
//!
//! Invariant: a guard is committed before the command that it holds back is proposed.

mod guards;

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};

pub use self::guards::Guards;
use self::guards::Reliance;
use super::Proposer;
use holdfast_base::types::{KeyRange, LeaseId, Revision};
use holdfast_common::once::job_of;
use holdfast_forwarding::proposals::calls::Answer;
use holdfast_mvcc::{Put, Record, RecordParts, Txn, TxnOp};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    Command, Enter, KeyCreator, KvWrite, Machine, PlaceInfo, Principal, QueueKey, Rejection,
    Restoration, Right, SessionAction, SessionCommand, SessionRejection, Want, names_lease,
    queue_key, queue_name,
};

/// The id of a guard's request, and the epoch of its session.
const GUARD_ID: u64 = 1;
/// The smallest limit of a shared place.
const GUARD_WEIGHT: u32 = 2;
/// The time between two attempts to place a guard whose lease has ended meanwhile.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often a member looks for idle guards, and for the end of the pause.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The most guards that a member removes at a time. Clients place them concurrently too.
const MAX_REMOVALS: usize = 1_024;

/// How the pause keeps a command from taking a lock.
pub(super) enum HeldBack {
    /// It must be proposed [`Proposer::behind`] these guards.
    Behind(Vec<Reliance>),
    /// It is a try, and must not be proposed.
    Busy { revision: i64 },
}

/// The ways in which a command may take locks.
#[derive(Default)]
struct Attempt<'a> {
    /// The queues that it may join, and its keys in each.
    queues: BTreeMap<&'a [u8], Vec<Bytes>>,
    /// The leases with which it does so.
    leases: Vec<LeaseId>,
    /// Puts that may take a lock, and that no guard can hold back.
    unguarded: Vec<&'a Put>,
}

impl<'a> Attempt<'a> {
    /// `None` if `command` takes no lock.
    fn of(command: &'a Command) -> Option<Attempt<'a>> {
        let mut attempt = Attempt::default();
        match command.key_creator()? {
            KeyCreator::Join(join) => {
                attempt.add_key(&join.name, join.key());
                attempt.leases.push(join.lease);
            }
            KeyCreator::Enter { lease, enter, .. } => {
                for Want { name, .. } in &enter.wants {
                    attempt.add_key(name, enter.key(lease, name));
                }
            }
            KeyCreator::Write(write) => match &write.op {
                KvWrite::Put(put) => attempt.add_put(put, false),
                KvWrite::Txn(txn) => attempt.add_txn(txn, false),
                KvWrite::DeleteRange(_) | KvWrite::DeleteData(_) => {}
            },
        }
        (!attempt.queues.is_empty() || !attempt.unguarded.is_empty()).then_some(attempt)
    }

    fn add_key(&mut self, name: &'a [u8], key: Bytes) {
        self.queues.entry(name).or_default().push(key);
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
                // A copy, because the key would keep its whole request in memory.
                self.add_key(name, Bytes::copy_from_slice(&put.key));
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
        for (name, keys) in &self.queues {
            access.queue(Right::Read, name)?;
            keys.iter()
                .try_for_each(|key| access.range(Right::Write, &KeyRange::One(key.clone())))?;
        }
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

/// Whether `command` does not wait, and comes from a live lease or session. `apply` rejects other tries with the reason.
fn is_valid_try(machine: &Machine, command: &Command) -> bool {
    match command.key_creator() {
        Some(KeyCreator::Join(join)) => join.only_if_free && machine.leases().contains(join.lease),
        Some(KeyCreator::Enter { lease, epoch, enter }) => {
            enter.only_if_free
                && machine.session(lease).is_some_and(|it| it.epoch == epoch && !it.is_absent)
                && machine.request(lease, enter.id).is_none()
        }
        Some(KeyCreator::Write(_)) | None => false,
    }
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

    /// Places the guards that `command` needs, unless it is a try.
    ///
    /// # Errors
    ///
    /// [`Failure::RestorePause`] if no guard can hold it back, and the failures of proposing a guard.
    pub(super) async fn hold_back(
        &self,
        principal: Option<&Principal>,
        command: &Command,
    ) -> Result<HeldBack, Failure> {
        let attempt = Attempt::of(command).unwrap_or_default();
        let principal = self.router.auth.refreshed(principal.cloned());
        {
            let machine = self.replica.machine();
            attempt.check(&machine, principal.as_ref())?;
            if is_valid_try(&machine, command) {
                return Ok(HeldBack::Busy { revision: machine.store().revision() });
            }
        }
        let mut guards = Vec::new();
        for (name, keys) in attempt.queues {
            let new_lease = LeaseId((self.replica.entropy.random_u64() >> 1).max(1).cast_signed());
            let guard = self.guards.rely(Bytes::copy_from_slice(name), keys, new_lease);
            self.place_guard(&guard.name, guard.lease).await?;
            guards.push(guard);
        }
        Ok(HeldBack::Behind(guards))
    }

    /// Runs `proposal`, and keeps its `guards` until it has an outcome. If the caller stops waiting, a task waits for one more
    /// timeout, because without an outcome the guards must stay for the whole pause.
    pub(super) async fn behind(
        &self,
        mut guards: Vec<Reliance>,
        proposal: impl Future<Output = Result<Answer, Failure>> + Send + 'static,
    ) -> Result<Answer, Failure> {
        let guarded = async move {
            guards.iter_mut().for_each(|it| it.is_in_flight = true);
            let outcome = proposal.await;
            if !matches!(outcome, Err(Failure::Unknown | Failure::TimedOut | Failure::Stopping)) {
                guards.iter_mut().for_each(|it| it.is_in_flight = false);
            }
            outcome
        };
        let mut guarded = DropGuard::new(guarded.boxed(), |abandoned| {
            let replica = self.replica.clone();
            self.replica.spawn(async move { _ = replica.with_timeout(abandoned).await });
        });
        let outcome = guarded.as_mut().await;
        drop(DropGuard::dismiss(guarded));
        outcome
    }

    /// Any number of calls may place the same guard at once.
    async fn place_guard(&self, name: &Bytes, lease: LeaseId) -> Result<(), Failure> {
        while let Some(ttl_seconds) = self.ttl_of_missing_guard(lease) {
            let propose = |action| self.submit_for_guard(lease, action);
            let (owner, client) = (Restoration::GUARD_OWNER.to_owned(), String::new());
            match propose(SessionAction::Open { ttl_seconds, owner, client }).await?.reply {
                Ok(_) | Err(Rejection::LeaseExists(_)) => {}
                Err(rejection) => return Err(rejection.into()),
            }
            let (name, value) = (name.clone(), Bytes::new());
            let wants = vec![Want { name, weight: GUARD_WEIGHT, limit: GUARD_WEIGHT, value }];
            let enter = Enter::new(GUARD_ID, wants);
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

    async fn submit_for_guard(
        &self,
        lease: LeaseId,
        action: SessionAction,
    ) -> Result<Answer, Failure> {
        let command = Command::Session(SessionCommand { lease, epoch: GUARD_ID, action });
        self.submit(Some(Principal::Server), &command).await
    }

    /// `None` if the guard on `lease` exists or the pause is over. This member's view of cluster time is never ahead, so the
    /// lease cannot end early.
    fn ttl_of_missing_guard(&self, lease: LeaseId) -> Option<i64> {
        let machine = self.replica.machine();
        let left = machine.pause_left_seconds()?;
        machine.request(lease, GUARD_ID).is_none().then_some(left.cast_signed())
    }

    /// The holder that a refused try reports for the lock `name` if that has no other. It has neither a token nor a lease.
    /// `None` outside the pause.
    pub fn pause_as_holder(&self, name: &[u8]) -> Option<QueueKey> {
        let machine = self.replica.machine();
        let (left, now) = (machine.pause_left_seconds()?, machine.now());
        let record = Record::new(RecordParts {
            key: &queue_key(name, LeaseId::NONE),
            value: &[],
            create_revision: 0,
            mod_revision: Revision::default(),
            version: 1,
            lease: LeaseId::NONE,
        });
        let owner = Restoration::GUARD_OWNER.to_owned();
        Some(QueueKey {
            record,
            attached: true,
            holds: true,
            lease: Some((left.cast_signed(), now.plus(Duration::from_secs(left)))),
            info: Some(PlaceInfo {
                owner,
                joined_at: now,
                granted_at: Some(now),
                ..PlaceInfo::default()
            }),
            missing_names: Vec::new(),
        })
    }

    /// Logs the pause and its end, and meanwhile removes this member's idle guards.
    pub(crate) async fn run_pause(self: Arc<Self>) {
        let left = || self.replica.machine().pause_left_seconds();
        if left().is_none() {
            // A member that joins receives the state, and so the pause, after its start.
            self.guards.used.notified().await;
        }
        let Some(seconds) = left() else { return };
        tracing::warn!(
            seconds,
            "this cluster was restored, and grants no lock until the holders of the old one must have stopped"
        );
        let mut idle = Vec::new();
        while left().is_some() {
            idle.extend(self.guards.take_idle(|key| self.replica.view().get(key).is_some()));
            idle = self.remove_guards(idle).await;
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
        self.guards.clear();
        tracing::info!("the pause after the restore is over; granting locks");
    }

    /// Returns the leases of those that may still exist.
    async fn remove_guards(&self, leases: Vec<LeaseId>) -> Vec<LeaseId> {
        let remove = |lease| async move {
            let closed = self.submit_for_guard(lease, SessionAction::Close).await;
            match closed.map(|answer| answer.reply) {
                Ok(Ok(_) | Err(Rejection::Session(SessionRejection::Ended))) => None,
                _ => Some(lease),
            }
        };
        let removals = stream::iter(leases).map(remove).buffered(MAX_REMOVALS);
        removals.filter_map(std::future::ready).collect().await
    }
}
