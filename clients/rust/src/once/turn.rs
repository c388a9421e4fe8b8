//! What a caller does before and after the work.
//!
//! Invariants: work begins only after its start is confirmed, while the hold is valid. The result is written by a task
//! that no caller can cancel, and which ignores the deadline for work, because the fence protects that write.

use std::time::{Duration, SystemTime};

use log::Level;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::record::{Decision, Plan, Record, State};
use super::store::{MAX_REFUSED, Store};
use crate::calls::Backoff;
use crate::client::{Client, GUARD_TIMEOUT};
use crate::error::{Cause, Error, Loss};
use crate::held::Grant;

/// How often the hold is checked while a call is under way. Timers would miss a suspension of the system.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Even a shorter wait allows this for the first read.
const MIN_READ_TIME: Duration = Duration::from_secs(1);

/// What a holder has found.
pub enum Turn {
    /// Another call has done the work.
    Succeeded(Record),
    /// The caller must do the work now.
    Started(Started),
    /// The lock was lost first. The caller queues again if its wait allows.
    Lost,
}

/// An attempt whose start is recorded. If this is dropped, the record stays as after a crash.
pub struct Started {
    plan: Plan,
    record: Record,
    result: oneshot::Sender<Offer>,
    recorder: JoinHandle<Result<(), Error>>,
}

/// A result on its way to the cluster.
struct Offer {
    record: Record,
    wait: Duration,
    _guards: Option<Box<dyn Send>>,
}

/// Reads the record without the lock, through outages within `wait`, and returns it if it is a success. Otherwise the
/// caller queues, and meets any refusal or outage again there.
///
/// # Errors
///
/// [`Error::Closed`]. [`Error::Unavailable`] if `wait` is zero, which allows the time of one call.
pub async fn find_success(
    client: &Client,
    plan: &Plan,
    wait: Duration,
) -> Result<Option<Record>, Error> {
    let (session, reader, key) = (client.session()?, client.unowned()?, plan.key());
    let read = async move {
        let mut backoff = Backoff::default();
        loop {
            match reader.get(&key).await {
                Err(error) if error.may_pass() && wait.is_zero() => return Err(error),
                Err(error) if error.may_pass() => backoff.pause().await,
                answer => return Ok(answer.unwrap_or_default()),
            }
        }
    };
    let limit = if wait.is_zero() { Duration::MAX } else { wait.max(MIN_READ_TIME) };
    let mut task = session.spawn_on_worker(async move { timeout(limit, read).await });
    let value = tokio::select! {
        biased;
        () = session.closing() => return Err(Error::Closed),
        read = task.join() => read?.unwrap_or(Ok(None))?,
    };
    Ok(match plan.decide(value.as_deref(), &[]) {
        Ok(Decision::Skip(record)) => Some(record),
        _ => None,
    })
}

/// Reads the record under the lock of `grant`, and records a start if `plan` allows one. `unused` has the
/// tokens with which this call has met [`Turn::Lost`].
///
/// # Errors
///
/// [`Error::Exhausted`], an unreadable record, or a refusal of the cluster.
pub async fn begin(grant: &Grant, plan: &Plan, unused: &[i64]) -> Result<Turn, Error> {
    let (holder, plan, unused) = (grant.clone(), plan.clone(), unused.to_vec());
    let mut task = grant.view.session.spawn_on_worker(async move {
        tokio::select! {
            biased;
            _ = holder.lost() => Ok(Turn::Lost),
            () = idle_until(&holder, || !holder.valid()) => Ok(Turn::Lost),
            turn = start(&holder, plan, &unused) => turn,
        }
    });
    match task.join().await? {
        Err(Error::Stale) => Ok(Turn::Lost),
        Ok(Turn::Started(_)) if !grant.valid() => Ok(Turn::Lost),
        turn => turn,
    }
}

/// The error of a caller that has no time left after [`Turn::Lost`].
pub fn lost_after_wait() -> Error {
    Error::Unavailable("the lock was lost before the work began, and the wait is over".to_owned())
}

async fn start(grant: &Grant, plan: Plan, unused: &[i64]) -> Result<Turn, Error> {
    let mut store = Store::open(grant, plan.clone()).await?;
    let record = loop {
        let attempt = match plan.decide(store.value(), unused)? {
            Decision::Skip(record) => return Ok(Turn::Succeeded(record)),
            Decision::Start { attempt } => attempt,
        };
        let last = store.value().and_then(|value| Record::parse(value).ok());
        // A start that this call takes over from itself keeps its number.
        if let Some(last) = last.filter(|it| it.state == State::Started && it.attempt < attempt) {
            report_crash(grant, &plan, &last).await;
        }
        let record = Record {
            state: State::Started,
            attempt,
            owner: grant.view.session.setup.settings.owner.clone(),
            token: grant.token(),
            started_ms: unix_ms(),
            ended_ms: None,
            detail: None,
        };
        if store.replace(&record).await? {
            break record;
        }
    };
    // After an outage, the write may be confirmed before a renewal is. The work would then be stopped at once.
    while !is_fresh(grant) {
        sleep(CHECK_INTERVAL).await;
    }
    grant.progress();
    let (result, receiver) = oneshot::channel();
    let recorder = tokio::spawn(record_result(grant.clone(), store, record.clone(), receiver));
    Ok(Turn::Started(Started { plan, record, result, recorder }))
}

