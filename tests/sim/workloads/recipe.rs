//! Clients that lock without the Lock service: each puts a key on its lease, and the oldest key holds the lock.
//! Go's `concurrency` package writes the lease id in hexadecimal, npm's `etcd3` in decimal.

use std::time::Duration;

use bytes::Bytes;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_messages::pb::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use holdfast_rules::{Request, Response, Wait};
use rand::RngExt;

use super::kv::put;
use super::lease::grant;
use super::lock::{NAME, fenced_put, token};
use crate::client::{Client, done, reply};

/// The interval between reads of the queue.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLLS: usize = 20;

pub async fn recipes(mut client: Client) {
    while !client.is_stopping() {
        let ttl_seconds = client.rng.random_range(2..6);
        let Some(lease) = grant(&mut client, ttl_seconds).await else { continue };
        let key = match client.rng.random_ratio(2, 3) {
            true => format!("{NAME}/{lease}"),
            false => format!("{NAME}/{lease:x}"),
        };
        put(&mut client, key.clone(), lease).await;
        for _ in 0..POLLS {
            if is_first(&mut client, &key).await {
                if let Some(token) = token(&mut client, &key).await {
                    fenced_put(&mut client, &key, token).await;
                    client.pause(POLL_INTERVAL).await;
                }
                break;
            }
            client.pause(POLL_INTERVAL).await;
        }
        // Otherwise the key stays until its lease expires.
        if client.rng.random_ratio(3, 4) {
            leave(&mut client, key).await;
        }
        client.pause(Duration::from_millis(400)).await;
    }
}

/// Whether `key` is the oldest below the lock's name.
async fn is_first(client: &mut Client, key: &str) -> bool {
    let request = RangeRequest {
        key: Bytes::from(format!("{NAME}/")),
        range_end: Bytes::from(format!("{NAME}0")),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    };
    let mut kv = KvClient::new(client.channel());
    let call = async {
        let found = kv.range(request).await?.into_inner();
        let is_first = found.kvs.first().is_some_and(|first| first.key == key);
        let key = key.to_owned();
        Ok(reply(found.header, |revision| match is_first {
            true => Response::Granted { key, token: None, revision: Some(revision) },
            false => Response::Refused { revision },
        }))
    };
    let recorded = Request::Acquire {
        name: NAME.to_owned(),
        key: Some(key.to_owned()),
        value: None,
        wait: Wait::Never,
    };
    matches!(client.call(recorded, call).await, Response::Granted { .. })
}

async fn leave(client: &mut Client, key: String) {
    let request =
        DeleteRangeRequest { key: Bytes::from(key.clone()), ..DeleteRangeRequest::default() };
    let mut kv = KvClient::new(client.channel());
    let call = async { Ok(done(kv.delete_range(request).await?.into_inner().header)) };
    client.call(Request::Release { key }, call).await;
}
