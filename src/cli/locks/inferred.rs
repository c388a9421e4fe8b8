//! Infers locks from their keys, for etcd, which lacks our lock service.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Code, Status};

use super::{LocksError, MAX_CONCURRENT_REQUESTS, MAX_RESPONSE_BYTES, kv_client};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use holdfast_base::types::LeaseId;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::{
    LeaseTimeToLiveRequest, RangeRequest, WatchCreateRequest, WatchRequest,
};
use holdfast_messages::pb::holdfastpb::{Lock, Place};
use holdfast_messages::pb::mvccpb::KeyValue;
use holdfast_state_machine::names_lease;

/// The maximum number of keys in one response.
const PAGE_KEYS: i64 = 1_000;

pub fn print_notice() {
    crate::cli::notice::print(
        "the members lack the service holdfast.v1.Locks: locks are inferred from keys, without owners and ages",
    );
}

pub async fn get(endpoints: &mut Endpoints, name: &str) -> Result<Lock, ClientError> {
    let lock = read_lock(endpoints, name).await?;
    with_remaining_ttls(endpoints, lock).await
}

pub async fn list(endpoints: &mut Endpoints, prefix: &str) -> Result<Vec<Lock>, ClientError> {
    let mut locks = group_into_locks(read(endpoints, prefix).await?);
    locks.retain(|lock| lock.name.starts_with(prefix.as_bytes()));
    fetch_remaining_ttls(endpoints, locks.iter_mut().filter_map(|lock| lock.holder.as_mut()))
        .await?;
    Ok(locks)
}

/// Prints the lock now and whenever its queue changes, until the watch ends. Returns why it ended.
pub async fn watch(
    endpoints: &mut Endpoints,
    name: &str,
    on_change: &mut impl FnMut(Lock) -> Result<(), LocksError>,
) -> Result<String, LocksError> {
    // Read before opening the watch, because a rejected watch does not trigger a new login.
    let mut last = read_lock(endpoints, name).await?;
    on_change(with_remaining_ttls(endpoints, last.clone()).await?)?;
    let prefix = format!("{name}/");
    let create = WatchCreateRequest {
        range_end: prefix_end(prefix.as_bytes()),
        key: prefix.into(),
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let opened = endpoints.call_with_retry(endpoints.time_limit(), |channel| {
        // The watch would end with the stream of requests.
        let requests = stream::iter([request.clone()]).chain(stream::pending());
        let mut client = WatchClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        async move { client.watch(requests).await }
    });
    let mut responses = opened.await?;
    loop {
        match super::next_message(endpoints, &mut responses).await? {
            Ok(response) if response.canceled => {
                let refused = Status::cancelled(response.cancel_reason);
                return Err(ClientError::Refused(refused).into());
            }
            // The first message only confirms the watch. Print the changes that came before it.
            Ok(_) => {}
            Err(why) => return Ok(why),
        }
        let current = read_lock(endpoints, name).await?;
        if current != last {
            last = current;
            on_change(with_remaining_ttls(endpoints, last.clone()).await?)?;
        }
    }
}

/// Reads the lock from its keys.
async fn read_lock(endpoints: &mut Endpoints, name: &str) -> Result<Lock, ClientError> {
    let locks = group_into_locks(read(endpoints, &format!("{name}/")).await?);
    let found = locks.into_iter().find(|lock| lock.name == name);
    Ok(found.unwrap_or_else(|| Lock { name: name.to_owned().into(), ..Lock::default() }))
}

/// Fills in the remaining lease time of the holder and of each waiter.
async fn with_remaining_ttls(endpoints: &Endpoints, mut lock: Lock) -> Result<Lock, ClientError> {
    fetch_remaining_ttls(endpoints, lock.holder.iter_mut().chain(&mut lock.waiters)).await?;
    Ok(lock)
}

/// Queries the remaining time of the leases of `places`.
async fn fetch_remaining_ttls<'a>(
    endpoints: &Endpoints,
    places: impl Iterator<Item = &'a mut Place>,
) -> Result<(), ClientError> {
    let each = stream::iter(places.map(Ok));
    let requests = each.try_for_each_concurrent(MAX_CONCURRENT_REQUESTS, |place| {
        let mut endpoints = endpoints.clone();
        async move {
            let request = LeaseTimeToLiveRequest { id: place.lease, keys: false };
            let left = endpoints.call_with_retry(endpoints.time_limit(), |channel| async move {
                LeaseClient::new(channel).lease_time_to_live(request).await
            });
            match left.await {
                // A lease that has expired in the meantime has -1 s.
                Ok(left) => {
                    place.ttl_seconds = left.granted_ttl;
                    place.left_ms = left.ttl.max(0).saturating_mul(1_000);
                }
                // A user who may read the lock may not be allowed to read all keys of its lease.
                Err(ClientError::Refused(status)) if status.code() == Code::PermissionDenied => {}
                Err(error) => return Err(error),
            }
            Ok(())
        }
    });
    requests.await
}

