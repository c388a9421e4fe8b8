//! Requests that exceed a limit, and their errors.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use tokio::net::TcpStream;
use tonic::Code;

use super::*;
use holdfast_base::encoding::MAX_VALUE_BYTES;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_messages::pb::etcdserverpb::cluster_client::ClusterClient;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::request_op::Request;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::{
    MemberAddRequest, MemberUpdateRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest,
};
use holdfast_messages::pb::v3lockpb::LockRequest;
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_mvcc::{Put, Range, Txn, TxnOp};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, Reply};

const TOO_LARGE: &str = "etcdserver: request is too large";

fn put(key: String) -> TxnOp {
    let (value, lease) = (Some(Bytes::new()), Some(LeaseId::NONE));
    TxnOp::Put(Put { key: key.into(), value, lease, prev_kv: false })
}

/// Proposes a transaction with these operations.
async fn write(member: &Running, success: Vec<TxnOp>) -> Result<Reply, Failure> {
    let txn = Txn { compares: vec![], success, failure: vec![] };
    let applied =
        within("an answer", member.node().proposer.propose(None, Command::txn(txn))).await;
    applied.map(|applied| applied.reply)
}

#[tokio::test]
async fn a_command_that_no_member_could_decode_is_refused() {
    let cluster = cluster(1, &[]).await;
    let range = TxnOp::Range(Range::all(KeyRange::One(Bytes::from_static(b"k"))));
    let ranges = vec![range; MAX_VALUE_BYTES / 70];
    assert_eq!(write(&cluster[0], ranges).await.unwrap_err(), Failure::RequestTooLarge);
    write(&cluster[0], vec![put("k".into())]).await.expect("the member still works");
}

#[tokio::test]
async fn a_transaction_that_scans_too_many_keys_is_refused() {
    let cluster = cluster(1, &[]).await;
    let keys = (0..10_000).map(|number| put(format!("{number:05}")));
    write(&cluster[0], keys.collect()).await.unwrap();
    let mut client = KvClient::new(cluster[0].connect().await);
    let operation = |request| RequestOp { request: Some(request) };
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let first = RangeRequest { limit: 1, ..all.clone() };
    let put = PutRequest { key: "k".into(), ..Default::default() };
    let put = operation(Request::RequestPut(put));
    let txn = |range: &RangeRequest, others: &[RequestOp]| {
        let mut success = vec![operation(Request::RequestRange(range.clone())); 110];
        success.extend_from_slice(others);
        TxnRequest { success, ..Default::default() }
    };
    for others in [vec![], vec![put]] {
        let refused = within("an answer", client.txn(txn(&all, &others))).await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, TOO_LARGE));
        let answer = within("an answer", client.txn(txn(&first, &others))).await.unwrap();
        let responses = answer.into_inner().responses;
        assert_eq!(responses.len(), 110 + others.len());
    }
    assert_eq!(cluster[0].node().store().revision(), 3, "one put was made");
}

#[tokio::test]
async fn a_watch_request_that_is_too_large_is_refused_like_in_etcd() {
    let cluster = cluster(1, &["--max-request-bytes=1000"]).await;
    let create = WatchCreateRequest { key: vec![b'k'; 1 << 20].into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let text = format!(
        "grpc: received message larger than max ({} vs. {})",
        request.encoded_len(),
        1_000 + (512 << 10)
    );
    let requests = tokio_stream::iter([request]);
    let answers = WatchClient::new(cluster[0].connect().await).watch(requests).await.unwrap();
    let refused = within("the end", answers.into_inner().message()).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, text.as_str()));
}

/// Uses HTTP/2 directly, because a client of tonic has its own timer and returns another error.
#[tokio::test]
async fn a_call_past_its_deadline_returns_deadline_exceeded() {
    let cluster = cluster(1, &[]).await;
    let request = LockRequest { name: "name".into(), lease: 0 };
    LockClient::new(cluster[0].connect().await).lock(request.clone()).await.unwrap();

    let address = cluster[0].endpoint.trim_start_matches("http://");
    let stream = TcpStream::connect(address).await.unwrap();
    let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
    let connection = tokio::spawn(connection);
    let head = ::http::Request::post(format!("{}/v3lockpb.Lock/Lock", cluster[0].endpoint))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-timeout", "50m");
    let (answer, mut body) = sender.send_request(head.body(()).unwrap(), false).unwrap();
    let mut message = BytesMut::new();
    message.put_u8(0);
    message.put_u32(request.encoded_len() as u32);
    request.encode(&mut message).unwrap();
    body.send_data(message.freeze(), true).unwrap();
    let answer = within("an answer", answer).await.unwrap();
    let status = tonic::Status::from_header_map(answer.headers()).expect("a refusal");
    assert_eq!(
        (status.code(), status.message()),
        (Code::DeadlineExceeded, "context deadline exceeded")
    );
    connection.abort();
}

#[tokio::test]
async fn long_peer_urls_are_refused() {
    let cluster = cluster(1, &[]).await;
    let mut client = ClusterClient::new(cluster[0].connect().await);
    let peer_ur_ls = vec![format!("http://{}:2380", "a".repeat(1_100_000))];
    let add = MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner: true };
    let update = MemberUpdateRequest { id: cluster[0].node().identity().member_id.0, peer_ur_ls };
    let added = within("an answer", client.member_add(add)).await.map(drop);
    let updated = within("an answer", client.member_update(update)).await.map(drop);
    for refused in [added.unwrap_err(), updated.unwrap_err()] {
        let text = "holdfast: the peer URLs of a member exceed 4096 bytes";
        assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, text));
    }
}
