//! The application's hook for waits and holds: [`Config::on_lock`](crate::Config::on_lock).
//!
//! The caller's handles of a request share a [`Trace`], which calls the hook wherever they are polled or dropped.
//!
//! Invariants: no task of the library has a trace, so the hook never runs on its threads. A handle drops its trace after
//! its ticket, so the hook delays no Leave.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use log::Level;

use crate::error::{Busy, Cause, Error};
use crate::flight::locked;
use crate::held::View;
use crate::machine::{Wish, check_label};
use crate::pb::holdfast::Kind;
use crate::session::Session;

/// A hook that fails does so for each request, so this is logged only once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) type Hook = Arc<dyn Fn(&mut LockEvent) + Send + Sync>;

/// What [`Config::on_lock`](crate::Config::on_lock) receives in each phase of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockEvent {
    /// How far the request has come.
    pub phase: LockPhase,
    /// In the order of the request.
    pub names: Vec<Bytes>,
    /// What the request is for.
    pub kind: Kind,
    /// The [label](crate::Request::label), or empty. In [`LockPhase::Requested`] the hook may set it. No other change of an
    /// event has an effect.
    pub label: String,
    /// When the request was made.
    pub requested_at: SystemTime,
    /// From the request to the end of its wait. Zero in [`LockPhase::Requested`].
    pub waited: Duration,
    /// From the end of the wait until the last guard was dropped. Zero before [`LockPhase::Held`].
    pub held: Duration,
    /// `None` in [`LockPhase::Requested`].
    pub outcome: Option<LockOutcome>,
    /// The fencing token, from the grant on.
    pub token: Option<i64>,
    /// The error of a wait, or the [`Error::Lost`] of a hold.
    pub error: Option<Error>,
    /// What has kept the request waiting, if it has waited. After a grant, that is the former holder for which it has waited
    /// longest, as far as the cluster's history has those.
    pub obstacle: Option<Busy>,
}

/// When the hook is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LockPhase {
    /// Before the request is sent.
    Requested,
    /// When the wait has ended in any way, before the call returns or its work begins.
    Waited,
    /// When the last guard of a granted request is dropped.
    Held,
}

/// How a wait or a hold has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LockOutcome {
    /// The wait has ended with the locks.
    Granted,
    /// The wait has ended with [`Error::Busy`].
    Busy,
    /// The caller has dropped the wait.
    Cancelled,
    /// The wait has ended with another error.
    Failed,
    /// The caller has ended the hold.
    Released,
    /// Anything else has ended the hold, including a close of the client.
    Lost,
}

impl LockPhase {
    /// The name in lower case, as in the other libraries.
    pub fn as_str(self) -> &'static str {
        match self {
            LockPhase::Requested => "requested",
            LockPhase::Waited => "waited",
            LockPhase::Held => "held",
        }
    }
}

impl LockOutcome {
    /// The name in lower case, as in the other libraries. It suits the label of a metric.
    pub fn as_str(self) -> &'static str {
        match self {
            LockOutcome::Granted => "granted",
            LockOutcome::Busy => "busy",
            LockOutcome::Cancelled => "cancelled",
            LockOutcome::Failed => "failed",
            LockOutcome::Released => "released",
            LockOutcome::Lost => "lost",
        }
    }
}

/// A request that the hook has seen, and which has not entered yet.
pub(crate) struct Announced {
    /// With the final label.
    event: LockEvent,
    /// On the client's clock.
    began: Duration,
}

impl Announced {
    /// Lets the hook set the label of `wish`. `None` if the client has no hook.
    #[allow(clippy::disallowed_methods, reason = "only the application's hook sees this time")]
    pub fn new(session: &Session, wish: &mut Wish) -> Option<Announced> {
        session.setup.hook.as_ref()?;
        let began = (session.setup.clock)();
        let mut event = LockEvent {
            phase: LockPhase::Requested,
            names: wish.wants.iter().map(|want| want.name.clone()).collect(),
            kind: wish.kind,
            label: wish.label.clone(),
            requested_at: SystemTime::now(),
            waited: Duration::ZERO,
            held: Duration::ZERO,
            outcome: None,
            token: None,
            error: None,
            obstacle: None,
        };
        if let Some(LockEvent { label, .. }) = session.call_hook(event.clone())
            && label != wish.label
        {
            match check_label(&label) {
                Ok(()) => (event.label, wish.label) = (label.clone(), label),
                Err(problem) => session.warn_of_hook(&problem),
            }
        }
        wish.explain = true;
        Some(Announced { event, began })
    }

    pub fn entered(self, view: View) -> Arc<Trace> {
        Arc::new(Trace { request: self, view, wait: OnceLock::new() })
    }
}

/// Reports the end of a wait, and when it is dropped, the end of the hold or a wait that was given up.
pub(crate) struct Trace {
    request: Announced,
    view: View,
    wait: OnceLock<Wait>,
}

#[derive(Clone, Copy)]
struct Wait {
    length: Duration,
    token: Option<i64>,
}

impl Trace {
    /// Reports the token or the error that the caller receives. Only the first call counts.
    pub fn note_result(&self, result: Result<i64, &Error>) {
        let outcome = match result {
            Ok(_) => LockOutcome::Granted,
            Err(Error::Busy(_)) => LockOutcome::Busy,
            Err(_) => LockOutcome::Failed,
        };
        self.end_wait(outcome, result.ok(), result.err().cloned());
    }