/// Reads the queue keys that begin with `prefix`, page by page.
async fn read(endpoints: &mut Endpoints, prefix: &str) -> Result<Vec<KeyValue>, ClientError> {
    let mut key =
        if prefix.is_empty() { Bytes::from_static(&[0]) } else { prefix.to_owned().into() };
    let range_end = prefix_end(prefix.as_bytes());
    let mut found = Vec::new();
    loop {
        let page = endpoints.call_with_retry(endpoints.time_limit(), |channel| {
            let (key, range_end) = (key.clone(), range_end.clone());
            let request = RangeRequest {
                key,
                range_end,
                limit: PAGE_KEYS,
                keys_only: true,
                ..Default::default()
            };
            async move { kv_client(channel).range(request).await }
        });
        let page = page.await?;
        let last = page.kvs.last().map(|last| last.key.clone());
        found.extend(page.kvs.into_iter().filter(|found| lock_name(found).is_some()));
        match last {
            Some(last) if page.more => key = [&last[..], &[0]].concat().into(),
            _ => return Ok(found),
        }
    }
}

/// The end of the range of all keys that begin with `prefix`. One zero byte means no end.
pub(super) fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(&[0])
}

/// The name of the lock to whose queue this key belongs.
fn lock_name(found: &KeyValue) -> Option<Bytes> {
    let slash = found.key.iter().rposition(|byte| *byte == b'/')?;
    let is_place = slash > 0 && names_lease(&found.key, LeaseId(found.lease));
    is_place.then(|| found.key.slice(..slash))
}

fn group_into_locks(found: Vec<KeyValue>) -> Vec<Lock> {
    let mut queues: BTreeMap<Bytes, Vec<KeyValue>> = BTreeMap::new();
    for found in found {
        if let Some(name) = lock_name(&found) {
            queues.entry(name).or_default().push(found);
        }
    }
    let lock = |(name, mut queue): (Bytes, Vec<KeyValue>)| {
        queue.sort_by_key(|found| found.create_revision);
        let mut places = (0..).zip(queue).map(|(position, found)| Place {
            position,
            key: found.key,
            token: found.create_revision,
            lease: found.lease,
            live: true,
            inferred: true,
            weight: 1,
            limit: 1,
            slot: (position == 0).then_some(0),
            ..Place::default()
        });
        let holder = places.next();
        let waiters: Vec<Place> = places.collect();
        let waiting = i64::try_from(waiters.len()).unwrap_or(i64::MAX);
        Lock { name, holder, waiters, waiting, holding: 1, held_weight: 1, ..Lock::default() }
    };
    queues.into_iter().map(lock).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(key: &'static str, create_revision: i64, lease: i64) -> KeyValue {
        KeyValue { key: key.into(), create_revision, lease, ..KeyValue::default() }
    }

    #[test]
    fn only_keys_that_name_their_lease_are_queued() {
        let found = vec![
            key("a/1f", 12, 0x1f),
            key("a/47", 9, 47),
            key("a/3", 4, 5),
            key("a/b", 4, 0),
            key("b/c/1f", 6, 0x1f),
            key("/1f", 7, 0x1f),
            key("1f", 8, 0x1f),
        ];
        let locks = group_into_locks(found);
        let listed: Vec<(&[u8], i64, i64)> = locks
            .iter()
            .map(|lock| (&lock.name[..], lock.holder.as_ref().unwrap().token, lock.waiting))
            .collect();
        assert_eq!(listed, [(&b"a"[..], 9, 1), (&b"b/c"[..], 6, 0)]);
    }

    #[test]
    fn a_prefix_ends_at_its_incremented_last_byte() {
        assert_eq!(prefix_end(b"a/"), &b"a0"[..]);
        assert_eq!(prefix_end(b"a\xff"), &b"b"[..]);
        assert_eq!(prefix_end(b""), &b"\0"[..]);
    }
}
