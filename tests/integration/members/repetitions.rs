//! Numbered writes, through gRPC and JSON.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

use super::auth::{FLAGS, by, guard};
use super::*;
use holdfast_backup::new_cluster::MAX_DERIVED_PAUSE;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
};
use holdfast_messages::pb::holdfastpb::keys_client::KeysClient;
use holdfast_messages::pb::holdfastpb::{OpenWriterRequest, Reason};
use holdfast_messages::reason::reason_of;
use holdfast_state_machine::{Alarm, AlarmAction, AlarmKind, Command};

async fn open_writer(member: &Running, token: &str, lease: i64) -> i64 {
    let mut keys = KeysClient::new(member.connect().await);
    keys.open_writer(by(token, OpenWriterRequest { lease })).await.unwrap().into_inner().lease
}

fn numbered<T>(token: &str, lease: i64, number: u64, message: T) -> Request<T> {
    let mut request = by(token, message);
    request.metadata_mut().insert("holdfast-write", format!("{lease}.{number}").parse().unwrap());
    request
}

fn put(value: &'static str) -> PutRequest {
    PutRequest { key: "rw/k".into(), value: value.into(), prev_kv: true, ..Default::default() }
}

fn is_final(metadata: &MetadataMap) -> bool {
    metadata.get("holdfast-write-final").is_some_and(|it| it == "1")
}

fn refusal<T: std::fmt::Debug>(result: Result<T, Status>) -> (Option<Reason>, bool) {
    let status = result.unwrap_err();
    (reason_of(&status), is_final(status.metadata()))
}

#[tokio::test]
async fn every_member_answers_a_repetition_as_the_first_attempt_was_answered() {
    let members = cluster(3, &[]).await;
    let lease = open_writer(&members[0], "", 0).await;
    assert_eq!(open_writer(&members[1], "", lease).await, lease);
    let mut kv = KvClient::new(members[0].connect().await);
    kv.put(put("before")).await.unwrap();
    let first = kv.put(numbered("", lease, 1, put("once"))).await.unwrap().into_inner();
    assert!(!is_final(kv.put(put("after")).await.unwrap().metadata()));
    for member in &members {
        let mut kv = KvClient::new(member.connect().await);
        let again = kv.put(numbered("", lease, 1, put("once"))).await.unwrap();
        assert!(is_final(again.metadata()));
        let again = again.into_inner();
        assert_eq!(again.prev_kv, first.prev_kv);
        assert_eq!(again.header.unwrap().revision, first.header.unwrap().revision);
    }
    let read = RangeRequest { key: "rw/k".into(), ..Default::default() };
    let pair = kv.range(read).await.unwrap().into_inner().kvs.remove(0);
    assert_eq!((&pair.value[..], pair.version), (&b"after"[..], 3));

    // The refusal stays, although the write could succeed by now.
    let keeping = || PutRequest { key: "new".into(), ignore_value: true, ..Default::default() };
    for _ in 0..2 {
        assert_eq!(refusal(kv.put(numbered("", lease, 2, keeping())).await), (None, true));
        kv.put(PutRequest { key: "new".into(), ..Default::default() }).await.unwrap();
    }
    let late = kv.put(numbered("", lease, 1, put("once"))).await;
    assert_eq!(refusal(late), (Some(Reason::WriteForgotten), false));
}

#[tokio::test]
async fn a_writer_does_not_lengthen_the_pause_after_a_restore() {
    let members = cluster(1, &[]).await;
    latest(&members[0]).await;
    let mut keys = KeysClient::new(members[0].connect().await);
    let writer = keys.open_writer(OpenWriterRequest { lease: 0 }).await.unwrap().into_inner();
    assert!(writer.ttl_seconds.unsigned_abs() > MAX_DERIVED_PAUSE.as_secs(), "{writer:?}");
}

#[tokio::test]
async fn another_user_can_neither_read_nor_end_the_receipts_of_a_writer() {
    let members = cluster(1, &FLAGS).await;
    let channel = members[0].connect().await;
    let (root, user) = guard(&channel).await;
    let lease = open_writer(&members[0], &root, 0).await;
    let mut kv = KvClient::new(channel.clone());
    kv.put(numbered(&root, lease, 1, put("v"))).await.unwrap();

    let foreign = kv.put(numbered(&user, lease, 1, put("v"))).await;
    assert_eq!(refusal(foreign), (Some(Reason::WriteForgotten), false));
    assert_ne!(open_writer(&members[0], &user, lease).await, lease);
    let revoke = by(&user, LeaseRevokeRequest { id: lease });
    let revoked = LeaseClient::new(channel.clone()).lease_revoke(revoke).await;
    assert_eq!(revoked.unwrap_err().code(), Code::PermissionDenied);
    assert!(KeysClient::new(channel).open_writer(OpenWriterRequest::default()).await.is_err());
}

#[tokio::test]
async fn a_full_store_accepts_a_numbered_delete() {
    let members = cluster(1, &[]).await;
    let (node, lease) = (members[0].node(), open_writer(&members[0], "", 0).await);
    let mut kv = KvClient::new(members[0].connect().await);
    kv.put(put("v")).await.unwrap();
    let alarm = Alarm { member: node.identity().member_id, kind: AlarmKind::NoSpace };
    node.proposer.propose(None, Command::Alarm(AlarmAction::Raise(alarm))).await.unwrap();

    assert_eq!(open_writer(&members[0], "", lease).await, lease);
    assert!(!refusal(kv.put(numbered("", lease, 1, put("more"))).await).1);
    let delete = DeleteRangeRequest { key: "rw/k".into(), prev_kv: true, ..Default::default() };
    let deleted = kv.delete_range(numbered("", lease, 2, delete.clone())).await.unwrap();
    assert_eq!(deleted.into_inner().deleted, 1);
    let again = kv.delete_range(numbered("", lease, 2, delete)).await;
    assert_eq!(refusal(again), (Some(Reason::WriteForgotten), false));
}

/// Returns the whole response.
async fn post(member: &Running, path: &str, header: &str, body: &str) -> String {
    let (address, length) = (member.endpoint.trim_start_matches("http://"), body.len());
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{header}\r\n\
         Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    within("a response", stream.read_to_string(&mut response)).await.unwrap();
    response
}

#[tokio::test]
async fn a_json_client_numbers_its_writes_with_a_header() {
    let members = cluster(1, &[]).await;
    let opened = post(&members[0], "/holdfast.v1.Keys/OpenWriter", "Accept: */*", "{}").await;
    let lease = opened.split("\"lease\":\"").nth(1).and_then(|it| it.split('"').next());
    let lease = lease.unwrap_or_else(|| panic!("{opened}"));
    let write = async |number: u64, body| {
        post(&members[0], "/v3/kv/put", &format!("holdfast-write: {lease}.{number}"), body).await
    };
    for _ in 0..2 {
        let response = write(1, r#"{"key": "aw=="}"#).await;
        assert!(response.contains("\nholdfast-write-final: 1"), "{response}");
        assert!(response.contains(r#""revision":"2""#), "{response}");
    }
    let refused = write(2, r#"{"key": "aw==", "lease": "5"}"#).await;
    assert!(
        refused.contains(" 404 ") && refused.contains("\nholdfast-write-final: 1"),
        "{refused}"
    );
    let late = write(1, r#"{"key": "aw=="}"#).await;
    assert!(late.contains("\nholdfast-reason: WRITE_FORGOTTEN"), "{late}");
}
