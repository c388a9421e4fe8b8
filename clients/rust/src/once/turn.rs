//! What a caller does before it queues, and after its work.
//!
//! Invariant: the result is written by a task that no caller can cancel, and which ignores the deadline for work,
//! because the fence protects that write.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use holdfast_common::once::Plan;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::patience::MAX_REFUSED;
use super::store::{BEGIN, Store, request_for};
use crate::calls::{Backoff, Effect};
use crate::client::{Client, GUARD_TIMEOUT};
use crate::error::{Cause, Error, Loss};
use crate::held::Grant;
use crate::pb::holdfast::begin_response::Verdict;
use crate::pb::holdfast::{BeginResponse, Reason};

/// How often the hold is checked while a call is under way. Timers would miss a suspension of the system.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Even a shorter wait allows this for the first read.
const MIN_READ_TIME: Duration = Duration::from_secs(1);

/// How long after its grace a closing client offers a result. It gives up before the close does, which would
/// otherwise blame work that has returned.
const LAST_OFFER_TIME: Duration = GUARD_TIMEOUT.saturating_sub(Duration::from_secs(1));

/// An attempt whose work has begun. If this is dropped, the record stays as after a crash.
pub struct Started {
    store: Arc<Store>,
    attempt: u32,
    result: oneshot::Sender<Offer>,
    recorder: JoinHandle<Result<(), Error>>,
}

/// A result on its way to the cluster.
struct Offer {
    failure: Option<String>,
    wait: Duration,
    keeping: Keeping,
}

/// What becomes of the lock while a result is recorded.
#[derive(Default)]
pub struct Keeping {
    /// These live until then.
    pub(super) _guards: Option<Box<dyn Send>>,
    /// The member releases the lock with the result.
    pub(super) releases: bool,
}

/// Looks for a success without the lock or a session, through outages within `wait`. Without one, the
/// caller queues, and meets any refusal or outage again there.
///
/// # Errors
///
/// [`Error::Closed`], or a member that is too old. [`Error::Unavailable`] if `wait` is zero, which allows the time of one call.
pub async fn find_success(
    client: &Client,
    plan: &Plan,
    wait: Duration,
) -> Result<Option<BeginResponse>, Error> {
    let (session, request) = (client.session()?, request_for(plan));
    let reader = session.clone();
    let read = async move {
        let mut backoff = Backoff::default();
        loop {
            match reader.call(BEGIN, Effect::Repeatable, request.clone(), None).await {
                Err(error) if error.may_pass() && wait.is_zero() => return Err(error),
                Err(error) if error.may_pass() => backoff.pause().await,
                Err(error) if error.reason() == Reason::ClusterVersion => return Err(error),
                response => return Ok(response.ok().map(tonic::Response::into_inner)),
            }
        }
    };
    let limit = if wait.is_zero() { Duration::MAX } else { wait.max(MIN_READ_TIME) };
    let mut task = session.spawn_on_worker(async move { timeout(limit, read).await });
    let response: Option<BeginResponse> = tokio::select! {
        biased;
        () = session.closing() => return Err(Error::Closed),
        read = task.join() => read?.unwrap_or(Ok(None))?,
    };
    Ok(response.filter(|it| it.verdict() == Verdict::Done))
}

impl Started {
    pub(super) fn new(store: Arc<Store>, attempt: u32) -> Started {
        let (result, receiver) = oneshot::channel();
        let worker = store.grant.view.session.worker();
        let recorder = worker.spawn(record_result(store.clone(), attempt, receiver));
        Started { store, attempt, result, recorder }
    }

    /// Counts from 1.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Records a success, or else the text of the `failure`. That begins at once, and continues if the future is
    /// dropped. `wait` is the whole wait of the call, which counts again from now.
    ///
    /// # Errors
    ///
    /// [`Error::Unrecorded`].
    pub fn finish(
        self,
        failure: Option<String>,
        wait: Duration,
        keeping: Keeping,
    ) -> impl Future<Output = Result<(), Error>> {
        let Started { store, result, recorder, .. } = self;
        let end =
            failure.as_ref().map_or("succeeded".to_owned(), |it| format!("failed with {it:?}"));
        // If the task has ended with its client, waiting for it reports that.
        _ = result.send(Offer { failure, wait, keeping });
        async move {
            let plan = &store.plan;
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
    store: Arc<Store>,
    attempt: u32,
    mut result: oneshot::Receiver<Offer>,
) -> Result<(), Error> {
    let received = tokio::select! {
        biased;
        received = &mut result => received,
        Err(error) = store.keep(attempt) => {
            store.warn("unrecorded", &error);
            result.await
        }
    };
    let Ok(Offer { failure, wait, keeping }) = received else { return Ok(()) };
    // However short the wait is, a result outlasts what a start does: an outage of a TTL, and then an alarm.
    let limit = wait.max(store.grant.view.session.ttl() + MAX_REFUSED);
    let written = tokio::select! {
        biased;
        loss = offer_ended(&store.grant, limit) => Err(loss.map_or_else(|| store.trouble(), Error::from)),
        written = store.finish(attempt, failure, keeping.releases) => written,
    };
    // The caller may be gone.
    written.inspect_err(|error| store.warn("unrecorded", error))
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

/// The present, in the unit of records.
pub fn unix_ms() -> i64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX)
}
