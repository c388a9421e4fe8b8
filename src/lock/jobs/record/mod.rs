//! Keeps the record of a job that runs once, for the holder of its lock. `docs/reference/once-specification.md` has the format.
//!
//! ```text
//! find_success -> (the caller takes the lock) -> begin -> (it works, and renews) -> finish
//!                                                  \----> take_back, if it never works
//! ```
//!
//! No member remembers anything between two calls. The record has the token of its attempt, so a repeated call finds
//! its own start or result. Each write is made in the caller's name, is fenced, and compares the record's revision. The
//! member must be up to date before each step. [`decision`] has the rule for the next attempt.
//!
//! Invariants:
//!
//! 1. A caller may work only while the record has a start with its token, and that place starts no second attempt.
//! 2. The first result of an attempt stays, and the lock is released only after it.
//! 3. A place that its caller has declared unused has no start, and gets none, even from a call that is still under way.

mod decision;

use std::iter::successors;

use bytes::Bytes;

pub use self::decision::Verdict;
use holdfast_base::mutant;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_common::once::{Plan, Record, State};
use holdfast_mvcc::{Compare, CompareResult, CompareTarget, DeleteRange, Put, Range, Txn, TxnOp};
use holdfast_node::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    Command, Fence, KvWrite, QueueKey, Rejection, Right, SessionAction, SessionCommand,
    SessionRejection, Write,
};

/// How often one call reads the record and tries to write it. Only a copy of the call or an operator can interfere.
const MAX_WRITES: usize = 3;
/// How many versions of the record a repeated result is searched in. Each later attempt adds two.
const MAX_VERSIONS: usize = 64;
/// The value of a place whose caller will never work.
const UNUSED_VALUE: Bytes = Bytes::from_static(b"holdfast:unused");

/// A caller's turn at an id: the place with `token` in the session `lease`. It may have ended.
pub struct Turn<'a> {
    pub node: &'a Node,
    pub caller: &'a Caller,
    pub plan: &'a Plan,
    pub lease: LeaseId,
    pub token: i64,
}

/// An attempt whose start is recorded.
pub struct Start {
    pub attempt: u32,
    /// The attempt before, if this call has found it without a result.
    pub crashed: Option<Record>,
}

/// Whether the record has the result that a caller has offered.
pub enum Recorded {
    Yes,
    /// The attempt has recorded the other result before.
    Otherwise,
    /// The hold has ended without it.
    Lost,
}

/// A version of a record's key.
#[derive(Default)]
struct Stored {
    value: Option<Bytes>,
    /// Zero if it is absent.
    revision: i64,
    lease: Option<LeaseId>,
}

impl Stored {
    fn new(pair: &holdfast_mvcc::Record) -> Stored {
        Stored {
            value: Some(Bytes::copy_from_slice(pair.value())),
            revision: pair.mod_revision().main,
            lease: Some(pair.lease()).filter(|lease| !lease.is_none()),
        }
    }

    fn record(&self) -> Option<Record> {
        Record::parse(self.value.as_ref()?).ok()
    }

    /// A record that is older than the place was copied from another cluster, whose tokens may be the same.
    fn record_of(&self, token: i64) -> Option<Record> {
        self.record().filter(|record| record.token == token && self.revision > token)
    }

    fn start_of(&self, token: i64) -> Option<Record> {
        self.record_of(token).filter(|own| own.state == State::Started)
    }
}

