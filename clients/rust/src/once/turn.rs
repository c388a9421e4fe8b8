//! What a caller does before it queues, and after its work.
//!
//! Invariant: the result is written by a task that no caller can cancel, and which ignores the deadline for work,
//! because the fence protects that write.

use std::time::{Duration, SystemTime};

use holdfast_common::once::{Decision, Plan, Record, Refusal, State};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::patience::MAX_REFUSED;
use super::store::Store;
use crate::calls::Backoff;
use crate::client::{Client, GUARD_TIMEOUT};
use crate::defect::defect;
use crate::error::{Cause, Error, Loss};
use crate::held::Grant;

/// How often the hold is checked while a call is under way. Timers would miss a suspension of the system.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Even a shorter wait allows this for the first read.
const MIN_READ_TIME: Duration = Duration::from_secs(1);

/// How long after its grace a closing client offers a result. It gives up before the close does, which would
/// otherwise blame work that has returned.
const LAST_OFFER_TIME: Duration = GUARD_TIMEOUT.saturating_sub(Duration::from_secs(1));

/// An attempt whose work has begun. If this is dropped, the record stays as after a crash.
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
    Ok(match next_step(plan, value.as_deref(), &[]) {
        Ok(Decision::Skip(record)) => Some(record),
        _ => None,
    })
}

/// As [`Plan::decide`], with the library's errors.
pub(super) fn next_step(
    plan: &Plan,
    value: Option<&[u8]>,
    unused: &[i64],
) -> Result<Decision, Error> {
    let decision = plan.decide(value, unused).map_err(|refusal| match refusal {
        Refusal::Unreadable(text) => Error::Invalid(text),
        Refusal::Exhausted(text) => Error::Exhausted(text),
    })?;
    if defect("repeat-success")
        && let Decision::Skip(record) = &decision
    {
        return Ok(Decision::Start { attempt: record.attempt + 1 });
    }
    Ok(decision)
}

impl Started {
    pub(super) fn new(grant: Grant, store: Store, record: Record) -> Started {
        let (plan, (result, receiver)) = (store.plan().clone(), oneshot::channel());
        let worker = grant.view.session.worker();
        let recorder = worker.spawn(record_result(grant, store, record.clone(), receiver));
        Started { plan, record, result, recorder }
    }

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

/// Waits for `limit`, but not as long as [`Client::close`] does. Returns earlier with the loss of the place.
async fn offer_ended(grant: &Grant, limit: Duration) -> Option<Loss> {
    let session = &grant.view.session;
    let mut deadline = (session.setup.clock)().saturating_add(limit);
    let is_over = || {
        let now = (session.setup.clock)();
        if session.is_closing() {
            deadline = deadline.min(now + session.grace() + LAST_OFFER_TIME);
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
pub(super) async fn idle_until(grant: &Grant, mut is_over: impl FnMut() -> bool) {
    while !is_over() {
        grant.progress();
        sleep(CHECK_INTERVAL).await;
    }
}

/// The present on the clock of records. No rule depends on it.
pub fn unix_ms() -> i64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX)
}
