//! What a holder does before the work: it records a start, and takes that back if the work never begins.
//!
//! Invariants: work begins only after its start is confirmed, while the hold is valid. A caller that is stopped before
//! then keeps its lock until the start is taken back, so the next holder does not count it.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::once::Plan;
use log::Level;
use tokio::time::{sleep, timeout};

use super::patience::Patience;
use super::store::Store;
use super::turn::{CHECK_INTERVAL, Started, idle_until};
use crate::error::{Cause, Error};
use crate::held::{Grant, Held};
use crate::pb::holdfast::BeginResponse;
use crate::pb::holdfast::begin_response::Verdict;

/// An outage delays a stopped caller by at most this, which is less than a close waits. Its start then stays.
const MAX_TAKE_BACK: Duration = Duration::from_secs(4);

/// What a holder has found.
pub enum Turn {
    /// Another call has done the work.
    Succeeded(BeginResponse),
    /// The caller must do the work now.
    Started(Start),
    /// The lock was lost first. The caller queues again if its wait allows.
    Lost,
}

/// An attempt whose start is recorded, and whose work has not begun. Dropping it takes the start back.
pub struct Start {
    attempt: u32,
    store: Arc<Store>,
    /// Keeps the lock while the start may have to be taken back.
    unused: Option<Held>,
}

/// Records a start under the lock of `held`, if `plan` allows one. `unused` has the tokens with
/// which this call has met [`Turn::Lost`]. Dropping the future leaves no start.
///
/// # Errors
///
/// [`Error::Exhausted`], [`Error::Closed`], an unreadable record, or a refusal of the cluster.
pub async fn begin(
    held: &Held,
    plan: &Plan,
    unused: &[i64],
    patience: &Patience,
) -> Result<Turn, Error> {
    let store = Arc::new(Store::new(held.grant(), plan.clone()));
    let mut start = Start { attempt: 0, store: store.clone(), unused: Some(held.for_background()) };
    let (unused, until) = (unused.to_vec(), patience.at_least_until());
    let mut deciding = held.view.session.spawn_on_worker(async move {
        tokio::select! {
            biased;
            _ = store.grant.lost() => Err(Error::Stale),
            () = idle_until(&store.grant, || !store.grant.valid()) => Err(Error::Stale),
            decided = decide(&store, unused, until) => decided,
        }
    });
    let turn = match deciding.join().await? {
        Ok(success) if success.verdict() == Verdict::Done => Ok(Turn::Succeeded(success)),
        _ if is_stopped(held) => return Err(Error::Closed),
        Ok(BeginResponse { attempt, .. }) if held.valid() => {
            start.attempt = attempt;
            return Ok(Turn::Started(start));
        }
        Ok(_) | Err(Error::Stale | Error::Lost(_)) => Ok(Turn::Lost),
        Err(error) => Err(error),
    };
    start.unused = None;
    turn
}

/// The error of a caller that has no time left after [`Turn::Lost`].
pub fn lost_after_wait() -> Error {
    Error::Unavailable("the lock was lost before the work began, and the wait is over".to_owned())
}

impl Start {
    /// Counts from 1.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Makes the attempt count. Call this directly before the work.
    pub fn begin_work(mut self) -> Started {
        self.unused = None;
        Started::new(self.store.clone(), self.attempt)
    }
}

impl Drop for Start {
    fn drop(&mut self) {
        // After a loss, the same call takes over its start.
        let Some(held) = self.unused.take().filter(|it| it.valid() || is_stopped(it)) else {
            return;
        };
        let store = self.store.clone();
        held.view.session.runtime.clone().spawn(async move {
            let taken = timeout(MAX_TAKE_BACK, store.take_back()).await;
            if let Err(error) = taken.unwrap_or_else(|_| Err(store.trouble())) {
                let text = format_args!(
                    "an attempt at {} may count without its work: {error}",
                    store.plan
                );
                held.view.session.events.emit(Level::Warn, "unrecorded", text);
            }
        });
    }
}

/// Returns a success, or else this holder's start.
async fn decide(store: &Store, unused: Vec<i64>, until: Duration) -> Result<BeginResponse, Error> {
    let (grant, begun) = (&store.grant, store.begin(unused, until).await?);
    match begun.verdict() {
        Verdict::Work => {}
        Verdict::Done => return Ok(begun),
        Verdict::Exhausted | Verdict::Open => return Err(Error::Exhausted(begun.message)),
    }
    if !begun.message.is_empty() {
        let events = &grant.view.session.events;
        events.emit(Level::Warn, "crashed", format_args!("{}", begun.message));
        // This process may end in the same way, before the logger has run.
        events.flushed().await;
    }
    // After an outage, the write may be confirmed before a renewal is. The work would then be stopped at once.
    while !is_fresh(grant) {
        grant.check()?;
        sleep(CHECK_INTERVAL).await;
    }
    grant.progress();
    Ok(begun)
}

/// Whether the caller has ended the hold. It then keeps its place until the last guard is dropped.
fn is_stopped(grant: &Grant) -> bool {
    grant.check().is_err_and(|loss| matches!(loss.cause, Cause::Released | Cause::Closed))
}

/// Whether the lease of `grant` was confirmed within half of its TTL.
fn is_fresh(grant: &Grant) -> bool {
    let session = &grant.view.session;
    let lease = session.status.borrow().lease.filter(|lease| lease.id == grant.lease());
    lease.is_some_and(|lease| (session.setup.clock)() < lease.confirmed_at + lease.ttl / 2)
}
