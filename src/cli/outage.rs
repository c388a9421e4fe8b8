//! Notices that a command which waits, follows or saves has lost the cluster.
//!
//! A long call cannot distinguish a quiet member from one that is cut off or gone, so the member is probed meanwhile. The
//! call is given up only for an endpoint that is healthy, because it may continue once an outage is over. A session
//! moves by itself, and only needs its outages reported and limited.

use std::time::Duration;

use holdfast_client::Client;
use tokio::time::{Instant, sleep};

use super::notice;
use crate::cli::client::endpoints::{CALL_TIMEOUT, Endpoints};
use crate::cli::client::{ClientError, RETRY_PAUSE};

/// The pause between two checks of the member that has the call.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter outage, such as an election, is not reported.
pub const REPORT_AFTER: Duration = Duration::from_secs(3);

/// Waits for `call`, which is at the current endpoint. Returns `None` if that has stalled first and `endpoints` has
/// switched to a healthy one, which takes about 2 s.
///
/// # Errors
///
/// [`ClientError::Unreachable`] if no endpoint is healthy for [`Endpoints::time_limit`].
pub async fn beside<T>(
    endpoints: &mut Endpoints,
    call: impl Future<Output = T>,
) -> Result<Option<T>, ClientError> {
    tokio::select! {
        biased;
        result = call => Ok(Some(result)),
        switched = switch_from_failed(endpoints) => switched.map(|()| None),
    }
}

async fn switch_from_failed(endpoints: &mut Endpoints) -> Result<(), ClientError> {
    let mut outage = Outage::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let probed = endpoints.clone();
        let has_switched = tokio::select! {
            biased;
            has_switched = endpoints.leave_if_stalled() => has_switched,
            followed = outage.follow(probed) => followed.map(|()| false)?,
        };
        outage.end();
        if has_switched {
            return Ok(());
        }
    }
}

/// How long a waiter bears with outages.
pub struct Patience {
    /// The limit of the whole wait.
    pub wait: Option<Duration>,
    /// The limit of one outage.
    pub outage: Option<Duration>,
    /// A shorter outage is not reported.
    pub report_after: Duration,
}

/// Runs while `client` waits for a lock, and returns when an outage exceeds a limit of `patience`. A cluster that was
/// never reached may be a mistake, so a wait without a limit gives it only [`Endpoints::time_limit`].
pub async fn of_session(client: &Client, endpoints: &Endpoints, patience: Patience) -> ClientError {
    let began = Instant::now();
    let (mut outage, mut status, mut was_reached) = (Outage::new(), client.status(), false);
    let mut has_reported_refusal = false;
    loop {
        sleep(RETRY_PAUSE).await;
        let now = status.borrow().clone();
        // The session may have been attached only between two rounds.
        was_reached |= now.lease.is_some();
        if now.endpoint.is_some() || now.refusal.is_some() {
            was_reached = true;
            outage.end();
            match now.refusal {
                Some(refusal) if !std::mem::replace(&mut has_reported_refusal, true) => {
                    notice::print(format_args!("{refusal}; still waiting"));
                }
                Some(_) => {}
                None => {
                    _ = status.wait_for(|status| status.endpoint.is_none()).await;
                    outage.end();
                }
            }
            continue;
        }
        let mut endpoints = endpoints.clone();
        endpoints.follow(&now);
        let keeps_waiting = was_reached || patience.wait.is_some();
        let limit = if keeps_waiting { patience.outage } else { Some(endpoints.time_limit()) };
        let is_over = limit.is_some_and(|limit| outage.since.elapsed() >= limit)
            || patience.wait.is_some_and(|wait| began.elapsed() >= wait);
        if is_over && !now.failures.is_empty() {
            let verdict = async {
                // A member that answers probes may only be slow.
                if endpoints.switch_to_healthy().await {
                    sleep(2 * CALL_TIMEOUT).await;
                }
                endpoints.unreachable_error().await
            };
            tokio::select! {
                error = verdict => return error,
                _ = status.wait_for(|status| status.endpoint.is_some()) => {}
            }
        } else if keeps_waiting && !now.failures.is_empty() {
            outage.report(&endpoints, patience.report_after).await;
        }
    }
}

/// Moves a command to the cluster that has replaced its own.
pub fn follow(endpoints: &mut Endpoints, new: &str) {
    notice::print(format_args!(
        "the cluster {new} has replaced the earlier one, and this command follows it"
    ));
    endpoints.stay_with(new);
}

/// The time since a member has last answered.
struct Outage {
    since: Instant,
    is_reported: bool,
}

impl Outage {
    fn new() -> Outage {
        Outage { since: Instant::now(), is_reported: false }
    }

    fn end(&mut self) {
        if std::mem::replace(self, Outage::new()).is_reported {
            notice::print("the cluster is reachable again");
        }
    }

    /// Runs beside a check, which gives no reasons. Fails when no endpoint was healthy for their time limit. Returns a moment
    /// after one is healthy, because the check may still be in a long backoff then.
    async fn follow(&mut self, mut endpoints: Endpoints) -> Result<(), ClientError> {
        sleep(CHECK_INTERVAL).await;
        while !endpoints.switch_to_healthy().await {
            if self.since.elapsed() >= endpoints.time_limit() {
                return Err(endpoints.unreachable_error().await);
            }
            self.report(&endpoints, REPORT_AFTER).await;
            sleep(CHECK_INTERVAL).await;
        }
        self.end();
        sleep(CHECK_INTERVAL).await;
        Ok(())
    }

    async fn report(&mut self, endpoints: &Endpoints, after: Duration) {
        if self.since.elapsed() >= after && !self.is_reported {
            notice::print(format_args!("{}; still waiting", endpoints.unreachable_error().await));
            self.is_reported = true;
        }
    }
}
