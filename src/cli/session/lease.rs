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

use super::endpoints::{CALL_TIMEOUT, Endpoints, has_ended, is_retryable, reason, within};
use super::login::Channel;
use super::{
    HeldPlace, HoldState, PlaceRequest, RELEASE_TIMEOUT, RETRY_PAUSE, ReleaseResult, Session,
    SessionError, Taken, holder_text, publish, renew_every, response_timeout, seconds,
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

/// etcd's calls always wait. So an attempt without waiting first checks that the lock has no holder, and then
/// gets this long.
const TRY_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a waiting call.
enum WaitResult {
    Granted { key: Bytes, revision: i64 },
    Busy(String),
}

/// Takes the place or waits for it. Stores the lease in the session as soon as it exists.
///
/// If the lease ends, this queues again with a new lease. It gives up if no member can be reached.
pub async fn take(session: &mut Session) -> Result<Taken, SessionError> {
    let started_at = Instant::now();
    loop {
        match queue(session, started_at).await {
            Err(SessionError::Ended(_)) => {}
            taken => return taken,
        }
        session.endpoints.turn();
        sleep(RETRY_PAUSE).await;
    }
}

/// Queues with a new lease, until that lease ends.
async fn queue(session: &mut Session, started_at: Instant) -> Result<Taken, SessionError> {
    let Session { endpoints, wanted, lease } = session;
    // The time before the successful attempt to grant the lease.
    let limit = wanted.outage().limit;
    let since = std::cell::Cell::new(started_at);
    let granted = endpoints.ask(limit, |channel| {
        since.set(Instant::now());
        let request = LeaseGrantRequest { ttl: wanted.ttl_seconds, id: 0 };
        async move { LeaseClient::new(channel).lease_grant(request).await }
    });
    let granted = granted.await?;
    let earlier = lease.replace(granted.id);
    let ttl = seconds(granted.ttl);
    let (publisher, mut state) = watch::channel(HoldState::Held { since: since.get(), ttl });
    let alive = LeaseKeeper {
        endpoints: endpoints.clone(),
        lease: granted.id,
        publisher: publisher.clone(),
        since: since.get(),
        ttl,
    };
    let alive = AbortOnDrop(tokio::spawn(alive.keep()).abort_handle());
    if let Some(earlier) = earlier {
        // The earlier lease may still exist, and then its place in the queue comes before the new one.
        revoke(endpoints, earlier).await;
    }
    let entered = tokio::select! {
        entered = enter(endpoints, wanted, granted.id, started_at) => entered?,
        // Only the task that renews the lease uses this channel so far.
        lost = lost(&mut state) => return Err(SessionError::Ended(lost)),
    };
    let (key, revision) = match entered {
        WaitResult::Granted { key, revision } => (key, revision),
        WaitResult::Busy(holder) => return Ok(Taken::Busy(holder)),
    };
    let found = endpoints.ask(limit, |channel| read_key(channel, key.clone())).await?;
    let Some(token) = found.kvs.first().map(|found| found.create_revision) else {
        return Err(SessionError::Ended("its key was deleted at once".to_owned()));
    };
    let (release, released) = oneshot::channel();
    let place = Place { key: key.clone(), token, lease: granted.id };
    let keeper = keep(endpoints.clone(), place, publisher, state.clone(), alive, released);
    let keeper = tokio::spawn(keeper);
    Ok(Taken::Granted(HeldPlace { key, token, revision, state, release, keeper }))
}

/// Grants a lease.
pub async fn grant(
    endpoints: &mut Endpoints,
    wanted: &PlaceRequest,
) -> Result<LeaseGrantResponse, SessionError> {
    let granted = endpoints.ask(wanted.outage().limit, |channel| {
        let request = LeaseGrantRequest { ttl: wanted.ttl_seconds, id: 0 };
        async move { LeaseClient::new(channel).lease_grant(request).await }
    });
    granted.await
}

/// Revokes a lease, which deletes its key.
pub async fn revoke(endpoints: &mut Endpoints, id: i64) -> ReleaseResult {
    let revoked = endpoints.ask(RELEASE_TIMEOUT / 2, |channel| async move {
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
async fn enter(
    endpoints: &mut Endpoints,
    wanted: &PlaceRequest,
    lease: i64,
    started_at: Instant,
) -> Result<WaitResult, SessionError> {
    let mut outage = wanted.outage();
    let mut wait_call =
        if wanted.value.is_some() { WaitCall::Campaign } else { WaitCall::EtcdLock };
    loop {
        let left = wanted.wait.map(|wait| wait.saturating_sub(started_at.elapsed()));
        let asked = Instant::now();
        let status = match ask(endpoints.channel(), wait_call, wanted, lease, left).await {
            Ok(entered) => return Ok(entered),
            Err(status)
                if status.code() == Code::Unimplemented && wait_call == WaitCall::Campaign =>
            {
                wait_call = WaitCall::EtcdCampaign;
                continue;
            }
            Err(status) if has_ended(&status) => return Err(SessionError::Ended(reason(&status))),
            Err(status) if is_retryable(&status) => status,
            Err(status) => return Err(SessionError::Refused(status)),
        };
        // A member that let the call wait was reachable, whatever the result.
        if status.code() != Code::DeadlineExceeded && asked.elapsed() > CALL_TIMEOUT {
            outage.answered();
        }
        endpoints.record_failure(&status);
        endpoints.turn();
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

async fn ask(
    channel: Channel,
    wait_call: WaitCall,
    wanted: &PlaceRequest,
    lease: i64,
    wait: Option<Duration>,
) -> Result<WaitResult, Status> {
    let name = Bytes::from(wanted.name.clone());
    let value = Bytes::from(wanted.value.clone().unwrap_or_default());
    if wait_call == WaitCall::Campaign {
        let request = holdfastpb::CampaignRequest {
            name,
            lease,
            ttl_seconds: wanted.ttl_seconds,
            owner: wanted.owner.clone(),
            value,
            wait_ms: wait.map(|wait| i64::try_from(wait.as_millis()).unwrap_or(i64::MAX)),
        };
        let mut client = ElectionsClient::new(channel);
        let answer = match wait {
            Some(wait) => {
                within(wait.saturating_add(CALL_TIMEOUT), client.campaign(request)).await?
            }
            None => client.campaign(request).await?,
        };
        let answer = answer.into_inner();
        return Ok(match answer.elected {
            true => WaitResult::Granted {
                key: answer.key,
                revision: answer.header.map_or(0, |header| header.revision),
            },
            false => WaitResult::Busy(holder_text(answer.leader.as_ref(), answer.position)),
        });
    }
    // If a call of etcd is cancelled, its key remains until the lease ends.
    let waits = async {
        if wait_call == WaitCall::EtcdLock {
            let request = v3lockpb::LockRequest { name: name.clone(), lease };
            let answer = LockClient::new(channel.clone()).lock(request).await?.into_inner();
            Ok::<_, Status>((answer.key, answer.header))
        } else {
            let request = v3electionpb::CampaignRequest { name: name.clone(), lease, value };
            let answer = ElectionClient::new(channel.clone()).campaign(request).await?;
            let answer = answer.into_inner();
            let key = answer.leader.unwrap_or_default().key;
            Ok((key, answer.header))
        }
    };
    let limit = match wait {
        Some(Duration::ZERO) => {
            if let Some(holder) = first(channel.clone(), &wanted.name).await? {
                return Ok(WaitResult::Busy(holder));
            }
            Some(TRY_TIMEOUT)
        }
        wait => wait,
    };
    let waited = match limit {
        Some(limit) => timeout(limit, waits).await.ok(),
        None => Some(waits.await),
    };
    match waited {
        Some(waited) => {
            let (key, header) = waited?;
            Ok(WaitResult::Granted { key, revision: header.map_or(0, |header| header.revision) })
        }
        None => {
            let holder = first(channel.clone(), &wanted.name).await?;
            Ok(WaitResult::Busy(holder.unwrap_or_else(|| "the time limit has passed".to_owned())))
        }
    }
}

/// The first place in the queue, as far as the keys show it.
async fn first(channel: Channel, name: &str) -> Result<Option<String>, Status> {
    let request = RangeRequest {
        key: format!("{name}/").into(),
        range_end: format!("{name}0").into(),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    };
    let mut client = KvClient::new(channel);
    let answer = within(CALL_TIMEOUT, client.range(request)).await?.into_inner();
    Ok(answer.kvs.first().map(|first| {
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
    alive: AbortOnDrop,
    release: oneshot::Receiver<()>,
) -> ReleaseResult {
    let reason = tokio::select! {
        biased;
        // Also if the handle was dropped.
        _ = release => {
            drop(alive);
            return revoke(&mut endpoints, place.lease).await;
        }
        reason = lost(&mut state) => {
            drop(alive);
            // A renewal that was not answered may still be applied.
            revoke(&mut endpoints, place.lease).await;
            reason
        }
        reason = gone(endpoints.clone(), &place) => {
            publish(&publisher, HoldState::Lost(reason.clone()));
            drop(alive);
            // The lease still exists if the key was deleted or detached from it. If no member answers, the
            // lease expires.
            revoke(&mut endpoints, place.lease).await;
            reason
        }
    };
    ReleaseResult::Gone(reason)
}

/// Waits until the place is lost, and returns the reason.
async fn lost(state: &mut watch::Receiver<HoldState>) -> String {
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
            sleep_until(self.since + renew_every(self.ttl)).await;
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

    /// Renews through the current endpoint. If the answer is late, it asks the next one as well and still accepts
    /// every answer, because an overloaded member is slow but alive. Returns when the answered request was sent, and
    /// the TTL, which is `None` if the lease has ended.
    async fn renew(&mut self) -> (Instant, Option<Duration>) {
        let mut requests = FuturesUnordered::new();
        loop {
            requests.push(renew_once(self.endpoints.channel(), self.lease));
            let mut late = pin!(sleep(response_timeout(self.ttl)));
            while !requests.is_empty() {
                tokio::select! {
                    Some(answer) = requests.next() => if let Ok(renewed) = answer {
                        return renewed;
                    },
                    () = &mut late => break,
                }
            }
            self.endpoints.turn();
            sleep(RETRY_PAUSE).await;
        }
    }
}

async fn renew_once(channel: Channel, lease: i64) -> Result<(Instant, Option<Duration>), Status> {
    let sent = Instant::now();
    let request = tokio_stream::once(LeaseKeepAliveRequest { id: lease });
    let mut answers = LeaseClient::new(channel).lease_keep_alive(request).await?.into_inner();
    let answer = answers.message().await?;
    let ttl = answer.ok_or_else(|| Status::unavailable("the stream ended"))?.ttl;
    Ok((sent, (ttl > 0).then(|| seconds(ttl))))
}

/// Waits until the key was deleted or replaced, and returns the reason.
async fn gone(mut endpoints: Endpoints, place: &Place) -> String {
    loop {
        // Ignore all errors: without news about the key, the lease determines how long the place lasts.
        if let Ok(reason) = follow(endpoints.channel(), place).await {
            return reason;
        }
        endpoints.turn();
        sleep(RETRY_PAUSE).await;
    }
}

async fn follow(channel: Channel, place: &Place) -> Result<String, Status> {
    let found =
        within(CALL_TIMEOUT, read_key(channel.clone(), place.key.clone())).await?.into_inner();
    if let Some(reason) = verdict(found.kvs.first(), place) {
        return Ok(reason);
    }
    let revision = found.header.map_or(0, |header| header.revision);
    let create = WatchCreateRequest {
        key: place.key.clone(),
        start_revision: revision + 1,
        ..WatchCreateRequest::default()
    };
    let (request_sender, waiting) = mpsc::channel(1);
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    request_sender.try_send(request).map_err(|_| Status::internal("the queue is new"))?;
    let mut client = WatchClient::new(channel);
    let opened = client.watch(ReceiverStream::new(waiting));
    let mut answers = within(CALL_TIMEOUT, opened).await?.into_inner();
    while let Some(answer) = answers.message().await? {
        if answer.canceled {
            break;
        }
        for event in answer.events {
            let kept = event.kv.filter(|_| event.r#type == i32::from(EventType::Put));
            if let Some(reason) = verdict(kept.as_ref(), place) {
                return Ok(reason);
            }
        }
    }
    // Closing the requests would end the watch.
    drop(request_sender);
    Err(Status::unavailable("the watch ended"))
}

/// Why this is no longer the key of the place. `None` if it is.
fn verdict(found: Option<&KeyValue>, place: &Place) -> Option<String> {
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
        assert_eq!(verdict(Some(&found), &place), None);
        assert!(verdict(None, &place).is_some());
        let again = KeyValue { create_revision: 6, ..found.clone() };
        assert!(verdict(Some(&again), &place).is_some());
        let detached = KeyValue { lease: 0, ..found };
        assert!(verdict(Some(&detached), &place).is_some());
    }
}
