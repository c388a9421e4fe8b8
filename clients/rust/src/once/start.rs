//! What a holder does before the work: it records a start, and takes that back if the work never begins.
//!
//! Invariants: work begins only after its start is confirmed, while the hold is valid. A caller that is stopped before
//! then keeps its lock until the start is taken back, so the next holder does not count it.

use std::time::Duration;

use holdfast_common::once::{Decision, Plan, Record, State};
use log::Level;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::patience::Patience;
use super::store::Store;
use super::turn::{CHECK_INTERVAL, Started, idle_until, next_step, unix_ms};
use crate::error::{Cause, Error};
use crate::held::{Grant, Held};

/// An outage delays a stopped caller by at most this, which is less than a close waits. Its start then stays.
const MAX_TAKE_BACK: Duration = Duration::from_secs(4);

/// What a holder has found.
pub enum Turn {
    /// Another call has done the work.
    Succeeded(Record),
    /// The caller must do the work now.
    Started(Start),
    /// The lock was lost first. The caller queues again if its wait allows.
    Lost,
}

/// An attempt whose start is recorded, and whose work has not begun. Dropping it takes the start back.
pub struct Start {
    record: Record,
    /// Taken when the work begins.
    unused: Option<Box<Unused>>,
}

struct Unused {
    held: Held,
    store: Store,
}

/// Reads the record under the lock of `held`, and records a start if `plan` allows one. `unused` has the tokens with
/// which this call has met [`Turn::Lost`]. Dropping the future ends the hold, and leaves no start.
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
    let store = Store::new(held, plan.clone(), patience.at_least_until());
    let (caller, answer) = oneshot::channel();
    let holder = Unused { held: held.clone(), store };
    held.view.session.worker().spawn(holder.serve(unused.to_vec(), caller));
    match answer.await.unwrap_or(Err(Error::Closed))? {
        Turn::Started(_) if is_stopped(held) => Err(Error::Closed),
        Turn::Started(_) if !held.valid() => Ok(Turn::Lost),
        turn => Ok(turn),
    }
}

/// The error of a caller that has no time left after [`Turn::Lost`].
pub fn lost_after_wait() -> Error {
    Error::Unavailable("the lock was lost before the work began, and the wait is over".to_owned())
}

impl Start {
    /// Counts from 1.
    pub fn attempt(&self) -> u32 {
        self.record.attempt
    }

    /// Makes the attempt count. Call this directly before the work.
    pub fn begin_work(mut self) -> Started {
        let Unused { held, store } = *self.unused.take().expect("only this and the drop take it");
        Started::new(held.grant(), store, self.record.clone())
    }
}

impl Drop for Start {
    fn drop(&mut self) {
        let Some(unused) = self.unused.take() else { return };
        // After a loss, the same call takes over its start.
        if unused.held.valid() || is_stopped(&unused.held) {
            let runtime = unused.held.view.session.runtime.clone();
            runtime.spawn(async move { unused.take_back(Instant::now() + MAX_TAKE_BACK).await });
        }
    }
}

impl Unused {
    /// Outlives its `caller`, because a write that is abandoned could arrive after the read of [`Store::take_back`].
    async fn serve(mut self, tokens: Vec<i64>, mut caller: oneshot::Sender<Result<Turn, Error>>) {
        let (grant, mut give_up_at) = (self.held.grant(), None);
        let out_of_time = async {
            tokio::select! {
                biased;
                _ = grant.lost() => {}
                () = caller.closed() => grant.view.stop(),
                () = idle_until(&grant, || !grant.valid()) => {}
            }
            if is_stopped(&grant) {
                sleep_until(*give_up_at.insert(Instant::now() + MAX_TAKE_BACK)).await;
            }
        };
        let decided = tokio::select! {
            biased;
            () = out_of_time => Err(Error::Stale),
            decided = decide(&grant, &mut self.store, &tokens) => decided,
        };
        let turn = match decided {
            Ok(record) if record.state == State::Succeeded => Ok(Turn::Succeeded(record)),
            _ if is_stopped(&grant) => {
                self.take_back(give_up_at.unwrap_or_else(|| Instant::now() + MAX_TAKE_BACK)).await;
                Err(Error::Closed)
            }
            Ok(record) => Ok(Turn::Started(Start { record, unused: Some(Box::new(self)) })),
            Err(Error::Stale | Error::Lost(_)) => Ok(Turn::Lost),
            Err(error) => Err(error),
        };
        // If the caller is gone, this drops the start.
        _ = caller.send(turn);
    }

    async fn take_back(mut self, give_up_at: Instant) {
        let taken = timeout_at(give_up_at, self.store.take_back()).await;
        match taken.unwrap_or_else(|_| Err(self.store.trouble())) {
            Ok(Some(empty_lease)) => {
                _ = timeout_at(give_up_at, self.store.revoke(empty_lease)).await;
            }
            Ok(None) => {}
            Err(error) => {
                let plan = self.store.plan();
                let text = format_args!("an attempt at {plan} may count without its work: {error}");
                self.held.view.session.events.emit(Level::Warn, "unrecorded", text);
            }
        }
    }
}

/// Returns the success that the record has, or else the start that this holder has written.
async fn decide(grant: &Grant, store: &mut Store, unused: &[i64]) -> Result<Record, Error> {
    store.read().await?;
    let record = loop {
        let attempt = match next_step(store.plan(), store.value(), unused)? {
            Decision::Skip(success) => return Ok(success),
            Decision::Start { attempt } => attempt,
        };
        let last = store.value().and_then(|value| Record::parse(value).ok());
        // A start that this call takes over from itself keeps its number.
        if let Some(last) = last.filter(|it| it.state == State::Started && it.attempt < attempt) {
            report_crash(grant, store.plan(), &last).await;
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
        if store.start(&record).await? {
            break record;
        }
    };
    // After an outage, the write may be confirmed before a renewal is. The work would then be stopped at once.
    while !is_fresh(grant) {
        grant.check()?;
        sleep(CHECK_INTERVAL).await;
    }
    grant.progress();
    Ok(record)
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
