//! Waits for the first place in a queue, through outages, restarts and closed connections.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::lease::{self, Lease};
use super::{
    AcquireResult, Grant, HeldPlace, HoldState, PlaceRequest, ReleaseResult, WaitCall, WaitResult,
    hold, unary,
};
use crate::cli::notice;
use crate::cli::outage::Outage;
use crate::client::endpoints::{
    Endpoints, is_refused_for_now, is_retryable, is_session_ended, reason,
};
use crate::client::{ClientError, RETRY_PAUSE};

/// The pause after a refusal that lasts until an operator acts.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// A request for a place, and the lease that was created for it.
pub struct Waiter {
    endpoints: Endpoints,
    request: PlaceRequest,
    call: WaitCall,
    deadline: Option<Instant>,
    outage: Outage,
    lease: Option<i64>,
    /// Whether an earlier call may have joined the queue.
    has_waited: bool,
    has_reported_refusal: bool,
}

impl Waiter {
    pub fn new(endpoints: Endpoints, request: PlaceRequest) -> Waiter {
        let call = if request.value.is_some() { WaitCall::Campaign } else { WaitCall::Hold };
        let deadline = request.wait.and_then(|wait| Instant::now().checked_add(wait));
        let outage = Outage::new(request.outage_limit, deadline);
        let (lease, has_waited, has_reported_refusal) = Default::default();
        Waiter {
            endpoints,
            request,
            call,
            deadline,
            outage,
            lease,
            has_waited,
            has_reported_refusal,
        }
    }

    /// Takes the place, or waits for it up to the time limit. If the future is dropped before it completes, call
    /// [`Waiter::abandon`].
    pub async fn acquire(&mut self) -> Result<AcquireResult, ClientError> {
        // A cluster that was never reached is more likely a mistake than an outage.
        let limit = self.endpoints.time_limit().min(self.request.wait.unwrap_or(Duration::MAX));
        let mut lease = Lease::grant(&mut self.endpoints, self.request.ttl_seconds, limit).await?;
        loop {
            self.lease = Some(lease.id);
            self.outage.end();
            let is_last_attempt = self.has_waited && self.outage.is_after_deadline();
            let result = self.wait_with(lease).await;
            if !matches!(result, Ok(AcquireResult::Granted(_))) {
                self.abandon().await;
            }
            match result {
                // Queue again with a new lease.
                Err(ClientError::Ended(_)) if !is_last_attempt => self.has_waited = true,
                result => return result,
            }
            lease = self.replace_lease().await?;
        }
    }

    /// Revokes the lease of an abandoned wait, which removes its place in the queue.
    pub async fn abandon(&mut self) {
        let Some(id) = self.lease else { return };
        if let ReleaseResult::Unknown(why) = lease::revoke(&mut self.endpoints, id).await {
            notice::print(format_args!(
                "the place in the queue remains until its lease expires: {why}"
            ));
        }
        self.lease = None;
    }

    async fn replace_lease(&mut self) -> Result<Lease, ClientError> {
        loop {
            sleep(RETRY_PAUSE).await;
            let failure =
                match Lease::grant(&mut self.endpoints, self.request.ttl_seconds, Duration::ZERO)
                    .await
                {
                    Err(ClientError::Refused(status)) => status,
                    Err(ClientError::Unreachable(_)) => Status::unavailable("no lease was granted"),
                    result => return result,
                };
            self.recover(failure).await?;
        }
    }

    /// Repeats the waiting call until it is answered, or fails with [`ClientError::Ended`] if the place is gone.
    async fn wait_with(&mut self, lease: Lease) -> Result<AcquireResult, ClientError> {
        loop {
            let (channel, call, request) = (self.endpoints.channel(), self.call, &self.request);
            let wait =
                self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let waiting = async {
                match call {
                    WaitCall::Hold => hold::wait(channel, request, lease.id, wait).await,
                    _ => unary::wait(channel, call, request, lease.id, wait).await,
                }
            };
            let result = tokio::select! {
                biased;
                reason = lease.ended() => return Err(ClientError::Ended(reason)),
                result = self.outage.beside(&mut self.endpoints, waiting) => result?,
            };
            let Some(result) = result else {
                self.has_waited = true;
                // etcd deletes the key of a cancelled call, possibly after the next call was granted that key.
                if matches!(call, WaitCall::EtcdLock | WaitCall::EtcdCampaign) {
                    return Err(ClientError::Ended("its member has left the cluster".to_owned()));
                }
                continue;
            };
            match result {
                Ok(WaitResult::Granted(grant, stream)) => {
                    return self.confirm(lease, grant, stream).await;
                }
                Ok(WaitResult::Busy(holder)) => return Ok(AcquireResult::Busy(holder)),
                Err(status) => match (status.code(), call) {
                    (Code::Unimplemented, WaitCall::Hold) => self.call = WaitCall::EtcdLock,
                    (Code::Unimplemented, WaitCall::Campaign) => self.call = WaitCall::EtcdCampaign,
                    _ if is_session_ended(&status) => {
                        return Err(ClientError::Ended(reason(&status)));
                    }
                    _ => self.recover(status).await?,
                },
            }
        }
    }

    /// Prepares the next attempt after `failure`, or returns the error that ends the wait.
    async fn recover(&mut self, failure: Status) -> Result<(), ClientError> {
        if self.has_waited && is_refused_for_now(&failure) && !self.outage.is_after_deadline() {
            if !std::mem::replace(&mut self.has_reported_refusal, true) {
                notice::print(format_args!("{}; still waiting", reason(&failure)));
            }
            sleep(REFUSAL_PAUSE).await;
            self.outage.end();
        } else if !is_retryable(&failure) {
            return Err(ClientError::Refused(failure));
        }
        self.has_waited = true;
        self.outage.recover(&mut self.endpoints, &failure).await
    }

    /// Starts to keep the granted place, and returns it when most of its lease is known to be left. The grant itself
    /// may have been delayed for any time.
    async fn confirm(
        &mut self,
        lease: Lease,
        grant: Grant,
        stream: Option<Box<hold::Stream>>,
    ) -> Result<AcquireResult, ClientError> {
        let (endpoints, mut state) = (self.endpoints.clone(), lease.state.subscribe());
        let (release, released) = oneshot::channel();
        let keeper = AbortOnDropHandle::new(match stream {
            Some(stream) => {
                let request = self.request.clone();
                tokio::spawn(hold::keep(
                    endpoints.clone(),
                    request,
                    lease,
                    grant.clone(),
                    *stream,
                    released,
                ))
            }
            None => tokio::spawn(unary::keep(endpoints.clone(), lease, grant.clone(), released)),
        });
        let ttl = state.borrow().ttl;
        let is_fresh = |state: &HoldState| !(state.since + state.ttl / 3).remaining().is_zero();
        let known = state.wait_for(|state| state.loss.is_some() || is_fresh(state));
        let loss = match timeout(ttl, known).await {
            Ok(Ok(known)) => known.loss.clone(),
            _ => Some("its lease was not confirmed in time".to_owned()),
        };
        if let Some(reason) = loss {
            return Err(ClientError::Ended(reason));
        }
        Ok(AcquireResult::Granted(HeldPlace { grant, endpoints, state, release, keeper }))
    }
}
