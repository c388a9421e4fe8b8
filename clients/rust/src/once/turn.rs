//! What a holder does before and after the work.
//!
//! Invariants: work begins only after its start is confirmed, while the hold is valid. The result is written by a task
//! that no caller can cancel, for as long as the cluster may still accept the hold's token.

use std::time::{Duration, SystemTime};

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::record::{Decision, Plan, Record, State};
use super::store::Store;
use crate::error::{Cause, Error, Loss};
use crate::held::{Grant, Held};

/// How often the hold is checked while a call is under way. Timers would miss a suspension of the system.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What a holder has found.
pub enum Turn {
    /// Another call has done the work.
    Succeeded {
        /// The number of its attempt.
        attempt: u32,
    },
    /// The caller must do the work now.
    Started(Started),
    /// The lock was lost first. The caller queues again if its wait allows.
    Lost,
}

/// An attempt whose start is recorded. If this is dropped, the record stays as after a crash.
pub struct Started {
    plan: Plan,
    record: Record,
    result: oneshot::Sender<(Record, Option<Held>)>,
    recorder: JoinHandle<Result<(), Error>>,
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
            _ = ended(&holder) => Ok(Turn::Lost),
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
            Decision::Skip { attempt } => return Ok(Turn::Succeeded { attempt }),
            Decision::Start { attempt } => attempt,
        };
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
    while !is_confirmed(grant, |ttl| ttl / 2) {
        sleep(CHECK_INTERVAL).await;
    }
    grant.progress();
    let (result, receiver) = oneshot::channel();
    let recorder = tokio::spawn(record_result(grant.clone(), store, record.clone(), receiver));
    Ok(Turn::Started(Started { plan, record, result, recorder }))
}

impl Started {
    /// Counts from 1.
    pub fn attempt(&self) -> u32 {
        self.record.attempt
    }

    /// Records a success, or else the text of the `failure`. If this future is dropped, that continues and keeps `held`.
    ///
    /// # Errors
    ///
    /// [`Error::Unrecorded`].
    pub async fn finish(self, failure: Option<String>, held: Option<Held>) -> Result<(), Error> {
        let Started { plan, record, result, recorder } = self;
        let record = record.ended(failure, unix_ms());
        let end = match (record.state, &record.detail) {
            (State::Failed, Some(detail)) => format!("failed with {detail:?}"),
            _ => "succeeded".to_owned(),
        };
        // If the task has ended with its client, waiting for it reports that.
        _ = result.send((record, held));
        recorder.await.unwrap_or(Err(Error::Closed)).map_err(|cause| {
            Error::Unrecorded(format!(
                "{plan} has {end}, but that may not be recorded, so it can run again: {cause}; see `holdfast runs`"
            ))
        })
    }
}

/// Keeps the record while the work runs, and then writes its result.
async fn record_result(
    grant: Grant,
    mut store: Store,
    started: Record,
    mut result: oneshot::Receiver<(Record, Option<Held>)>,
) -> Result<(), Error> {
    let received = tokio::select! {
        biased;
        received = &mut result => received,
        Err(error) = store.keep(&started) => {
            store.warn("unrecorded", &error);
            result.await
        }
    };
    let Ok((record, _held)) = received else { return Ok(()) };
    let written = tokio::select! {
        biased;
        loss = ended(&grant) => Err(loss.into()),
        written = store.overwrite(&record) => written,
    };
    // The caller may be gone.
    let empty_lease = written.inspect_err(|error| store.warn("unrecorded", error))?;
    if let Some(id) = empty_lease {
        store.revoke(id).await;
    }
    Ok(())
}

/// Waits until the place is gone or its lease can have expired, and satisfies the watchdog meanwhile. A hold that only
/// this client has ended keeps its place until the last guard is dropped.
async fn ended(grant: &Grant) -> Loss {
    loop {
        if let Err(loss) = grant.check()
            && matches!(loss.cause, Cause::SessionEnded | Cause::Forced | Cause::Removed)
        {
            return loss;
        }
        if !is_confirmed(grant, |ttl| ttl) {
            return Loss::new(Cause::Unconfirmed);
        }
        grant.progress();
        sleep(CHECK_INTERVAL).await;
    }
}

/// Whether the lease of `grant` was confirmed within this `part` of its TTL.
fn is_confirmed(grant: &Grant, part: fn(Duration) -> Duration) -> bool {
    let session = &grant.view.session;
    let lease = session.status.borrow().lease.filter(|lease| lease.id == grant.lease());
    lease.is_some_and(|lease| (session.setup.clock)() < lease.confirmed_at + part(lease.ttl))
}

/// The present on the clock of records. No rule depends on it.
pub fn unix_ms() -> i64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX)
}
