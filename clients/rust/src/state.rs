//! The state of one request, which its guards share with the session.

use std::collections::VecDeque;
use std::panic::Location;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use crate::error::{Busy, Cause, Error, Loss};
use crate::flight::locked;
use crate::machine::{Asked, Update};
use crate::pb::holdfast::session_response::{Blocking, Granted};
use crate::work::Role;

/// A request keeps this many unread requests to leave. Further ones replace the oldest.
const MAX_ASKED: usize = 16;

/// What the caller of a request can see.
#[derive(Default)]
pub(crate) struct State {
    pub role: Role,
    /// The work of a job has made this request.
    pub is_nested: bool,
    pub label: String,
    /// Where the request was made.
    pub site: Option<&'static Location<'static>>,
    /// The latest that the cluster has named.
    pub obstacle: Option<Box<Busy>>,
    /// The lease and the grant, or why there is none.
    pub outcome: Option<Result<(i64, Granted), Error>>,
    /// On the client's clock.
    pub granted_at: Duration,
    /// The first report that this hold keeps others waiting.
    pub blocking: Option<Box<Blocking>>,
    pub loss: Option<Loss>,
    /// The end of the grace after that loss, on the client's clock.
    pub grace_until: Duration,
    pub asked: VecDeque<Asked>,
    pub was_asked: bool,
    /// The work was dropped before it had returned.
    pub was_interrupted: bool,
    /// When the latest call of the work has ended, if it has failed for an outage.
    pub outage_at: Option<Duration>,
    /// The callbacks of `on_lost` that have not ended.
    pub aborts: usize,
    /// A member releases the places together with the result of `once`, so their end is no loss.
    pub has_ceded_release: bool,
    /// No guard is left.
    pub is_dropped: bool,
    pub relaxing: VecDeque<oneshot::Sender<Result<(), Error>>>,
    /// The result of the release.
    pub left: Option<Result<(), Error>>,
}

impl State {
    /// Whether the work of a hold that has ended may still save its state at `now`, because its places have not left. The
    /// fence refuses it if they are gone after all.
    pub fn is_stopping(&self, now: Duration) -> bool {
        !self.is_dropped
            && self.loss.as_ref().is_some_and(|loss| match loss.cause {
                Cause::Closed => true,
                Cause::Released => self.was_interrupted,
                Cause::Unconfirmed | Cause::Stalled => now < self.grace_until,
                Cause::SessionEnded | Cause::Forced | Cause::Removed | Cause::Forked => false,
            })
    }

    pub fn apply(&mut self, update: Update) {
        match update {
            Update::Granted { lease, granted } => self.outcome = Some(Ok((lease, granted))),
            Update::Failed(Error::Busy(busy)) => {
                self.outcome = Some(Err(Error::Busy(self.obstacle.clone().unwrap_or(busy))));
            }
            Update::Failed(error) => self.outcome = Some(Err(error)),
            Update::Obstacle(obstacle) => self.obstacle = Some(obstacle),
            Update::Blocking(blocking) => _ = self.blocking.get_or_insert(blocking),
            Update::Asked(asked) => {
                if self.asked.len() == MAX_ASKED {
                    self.asked.pop_front();
                }
                self.asked.push_back(asked);
                self.was_asked = true;
            }
            Update::Lost(loss) => {
                self.loss = Some(loss);
                self.relaxing.clear();
            }
            Update::Relaxed(answer) => {
                let answer = answer.map(|places| {
                    if let Some(Ok((_, granted))) = &mut self.outcome {
                        granted.places = places;
                    }
                });
                // The caller may have stopped waiting.
                _ = self.relaxing.pop_front().map(|caller| caller.send(answer));
            }
            Update::Left(Err(Error::Lost(_))) if self.has_ceded_release => self.left = Some(Ok(())),
            Update::Left(result) => self.left = Some(result),
        }
    }
}

/// A `watch` channel would do the same, with twice the memory and several times the work for a change.
#[derive(Clone, Default)]
pub(crate) struct SharedState(Arc<(Mutex<State>, Notify)>);

impl SharedState {
    pub fn borrow(&self) -> MutexGuard<'_, State> {
        locked(&self.0.0)
    }

    pub fn modify(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.borrow());
        self.0.1.notify_waiters();
    }

    pub async fn wait_for<T>(&self, read: impl Fn(&State) -> Option<T>) -> T {
        loop {
            let changed = self.0.1.notified();
            if let Some(found) = read(&self.borrow()) {
                return found;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_may_write_while_it_stops_but_not_after_a_certain_loss_its_grace_or_its_release() {
        let grace_until = Duration::from_secs(5);
        let ended = |cause| State { loss: Some(Loss::new(cause)), grace_until, ..State::default() };
        assert!(ended(Cause::Unconfirmed).is_stopping(Duration::ZERO));
        assert!(!ended(Cause::Unconfirmed).is_stopping(grace_until));
        assert!(ended(Cause::Closed).is_stopping(grace_until));
        assert!(State { was_interrupted: true, ..ended(Cause::Released) }.is_stopping(grace_until));
        for state in [
            ended(Cause::Forced),
            ended(Cause::Released),
            State { is_dropped: true, ..ended(Cause::Closed) },
        ] {
            assert!(!state.is_stopping(Duration::ZERO), "{:?}", state.loss);
        }
    }
}
