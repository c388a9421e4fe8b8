//! One call of `once` in the library: its wait, and the result of work that is a future.

use std::any::type_name;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_common::once::{LOCK_VALUE, Plan};

use super::patience::Patience;
use super::returned;
use super::start::{self, Start, Turn};
use super::turn::{self, Keeping, Started};
use super::{Attempt, Done, Once};
use crate::client::Client;
use crate::error::{Cause, Error};
use crate::machine::check_label;
use crate::pb::holdfast::Kind;
use crate::request::Request;
use crate::work::{Enclosing, Role, refuse_deadlock};

/// What remains of a wait that has run out. Zero would be a try, which has a longer time limit.
const LAST_MOMENT: Duration = Duration::from_millis(1);

pub(super) struct Call {
    client: Client,
    plan: Plan,
    label: String,
    wait: Duration,
    has_chosen_wait: bool,
    /// The end of the wait, on the client's clock.
    deadline: Duration,
    /// The work of a job has made this call, so it continues during a drain.
    is_nested: bool,
    /// The result of its latest attempt is not recorded, so it makes no further one.
    has_unrecorded: AtomicBool,
}

/// How a wait has ended well.
#[allow(clippy::large_enum_variant, reason = "it is only returned, never stored")]
pub(super) enum Admission {
    Run(Attempt, Start),
    Skip { attempt: u32 },
}

impl Call {
    pub fn new(Once { client, plan, wait, label }: Once) -> Result<Call, Error> {
        plan.check().and(check_label(&label)).map_err(Error::Invalid)?;
        let ttl = client.session()?.ttl();
        let has_chosen_wait = wait.is_some();
        let wait = wait.unwrap_or_else(|| plan.default_wait(None, ttl));
        let deadline = client.now().saturating_add(wait);
        let is_nested = Enclosing::here(client.session()?).has_job;
        Ok(Call {
            client,
            plan,
            label,
            wait,
            has_chosen_wait,
            deadline,
            is_nested,
            has_unrecorded: false.into(),
        })
    }

    /// Waits until the id has succeeded, or the start of an attempt is recorded.
    pub async fn admit(&self) -> Result<Admission, Error> {
        if self.is_nested {
            self.take_turn().await
        } else {
            self.unless_drained(self.take_turn()).await?
        }
    }

    /// Drops `waiting` when a drain begins.
    async fn unless_drained<T>(&self, waiting: impl Future<Output = T>) -> Result<T, Error> {
        let session = self.client.session()?;
        tokio::select! {
            biased;
            () = session.draining() => Err(Error::Closed),
            output = waiting => Ok(output),
        }
    }

    async fn take_turn(&self) -> Result<Admission, Error> {
        if let Some(success) =
            turn::find_success(&self.client, &self.plan, self.wait_left()).await?
        {
            return Ok(Admission::Skip { attempt: success.attempt });
        }
        let Call { client, plan, .. } = self;
        let left = self.deadline.saturating_sub(client.now());
        let mut patience = Patience::new(client, plan, left, self.has_chosen_wait);
        // The guard must not keep the client open. A program that drops this call and its client during the work then
        // waits for the record and the release before it ends.
        let request = client.unowned()?.lock(&plan.name).value(LOCK_VALUE).label(&self.label);
        let request = Request { role: Role::Once, ..request.of_kind(Kind::Once) };
        if !self.has_chosen_wait {
            refuse_deadlock(&request)?;
        }
        let acquire = || request.clone().wait(self.wait_left()).acquire();
        let mut unused = Vec::new();
        loop {
            let held = patience.outlast_alarms(client, plan, acquire).await?;
            match start::begin(&held, plan, &unused, &patience).await? {
                Turn::Succeeded(success) => {
                    return Ok(Admission::Skip { attempt: success.attempt });
                }
                Turn::Started(start) => {
                    let (id, number) = (plan.id.clone(), start.attempt());
                    let attempt = Attempt { held, id, number, detail: Arc::default() };
                    return Ok(Admission::Run(attempt, start));
                }
                Turn::Lost if self.has_time() => unused.push(held.token()),
                Turn::Lost => return Err(start::lost_after_wait()),
            }
        }
    }

    /// Runs the `work` of `start` as `attempt`, and records its result.
    pub async fn run<T, E>(
        &self,
        attempt: &Attempt,
        start: Start,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<Result<Done<T>, E>, Error> {
        let (held, number) = (attempt.held(), attempt.number);
        let mut running = Running { started: None, attempt, wait: self.wait };
        // This is never polled if the hold has ended already.
        let work = async {
            running.started = Some(start.begin_work());
            work.await
        };
        // Work that returns after the end of its hold may have given up half way, so its result does not count.
        let result = held.supervise(work).await?;
        let status = result.as_ref().ok().and_then(returned::failed_status);
        let exit = status.map(|it| format!("the returned process has ended with {it}"));
        // An error's text can have a password, so only the caller gets that.
        let cause = if result.is_err() { Some(type_name::<E>()) } else { exit.as_deref() };
        let failure = cause.map(|it| attempt.detail_or(it));
        let started = running.started.take().expect("the work has begun");
        let pauses = failure.is_some() && self.plan.pause_after(number).is_some();
        let releases = !pauses && attempt.held.cede_release();
        // If this future is dropped with the last client, closing the session would cut the offer short.
        let guards = Box::new((attempt.held.for_background(), self.client.clone()));
        let keeping = Keeping { releases, _guards: Some(guards) };
        let recorded = started.finish(failure, self.wait, keeping).await;
        // A failure that is not recorded counts as a crash. The log has that, and the caller gets the failure itself.
        self.has_unrecorded.store(recorded.is_err(), Ordering::Relaxed);
        match (result, exit) {
            (Err(error), _) => Ok(Err(error)),
            (Ok(_), Some(text)) => Err(Error::Failed(text)),
            (Ok(output), None) => {
                recorded.map(|()| Ok(Done { attempt: number, output: Some(output) }))
            }
        }
    }

    /// Pauses under the lock of a `failed` attempt if another is left. Returns whether to queue again.
    pub async fn pause(&self, failed: Attempt) -> bool {
        let is_recorded = !self.has_unrecorded.load(Ordering::Relaxed);
        let Some(pause) = self.plan.pause_after(failed.number).filter(|_| is_recorded) else {
            return false;
        };
        let pausing = turn::pause(&failed, pause.min(self.wait_left()));
        self.unless_drained(pausing).await == Ok(true) && self.has_time()
    }

    fn has_time(&self) -> bool {
        self.client.now() < self.deadline
    }

    fn wait_left(&self) -> Duration {
        self.deadline.saturating_sub(self.client.now()).max(LAST_MOMENT).min(self.wait)
    }
}

/// An attempt without a result. Dropping it records a failure, if its work has begun and the lock is not lost.
struct Running<'a> {
    started: Option<Started>,
    attempt: &'a Attempt,
    wait: Duration,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let Some(started) = self.started.take() else { return };
        let failure = match self.attempt.check().map_err(|loss| loss.cause) {
            Ok(()) | Err(Cause::Released) => "the work was cancelled, or has panicked",
            Err(Cause::Closed) => "the client was closed",
            Err(_) => return,
        };
        // No caller is left to wait for this, so its error is logged.
        let guard = Box::new(self.attempt.held.for_background());
        let keeping = Keeping { releases: false, _guards: Some(guard) };
        drop(started.finish(Some(self.attempt.detail_or(failure)), self.wait, keeping));
    }
}
