//! The lease of a place: grants, renews and revokes it.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::{
    HoldState, RELEASE_TIMEOUT, ReleaseResult, publish_loss, publish_renewal, renewal_interval,
    response_timeout, seconds,
};
use crate::cli::boot_time::BootTime;
use crate::client::ClientError;
use crate::client::endpoints::Endpoints;
use crate::client::login::Channel;
use crate::pb::etcdserverpb::lease_client::LeaseClient;
use crate::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};

/// A lease that is renewed, through any endpoint, until this is dropped.
///
/// Only the cluster decides that it has ended: time without a leader does not count, so a lease may outlast an
/// outage that is longer than its TTL.
pub struct Lease {
    pub id: i64,
    pub state: watch::Sender<HoldState>,
    _renewals: AbortOnDropHandle<()>,
}

impl Lease {
    /// Grants a lease. Gives up when all endpoints have failed and `limit` has passed.
    pub async fn grant(
        endpoints: &mut Endpoints,
        ttl: i64,
        limit: Duration,
    ) -> Result<Lease, ClientError> {
        let sent_at = Cell::new(BootTime::now());
        let granted =
            endpoints.call_with_retry(limit, |channel| {
                sent_at.set(BootTime::now());
                async move {
                    LeaseClient::new(channel).lease_grant(LeaseGrantRequest { ttl, id: 0 }).await
                }
            });
        let granted = granted.await?;
        let state = HoldState { since: sent_at.get(), ttl: seconds(granted.ttl), loss: None };
        Ok(Lease::renew(endpoints.clone(), granted.id, watch::Sender::new(state)))
    }

    /// Starts to renew an existing lease.
    pub fn renew(endpoints: Endpoints, id: i64, state: watch::Sender<HoldState>) -> Lease {
        let renewals = tokio::spawn(renew_until_ended(endpoints, id, state.clone()));
        Lease { id, state, _renewals: AbortOnDropHandle::new(renewals) }
    }

    /// Waits until the lease has ended, and returns the reason.
    pub async fn ended(&self) -> String {
        let mut state = self.state.subscribe();
        let lost = state.wait_for(|state| state.loss.is_some()).await;
        lost.expect("this has the sender").loss.clone().unwrap_or_default()
    }
}

/// Revokes a lease, which deletes its key.
pub async fn revoke(endpoints: &mut Endpoints, id: i64) -> ReleaseResult {
    let attempts = AtomicUsize::new(0);
    let revoked = endpoints.call_with_retry(RELEASE_TIMEOUT / 2, |channel| {
        attempts.fetch_add(1, Ordering::Relaxed);
        async move { LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await }
    });
    match timeout(RELEASE_TIMEOUT, revoked).await {
        Ok(Ok(_)) => ReleaseResult::Released,
        Ok(Err(ClientError::Refused(status))) if status.code() == Code::NotFound => {
            match attempts.into_inner() {
                1 => ReleaseResult::Gone("the lease ended".to_owned()),
                // An attempt whose answer was lost has probably revoked it.
                _ => ReleaseResult::Released,
            }
        }
        Ok(Err(error)) => ReleaseResult::Unknown(error.to_string()),
        Err(_) => ReleaseResult::Unknown("no answer".to_owned()),
    }
}

async fn renew_until_ended(mut endpoints: Endpoints, id: i64, state: watch::Sender<HoldState>) {
    loop {
        let HoldState { since, ttl, .. } = *state.borrow();
        (since + renewal_interval(ttl)).reached().await;
        match endpoints.first_answer(response_timeout(ttl), |channel| renew_once(channel, id)).await
        {
            // A late answer states less than the TTL, but that counts from its arrival.
            (sent_at, 1..) => publish_renewal(&state, sent_at, ttl),
            _ => return publish_loss(&state, "the lease ended"),
        }
    }
}

/// Returns when the request was sent, and the TTL in seconds, which is not positive if the lease has ended.
async fn renew_once(channel: Channel, id: i64) -> Result<(BootTime, i64), Status> {
    let sent_at = BootTime::now();
    let request = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut responses = LeaseClient::new(channel).lease_keep_alive(request).await?.into_inner();
    let response = responses.message().await?;
    Ok((sent_at, response.ok_or_else(|| Status::unavailable("the stream ended"))?.ttl))
}
