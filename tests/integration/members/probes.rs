//! Probes on the metrics port beside other connections.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::http::ask_at;
use super::*;
use holdfast_server::process::METRICS_CONNECTIONS;

#[tokio::test]
async fn a_probe_is_answered_beside_any_number_of_idle_connections() {
    let config = Program::parse_from(["holdfast"]).server.check_with([], 2).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let _ports = metrics_ports(&config, vec![plain(listener)]);
    let mut idle = Vec::new();
    for _ in 0..METRICS_CONNECTIONS {
        let mut stream = TcpStream::connect(address).await.unwrap();
        // No timeout ends a connection of HTTP/2 without calls.
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        within("the server's settings", stream.read_u8()).await.unwrap();
        idle.push(stream);
    }
    assert_eq!(ask_at(&address.to_string(), "GET /livez").await.status, 200);
    within("the oldest is closed", idle[0].read_to_end(&mut Vec::new())).await.unwrap();
}
