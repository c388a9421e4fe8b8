//! The frames and trailers of answers, as they are before a gRPC library decodes them.
//!
//! Strict clients, such as Erlang's eetcd, compare the trailers literally and read one message from each frame.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use h2::RecvStream;
use h2::client::SendRequest;
use holdfast_harness::Cluster;
use holdfast_harness::program::{etcd, program};
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use holdfast_messages::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderRequest, ProclaimRequest,
};
use http::HeaderMap;
use prost::Message;
use tokio::net::TcpStream;

/// The size of a message's prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// The number of concurrent writes, whose events are ready together.
const BURST: usize = 40;

#[tokio::test]
#[ignore = "needs etcd"]
async fn frames_and_trailers_are_those_of_etcd() {
    let both = async { (answers(program()).await, answers(etcd()).await) };
    let answered = tokio::time::timeout(Duration::from_secs(120), both).await;
    let (ours, theirs) = answered.expect("all answers arrive");
    assert_eq!(ours, theirs);
}

/// The form of each answer of a lone member of `program`.
async fn answers(program: &Path) -> Vec<String> {
    let cluster = Cluster::start_program(program, 1, &[]).await;
    let client = Client::connect(cluster.client_port(0)).await;
    let election = |method: &str| format!("v3electionpb.Election/{method}");
    let name = LeaderRequest { name: "e".into() };
    let grant = LeaseGrantRequest { ttl: 600, id: 1 };
    let future = RangeRequest { key: "k".into(), revision: 1000, ..Default::default() };
    let mut forms = vec![
        client.unary(&election("Leader"), &name).await.0,
        client.unary("etcdserverpb.KV/Range", &future).await.0,
        client.unary("etcdserverpb.Lease/LeaseGrant", &grant).await.0,
    ];

    let campaign = CampaignRequest { name: "e".into(), lease: 1, value: "first".into() };
    let (form, won) = client.unary(&election("Campaign"), &campaign).await;
    forms.push(form);
    let leader = CampaignResponse::decode(won[0].clone()).unwrap().leader;
    let (_, mut observed) = client.call(&election("Observe"), &name).await;
    let (path, proclaim) = (election("Proclaim"), ProclaimRequest { leader, value: "next".into() });
    join_all((0..BURST).map(|_| client.unary(&path, &proclaim))).await;
    forms.push(format!("Observe: {}", fullest_frame(&mut observed, 1 + BURST, |_| 1).await));

    let put = PutRequest { key: "k".into(), ..Default::default() };
    join_all((0..BURST).map(|_| client.unary("etcdserverpb.KV/Put", &put))).await;
    let create = WatchCreateRequest { key: "k".into(), start_revision: 1, ..Default::default() };
    let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (_, mut watched) = client.call("etcdserverpb.Watch/Watch", &watch).await;
    join_all((0..BURST).map(|_| client.unary("etcdserverpb.KV/Put", &put))).await;
    let events = |message| WatchResponse::decode(message).unwrap().events.len();
    forms.push(format!("Watch: {}", fullest_frame(&mut watched, 2 * BURST, events).await));
    forms
}

/// Reads `body` until its messages have `events` events, and returns the most messages that one frame had.
async fn fullest_frame(body: &mut RecvStream, events: usize, count: fn(Bytes) -> usize) -> usize {
    let (mut most, mut received) = (0, 0);
    while received < events {
        let messages = messages(body.data().await.expect("the stream continues").unwrap());
        most = most.max(messages.len());
        received += messages.into_iter().map(count).sum::<usize>();
    }
    most
}

/// Splits a frame, which must have only whole messages.
fn messages(mut frame: Bytes) -> Vec<Bytes> {
    let mut messages = Vec::new();
    while !frame.is_empty() {
        let prefix = frame.split_to(PREFIX_BYTES);
        let length = u32::from_be_bytes(prefix[1..].try_into().unwrap());
        messages.push(frame.split_to(length as usize));
    }
    messages
}

/// The fields of the status, in their order.
fn status(fields: &HeaderMap) -> Vec<String> {
    let fields =
        fields.iter().filter(|(name, _)| ["grpc-status", "grpc-message"].contains(&name.as_str()));
    fields.map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect()
}

struct Client(SendRequest<Bytes>);

impl Client {
    async fn connect(port: u16) -> Client {
        let socket = TcpStream::connect(("127.0.0.1", port)).await.expect("the member listens");
        let (requests, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::spawn(connection);
        Client(requests)
    }

    /// Sends one message, and returns the headers and the body of the response.
    async fn call(&self, method: &str, message: &impl Message) -> (HeaderMap, RecvStream) {
        let request = http::Request::post(format!("http://member/{method}"));
        let request = request.header("content-type", "application/grpc").header("te", "trailers");
        let mut requests = self.0.clone().ready().await.unwrap();
        let (response, mut body) = requests.send_request(request.body(()).unwrap(), false).unwrap();
        let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
        body.send_data([&[0][..], &length, &message.encode_to_vec()].concat().into(), true)
            .unwrap();
        let (head, body) = response.await.unwrap().into_parts();
        (head.headers, body)
    }

    /// Returns the form of the whole response, and its messages.
    async fn unary(&self, method: &str, message: &impl Message) -> (String, Vec<Bytes>) {
        let (headers, mut body) = self.call(method, message).await;
        let mut frames = Vec::new();
        while let Some(frame) = body.data().await {
            frames.push(messages(frame.unwrap()));
        }
        let trailers = body.trailers().await.unwrap().unwrap_or_default();
        let counts = Vec::from_iter(frames.iter().map(Vec::len));
        let (headers, trailers) = (status(&headers), status(&trailers));
        (format!("{method}: {headers:?}, {counts:?}, {trailers:?}"), frames.concat())
    }
}
