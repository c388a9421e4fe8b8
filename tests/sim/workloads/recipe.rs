//! Clients that lock without the Lock service: a transaction makes a key on their lease, and whoever has the
//! oldest key holds the lock. Go's `concurrency` package names the lease in hexadecimal, npm's `etcd3` in decimal.

use std::time::Duration;

use bytes::Bytes;
use holdfast::pb::etcdserverpb::kv_client::KvClient;
use holdfast::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast::pb::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use holdfast::pb::holdfastpb::SupportRequest;
use holdfast::pb::holdfastpb::upgrade_client::UpgradeClient;
use holdfast_rules::{Request, Response, Wait};
use rand::Rng;

use super::kv::put_request;
use super::lease::grant;
use super::lock::{NAME, guarded, token};
use crate::client::{Client, done, reply};

/// The cluster version from which on decimal ids count.
const DECIMAL_SINCE: u32 = 1;
/// Between two looks at the queue.
const LOOK: Duration = Duration::from_millis(200);
const LOOKS: usize = 20;

pub async fn recipes(mut client: Client) {
    let mut knows_decimal = false;
    while !client.is_over() {
        knows_decimal = knows_decimal || version(&mut client).await >= DECIMAL_SINCE;
        let ttl_seconds = client.dice.random_range(2..6);
        let Some(lease) = grant(&mut client, ttl_seconds).await else { continue };
        let key = match knows_decimal && client.dice.random_ratio(2, 3) {
            true => format!("{NAME}/{lease}"),
            false => format!("{NAME}/{lease:x}"),
        };
        enter(&mut client, &key, lease).await;
        for _ in 0..LOOKS {
            if is_first(&mut client, &key).await {
                if let Some(token) = token(&mut client, &key).await {
                    guarded(&mut client, &key, token).await;
                    client.pause(LOOK).await;
                }
                break;
            }
            client.pause(LOOK).await;
        }
        // One that does not let go is found out by its lease.
        if client.dice.random_ratio(3, 4) {
            leave(&mut client, key).await;
        }
        client.pause(Duration::from_millis(400)).await;
    }
}

/// What the member has learned of the cluster version; 0 where it does not answer.
async fn version(client: &mut Client) -> u32 {
    let mut upgrade = UpgradeClient::new(client.channel());
    let support = tokio::time::timeout(Duration::from_secs(1), upgrade.support(SupportRequest {}));
    support.await.ok().and_then(Result::ok).map_or(0, |answer| answer.into_inner().cluster_version)
}

async fn enter(client: &mut Client, key: &str, lease: i64) {
    let value = client.unique();
    let request = put_request(key, &value, lease);
    let mut kv = KvClient::new(client.channel());
    let call = async { Ok(done(kv.put(request).await?.into_inner().header)) };
    client.call(Request::Put { key: key.to_owned(), value, lease }, call).await;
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
