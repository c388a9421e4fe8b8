//! Holds an election, or a lock of a plain etcd, with a unary call that waits and a watch on the key.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::lease::{self, Lease};
use super::{
    Grant, PlaceRequest, ReleaseResult, WaitCall, WaitResult, holder_text, publish_loss, released,
};
use crate::cli::outage::Outage;
use crate::client::RETRY_PAUSE;
use crate::client::endpoints::{CALL_TIMEOUT, Endpoints, within};
use crate::client::login::Channel;
use crate::pb::etcdserverpb::kv_client::KvClient;
use crate::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::pb::etcdserverpb::watch_client::WatchClient;
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use crate::pb::holdfastpb;
use crate::pb::holdfastpb::elections_client::ElectionsClient;
use crate::pb::mvccpb::KeyValue;
use crate::pb::mvccpb::event::EventType;
use crate::pb::v3electionpb::{self, election_client::ElectionClient};
use crate::pb::v3lockpb::{self, lock_client::LockClient};

/// etcd's Lock and Campaign always block. So `--try` first checks that there is no holder, and then makes the call
/// with this timeout.
const TRY_TIMEOUT: Duration = Duration::from_secs(1);

/// Joins the queue with `wait_call`, and waits at most for `wait`.
pub async fn wait(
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
            keep_place: true,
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
            true => {
                let revision = response.header.map_or(0, |header| header.revision);
                WaitResult::Granted(
                    Grant { key: response.key, token: response.term, revision },
                    None,
                )
            }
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
            let found = within(CALL_TIMEOUT, read_key(channel, key.clone())).await?.into_inner();
            let found = found
                .kvs
                .first()
                .ok_or_else(|| Status::not_found("its key was deleted at once"))?;
            let (token, revision) =
                (found.create_revision, header.map_or(0, |header| header.revision));
            Ok(WaitResult::Granted(Grant { key, token, revision }, None))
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

/// The granted place.
struct GrantedKey {
    key: Bytes,
    token: i64,
    lease: i64,
}

/// Keeps a granted place until `release` fires, and publishes its loss in the state of `lease`.
pub async fn keep(
    mut endpoints: Endpoints,
    lease: Lease,
    grant: Grant,
    mut release: oneshot::Receiver<()>,
) -> ReleaseResult {
    let place = GrantedKey { key: grant.key, token: grant.token, lease: lease.id };
    let loss = tokio::select! {
        biased;
        () = released(&mut release) => None,
        reason = lease.ended() => Some(reason),
        reason = wait_until_key_lost(endpoints.clone(), &place) => Some(reason),
    };
    if let Some(reason) = &loss {
        publish_loss(&lease.state, reason);
        // A key without its lease still blocks the queue until the lease ends, which must be after the job.
        released(&mut release).await;
    }
    drop(lease);
    let revoked = lease::revoke(&mut endpoints, place.lease).await;
    loss.map_or(revoked, ReleaseResult::Gone)
}

/// Waits until the key was deleted or replaced, and returns the reason.
async fn wait_until_key_lost(mut endpoints: Endpoints, place: &GrantedKey) -> String {
    let mut outage = Outage::silent();
    loop {
        // Ignore all errors: while the key cannot be watched, the lease alone determines how long the place is
        // held.
        let watching = watch_key(endpoints.channel(), place);
        match outage.beside(&mut endpoints, watching).await {
            Ok(Some(Ok(reason))) => return reason,
            Ok(None) => {}
            Ok(Some(Err(_))) | Err(_) => _ = endpoints.rotate(),
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn watch_key(channel: Channel, place: &GrantedKey) -> Result<String, Status> {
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
fn loss_reason(found: Option<&KeyValue>, place: &GrantedKey) -> Option<String> {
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
        let place = GrantedKey { key: "a/1".into(), token: 5, lease: 1 };
        let found = KeyValue { create_revision: 5, lease: 1, ..KeyValue::default() };
        assert_eq!(loss_reason(Some(&found), &place), None);
        assert!(loss_reason(None, &place).is_some());
        let again = KeyValue { create_revision: 6, ..found.clone() };
        assert!(loss_reason(Some(&again), &place).is_some());
        let detached = KeyValue { lease: 0, ..found };
        assert!(loss_reason(Some(&detached), &place).is_some());
    }
}
