//! Requests at the edges of gRPC's specification: protocol, method, content type, timeout and size of metadata.

use ::http::request::Builder;
use ::http::{Request, StatusCode};
use h2::client::SendRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

use super::*;
use holdfast_messages::pb::etcdserverpb::RangeRequest;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;

const PUT: &str = "/etcdserverpb.KV/Put";
/// A put of the key `k`, with its prefix.
const MESSAGE: &str = "\0\0\0\0\x03\x0a\x01k";

async fn connect(member: &Running) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(member.endpoint.trim_start_matches("http://")).await.unwrap();
    let (sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

fn put_as(content_type: &str) -> Builder {
    Request::post(format!("http://member{PUT}")).header("content-type", content_type)
}

fn put() -> Builder {
    put_as("application/grpc")
}

/// The HTTP status of the response, and the gRPC code if the call is refused.
async fn send(sender: &SendRequest<Bytes>, head: Builder) -> (StatusCode, Option<Code>) {
    let mut sender = sender.clone().ready().await.unwrap();
    let (answer, mut body) = sender.send_request(head.body(()).unwrap(), false).unwrap();
    body.send_data(MESSAGE.into(), true).unwrap();
    let answer = within("an answer", answer).await.unwrap();
    (answer.status(), tonic::Status::from_header_map(answer.headers()).map(|it| it.code()))
}

/// How many puts were applied.
async fn puts(member: &Running) -> i64 {
    let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    let found = KvClient::new(member.connect().await).range(range).await.unwrap().into_inner();
    found.kvs.first().map_or(0, |found| found.version)
}

#[tokio::test]
async fn grpc_over_http_1_is_refused() {
    let cluster = cluster(1, &["--host-whitelist=localhost"]).await;
    let address = cluster[0].endpoint.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "POST {PUT} HTTP/1.1\r\nHost: other.example\r\nContent-Type: application/grpc\r\n\
         Connection: close\r\nContent-Length: {}\r\n\r\n{MESSAGE}",
        MESSAGE.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = [0; 12];
    within("an answer", stream.read_exact(&mut answer)).await.unwrap();
    assert_eq!(&answer, b"HTTP/1.1 505");
    assert_eq!(puts(&cluster[0]).await, 0);
}

#[tokio::test]
async fn only_a_well_formed_call_is_applied() {
    let cluster = cluster(1, &[]).await;
    let sender = connect(&cluster[0]).await;
    let refused = |status| (status, Some(Code::Internal));
    for method in ["GET", "PUT"] {
        let answer = send(&sender, put().method(method)).await;
        assert_eq!(answer, refused(StatusCode::METHOD_NOT_ALLOWED), "{method}");
    }
    for timeout in ["", "5", "S", "5s", "+5S", "-5S", "5.0S", "5 S", "100000000m"] {
        let answer = send(&sender, put().header("grpc-timeout", timeout)).await;
        assert_eq!(answer, refused(StatusCode::BAD_REQUEST), "{timeout}");
    }
    assert_eq!(send(&sender, put_as("application/grpc-web")).await, (StatusCode::NOT_FOUND, None));
    assert_eq!(puts(&cluster[0]).await, 0);

    for timeout in ["99999999H", "99999999M", "00000060S", "60000m", "60000000u"] {
        let answer = send(&sender, put().header("grpc-timeout", timeout)).await;
        assert_eq!(answer, (StatusCode::OK, None), "{timeout}");
    }
    for content_type in ["application/grpc+proto", "application/grpc;charset=utf-8"] {
        assert_eq!(send(&sender, put_as(content_type)).await, (StatusCode::OK, None));
    }
    assert_eq!(puts(&cluster[0]).await, 7);
}

#[tokio::test]
async fn metadata_above_the_limit_fail_one_call_and_not_its_connection() {
    let cluster = cluster(1, &[]).await;
    let sender = connect(&cluster[0]).await;
    let others = "content-type".len() + "application/grpc".len() + "baggage".len() + 2 * 32;
    let of = |bytes: usize| put().header("baggage", "x".repeat(bytes - others));
    for bytes in [(512 << 10) + 1, 6 << 20] {
        assert_eq!(send(&sender, of(bytes)).await, (StatusCode::OK, Some(Code::ResourceExhausted)));
    }
    assert_eq!(send(&sender, of(512 << 10)).await, (StatusCode::OK, None));
    assert_eq!(puts(&cluster[0]).await, 1);
}
