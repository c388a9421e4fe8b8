//! The calls with which a member keeps the record of one hold, through outages.
//!
//! They need no number, because the member recognizes a repetition. The caller ends them by dropping the future.

use std::sync::Mutex;
use std::time::Duration;

use holdfast_common::once::Plan;
use log::Level;
use prost::Message;
use tokio::time::sleep;

use super::patience::MAX_REFUSED;
use crate::calls::{Backoff, Effect};
use crate::error::Error;
use crate::flight::locked;
use crate::held::Grant;
use crate::pb::holdfast::attempt_request::Outcome;
use crate::pb::holdfast::{AttemptRequest, BeginResponse};

pub(super) const BEGIN: &str = "/holdfast.v1.Jobs/Begin";
const RENEW: &str = "/holdfast.v1.Jobs/Renew";
const FINISH: &str = "/holdfast.v1.Jobs/Finish";
/// More than a record keeps, and far less than a request may have.
const MAX_DETAIL_BYTES: usize = 1 << 10;

pub(super) struct Store {
    pub grant: Grant,
    pub plan: Plan,
    /// The latest error after which a call was repeated.
    trouble: Mutex<Option<Error>>,
}

/// Decides which failures end a call.
#[derive(Clone, Copy)]
enum Phase {
    /// No call begins after the end of the hold. An alarm is outlasted at least `until` then.
    Starting {
        until: Duration,
    },
    Started,
    /// The work has ended, so giving up would repeat it.
    Ended,
}

/// The request of a caller without the lock.
pub(super) fn request_for(plan: &Plan) -> AttemptRequest {
    AttemptRequest {
        name: plan.name.clone().into(),
        id: plan.id.clone().into(),
        attempts: plan.attempts.unwrap_or(0),
        retention_seconds: plan.retention.unwrap_or_default().as_secs_f64().ceil() as u32,
        ..AttemptRequest::default()
    }
}

impl Store {
    pub fn new(grant: Grant, plan: Plan) -> Store {
        Store { grant, plan, trouble: Mutex::default() }
    }

    /// Outlasts an alarm at least `until` this time of the client's clock.
    pub async fn begin(&self, unused: Vec<i64>, until: Duration) -> Result<BeginResponse, Error> {
        self.call(BEGIN, AttemptRequest { unused, ..self.request(0) }, Phase::Starting { until })
            .await
    }

    /// Undoes the start, if that was or will be written.
    pub async fn take_back(&self) -> Result<(), Error> {
        let request = AttemptRequest { outcome: Outcome::Unused.into(), ..self.request(0) };
        self.call(FINISH, request, Phase::Started).await
    }

    /// Keeps the start from expiring. Returns at once without a retention, and otherwise only with an error.
    pub async fn keep(&self, attempt: u32) -> Result<(), Error> {
        while self.plan.retention.is_some() {
            sleep(self.grant.view.session.ttl()).await;
            () = self.call(RENEW, self.request(attempt), Phase::Started).await?;
        }
        Ok(())
    }

    pub async fn finish(
        &self,
        attempt: u32,
        failure: Option<String>,
        release: bool,
    ) -> Result<(), Error> {
        let outcome = if failure.is_some() { Outcome::Failed } else { Outcome::Succeeded }.into();
        let mut detail = failure.unwrap_or_default().into_bytes();
        detail.truncate(MAX_DETAIL_BYTES);
        let request =
            AttemptRequest { outcome, detail: detail.into(), release, ..self.request(attempt) };
        self.call(FINISH, request, Phase::Ended).await
    }

    /// Why a call that was given up has not succeeded.
    pub fn trouble(&self) -> Error {
        let latest = locked(&self.trouble).clone();
        latest.unwrap_or_else(|| self.grant.view.session.status.borrow().unavailable())
    }

    pub fn warn(&self, event: &'static str, error: &Error) {
        let key = self.plan.key();
        let text = format_args!("the record {key:?} is not up to date: {error}");
        self.grant.view.session.events.emit(Level::Warn, event, text);
    }

    fn request(&self, attempt: u32) -> AttemptRequest {
        let (lease, token) = (self.grant.lease(), self.grant.token());
        AttemptRequest { lease, token, attempt, ..request_for(&self.plan) }
    }

    /// Repeats a call through any outage, and through an alarm for at least [`MAX_REFUSED`]. A result is repeated through
    /// every refusal but that of its token.
    async fn call<A: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: AttemptRequest,
        phase: Phase,
    ) -> Result<A, Error> {
        let (session, mut backoff, mut refused_at) =
            (&self.grant.view.session, Backoff::default(), None);
        loop {
            let holder = matches!(phase, Phase::Starting { .. })
                .then(|| (self.grant.clone(), Default::default()));
            let error = match session.call(path, Effect::Repeatable, request.clone(), holder).await
            {
                Ok(response) => return Ok(response.into_inner()),
                Err(error @ (Error::Stale | Error::Lost(_) | Error::Closed)) => return Err(error),
                Err(error) => error,
            };
            if !error.may_pass() {
                let now = (session.setup.clock)();
                let is_recent = refused_at.is_none_or(|at| now < at + MAX_REFUSED);
                let is_outlasted = match phase {
                    Phase::Starting { until } => error.is_alarm() && (is_recent || now < until),
                    Phase::Started => error.is_alarm() && is_recent,
                    Phase::Ended => true,
                };
                if !is_outlasted {
                    return Err(error);
                }
                if refused_at.is_none() {
                    refused_at = Some(now);
                    self.warn("refused", &error);
                }
            }
            *locked(&self.trouble) = Some(error);
            backoff.pause().await;
        }
    }
}