/// The process of a crashed attempt could not report it. This one may end in the same way, so it waits for the logger.
async fn report_crash(grant: &Grant, plan: &Plan, Record { attempt, owner, .. }: &Record) {
    let events = &grant.view.session.events;
    let causes = "it has crashed, lost its lock, or ended its process during the work";
    events.emit(
        Level::Warn,
        "crashed",
        format_args!(
            "{plan} is repeated, because attempt {attempt} by {owner:?} has recorded no result: {causes}"
        ),
    );
    events.flushed().await;
}

impl Started {
    /// Counts from 1.
    pub fn attempt(&self) -> u32 {
        self.record.attempt
    }

    /// Records a success, or else the text of the `failure`. That begins at once, continues if the future is dropped,
    /// and keeps `guards`. `wait` is the whole wait of the call, which counts again from now.
    ///
    /// # Errors
    ///
    /// [`Error::Unrecorded`].
    pub fn finish(
        self,
        failure: Option<String>,
        wait: Duration,
        guards: Option<Box<dyn Send>>,
    ) -> impl Future<Output = Result<(), Error>> {
        let Started { plan, record, result, recorder } = self;
        let record = record.ended(failure, unix_ms());
        let end = match (record.state, &record.detail) {
            (State::Failed, Some(detail)) => format!("failed with {detail:?}"),
            _ => "succeeded".to_owned(),
        };
        // If the task has ended with its client, waiting for it reports that.
        _ = result.send(Offer { record, wait, _guards: guards });
        async move {
            recorder.await.unwrap_or(Err(Error::Closed)).map_err(|cause| {
                Error::Unrecorded(format!(
                    "{plan} has {end}, but that may not be recorded, so it can run again: {cause}; see `holdfast runs`"
                ))
            })
        }
    }
}

/// Waits for `length` after a failure, even if the lock is lost meanwhile. Returns false if the client is closed first.
pub async fn pause(grant: &Grant, length: Duration) -> bool {
    let (session, holder) = (&grant.view.session, grant.clone());
    let end = (session.setup.clock)().saturating_add(length);
    let mut task = session.spawn(async move {
        let session = &holder.view.session;
        idle_until(&holder, || session.is_closing() || (session.setup.clock)() >= end).await;
    });
    task.join().await.is_ok() && !session.is_closing()
}

/// Keeps the record while the work runs, and then writes its result.
async fn record_result(
    grant: Grant,
    mut store: Store,
    started: Record,
    mut result: oneshot::Receiver<Offer>,
) -> Result<(), Error> {
    let received = tokio::select! {
        biased;
        received = &mut result => received,
        Err(error) = store.keep(&started) => {
            store.warn("unrecorded", &error);
            result.await
        }
    };
    let Ok(offer) = received else { return Ok(()) };
    // However short the wait is, a result outlasts what a start does: an outage of a TTL, and then an alarm.
    let limit = offer.wait.max(store.session_ttl() + MAX_REFUSED);
    let written = tokio::select! {
        biased;
        loss = offer_ended(&grant, limit) => Err(loss.map_or_else(|| store.trouble(), Error::from)),
        written = store.overwrite(&offer.record) => written,
    };
    // The caller may be gone.
    let empty_lease = written.inspect_err(|error| store.warn("unrecorded", error))?;
    if let Some(id) = empty_lease {
        store.revoke(id).await;
    }
    Ok(())
}

/// Waits for `limit`, but only as long as [`Client::close`] does. Returns earlier with the loss of the place.
async fn offer_ended(grant: &Grant, limit: Duration) -> Option<Loss> {
    let session = &grant.view.session;
    let mut deadline = (session.setup.clock)().saturating_add(limit);
    let is_over = || {
        let now = (session.setup.clock)();
        if session.is_closing() {
            deadline = deadline.min(now + session.grace() + GUARD_TIMEOUT);
        }
        now >= deadline || loss_of_place(grant).is_some()
    };
    idle_until(grant, is_over).await;
    loss_of_place(grant)
}

/// A hold that only this client has ended keeps its place and its renewals until the last guard is dropped.
fn loss_of_place(grant: &Grant) -> Option<Loss> {
    let lease = grant.view.session.status.borrow().lease;
    if lease.is_none_or(|lease| lease.id != grant.lease()) {
        return Some(Loss::new(Cause::SessionEnded));
    }
    let loss = grant.check().err();
    loss.filter(|it| matches!(it.cause, Cause::SessionEnded | Cause::Forced | Cause::Removed))
}

/// Satisfies the watchdog meanwhile, which is meant for the work.
async fn idle_until(grant: &Grant, mut is_over: impl FnMut() -> bool) {
    while !is_over() {
        grant.progress();
        sleep(CHECK_INTERVAL).await;
    }
}

/// Whether the lease of `grant` was confirmed within half of its TTL.
fn is_fresh(grant: &Grant) -> bool {
    let session = &grant.view.session;
    let lease = session.status.borrow().lease.filter(|lease| lease.id == grant.lease());
    lease.is_some_and(|lease| (session.setup.clock)() < lease.confirmed_at + lease.ttl / 2)
}

/// The present on the clock of records. No rule depends on it.
pub fn unix_ms() -> i64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX)
}
