//! Fenced writes.

use tonic::{Code, Request, Status};

use super::*;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::request_op::Request as Op;
use holdfast_messages::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, UnlockRequest};

fn with<T>(fences: &[&str], message: T) -> Request<T> {
    let mut request = Request::new(message);
    for fence in fences {
        request.metadata_mut().append("holdfast-fence", fence.parse().unwrap());
    }
    request
}

fn put() -> PutRequest {
    PutRequest { key: "k".into(), value: "v".into(), ..Default::default() }
}

fn code_and_message(status: &Status) -> (Code, &str) {
    (status.code(), status.message())
}

fn is_confirmed<T>(response: &tonic::Response<T>) -> bool {
    response.metadata().get("holdfast-fence-checked").is_some_and(|count| count == "1")
}

const STALE: (Code, &str) = (Code::FailedPrecondition, "holdfast: stale fencing token");

#[tokio::test]
async fn fenced_writes_succeed_only_while_the_lock_is_held() {
    let cluster = cluster(1, &[]).await;
    let channel = cluster[0].connect().await;
    let (mut kv, mut locks) = (KvClient::new(channel.clone()), LockClient::new(channel));
    let lock = LockRequest { name: "a=b".into(), lease: 0 };
    let held = locks.lock(lock).await.unwrap();
    let token: i64 =
        held.metadata().get("holdfast-fence").unwrap().to_str().unwrap().parse().unwrap();
    let fence = format!("a=b={token}");
    let fences = [fence.as_str()];
    let read = || {
        let op = Op::RequestRange(RangeRequest { key: "k".into(), ..Default::default() });
        let success = vec![RequestOp { request: Some(op) }];
        TxnRequest { success, ..Default::default() }
    };
    let delete = || DeleteRangeRequest { key: "k".into(), ..Default::default() };

    assert!(is_confirmed(&kv.put(with(&fences, put())).await.unwrap()));
    let mut binary = Request::new(put());
    let value = tonic::metadata::MetadataValue::from_bytes(fence.as_bytes());
    binary.metadata_mut().insert_bin("holdfast-fence-bin", value);
    kv.put(binary).await.unwrap();
    let found = kv.txn(with(&fences, read())).await.unwrap();
    assert!(is_confirmed(&found) && found.get_ref().succeeded);
    let deleted = kv.delete_range(with(&fences, delete())).await.unwrap();
    assert!(is_confirmed(&deleted) && deleted.get_ref().deleted == 1);
    // A single stale fence is enough for a refusal.
    let both = [fence.as_str(), "other=1"];
    assert_eq!(code_and_message(&kv.put(with(&both, put())).await.unwrap_err()), STALE);
    let malformed = kv.put(with(&["a"], put())).await.unwrap_err();
    assert_eq!(malformed.code(), Code::InvalidArgument);
    assert!(malformed.message().starts_with("holdfast: malformed fence"), "{malformed}");

    locks.unlock(UnlockRequest { key: held.into_inner().key }).await.unwrap();
    let revision = cluster[0].node().store().revision();
    assert_eq!(code_and_message(&kv.put(with(&fences, put())).await.unwrap_err()), STALE);
    assert_eq!(
        code_and_message(&kv.delete_range(with(&fences, delete())).await.unwrap_err()),
        STALE
    );
    assert_eq!(code_and_message(&kv.txn(with(&fences, read())).await.unwrap_err()), STALE);
    assert_eq!(cluster[0].node().store().revision(), revision, "nothing was written");
    assert!(!is_confirmed(&kv.put(put()).await.expect("an ordinary write needs no fence")));
}
