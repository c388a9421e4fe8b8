//! Clients that begin calls and then neither send nor read. Their connections stay open until the result is dropped.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use h2::client::ResponseFuture;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// A write that takes longer has met the member's backpressure.
const BLOCKED_AFTER: Duration = Duration::from_secs(2);

/// Equal gRPC calls whose responses are never read.
#[derive(Default)]
pub struct Calls {
    pub connections: usize,
    pub each: usize,
    pub path: &'static str,
    pub metadata: Vec<(&'static str, String)>,
    pub body: Bytes,
    /// Whether the request does not end after `body`.
    pub stays_open: bool,
}

impl Calls {
    pub async fn begin(self, port: u16) -> Vec<(ResponseFuture, h2::SendStream<Bytes>)> {
        let mut calls = Vec::new();
        for _ in 0..self.connections {
            let mut builder = h2::client::Builder::new();
            builder.initial_window_size(1_000).initial_connection_window_size(1 << 30);
            let (mut sender, connection) =
                builder.handshake(connect(port).await).await.expect("HTTP/2");
            tokio::spawn(connection);
            for _ in 0..self.each {
                let mut head = http::Request::post(format!("http://127.0.0.1:{port}{}", self.path))
                    .header("content-type", "application/grpc");
                for (name, value) in &self.metadata {
                    head = head.header(*name, value);
                }
                let call = async {
                    std::future::poll_fn(|context| sender.poll_ready(context)).await?;
                    let head = head.body(()).expect("a well-formed request");
                    let (response, mut stream) = sender.send_request(head, false)?;
                    stream.send_data(self.body.clone(), !self.stays_open)?;
                    Ok::<_, h2::Error>((response, stream))
                };
                // The member may close the connection.
                let Ok(call) = call.await else { break };
                calls.push(call);
            }
        }
        calls
    }
}

async fn connect(port: u16) -> TcpStream {
    TcpStream::connect(("127.0.0.1", port)).await.expect("the member listens")
}

/// Opens `count` connections, and writes as much of `bytes` to each as the member takes.
pub async fn sockets(port: u16, count: usize, bytes: &[u8]) -> Vec<TcpStream> {
    let mut sockets = Vec::new();
    for _ in 0..count {
        sockets.push(connect(port).await);
    }
    let writes =
        sockets.iter_mut().map(|it| tokio::time::timeout(BLOCKED_AFTER, it.write_all(bytes)));
    join_all(writes).await;
    sockets
}

/// A JSON request that lacks its last `missing_bytes`.
pub fn post(path: &str, body: &str, missing_bytes: usize) -> Vec<u8> {
    let length = body.len() + missing_bytes;
    format!("POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{body}").into()
}

/// The start of an HTTP/2 connection, followed by these frames of stream 1, each with its type.
pub fn frames(frames: impl IntoIterator<Item = (u8, Vec<u8>)>) -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    for (kind, payload) in frames {
        bytes.extend(&(payload.len() as u32).to_be_bytes()[1..]);
        bytes.extend([kind, 0, 0, 0, 0, 1]);
        bytes.extend(payload);
    }
    bytes
}
