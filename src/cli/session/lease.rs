//! Holds an election, or a lock of a plain etcd, with a lease, a waiting call, and a watch on the key.
//!
//! The lease is renewed from its grant on, so also while the call waits. If the call breaks, it is repeated on
//! the next endpoint with the same lease, so the key and its place in the queue stay the same.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::endpoints::{CALL_TIMEOUT, Endpoints, is_retryable, is_session_ended, reason, within};
use super::login::Channel;
use super::{
    AcquireResult, HeldPlace, HoldState, PlaceRequest, RELEASE_TIMEOUT, RETRY_PAUSE, ReleaseResult,
    Session, SessionError, holder_text, publish, renewal_interval, response_timeout, seconds,
};
use crate::pb::etcdserverpb::kv_client::KvClient;
use crate::pb::etcdserverpb::lease_client::LeaseClient;
use crate::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::pb::etcdserverpb::watch_client::WatchClient;
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseRevokeRequest, RangeRequest,
    WatchCreateRequest, WatchRequest,
};
use crate::pb::holdfastpb;
use crate::pb::holdfastpb::elections_client::ElectionsClient;
use crate::pb::mvccpb::KeyValue;
use crate::pb::mvccpb::event::EventType;
use crate::pb::v3electionpb::{self, election_client::ElectionClient};
use crate::pb::v3lockpb::{self, lock_client::LockClient};

/// etcd's Lock and Campaign always block. So `--try` first checks that there is no holder, and then makes the call
/// with this timeout.
const TRY_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a waiting call.
enum WaitResult {
    Granted { key: Bytes, revision: i64 },
    Busy(String),
}

/// Takes the place or waits for it. Stores the lease in the session as soon as it exists.
///
/// If the lease ends, this queues again with a new lease. It gives up if no member can be reached.
pub async fn acquire(session: &mut Session) -> Result<AcquireResult, SessionError> {
    let started_at = Instant::now();
    loop {
        match acquire_with_new_lease(session, started_at).await {
            Err(SessionError::Ended(_)) => {}
            result => return result,
        }
        session.endpoints.rotate();
        sleep(RETRY_PAUSE).await;
    }
}

/// Queues with a new lease, until that lease ends.
async fn acquire_with_new_lease(
    session: &mut Session,
    started_at: Instant,
) -> Result<AcquireResult, SessionError> {
    let Session { endpoints, place_request, lease } = session;
    // `since` records when the successful grant request was sent. The TTL is counted from then.
    let limit = place_request.outage_timer().limit;
    let since = std::cell::Cell::new(started_at);
    let granted = endpoints.call_with_retry(limit, |channel| {
        since.set(Instant::now());
        let request = LeaseGrantRequest { ttl: place_request.ttl_seconds, id: 0 };
        async move { LeaseClient::new(channel).lease_grant(request).await }
    });
    let granted = granted.await?;
    let previous_lease = lease.replace(granted.id);
    let ttl = seconds(granted.ttl);
    let (publisher, mut state) = watch::channel(HoldState::Held { since: since.get(), ttl });
    let keep_alive = LeaseKeeper {
        endpoints: endpoints.clone(),
        lease: granted.id,
        publisher: publisher.clone(),
        since: since.get(),
        ttl,
    };
    let keep_alive = AbortOnDrop(tokio::spawn(keep_alive.keep()).abort_handle());
    if let Some(previous_lease) = previous_lease {
        // The earlier lease may still exist, and then its place in the queue comes before the new one.
        revoke(endpoints, previous_lease).await;
    }
    let wait_result = tokio::select! {
        wait_result = wait_for_grant(endpoints, place_request, granted.id, started_at) => wait_result?,
        // Only the task that renews the lease uses this channel so far.
        lost = wait_until_lost(&mut state) => return Err(SessionError::Ended(lost)),
    };
    let (key, revision) = match wait_result {
        WaitResult::Granted { key, revision } => (key, revision),
        WaitResult::Busy(holder) => return Ok(AcquireResult::Busy(holder)),
    };
    let found = endpoints.call_with_retry(limit, |channel| read_key(channel, key.clone())).await?;
    let Some(token) = found.kvs.first().map(|found| found.create_revision) else {
        return Err(SessionError::Ended("its key was deleted at once".to_owned()));
    };
    let (release, released) = oneshot::channel();
    let place = Place { key: key.clone(), token, lease: granted.id };
    let keeper = keep(endpoints.clone(), place, publisher, state.clone(), keep_alive, released);
    let keeper = tokio::spawn(keeper);
    Ok(AcquireResult::Granted(HeldPlace { key, token, revision, state, release, keeper }))
}

