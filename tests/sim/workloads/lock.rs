//! Clients of one lock. Each acquires it, makes fenced writes, and releases it or lets its lease expire.

use std::time::Duration;

use bytes::Bytes;
use holdfast_harness::data;
use holdfast_messages::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::{Compare, RangeRequest, TxnRequest};
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, UnlockRequest};
use holdfast_rules::{Request, Response, Wait};
use rand::RngExt;

use super::kv::{put_op, put_request};
use super::lease::{grant, keep_alive};
use crate::client::{Client, done, reply};

pub const NAME: &str = "locks/tenants/0b9f6c1e-52d7-4a83-9e14-7c3a5d08f2b6/ledger";
const BRIEF_TTL_SECONDS: i64 = 2;
/// Long enough to wait for all earlier holders.
pub const LONG_WAIT: Duration = Duration::from_secs(12);
/// The maximum wait of a client that cancels early.
const SHORT_WAIT: Duration = Duration::from_millis(700);

pub async fn locks(mut client: Client) {
    while !client.is_stopping() {
        let ttl_seconds = client.rng.random_range(2..6);
        let Some(lease) = grant(&mut client, ttl_seconds).await else { continue };
        let wait_limit = wait_limit(&mut client);
        let mut owner = lock(&mut client, NAME, lease, wait_limit).await;
        if owner.is_none() && client.rng.random_ratio(2, 3) {
            // Retry as a disconnected client does, while the outcome of the first call is unknown.
            owner = lock(&mut client, NAME, lease, LONG_WAIT).await;
        }
        let Some(owner) = owner else { continue };
        if let Some(token) = token(&mut client, &owner).await {
            for _ in 0..client.rng.random_range(1..4) {
                fenced_put(&mut client, &owner, token).await;
                client.pause(Duration::from_millis(300)).await;
            }
        }
        if client.rng.random_ratio(1, 3) {
            keep_alive(&mut client, lease).await;
        }
        // Otherwise the key stays until its lease expires.
        if client.rng.random_ratio(3, 4) {
            unlock(&mut client, owner).await;
        }
        client.pause(Duration::from_millis(400)).await;
    }
}

/// Acquires and releases an uncontested lock. Returns whether both succeeded.
pub async fn take_free_lock(client: &mut Client) -> bool {
    let name = format!("locks/free{}", data::name(client.member()));
    let Some(lease) = grant(client, BRIEF_TTL_SECONDS).await else { return false };
    let Some(owner) = lock(client, &name, lease, LONG_WAIT).await else { return false };
    unlock(client, owner).await
}

/// How long a client waits for its turn before it cancels.
pub fn wait_limit(client: &mut Client) -> Duration {
    if client.rng.random_ratio(1, 4) { SHORT_WAIT.mul_f64(client.rng.random()) } else { LONG_WAIT }
}

pub async fn lock(
    client: &mut Client,
    name: &str,
    lease: i64,
    wait_limit: Duration,
) -> Option<String> {
    let mut locks = LockClient::new(client.channel());
    let call = async {
        let request = LockRequest { name: Bytes::from(name.to_owned()), lease };
        let locked = locks.lock(request).await?.into_inner();
        let key = String::from_utf8_lossy(&locked.key).into_owned();
        Ok(reply(locked.header, |at| Response::Granted { key, token: None, revision: Some(at) }))
    };
    let key = Some(format!("{name}/{lease:x}"));
    let recorded =
        Request::Acquire { name: name.to_owned(), key, value: None, wait: Wait::OnServer };
    match client.call_within(wait_limit, recorded, call).await {
        Response::Granted { key, .. } => Some(key),
        _ => None,
    }
}

/// The create revision of the holder's key.
pub async fn token(client: &mut Client, owner: &str) -> Option<i64> {
    let request = RangeRequest { key: Bytes::from(owner.to_owned()), ..RangeRequest::default() };
    let mut kv = KvClient::new(client.channel());
    let mut token = None;
    let call = async {
        let found = kv.range(request).await?.into_inner();
        token = found.kvs.first().map(|kv| kv.create_revision);
        Ok(super::kv::range_reply(found))
    };
    client.call(Request::Get { key: owner.to_owned(), serializable: false }, call).await;
    token
}

pub async fn fenced_put(client: &mut Client, owner: &str, token: i64) {
    let (key, value) = ("guarded".to_owned(), client.unique_value());
    let request = TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: Bytes::from(owner.to_owned()),
            target_union: Some(TargetUnion::CreateRevision(token)),
            ..Compare::default()
        }],
        success: vec![put_op(put_request(&key, &value, 0))],
        failure: vec![],
    };
    let mut kv = KvClient::new(client.channel());
    let call = async {
        let response = kv.txn(request).await?.into_inner();
        Ok(reply(response.header, |revision| Response::of_txn(response.succeeded, revision)))
    };
    client.call(Request::FencedPut { key, value, holder: owner.to_owned(), token }, call).await;
}

pub async fn unlock(client: &mut Client, key: String) -> bool {
    let mut locks = LockClient::new(client.channel());
    let request = UnlockRequest { key: Bytes::from(key.clone()) };
    let call = async { Ok(done(locks.unlock(request).await?.into_inner().header)) };
    matches!(client.call(Request::Release { key }, call).await, Response::Done { .. })
}