impl Turn<'_> {
    /// Checks that the caller may read and write the record.
    pub fn check_rights(&self) -> Result<(), Failure> {
        let (access, key) = (self.caller.access()?, KeyRange::One(self.key()));
        access.range(Right::Read, &key)?;
        Ok(access.range(Right::Write, &key)?)
    }

    /// The record, if it is a success. This needs no lock.
    pub fn find_success(&self) -> Option<Record> {
        self.read().record().filter(|record| record.state == State::Succeeded)
    }

    /// Records a start, unless this turn has one or the plan allows none. The caller has lost the holds with the `unused`
    /// tokens before any work.
    ///
    /// # Errors
    ///
    /// [`SessionRejection::Ended`] if the hold has ended.
    pub async fn begin(&self, unused: &[i64]) -> Result<Result<Start, Verdict>, Failure> {
        for _ in 0..MAX_WRITES {
            let place = self.held_place().ok_or(Rejection::from(SessionRejection::Ended))?;
            let stored = self.read();
            let mut own = stored.record_of(self.token);
            if mutant::is("repeated-start-counts") {
                own.take_if(|own| own.state == State::Started);
            }
            let start = match own {
                Some(Record { state: State::Started, attempt, .. }) => {
                    self.renew_start().await?;
                    return Ok(Ok(Start { attempt, crashed: None }));
                }
                Some(_) => return Ok(Err(Verdict::Finished)),
                None if UNUSED_VALUE == place.record.value() => return Ok(Err(Verdict::Withdrawn)),
                None => match decision::decide(self.plan, stored.value.as_deref(), unused) {
                    Ok(start) => start,
                    Err(verdict) => return Ok(Err(verdict)),
                },
            };
            let is_wanted = Compare {
                range: KeyRange::One(Bytes::copy_from_slice(place.record.key())),
                result: CompareResult::NotEqual,
                target: CompareTarget::Value(UNUSED_VALUE),
            };
            let record = self.new_start(start.attempt);
            if self.write(&record, &stored, Some(is_wanted), None).await? {
                return Ok(Ok(start));
            }
        }
        Err(Failure::Unknown)
    }

    /// The lease of this turn's start, which must be renewed while it works. `None` without a retention.
    pub fn lease_of_start(&self) -> Option<LeaseId> {
        let stored = self.plan.retention.map(|_| self.read())?;
        stored.start_of(self.token).and(stored.lease)
    }

    pub async fn renew_start(&self) -> Result<(), Failure> {
        let Some(lease) = self.lease_of_start() else { return Ok(()) };
        self.node.leases.lease_renew(lease).await.map(drop)
    }

    /// Whether this turn's start has disappeared with its lease. Its result does not count, because a caller that pauses
    /// still renews.
    pub fn has_expired(&self) -> bool {
        let last =
            self.plan.retention.and_then(|_| self.node.replica.view().deleted_pair(&self.key()));
        last.is_some_and(|pair| Stored::new(&pair).start_of(self.token).is_some())
    }

    /// Writes the start of `attempt` again, if the record [has expired](Turn::has_expired).
    pub async fn restore_start(&self, attempt: u32) -> Result<(), Failure> {
        if self.has_expired() {
            self.write(&self.new_start(attempt), &Stored::default(), None, None).await?;
        }
        Ok(())
    }

    /// Records a success of `attempt`, or else the text of its `failure`, and then tries to `release` the lock. The caller
    /// must release it too, because a repetition does not.
    ///
    /// # Errors
    ///
    /// The result may be recorded, and the lock may be held. The caller can repeat the call.
    pub async fn finish(
        &self,
        attempt: u32,
        failure: Option<String>,
        release: Option<SessionAction>,
    ) -> Result<Recorded, Failure> {
        for _ in 0..MAX_WRITES {
            // Before the record is read, because a copy of this call may write the result and release meanwhile.
            let mut holds = self.held_place().is_some();
            if mutant::is("late-result-unfenced") {
                holds = true;
            }
            let stored = self.read();
            let start = match stored.record_of(self.token).or_else(|| self.earlier_own(holds)) {
                Some(own) if own.state != State::Started => {
                    let is_same = (own.state == State::Failed) == failure.is_some();
                    return Ok(if is_same { Recorded::Yes } else { Recorded::Otherwise });
                }
                _ if !holds => return Ok(Recorded::Lost),
                own => own.unwrap_or_else(|| self.new_start(attempt)),
            };
            let result = start.ended(failure.clone(), self.now_ms());
            match self.write(&result, &stored, None, release.clone()).await {
                Ok(true) => return Ok(Recorded::Yes),
                Ok(false) | Err(Failure::Rejected(Rejection::Session(_))) => {}
                // Only a step after the write has failed.
                Err(_) if self.read().record_of(self.token) == Some(result) => {
                    return Ok(Recorded::Yes);
                }
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::Unknown)
    }

    /// Unless this turn still `holds`, the next one may have replaced its last version of the record.
    fn earlier_own(&self, holds: bool) -> Option<Record> {
        let versions = successors((!holds).then(|| self.read()), |it| self.before(it));
        versions.take(MAX_VERSIONS).find_map(|it| it.record_of(self.token))
    }

    /// Marks the place as unused, whether it waits or holds, and undoes its start in the same step.
    pub async fn take_back(&self) -> Result<(), Failure> {
        if mutant::is("unused-start-stays") {
            return Ok(());
        }
        for _ in 0..MAX_WRITES {
            let Some(place) = self.place() else { return Ok(()) };
            let (key, stored) = (Bytes::copy_from_slice(place.record.key()), self.read());
            let is_same_place = Compare {
                range: KeyRange::One(key.clone()),
                result: CompareResult::Equal,
                target: CompareTarget::Create(self.token),
            };
            let mark =
                Put { key, value: Some(UNUSED_VALUE), lease: Some(self.lease), prev_kv: false };
            let undo = stored.start_of(self.token).map(|start| self.undo(&start, &stored));
            let is_deleted = matches!(undo, Some(TxnOp::DeleteRange(_)));
            let revoke = stored.lease.filter(|_| is_deleted).map(Command::revoke);
            // A waiter has no start, and would not pass a fence.
            let has_start = undo.is_some();
            let success = undo.into_iter().chain([TxnOp::Put(mark)]).collect();
            let write = self.transaction(&stored, Some(is_same_place), success, has_start);
            match self.propose(&Vec::from_iter([write].into_iter().chain(revoke))).await {
                Ok(false) => {}
                // What refuses the mark refuses a start too.
                Err(Failure::Rejected(_) | Failure::DiskFull) if !has_start => return Ok(()),
                taken => return taken.map(drop),
            }
        }
        Err(Failure::Unknown)
    }

    /// The write that restores the record from before `start`.
    fn undo(&self, start: &Record, stored: &Stored) -> TxnOp {
        if start.attempt == 1 {
            let range = KeyRange::One(self.key());
            return TxnOp::DeleteRange(DeleteRange { range, prev_kv: false });
        }
        let earlier = self.before(stored).and_then(|it| it.value);
        let value = earlier.unwrap_or_else(|| compacted_failure(start.attempt - 1));
        self.put(value, stored.lease)
    }

    /// The place of this turn, if it exists.
    pub fn place(&self) -> Option<QueueKey> {
        let own = self.node.queue_position(self.plan.name.as_bytes(), Some(self.token)).own;
        own.filter(|place| place.record.lease() == self.lease)
    }

    fn held_place(&self) -> Option<QueueKey> {
        // A restore keeps places until their leases end, but no session.
        self.node.session_epoch(self.lease)?;
        self.place().filter(|place| place.holds)
    }

    fn key(&self) -> Bytes {
        self.plan.key().into()
    }

    fn read(&self) -> Stored {
        self.node.replica.view().get(&self.key()).map(|pair| Stored::new(&pair)).unwrap_or_default()
    }

    /// The version that `stored` has replaced, unless that is compacted.
    fn before(&self, stored: &Stored) -> Option<Stored> {
        let revision = Some(stored.revision - 1).filter(|revision| *revision > 0)?;
        let range = Range { revision, ..Range::all(KeyRange::One(self.key())) };
        self.node.replica.view().range(&range).ok()?.records.first().map(Stored::new)
    }

    fn new_start(&self, attempt: u32) -> Record {
        Record {
            state: State::Started,
            attempt,
            owner: self.place().and_then(|it| it.info).map(|info| info.owner).unwrap_or_default(),
            token: self.token,
            started_ms: self.now_ms(),
            ended_ms: None,
            detail: None,
        }
    }

    fn now_ms(&self) -> i64 {
        self.node.clock().wall_ms().cast_signed()
    }

    /// Replaces `stored` by `record`, and then does `release`. With a retention, `record` gets a new lease. That of `stored`
    /// ends. Returns false if the key has changed, a lease has ended, or `condition` fails.
    async fn write(
        &self,
        record: &Record,
        stored: &Stored,
        condition: Option<Compare>,
        release: Option<SessionAction>,
    ) -> Result<bool, Failure> {
        let (node, lease) = (self.node, self.lease);
        let grant = self.lease_seconds(record.state).map(|it| (node.new_lease_id(), it));
        let granted = grant.map(|(id, _)| id);
        let put = self.put(record.to_bytes().into(), granted);
        let mut is_fenced = true;
        if mutant::is("late-result-unfenced") {
            is_fenced = false;
        }
        let emptied = stored.lease.filter(|id| self.is_lease_of_record_alone(*id));
        let commands = [
            grant.map(|(id, ttl_seconds)| Command::grant(id, ttl_seconds)),
            Some(self.transaction(stored, condition, vec![put], is_fenced)),
            emptied.map(Command::revoke),
            (release.zip(node.session_epoch(lease)))
                .map(|(action, epoch)| Command::Session(SessionCommand { lease, epoch, action })),
        ];
        let written = self.propose(&Vec::from_iter(commands.into_iter().flatten())).await;
        // A caller repeats a refused write for hours. After an unknown outcome, the record may still get this lease.
        if let (Some(id), Ok(false) | Err(Failure::Rejected(_) | Failure::DiskFull)) =
            (granted, &written)
            && node.has_lease(id)
            && self.read().lease != granted
            && let Err(failure) = self.propose(&[Command::revoke(id)]).await
        {
            tracing::debug!(%failure, "the empty lease of a record stays until it expires");
        }
        written
    }

    /// A record that was written by hand may share its lease.
    fn is_lease_of_record_alone(&self, id: LeaseId) -> bool {
        let machine = self.node.replica.machine();
        machine.session(id).is_none() && machine.leases().keys(id).eq([&self.key()])
    }

    /// The TTL of the lease for a record in `state`. `None` without a retention.
    fn lease_seconds(&self, state: State) -> Option<i64> {
        let mut seconds = self.plan.retention?.as_secs().cast_signed();
        if state == State::Started {
            // One TTL lies between two renewals, and another between a crash and the next holder.
            let own = self.node.granted_ttl_seconds(self.lease).unwrap_or_default();
            seconds += own.saturating_mul(2).min(u32::MAX.into());
        }
        Some(seconds.max(self.node.limits().min_lease_ttl_seconds))
    }

    fn put(&self, value: Bytes, lease: Option<LeaseId>) -> TxnOp {
        let lease = lease.or(Some(LeaseId::NONE));
        TxnOp::Put(Put { key: self.key(), value: Some(value), lease, prev_kv: false })
    }

    /// Performs `success` if the record is still `stored`, and `condition` holds.
    fn transaction(
        &self,
        stored: &Stored,
        condition: Option<Compare>,
        success: Vec<TxnOp>,
        is_fenced: bool,
    ) -> Command {
        let is_unchanged = Compare {
            range: KeyRange::One(self.key()),
            result: CompareResult::Equal,
            target: CompareTarget::Mod(stored.revision),
        };
        let compares = [is_unchanged].into_iter().chain(condition).collect();
        let fence = Fence { name: self.plan.name.clone().into(), token: self.token };
        let write = Write::new(KvWrite::Txn(Txn { compares, success, failure: Vec::new() }));
        let fences = Vec::from_iter(is_fenced.then_some(fence));
        if self.place().is_none_or(|place| place.is_exclusive()) {
            return Command::Write(Write { fences, ..write });
        }
        // The work has downgraded its lock.
        Command::Write(Write { shared_fences: fences, ..write })
    }

    /// Returns false if a comparison fails or a lease has ended.
    async fn propose(&self, chain: &[Command]) -> Result<bool, Failure> {
        match Box::pin(self.node.logins.propose_chain_for(self.caller, chain)).await {
            Err(Failure::Rejected(Rejection::LeaseNotFound(_))) => Ok(false),
            Err(Failure::Rejected(Rejection::StaleFence { .. })) => {
                Err(Rejection::from(SessionRejection::Ended).into())
            }
            proposed => proposed,
        }
    }
}

/// Keeps an earlier attempt counted, whose own record is no longer in the history.
fn compacted_failure(attempt: u32) -> Bytes {
    let record = Record {
        state: State::Failed,
        attempt,
        owner: String::new(),
        token: 0,
        started_ms: 0,
        ended_ms: None,
        detail: Some("its details were compacted".to_owned()),
    };
    record.to_bytes().into()
}
