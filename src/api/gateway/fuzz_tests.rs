//! Random JSON is either rejected or becomes a message that can be decoded.

use axum::body::Body;
use futures::FutureExt;
use prost::Message as _;

use super::documents::Documents;
use super::read::read;
use super::schema::{METHODS, Method};
use super::write::write;
use crate::fuzz::{mutants, pick};
use crate::pb::etcdserverpb::{PutRequest, RangeResponse, ResponseHeader, TxnRequest};
use crate::pb::mvccpb::KeyValue;

const TXN: &str = r#"{"compare":[{"result":"GREATER","target":"MOD","key":"YQ==","mod_revision":"7"}],
    "success":[{"request_put":{"key":"YQ==","value":"\u0059Q==","lease":-1,"prev_kv":true}},
    {"requestTxn":{"failure":[{"request_range":{"key":"_-8","limit":1e3,"sort_order":2}}]}}]}"#;

#[test]
fn damaged_json_is_refused_or_understood() {
    let put = r#"{"key":"Zm9v","value":"YmFy","lease":"5","ignore_lease":false}"#;
    let mut understood = 0;
    mutants(&[TXN.as_bytes().to_vec(), put.as_bytes().to_vec()], |json, rng| {
        for method in ["etcdserverpb.KV/Put", "etcdserverpb.KV/Txn"] {
            let mut bytes = Vec::new();
            let message = Method::find(method).unwrap().input;
            if read(message, json, &mut bytes).is_ok() {
                understood += 1;
                let decodes = match method {
                    "etcdserverpb.KV/Put" => PutRequest::decode(&bytes[..]).is_ok(),
                    _ => TxnRequest::decode(&bytes[..]).is_ok(),
                };
                assert!(decodes, "{method}");
            }
        }
        let _ = read(pick(METHODS, rng).input, json, &mut Vec::new());
        let mut documents = Documents::new(Body::from(json.to_vec()), 1_000);
        while let Some(Some(Ok(_))) = documents.next().now_or_never() {}
    });
    assert!(understood > 0, "no input was accepted");
}

#[test]
fn a_damaged_answer_is_refused_or_written() {
    let kvs = vec![KeyValue { key: "k".into(), version: 300, ..Default::default() }; 3];
    let header = Some(ResponseHeader { cluster_id: 7, ..Default::default() });
    let answer = RangeResponse { header, kvs, more: true, count: 3 }.encode_to_vec();
    mutants(&[answer], |bytes, rng| {
        let mut json = String::new();
        if write(pick(METHODS, rng).output, bytes, &mut json).is_ok() {
            serde_json::from_str::<serde::de::IgnoredAny>(&json).expect("it is JSON");
        }
    });
}
