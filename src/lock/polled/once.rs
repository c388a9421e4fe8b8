//! Keeps the record of `once` for a caller that polls, by the rules of `tests/clients/once.md`.
//!
//! No member remembers anything between two calls. The record has the token of its attempt, so a repeated call finds
//! its own start or result. The caller brings all else as a [`Run`], and the ids of the record's leases are hashes of
//! its secret. Each write is made in the caller's name, is fenced, and compares the record's revision.
//!
//! Invariants:
//!
//! 1. A grant is reported only while the record has a start with its token, and that place starts no second attempt.
//! 2. Once a start may be in the log, only the caller or the end of the lease removes its place.
//! 3. The first result of an attempt stays, and it is applied before the release is proposed.
//! 4. A place that its caller has declared unused has no start, and gets none, even from a call that is still under way.

use std::time::Duration;

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::{Acquired, Grant, Hold, Polled, id_from};
use holdfast_base::mutant;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_common::once::{Decision, Plan, Record, Refusal, State};
use holdfast_mvcc::{Compare, CompareResult, CompareTarget, DeleteRange, Put, Range, Txn, TxnOp};
use holdfast_node::Applied;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    Command, Fence, Fenced, KvWrite, Rejection, Reply, Right, SessionRejection,
};

/// How often one call reads the record and tries to write it. Only a copy of the call or an operator can interfere.
const MAX_WRITES: usize = 3;
/// The value of a place whose caller will never work.
const UNUSED_VALUE: Bytes = Bytes::from_static(b"holdfast:unused");

/// An attempt at an id.
#[derive(Debug, Clone, PartialEq)]
pub struct Run {
    /// Its number of attempts does not matter any more.
    pub plan: Plan,
    pub attempt: u32,
}

/// An attempt whose start is recorded.
pub struct Start {
    pub run: Run,
    /// The attempt before, if this call has found it without a result.
    pub crashed: Option<Record>,
}

/// Why a caller must not work.
pub enum Verdict {
    Done {
        attempt: u32,
    },
    Exhausted(String),
    Unreadable(String),
    /// The caller's own place has recorded a result, and still holds the lock.
    Finished,
    /// The caller has declared its place unused.
    Withdrawn,
}

/// Whether the record has the result that a caller has offered.
pub enum Recorded {
    Yes,
    /// The attempt has recorded the other result before.
    Otherwise,
    /// The hold has ended without it.
    Lost,
}

/// The key of a record, in the state of this member.
#[derive(Default)]
struct Stored {
    value: Option<Bytes>,
    /// Zero if it is absent.
    revision: i64,
    lease: Option<LeaseId>,
}

impl Stored {
    fn record(&self) -> Option<Record> {
        Record::parse(self.value.as_ref()?).ok()
    }

    fn record_of(&self, token: i64) -> Option<Record> {
        self.record().filter(|record| record.token == token)
    }

    fn is_unchanged(&self, plan: &Plan) -> Compare {
        Compare {
            range: KeyRange::One(plan.key().into()),
            result: CompareResult::Equal,
            target: CompareTarget::Mod(self.revision),
        }
    }
}

/// How long the place stays after [`Polled::begin`], if it would otherwise stay for `keep`. `None` is until its end.
pub(super) fn keep_after(
    begun: &Result<Acquired, Failure>,
    keep: Option<Duration>,
) -> Option<Duration> {
    match begun {
        Ok(Acquired::Settled(Verdict::Finished)) => None,
        Ok(Acquired::Settled(_)) => Some(Duration::ZERO),
        Err(Failure::Rejected(_) | Failure::DiskFull) => keep,
        // A repetition of the call must find the place that the start belongs to.
        Ok(_) | Err(_) => None,
    }
}

impl Polled {
    /// Checks the rights to the record, and spares the queue to a caller without a place if its id has succeeded.
    pub(super) async fn find_success(&self, plan: &Plan) -> Result<Option<Verdict>, Failure> {
        self.check_rights(plan)?;
        self.node.reader.read_barrier().await?;
        let record = self.read(plan).record();
        let success = record.filter(|record| record.state == State::Succeeded && !self.exists());
        Ok(success.map(|record| Verdict::Done { attempt: record.attempt }))
    }