/// Grants a lease.
pub async fn grant(
    endpoints: &mut Endpoints,
    place_request: &PlaceRequest,
) -> Result<LeaseGrantResponse, SessionError> {
    let granted = endpoints.call_with_retry(place_request.outage_timer().limit, |channel| {
        let request = LeaseGrantRequest { ttl: place_request.ttl_seconds, id: 0 };
        async move { LeaseClient::new(channel).lease_grant(request).await }
    });
    granted.await
}

/// Revokes a lease, which deletes its key.
pub async fn revoke(endpoints: &mut Endpoints, id: i64) -> ReleaseResult {
    let revoked = endpoints.call_with_retry(RELEASE_TIMEOUT / 2, |channel| async move {
        LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await
    });
    match timeout(RELEASE_TIMEOUT, revoked).await {
        Ok(Ok(_)) => ReleaseResult::Released,
        Ok(Err(SessionError::Refused(status))) if status.code() == Code::NotFound => {
            ReleaseResult::Gone("the lease ended".to_owned())
        }
        Ok(Err(error)) => ReleaseResult::Unknown(error.to_string()),
        Err(_) => ReleaseResult::Unknown("no answer".to_owned()),
    }
}

/// Waits through one endpoint after the other, with the same lease.
async fn wait_for_grant(
    endpoints: &mut Endpoints,
    place_request: &PlaceRequest,
    lease: i64,
    started_at: Instant,
) -> Result<WaitResult, SessionError> {
    let mut outage = place_request.outage_timer();
    let mut wait_call =
        if place_request.value.is_some() { WaitCall::Campaign } else { WaitCall::EtcdLock };
    loop {
        let remaining = place_request.wait.map(|wait| wait.saturating_sub(started_at.elapsed()));
        let sent_at = Instant::now();
        let status =
            match call_and_wait(endpoints.channel(), wait_call, place_request, lease, remaining)
                .await
            {
                Ok(wait_result) => return Ok(wait_result),
                Err(status)
                    if status.code() == Code::Unimplemented && wait_call == WaitCall::Campaign =>
                {
                    wait_call = WaitCall::EtcdCampaign;
                    continue;
                }
                Err(status) if is_session_ended(&status) => {
                    return Err(SessionError::Ended(reason(&status)));
                }
                Err(status) if is_retryable(&status) => status,
                Err(status) => return Err(SessionError::Refused(status)),
            };
        // If the call blocked for this long, the member was reachable, whatever the result.
        if status.code() != Code::DeadlineExceeded && sent_at.elapsed() > CALL_TIMEOUT {
            outage.reset();
        }
        endpoints.record_failure(&status);
        endpoints.rotate();
        if outage.expired_after_failure(endpoints.len()) {
            return Err(endpoints.unreachable_error().await);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// The RPC that waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitCall {
    Campaign,
    EtcdCampaign,
    EtcdLock,
}

async fn call_and_wait(
    channel: Channel,
    wait_call: WaitCall,
    place_request: &PlaceRequest,
    lease: i64,
    wait: Option<Duration>,
) -> Result<WaitResult, Status> {
    let name = Bytes::from(place_request.name.clone());
    let value = Bytes::from(place_request.value.clone().unwrap_or_default());
    if wait_call == WaitCall::Campaign {
        let request = holdfastpb::CampaignRequest {
            name,
            lease,
            ttl_seconds: place_request.ttl_seconds,
            owner: place_request.owner.clone(),
            value,
            wait_ms: wait.map(|wait| i64::try_from(wait.as_millis()).unwrap_or(i64::MAX)),
        };
        let mut client = ElectionsClient::new(channel);
        let response = match wait {
            Some(wait) => {
                within(wait.saturating_add(CALL_TIMEOUT), client.campaign(request)).await?
            }
            None => client.campaign(request).await?,
        };
        let response = response.into_inner();
        return Ok(match response.elected {
            true => WaitResult::Granted {
                key: response.key,
                revision: response.header.map_or(0, |header| header.revision),
            },
            false => WaitResult::Busy(holder_text(response.leader.as_ref(), response.position)),
        });
    }
    // If a call of etcd is cancelled, its key remains until the lease ends.
    let blocking_call = async {
        if wait_call == WaitCall::EtcdLock {
            let request = v3lockpb::LockRequest { name: name.clone(), lease };
            let response = LockClient::new(channel.clone()).lock(request).await?.into_inner();
            Ok::<_, Status>((response.key, response.header))
        } else {
            let request = v3electionpb::CampaignRequest { name: name.clone(), lease, value };
            let response = ElectionClient::new(channel.clone()).campaign(request).await?;
            let response = response.into_inner();
            let key = response.leader.unwrap_or_default().key;
            Ok((key, response.header))
        }
    };
    let limit = match wait {
        Some(Duration::ZERO) => {
            if let Some(holder) = describe_holder(channel.clone(), &place_request.name).await? {
                return Ok(WaitResult::Busy(holder));
            }
            Some(TRY_TIMEOUT)
        }
        wait => wait,
    };
    let waited = match limit {
        Some(limit) => timeout(limit, blocking_call).await.ok(),
        None => Some(blocking_call.await),
    };
    match waited {
        Some(waited) => {
            let (key, header) = waited?;
            Ok(WaitResult::Granted { key, revision: header.map_or(0, |header| header.revision) })
        }
        None => {
            let holder = describe_holder(channel.clone(), &place_request.name).await?;
            Ok(WaitResult::Busy(holder.unwrap_or_else(|| "the time limit has passed".to_owned())))
        }
    }
}

/// Describes the holder, inferred from the oldest key under `name/`. `None` if there is no such key.
async fn describe_holder(channel: Channel, name: &str) -> Result<Option<String>, Status> {
    let request = RangeRequest {
        key: format!("{name}/").into(),
        range_end: format!("{name}0").into(),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    };
    let mut client = KvClient::new(channel);
    let response = within(CALL_TIMEOUT, client.range(request)).await?.into_inner();
    Ok(response.kvs.first().map(|first| {
        let place = holdfastpb::Place {
            key: first.key.clone(),
            token: first.create_revision,
            lease: first.lease,
            inferred: true,
            ..holdfastpb::Place::default()
        };
        holder_text(Some(&place), 0)
    }))
}

async fn read_key(
    channel: Channel,
    key: Bytes,
) -> Result<tonic::Response<crate::pb::etcdserverpb::RangeResponse>, Status> {
    let request = RangeRequest { key, ..RangeRequest::default() };
    KvClient::new(channel).range(request).await
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The granted place.
struct Place {
    key: Bytes,
    token: i64,
    lease: i64,
}

async fn keep(
    mut endpoints: Endpoints,
    place: Place,
    publisher: watch::Sender<HoldState>,
    mut state: watch::Receiver<HoldState>,
    keep_alive: AbortOnDrop,
    release: oneshot::Receiver<()>,
) -> ReleaseResult {
    let reason = tokio::select! {
        biased;
        // This also fires if the `HeldPlace` was dropped.
        _ = release => {
            drop(keep_alive);
            return revoke(&mut endpoints, place.lease).await;
        }
        reason = wait_until_lost(&mut state) => {
            drop(keep_alive);
            // A renewal that was not answered may still be applied.
            revoke(&mut endpoints, place.lease).await;
            reason
        }
        reason = wait_until_key_lost(endpoints.clone(), &place) => {
            publish(&publisher, HoldState::Lost(reason.clone()));
            drop(keep_alive);
            // The lease still exists if the key was deleted or detached from it. If no member answers, the
            // lease expires.
            revoke(&mut endpoints, place.lease).await;
            reason
        }
    };
    ReleaseResult::Gone(reason)
}

/// Waits until the place is lost, and returns the reason.
async fn wait_until_lost(state: &mut watch::Receiver<HoldState>) -> String {
    let lost = state.wait_for(|state| matches!(state, HoldState::Lost(_))).await;
    match lost.as_deref() {
        Ok(HoldState::Lost(reason)) => reason.clone(),
        _ => "the lease is no longer renewed".to_owned(),
    }
}

/// Renews a lease.
struct LeaseKeeper {
    endpoints: Endpoints,
    lease: i64,
    publisher: watch::Sender<HoldState>,
    /// The lease is valid for at least its TTL from this time.
    since: Instant,
    ttl: Duration,
}

impl LeaseKeeper {
    async fn keep(mut self) {
        let reason = loop {
            sleep_until(self.since + renewal_interval(self.ttl)).await;
            let expires = self.since + self.ttl;
            match timeout_at(expires, self.renew()).await {
                Ok((since, Some(ttl))) => {
                    (self.since, self.ttl) = (since, ttl);
                    publish(&self.publisher, HoldState::Held { since, ttl });
                }
                Ok((_, None)) => break "the lease ended",
                Err(_) => break "its lease was not confirmed before it could expire",
            }
        };
        publish(&self.publisher, HoldState::Lost(reason.to_owned()));
    }

    /// Renews through the current endpoint. If the response is late, also tries the next endpoint but keeps the
    /// earlier requests open, because an overloaded member is slow but alive. Returns the send time of the
    /// successful request, and the TTL, which is `None` if the lease has ended.
    async fn renew(&mut self) -> (Instant, Option<Duration>) {
        let mut requests = FuturesUnordered::new();
        loop {
            requests.push(renew_once(self.endpoints.channel(), self.lease));
            let mut response_timer = pin!(sleep(response_timeout(self.ttl)));
            while !requests.is_empty() {
                tokio::select! {
                    Some(response) = requests.next() => if let Ok(renewed) = response {
                        return renewed;
                    },
                    () = &mut response_timer => break,
                }
            }
            self.endpoints.rotate();
            sleep(RETRY_PAUSE).await;
        }
    }
}

async fn renew_once(channel: Channel, lease: i64) -> Result<(Instant, Option<Duration>), Status> {
    let sent = Instant::now();
    let request = tokio_stream::once(LeaseKeepAliveRequest { id: lease });
    let mut responses = LeaseClient::new(channel).lease_keep_alive(request).await?.into_inner();
    let response = responses.message().await?;
    let ttl = response.ok_or_else(|| Status::unavailable("the stream ended"))?.ttl;
    Ok((sent, (ttl > 0).then(|| seconds(ttl))))
}

/// Waits until the key was deleted or replaced, and returns the reason.
async fn wait_until_key_lost(mut endpoints: Endpoints, place: &Place) -> String {
    loop {
        // Ignore all errors: while the key cannot be watched, the lease alone determines how long the place is
        // held.
        if let Ok(reason) = watch_key(endpoints.channel(), place).await {
            return reason;
        }
        endpoints.rotate();
        sleep(RETRY_PAUSE).await;
    }
}

async fn watch_key(channel: Channel, place: &Place) -> Result<String, Status> {
    let found =
        within(CALL_TIMEOUT, read_key(channel.clone(), place.key.clone())).await?.into_inner();
    if let Some(reason) = loss_reason(found.kvs.first(), place) {
        return Ok(reason);
    }
    let revision = found.header.map_or(0, |header| header.revision);
    let create = WatchCreateRequest {
        key: place.key.clone(),
        start_revision: revision + 1,
        ..WatchCreateRequest::default()
    };
    let (request_sender, request_receiver) = mpsc::channel(1);
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    request_sender.try_send(request).map_err(|_| Status::internal("the queue is new"))?;
    let mut client = WatchClient::new(channel);
    let opened = client.watch(ReceiverStream::new(request_receiver));
    let mut responses = within(CALL_TIMEOUT, opened).await?.into_inner();
    while let Some(response) = responses.message().await? {
        if response.canceled {
            break;
        }
        for event in response.events {
            let current = event.kv.filter(|_| event.r#type == i32::from(EventType::Put));
            if let Some(reason) = loss_reason(current.as_ref(), place) {
                return Ok(reason);
            }
        }
    }
    // Closing the requests would end the watch.
    drop(request_sender);
    Err(Status::unavailable("the watch ended"))
}

/// Returns why `place` is lost, given the current state of its key. `None` if it is still held.
fn loss_reason(found: Option<&KeyValue>, place: &Place) -> Option<String> {
    match found {
        Some(found) if found.create_revision != place.token => Some("the key was deleted"),
        Some(found) if found.lease != place.lease => Some("the key was taken from its lease"),
        Some(_) => None,
        None => Some("the key was deleted"),
    }
    .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_must_stay_the_same_with_the_same_lease() {
        let place = Place { key: "a/1".into(), token: 5, lease: 1 };
        let found = KeyValue { create_revision: 5, lease: 1, ..KeyValue::default() };
        assert_eq!(loss_reason(Some(&found), &place), None);
        assert!(loss_reason(None, &place).is_some());
        let again = KeyValue { create_revision: 6, ..found.clone() };
        assert!(loss_reason(Some(&again), &place).is_some());
        let detached = KeyValue { lease: 0, ..found };
        assert!(loss_reason(Some(&detached), &place).is_some());
    }
}
