//! Random JSON is either rejected or becomes a message that can be decoded.

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use futures::{FutureExt, stream};
use prost::Message as _;

use super::documents::Documents;
use super::read::read;
use super::write::write;
use holdfast_base::fuzz::{mutations, mutations_in, pick};
use holdfast_messages::pb::etcdserverpb::{PutRequest, RangeResponse, ResponseHeader, TxnRequest};
use holdfast_messages::pb::mvccpb::KeyValue;
use holdfast_messages::pb::schema::METHODS;

const TXN: &str = r#"{"compare":[{"result":"GREATER","target":"MOD","key":"YQ==","mod_revision":"7"}],
    "success":[{"request_put":{"key":"YQ==","value":"\u0059Q==","lease":-1,"prev_kv":true}},
    {"requestTxn":{"failure":[{"request_range":{"key":"_-8","limit":1e3,"sort_order":2}}]}}]}"#;

/// Checks the properties of the JSON reader on any bytes.
pub(crate) fn check_json(json: &[u8]) {
    for method in METHODS {
        let mut bytes = Vec::new();
        if let Err(reason) = read(method.input, json, &mut bytes) {
            assert!(reason.len() < 400, "an error of {} bytes", reason.len());
            continue;
        }
        match method.name {
            "Put" => drop(PutRequest::decode(&bytes[..]).expect("it is a put")),
            "Txn" => drop(TxnRequest::decode(&bytes[..]).expect("it is a transaction")),
            _ => {}
        }
        let (mut written, mut again) = (String::new(), Vec::new());
        write(method.input, &bytes, &mut written).expect("what was read can be written");
        read(method.input, written.as_bytes(), &mut again).expect("what was written can be read");
        assert_eq!(again, bytes, "{}: {written}", method.name);
    }
    let whole = objects(json, json.len().max(1));
    assert_eq!(objects(json, 3), whole, "the objects depend on how the body arrives");
}

/// The objects at the start of a body that arrives in pieces of this size.
fn objects(json: &[u8], size: usize) -> Vec<Bytes> {
    let pieces: Vec<_> = json.chunks(size).map(|it| Ok::<_, Infallible>(it.to_vec())).collect();
    let mut documents = Documents::new(Body::from_stream(stream::iter(pieces)), 1_000);
    let next = || documents.next().now_or_never().expect("the body has arrived")?.ok();
    std::iter::from_fn(next).take_while(|document| document[0] == b'{').collect()
}

#[test]
fn damaged_json_is_refused_or_understood() {
    let put = r#"{"key":"Zm9v","value":"YmFy","lease":"5","ignore_lease":false}"#;
    let long = format!(r#"{{"name":"a","key":"{}"}} {{}}"#, "A".repeat(500));
    mutations_in(1_000, &[TXN.into(), put.into(), long.into()], |json, _| check_json(json));
}

#[test]
fn a_damaged_answer_is_refused_or_written() {
    let kvs = vec![KeyValue { key: "k".into(), version: 300, ..Default::default() }; 3];
    let header = Some(ResponseHeader { cluster_id: 7, ..Default::default() });
    let answer = RangeResponse { header, kvs, more: true, count: 3 }.encode_to_vec();
    mutations(&[answer], |bytes, rng| {
        let mut json = String::new();
        if write(pick(METHODS, rng).output, bytes, &mut json).is_ok() {
            serde_json::from_str::<serde::de::IgnoredAny>(&json).expect("it is JSON");
        }
    });
}