    /// Records a start for `grant`, which is confirmed, unless it has one or `plan` allows none.
    pub(super) async fn begin(
        &self,
        plan: &Plan,
        grant: Grant,
        epoch: u64,
    ) -> Result<Acquired, Failure> {
        let token = grant.token;
        for _ in 0..MAX_WRITES {
            let stored = self.read(plan);
            let mut own = stored.record_of(token);
            if mutant::is("repeated-start-counts") {
                own.take_if(|own| own.state == State::Started);
            }
            let (attempt, crashed) = match own {
                Some(own) if own.state == State::Started => {
                    if let Some(lease) = self.lease_of_start(plan, token) {
                        self.node.leases.lease_renew(lease).await?;
                    }
                    (own.attempt, None)
                }
                Some(_) => return Ok(Acquired::Settled(Verdict::Finished)),
                None if self.is_unused(&grant) => return Ok(Acquired::Settled(Verdict::Withdrawn)),
                None => {
                    let attempt = match next_attempt(plan, &stored) {
                        Ok(attempt) => attempt,
                        Err(verdict) => return Ok(Acquired::Settled(verdict)),
                    };
                    let start = self.new_start(plan, attempt, token);
                    let is_wanted = Compare {
                        range: KeyRange::One(grant.place.key.clone()),
                        result: CompareResult::NotEqual,
                        target: CompareTarget::Value(UNUSED_VALUE),
                    };
                    if !self.write(plan, &start, &stored, Some(is_wanted)).await? {
                        continue;
                    }
                    (attempt, stored.record().filter(|last| last.state == State::Started))
                }
            };
            // A later attempt of this call that has not seen the start may remove the place.
            self.check_epoch(epoch)?;
            let run = Run { plan: plan.clone(), attempt };
            return Ok(Acquired::Started(grant, Box::new(Start { run, crashed })));
        }
        Err(Failure::Unknown)
    }

    fn is_unused(&self, grant: &Grant) -> bool {
        self.node
            .replica
            .view()
            .get(&grant.place.key)
            .is_some_and(|place| UNUSED_VALUE == place.value())
    }

    /// Writes the start of `run` again, if it has disappeared with its lease.
    pub(super) async fn restore_start(&self, run: &Run, token: i64) -> Result<(), Failure> {
        let stored = self.read(&run.plan);
        if stored.value.is_none() {
            let start = self.new_start(&run.plan, run.attempt, token);
            self.write(&run.plan, &start, &stored, None).await?;
        }
        Ok(())
    }

