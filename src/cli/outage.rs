//! Keeps a command that waits, follows or saves at a member that is part of the cluster.
//!
//! A long call cannot tell a quiet member from one that is cut off or gone, so the member is probed meanwhile. The
//! call is given up only for an endpoint that is healthy, because it may continue once an outage is over.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::cli::notice;
use crate::client::endpoints::Endpoints;
use crate::client::{ClientError, RETRY_PAUSE};

/// The pause between two probes of the member that has the call.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter outage, such as an election, is not reported.
const REPORT_AFTER: Duration = Duration::from_secs(3);

/// After this many calls in a row have failed at once, members count as unreachable although they answer probes.
const MAX_QUICK_FAILURES: usize = 10;

/// Tracks how long no endpoint has been healthy.
pub struct Outage {
    last_contact: Instant,
    /// How long an outage may last; `None` means without a limit.
    limit: Option<Duration>,
    /// When the command stops waiting.
    deadline: Option<Instant>,
    /// How many calls have failed since then.
    late_failures: usize,
    /// How many calls have failed since the last contact.
    quick_failures: usize,
    is_reported: bool,
    is_silent: bool,
}

impl Outage {
    pub fn new(limit: Option<Duration>, deadline: Option<Instant>) -> Outage {
        Outage {
            last_contact: Instant::now(),
            limit,
            deadline,
            late_failures: 0,
            quick_failures: 0,
            is_reported: false,
            is_silent: false,
        }
    }

    /// For a call in the background: an outage neither ends it nor is reported.
    pub fn silent() -> Outage {
        Outage { is_silent: true, ..Outage::new(None, None) }
    }

    /// Runs beside a call to the current endpoint. Returns when that has failed two probes and `endpoints` has
    /// switched to a healthy one, which takes at most about 5 s.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unreachable`] if no endpoint is healthy at the limit or the deadline.
    async fn watch(&mut self, endpoints: &mut Endpoints) -> Result<(), ClientError> {
        loop {
            sleep(PROBE_INTERVAL).await;
            if endpoints.probe().await.is_ok() {
                self.end();
                continue;
            }
            let mut switched = endpoints.clone();
            if !switched.switch_to_healthy().await {
                self.continues(&switched).await?;
                continue;
            }
            self.end();
            if endpoints.probe().await.is_err() {
                *endpoints = switched;
                return Ok(());
            }
        }
    }

    /// Waits for `call`, which is at the current endpoint. Returns `None` if [`Outage::watch`] has switched to
    /// another one first.
    pub async fn beside<T>(
        &mut self,
        endpoints: &mut Endpoints,
        call: impl Future<Output = T>,
    ) -> Result<Option<T>, ClientError> {
        tokio::select! {
            biased;
            result = call => Ok(Some(result)),
            switched = self.watch(endpoints) => switched.map(|()| None),
        }
    }

    /// Switches to a healthy endpoint after a call has failed with `failure`.
    ///
    /// # Errors
    ///
    /// As [`Outage::watch`], and if calls still fail after the deadline.
    pub async fn recover(
        &mut self,
        endpoints: &mut Endpoints,
        failure: &Status,
    ) -> Result<(), ClientError> {
        endpoints.record_failure(failure);
        self.late_failures += usize::from(self.is_after_deadline());
        // One more than the endpoints, because a login may have expired.
        if self.late_failures > endpoints.len() {
            return Err(endpoints.unreachable_error().await);
        }
        self.quick_failures += 1;
        if self.quick_failures > MAX_QUICK_FAILURES {
            self.continues(endpoints).await?;
            sleep(PROBE_INTERVAL).await;
        }
        loop {
            sleep(RETRY_PAUSE).await;
            // The outage ends only when the next call lasts.
            if endpoints.switch_to_healthy().await {
                return Ok(());
            }
            self.continues(endpoints).await?;
        }
    }

    /// Records that a member has answered.
    pub fn end(&mut self) {
        (self.last_contact, self.quick_failures) = (Instant::now(), 0);
        if std::mem::take(&mut self.is_reported) {
            notice::print("the cluster is reachable again");
        }
    }

    pub fn is_after_deadline(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Records that no endpoint is healthy.
    async fn continues(&mut self, endpoints: &Endpoints) -> Result<(), ClientError> {
        let length = self.last_contact.elapsed();
        if self.is_after_deadline() || self.limit.is_some_and(|limit| length >= limit) {
            return Err(endpoints.unreachable_error().await);
        }
        if length >= REPORT_AFTER && !self.is_reported && !self.is_silent {
            notice::print(format_args!("{}; still waiting", endpoints.unreachable_error().await));
            self.is_reported = true;
        }
        Ok(())
    }
}
