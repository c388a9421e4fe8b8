//! Puts, reads, and transactions on a few keys.

use std::time::Duration;

use bytes::Bytes;
use holdfast_harness::data;
use holdfast_messages::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, request_op,
};
use holdfast_rules::{Pair, Request, Response};
use rand::RngExt;

use crate::client::{Client, Reply, done, now, reply, text};

const KEYS: usize = 4;
const BULK_BYTES: usize = 2_000;

/// The ranges of the watchers select keys by their number.
fn key(number: usize) -> String {
    match number {
        1 => "kv/1".to_owned(),
        _ => format!("kv/{number}/{}", data::name(number)),
    }
}

pub async fn kv(mut client: Client) {
    while !client.is_stopping() {
        let key = key(client.rng.random_range(0..KEYS));
        match client.rng.random_range(0..10) {
            0..4 => drop(put(&mut client, key, 0).await),
            4 | 5 => swap(&mut client, key).await,
            6 => put_both(&mut client).await,
            7 => drop(read(&mut client, key, true).await),
            _ => drop(read(&mut client, key, false).await),
        }
        if client.rng.random_ratio(1, 8) {
            client.switch_to_any();
        }
        client.pause(Duration::from_millis(120)).await;
    }
}

/// Only reads, on random members, so that it never blocks on a write.
pub async fn reads(mut client: Client) {
    while !client.is_stopping() {
        let key = key(client.rng.random_range(0..KEYS));
        let serializable = client.rng.random_ratio(1, 6);
        read(&mut client, key, serializable).await;
        if client.rng.random_ratio(1, 3) {
            client.switch_to_any();
        }
        client.pause(Duration::from_millis(80)).await;
    }
}

/// Writes large values as fast as possible until `until`.
pub async fn bulk(mut client: Client, until: Duration) {
    while now() < until && !client.is_stopping() {
        let key = format!("bulk/{}", client.rng.random_range(0..KEYS));
        let value = data::document(client.unique_id(), BULK_BYTES);
        put_value(&mut client, key, value, 0).await;
        client.pause(Duration::from_millis(10)).await;
    }
}

/// Writes at least `bytes` through `member`, to different keys.
pub async fn fill(mut client: Client, member: usize, bytes: u64) {
    client.switch_to(member);
    for number in 0..bytes.div_ceil(BULK_BYTES as u64) {
        let value = data::document(client.unique_id(), BULK_BYTES);
        put_value(&mut client, format!("fill/{}", data::name(number)), value, 0).await;
    }
}

/// Puts a unique value. `lease` is 0 for a key without a lease.
pub async fn put(client: &mut Client, key: String, lease: i64) -> Response {
    let value = client.unique_value();
    put_value(client, key, value, lease).await
}

async fn put_value(client: &mut Client, key: String, value: String, lease: i64) -> Response {
    let request = put_request(&key, &value, lease);
    let mut kv = KvClient::new(client.channel());
    let recorded = Request::Put { key, value, lease };
    client.call(recorded, async { Ok(done(kv.put(request).await?.into_inner().header)) }).await
}

async fn put_both(client: &mut Client) {
    let keys = [0, 1].map(key);
    let value = client.unique_value();
    let puts = keys.iter().map(|key| put_op(put_request(key, &value, 0))).collect();
    let request = TxnRequest { success: puts, ..TxnRequest::default() };
    let mut kv = KvClient::new(client.channel());
    let recorded =
        Request::Txn { compares: Vec::new(), puts: keys.map(|key| (key, value.clone())).to_vec() };
    client.call(recorded, async { Ok(done(kv.txn(request).await?.into_inner().header)) }).await;
}

async fn swap(client: &mut Client, key: String) {
    let Some(expected_revision) = read(client, key.clone(), false).await else { return };
    client.pause(Duration::from_millis(20)).await;
    let value = client.unique_value();
    let request = TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: Bytes::from(key.clone()),
            target_union: Some(TargetUnion::ModRevision(expected_revision)),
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
    client.call(Request::swap(&key, &value, expected_revision), call).await;
}

/// The mod revision of the key, zero if it is absent, `None` without a response.
async fn read(client: &mut Client, key: String, serializable: bool) -> Option<i64> {
    let request =
        RangeRequest { key: Bytes::from(key.clone()), serializable, ..RangeRequest::default() };
    let mut kv = KvClient::new(client.channel());
    let call = async { Ok(range_reply(kv.range(request).await?.into_inner())) };
    let response = client.call(Request::Get { key, serializable }, call).await;
    match response {
        Response::Found { pairs, .. } => Some(pairs.first().map_or(0, |pair| pair.mod_revision)),
        _ => None,
    }
}

pub fn range_reply(range: RangeResponse) -> Reply {
    let pairs = range.kvs.iter().map(|kv| Pair {
        key: text(&kv.key),
        mod_revision: kv.mod_revision,
        value: text(&kv.value),
    });
    reply(range.header, |revision| Response::Found { revision, pairs: pairs.collect() })
}

pub fn put_request(key: &str, value: &str, lease: i64) -> PutRequest {
    let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
    PutRequest { key, value, lease, ..PutRequest::default() }
}

pub fn put_op(put: PutRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}