    /// Marks the place with this token as unused, and undoes its start in the same step. This member must be up to date.
    pub(super) async fn take_back(&self, plan: &Plan, token: i64) -> Result<(), Failure> {
        if mutant::is("unused-start-stays") {
            return Ok(());
        }
        for _ in 0..MAX_WRITES {
            let place = self.node.queue_position(plan.name.as_bytes(), Some(token)).own;
            let Some(key) = place.map(|place| Bytes::copy_from_slice(place.record.key())) else {
                return Ok(());
            };
            let stored = self.read(plan);
            let start = stored.record_of(token).filter(|own| own.state == State::Started);
            let is_same_place = Compare {
                range: KeyRange::One(key.clone()),
                result: CompareResult::Equal,
                target: CompareTarget::Create(token),
            };
            let mark =
                Put { key, value: Some(UNUSED_VALUE), lease: Some(self.lease), prev_kv: false };
            let undo = start.map(|start| self.undo(plan, &start, &stored));
            // A waiter has no start, and would not pass a fence.
            let fence = undo.is_some().then_some(token);
            let compares = vec![stored.is_unchanged(plan), is_same_place];
            let success = undo.into_iter().chain([TxnOp::Put(mark)]).collect();
            match self.transact(plan, fence, Txn { compares, success, failure: Vec::new() }).await {
                Ok(false) => {}
                // A refusal must not keep the lock from the next caller. A full store refuses starts too.
                Ok(true) | Err(Failure::Rejected(_) | Failure::DiskFull) => return Ok(()),
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::Unknown)
    }

    /// The write that restores the record from before `start`.
    fn undo(&self, plan: &Plan, start: &Record, stored: &Stored) -> TxnOp {
        let key = Bytes::from(plan.key());
        if start.attempt == 1 {
            return TxnOp::DeleteRange(DeleteRange { range: KeyRange::One(key), prev_kv: false });
        }
        let before =
            Range { revision: stored.revision - 1, ..Range::all(KeyRange::One(key.clone())) };
        let earlier =
            self.node.replica.view().range(&before).ok().and_then(|mut found| found.records.pop());
        let value = earlier.map_or_else(
            || compacted_failure(start.attempt - 1).to_bytes().into(),
            |pair| Bytes::copy_from_slice(pair.value()),
        );
        TxnOp::Put(Put { key, value: Some(value), lease: stored.lease, prev_kv: false })
    }

    /// Removes the lease of the start after a release, unless the record still needs it. It also expires by itself.
    pub(super) fn revoke_empty_lease(&self, plan: &Plan, token: i64) {
        let lease = self.lease_of_start(plan, token);
        let Some(id) = lease.filter(|_| self.read(plan).lease != lease) else { return };
        let (node, caller) = (self.node.clone(), self.caller.clone());
        self.node.replica.spawn(async move {
            if let Err(failure) = node.logins.propose_for(caller, Command::LeaseRevoke { id }).await
            {
                tracing::debug!(%failure, "the empty lease of a record stays until it expires");
            }
        });
    }

    /// The lease that each renewal of the hold with this token extends too. `None` without a retention.
    pub(super) fn lease_of_start(&self, plan: &Plan, token: i64) -> Option<LeaseId> {
        plan.retention.map(|_| self.record_lease(token, true))
    }

    fn record_lease(&self, token: i64, is_start: bool) -> LeaseId {
        let hash = Sha256::new()
            .chain_update(self.secret.to_be_bytes())
            .chain_update(token.to_be_bytes())
            .chain_update([u8::from(is_start)])
            .finalize();
        LeaseId(id_from(&hash).cast_signed())
    }

    fn check_rights(&self, plan: &Plan) -> Result<(), Failure> {
        let (access, key) = (self.caller.access()?, KeyRange::One(plan.key().into()));
        access.range(Right::Read, &key)?;
        Ok(access.range(Right::Write, &key)?)
    }

    fn read(&self, plan: &Plan) -> Stored {
        let found = self.node.replica.view().get(plan.key().as_bytes());
        found.map_or_else(Stored::default, |pair| Stored {
            value: Some(Bytes::copy_from_slice(pair.value())),
            revision: pair.mod_revision().main,
            lease: Some(pair.lease()),
        })
    }

    fn new_start(&self, plan: &Plan, attempt: u32, token: i64) -> Record {
        let place = self.node.queue_position(plan.name.as_bytes(), Some(token)).own;
        Record {
            state: State::Started,
            attempt,
            owner: place.and_then(|it| it.info).map(|info| info.owner).unwrap_or_default(),
            token,
            started_ms: self.now_ms(),
            ended_ms: None,
            detail: None,
        }
    }

    fn now_ms(&self) -> i64 {
        self.node.clock().wall_ms().cast_signed()
    }

    /// Replaces `stored` by `record`. Returns false if the key has changed, its new lease has ended, or `condition` fails.
    async fn write(
        &self,
        plan: &Plan,
        record: &Record,
        stored: &Stored,
        condition: Option<Compare>,
    ) -> Result<bool, Failure> {
        let lease = Some(self.lease_for(plan, record).await?);
        let (key, value) = (plan.key().into(), Some(record.to_bytes().into()));
        let success = vec![TxnOp::Put(Put { key, value, lease, prev_kv: false })];
        let compares = [stored.is_unchanged(plan)].into_iter().chain(condition).collect();
        let mut fence = Some(record.token);
        if mutant::is("late-result-unfenced") {
            fence = None;
        }
        self.transact(plan, fence, Txn { compares, success, failure: Vec::new() }).await
    }

    /// Applies `txn` under the lock with the token `fence`. Returns false if a comparison fails or a lease has ended.
    async fn transact(&self, plan: &Plan, fence: Option<i64>, txn: Txn) -> Result<bool, Failure> {
        let fences =
            Vec::from_iter(fence.map(|token| Fence { name: plan.name.clone().into(), token }));
        let command = Command::Fenced(Fenced { fences, write: KvWrite::Txn(txn) });
        match Box::pin(self.node.logins.propose_for(self.caller.clone(), command)).await {
            Ok(Applied { reply: Reply::Txn(reply), .. }) => Ok(reply.succeeded),
            Ok(other) => unreachable!("a transaction was answered with {:?}", other.reply),
            Err(Failure::Rejected(Rejection::LeaseNotFound(_))) => Ok(false),
            Err(Failure::Rejected(Rejection::StaleFence { .. })) => {
                Err(Rejection::from(SessionRejection::Ended).into())
            }
            Err(failure) => Err(failure),
        }
    }

    /// Grants the lease for `record`, or renews the one that an earlier call has granted.
    async fn lease_for(&self, plan: &Plan, record: &Record) -> Result<LeaseId, Failure> {
        let Some(retention) = plan.retention else { return Ok(LeaseId::NONE) };
        let is_start = record.state == State::Started;
        let id = self.record_lease(record.token, is_start);
        if self.node.has_lease(id) && self.node.leases.lease_renew(id).await?.is_some() {
            return Ok(id);
        }
        let mut ttl_seconds = retention.as_secs().cast_signed();
        if is_start {
            // As in the libraries, the start outlasts a crashed holder until the next one has read it.
            let own = self.node.granted_ttl_seconds(self.lease).unwrap_or_default();
            ttl_seconds += own.saturating_mul(2).min(u32::MAX.into());
        }
        let ttl_seconds = ttl_seconds.max(self.node.limits().min_lease_ttl_seconds);
        let grant = Command::LeaseGrant { id, ttl_seconds };
        match Box::pin(self.node.logins.propose_for(self.caller.clone(), grant)).await {
            Ok(_) | Err(Failure::Rejected(Rejection::LeaseExists(_))) => Ok(id),
            Err(failure) => Err(failure),
        }
    }
}

impl Hold {
    /// Records a success of `run`, or else the text of its `failure`. Then releases the lock, unless it `keeps_lock`.
    ///
    /// # Errors
    ///
    /// The result may be recorded, and the lock may be held. The caller can repeat the call.
    pub async fn finish(
        &self,
        run: &Run,
        failure: Option<String>,
        keeps_lock: bool,
    ) -> Result<Recorded, Failure> {
        self.session.check_rights(&run.plan)?;
        self.session.node.reader.read_barrier().await?;
        let recorded = self.record_result(run, failure).await?;
        if matches!(recorded, Recorded::Yes) && !keeps_lock {
            self.release_here().await?;
        }
        Ok(recorded)
    }

