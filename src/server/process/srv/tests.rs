//! Discovery against name servers on loopback.

use std::net::SocketAddr;

use hickory_resolver::proto::op::Message;
use hickory_resolver::system_conf::parse_resolv_conf;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

use super::*;

const PLAIN: &str = "_etcd-server._tcp.example.test";

/// The flags of responses.
const FOUND: u16 = 0x8180;
const TRUNCATED: u16 = 0x8380;
const NXDOMAIN: u16 = 0x8183;
const REFUSED: u16 = 0x8185;

/// A response with a record for port 2380 of each host. A final `*` is a pointer to the last label of
/// the question.
fn response(question: &[u8], flags: u16, hosts: &[&str]) -> Vec<u8> {
    let mut bytes = question.to_vec();
    bytes[2..4].copy_from_slice(&flags.to_be_bytes());
    bytes[7] = hosts.len() as u8;
    for host in hosts {
        let mut data = vec![0, 0, 0, 0, 0x09, 0x4C];
        for label in host.split('.').filter(|label| !["", "*"].contains(label)) {
            data.push(label.len() as u8);
            data.extend(label.bytes());
        }
        let last_label = (question.len() - b"\x04test\0type".len()) as u8;
        data.extend(if host.ends_with('*') { vec![0xC0, last_label] } else { vec![0] });
        bytes.extend([0xC0, 12, 0, 33, 0, 1, 0, 0, 0, 9]);
        bytes.extend((data.len() as u16).to_be_bytes());
        bytes.extend(data);
    }
    bytes
}

fn asks_for(asked: &[u8], name: &str) -> bool {
    Message::from_vec(asked).unwrap().queries[0].name.to_string() == format!("{name}.")
}

/// Starts a name server that sends the datagrams of `respond`, and over TCP has the host `tcp`.
async fn name_server(respond: fn(&[u8]) -> Vec<Vec<u8>>) -> SocketAddr {
    let (udp, tcp) = loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            break (udp, tcp);
        }
    };
    let address = udp.local_addr().unwrap();
    tokio::spawn(async move {
        let mut question = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut question).await {
            for datagram in respond(&question[..length]) {
                udp.send_to(&datagram, client).await.unwrap();
            }
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let mut question = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut question).await.unwrap();
            let response = response(&question, FOUND, &["tcp"]);
            stream.write_u16(response.len() as u16).await.unwrap();
            stream.write_all(&response).await.unwrap();
        }
    });
    address
}

fn resolver(resolv_conf: &str, addresses: &[SocketAddr]) -> ResolvConf {
    let lines = "nameserver 127.0.0.1\n".repeat(addresses.len());
    let (config, options) =
        parse_resolv_conf(format!("{lines}options timeout:30\n{resolv_conf}")).unwrap();
    let (_, search, mut servers) = config.into_parts();
    for (server, address) in servers.iter_mut().zip(addresses) {
        server.connections.iter_mut().for_each(|connection| connection.port = address.port());
    }
    (ResolverConfig::from_parts(None, search, servers), options)
}

async fn urls(resolver: &ResolvConf, domain: &str) -> Result<Vec<String>, SrvError> {
    let members = members(resolver, &SrvRecords { domain: domain.into(), service: None }).await?;
    Ok(members.into_iter().map(|(_, url)| url).collect())
}

#[tokio::test]
async fn a_short_name_is_found_in_the_search_domains() {
    let server = name_server(|asked| match asks_for(asked, PLAIN) {
        true => vec![response(asked, FOUND, &["b.*", "A.*", "b.*"])],
        false => vec![response(asked, NXDOMAIN, &[])],
    });
    let resolver = resolver("search other.test test.\noptions ndots:5", &[server.await]);
    for domain in ["example", "example.test", "example.test."] {
        let found = urls(&resolver, domain).await.unwrap();
        assert_eq!(found, ["http://a.test:2380", "http://b.test:2380"], "{domain}");
    }
    assert!(matches!(urls(&resolver, "example.").await, Err(SrvError::NoRecords { .. })));
    assert!(matches!(urls(&resolver, "a..b").await, Err(SrvError::Lookup { .. })));
}

#[tokio::test]
async fn a_truncated_response_is_fetched_over_tcp() {
    let server = name_server(|asked| vec![response(asked, TRUNCATED, &[])]).await;
    let found = urls(&resolver("", &[server]), "example.test").await.unwrap();
    assert_eq!(found, ["http://tcp:2380", "https://tcp:2380"]);
}

#[tokio::test]
async fn records_of_one_kind_are_enough() {
    let server = name_server(|asked| match asks_for(asked, PLAIN) {
        true => vec![response(asked, FOUND, &["a"])],
        false => vec![response(asked, REFUSED, &[])],
    });
    let resolver = resolver("", &[server.await]);
    assert_eq!(urls(&resolver, "example.test").await.unwrap(), ["http://a:2380"]);
    let error = urls(&resolver, "other.test").await.unwrap_err().to_string();
    assert!(error.contains("Refused"), "{error}");
}

#[tokio::test]
async fn only_host_names_are_targets() {
    let absent = name_server(|asked| vec![response(asked, FOUND, &["."])]).await;
    let found = urls(&resolver("", &[absent]), "example.test").await;
    assert!(matches!(found, Err(SrvError::NoRecords { .. })), "{found:?}");
    let odd = name_server(|asked| vec![response(asked, FOUND, &["a@b\n"])]).await;
    let error = urls(&resolver("", &[odd]), "example.test").await.unwrap_err().to_string();
    assert!(error.contains(r#""a@b\n:2380", which is not HOST:PORT"#), "{error}");
}

#[tokio::test]
async fn name_servers_are_asked_in_their_order() {
    let refusing = name_server(|asked| vec![response(asked, REFUSED, &[])]).await;
    let internal = name_server(|asked| match asks_for(asked, PLAIN) {
        true => vec![response(asked, FOUND, &["a"])],
        false => vec![response(asked, NXDOMAIN, &[])],
    });
    // It would receive the questions of a resolver that asks several servers at once.
    let fallback = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    fallback.set_nonblocking(true).unwrap();
    let (internal, address) = (internal.await, fallback.local_addr().unwrap());
    for servers in [&[internal, address][..], &[refusing, internal, address]] {
        assert_eq!(urls(&resolver("", servers), "example.test").await.unwrap(), ["http://a:2380"]);
    }
    assert!(fallback.recv(&mut [0; 512]).is_err(), "the fallback was asked");
}

#[tokio::test]
async fn a_domain_may_have_an_underscore() {
    let server = name_server(|asked| vec![response(asked, FOUND, &["a"])]).await;
    let found = urls(&resolver("", &[server]), "my_net.test").await.unwrap();
    assert_eq!(found, ["http://a:2380", "https://a:2380"]);
}