    fn end_wait(&self, outcome: LockOutcome, token: Option<i64>, error: Option<Error>) {
        let wait = Wait { length: self.elapsed(), token };
        if self.wait.set(wait).is_ok() {
            self.view.session.call_hook(self.event(LockPhase::Waited, wait, outcome, error));
        }
    }

    fn end_hold(&self, wait: Wait) {
        let loss = self.view.state.borrow().loss.clone().filter(|it| it.cause != Cause::Released);
        let outcome = if loss.is_some() { LockOutcome::Lost } else { LockOutcome::Released };
        let event = self.event(LockPhase::Held, wait, outcome, loss.map(Error::Lost));
        let held = self.elapsed().saturating_sub(wait.length);
        self.view.session.call_hook(LockEvent { held, ..event });
    }

    fn event(
        &self,
        phase: LockPhase,
        Wait { length: waited, token }: Wait,
        outcome: LockOutcome,
        error: Option<Error>,
    ) -> LockEvent {
        let obstacle = match &error {
            Some(Error::Busy(busy)) if busy.holder.is_some() => Some(Busy::clone(busy)),
            _ => self.view.state.borrow().obstacle.as_deref().cloned(),
        };
        let (outcome, requested) = (Some(outcome), self.request.event.clone());
        LockEvent { phase, waited, outcome, token, error, obstacle, ..requested }
    }

    fn elapsed(&self) -> Duration {
        (self.view.session.setup.clock)().saturating_sub(self.request.began)
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        // The parent process reports its own requests.
        if self.view.session.is_inherited() {
            return;
        }
        match self.wait.get() {
            None => self.end_wait(LockOutcome::Cancelled, None, None),
            Some(&wait) if wait.token.is_some() => self.end_hold(wait),
            Some(_) => {}
        }
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Trace").finish_non_exhaustive()
    }
}

impl Session {
    /// Returns the event as the hook has left it, unless that has panicked.
    fn call_hook(&self, mut event: LockEvent) -> Option<LockEvent> {
        let hook = self.setup.hook.as_ref()?;
        let Err(panic) = catch_unwind(AssertUnwindSafe(|| hook(&mut event))) else {
            return Some(event);
        };
        let formatted = panic.downcast_ref::<String>().map(String::as_str);
        let text = formatted.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        self.warn_of_hook(&format!("it has panicked with {text:?}"));
        None
    }

    fn warn_of_hook(&self, problem: &str) {
        let (now, mut warned_at) = ((self.setup.clock)(), locked(&self.hook_warned_at));
        if warned_at.is_none_or(|at| now >= at + WARNING_INTERVAL) {
            *warned_at = Some(now);
            let text = format_args!(
                "the hook on_lock has failed, and the request continues without it: {problem}"
            );
            self.events.emit(Level::Warn, "hook", text);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::thread::{self, ThreadId};

    use futures::FutureExt;
    use tokio::io::DuplexStream;

    use super::*;
    use crate::{Client, Config};

    type Seen = Arc<Mutex<Vec<(LockEvent, ThreadId)>>>;

    /// A client that never reaches a member, with the events as they came to `hook`.
    fn client(hook: fn(&mut LockEvent)) -> (Client, Seen) {
        let seen = Seen::default();
        let record = seen.clone();
        let config = Config::default().on_lock(move |event| {
            locked(&record).push((event.clone(), thread::current().id()));
            hook(event);
        });
        let hangs = |_| std::future::pending::<std::io::Result<DuplexStream>>();
        (config.connector(hangs).build().unwrap(), seen)
    }

    #[test]
    fn a_dropped_wait_is_reported_once_on_the_callers_thread() {
        let (hf, seen) = client(|event| event.names.clear());
        assert!(hf.lock("a").and(hf.read("b").label("order")).acquire().now_or_never().is_none());
        let seen = locked(&seen);
        let phases = Vec::from_iter(seen.iter().map(|(event, _)| (event.phase, event.outcome)));
        let cancelled = (LockPhase::Waited, Some(LockOutcome::Cancelled));
        assert_eq!(phases, [(LockPhase::Requested, None), cancelled]);
        for (event, thread) in seen.iter() {
            assert_eq!(event.names, ["a", "b"]);
            assert_eq!((event.label.as_str(), event.kind), ("order", Kind::Lock));
            assert_eq!(*thread, thread::current().id());
        }
    }

    #[test]
    fn only_an_allowed_label_of_a_hook_that_returns_counts() {
        let label_after = |hook| {
            let (hf, seen) = client(hook);
            drop(hf.lock("a").label("own").enter().unwrap());
            locked(&seen).pop().unwrap().0.label
        };
        assert_eq!(label_after(|event| event.label.push_str(" and more")), "own and more");
        assert_eq!(label_after(|event| event.label = "x".repeat(257)), "own");
        let panics = |event: &mut LockEvent| {
            event.label.clear();
            panic!("on purpose");
        };
        assert_eq!(label_after(panics), "own");
    }

    #[tokio::test]
    async fn a_failure_that_is_awaited_twice_is_reported_once() {
        let (hf, seen) = client(|_| ());
        let waiter = hf.lock("a").label("x".repeat(257)).enter().unwrap();
        let error = waiter.granted().await.unwrap_err();
        assert!(matches!(error, Error::Invalid(_)), "{error}");
        waiter.granted().await.unwrap_err();
        drop(waiter);
        let seen = locked(&seen);
        let [_, (waited, _)] = &seen[..] else { panic!("{seen:?}") };
        assert_eq!((waited.outcome, &waited.error), (Some(LockOutcome::Failed), &Some(error)));
    }
}