    async fn record_result(&self, run: &Run, failure: Option<String>) -> Result<Recorded, Failure> {
        let (session, plan) = (&self.session, &run.plan);
        for _ in 0..MAX_WRITES {
            // Before the record is read, because a copy of this call may write the result and release meanwhile.
            let mut holds = session.holds_here(self.token)?;
            if mutant::is("late-result-unfenced") {
                holds = true;
            }
            let stored = session.read(plan);
            let start = match stored.record_of(self.token) {
                Some(own) if own.state != State::Started => {
                    let is_same = (own.state == State::Failed) == failure.is_some();
                    return Ok(if is_same { Recorded::Yes } else { Recorded::Otherwise });
                }
                _ if !holds => return Ok(Recorded::Lost),
                Some(own) => own,
                None => session.new_start(plan, run.attempt, self.token),
            };
            let result = start.ended(failure.clone(), session.now_ms());
            match session.write(plan, &result, &stored, None).await {
                Ok(true) => return Ok(Recorded::Yes),
                Ok(false) | Err(Failure::Rejected(Rejection::Session(_))) => {}
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::Unknown)
    }
}

/// Keeps an earlier attempt counted, whose own record is no longer in the history.
fn compacted_failure(attempt: u32) -> Record {
    Record {
        state: State::Failed,
        attempt,
        owner: String::new(),
        token: 0,
        started_ms: 0,
        ended_ms: None,
        detail: Some("its details were compacted".to_owned()),
    }
}

fn next_attempt(plan: &Plan, stored: &Stored) -> Result<u32, Verdict> {
    match plan.decide(stored.value.as_deref(), &[]) {
        Ok(Decision::Start { attempt }) => Ok(attempt),
        Ok(Decision::Skip(record)) => Err(Verdict::Done { attempt: record.attempt }),
        Err(Refusal::Exhausted(text)) => Err(Verdict::Exhausted(text)),
        Err(Refusal::Unreadable(text)) => Err(Verdict::Unreadable(text)),
    }
}
