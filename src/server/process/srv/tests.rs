//! Discovery against name servers on loopback, and responses that no name server should send.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

use super::message::{ResponseError, question, targets};
use super::*;
use holdfast_base::fuzz::mutations;

const PLAIN: &str = "_etcd-server._tcp.example.test";

/// The flags of responses.
const FOUND: u16 = 0x8180;
const REFERRAL: u16 = 0x8100;
const TRUNCATED: u16 = 0x8380;
const NXDOMAIN: u16 = 0x8183;
const REFUSED: u16 = 0x8185;

/// A response with an alias, and a record for port 2380 of each host. A final `*` is a pointer to the last label of
/// the question.
fn response(question: &[u8], flags: u16, hosts: &[&str]) -> Vec<u8> {
    let mut bytes = question.to_vec();
    bytes[2..4].copy_from_slice(&flags.to_be_bytes());
    if !hosts.is_empty() {
        bytes[7] = 1 + hosts.len() as u8;
        bytes.extend([0xC0, 12, 0, 5, 0, 1, 0, 0, 0, 9, 0, 2, 0xC0, 12]);
    }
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
    asked[2..] == question(0, name).unwrap()[2..]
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

async fn resolver(resolv_conf: &str, servers: &[SocketAddr]) -> Resolver {
    let text = format!("search .\noptions timeout:30\n{resolv_conf}");
    Resolver { servers: servers.to_vec(), ..Resolver::parse(text.as_bytes()).await }
}

async fn urls(resolver: &Resolver, domain: &str) -> Result<Vec<String>, SrvError> {
    let members = members(resolver, &SrvRecords { domain: domain.into(), service: None }).await?;
    Ok(members.into_iter().map(|(_, url)| url).collect())
}

#[tokio::test]
async fn a_short_name_is_found_in_the_search_domains() {
    let server = name_server(|asked| match asks_for(asked, PLAIN) {
        true => vec![response(asked, FOUND, &["b.*", "A.*", "b.*"])],
        false => vec![response(asked, NXDOMAIN, &[])],
    });
    let resolver = resolver("search other.test test.\noptions ndots:5", &[server.await]).await;
    for domain in ["example", "example.test", "example.test."] {
        let found = urls(&resolver, domain).await.unwrap();
        assert_eq!(found, ["http://a.test:2380", "http://b.test:2380"], "{domain}");
    }
    assert!(matches!(urls(&resolver, "example.").await, Err(SrvError::NoRecords { .. })));
    assert!(matches!(urls(&resolver, "a..b").await, Err(SrvError::Lookup { .. })));
}

#[tokio::test]
async fn the_number_of_dots_decides_which_name_is_tried_first() {
    let resolver = resolver("search x y\noptions ndots:2", &[]).await;
    assert_eq!(resolver.full_names("a.b"), ["a.b.x", "a.b.y", "a.b"]);
    assert_eq!(resolver.full_names("a.b.c"), ["a.b.c", "a.b.c.x", "a.b.c.y"]);
}

#[tokio::test]
async fn resolv_conf_is_read_as_the_system_reads_it() {
    let text = b"# caf\xe9\nsearch a\ndomain b.\nnameserver 10.0.0.1 ; one\nnameserver x\nnameserver fe80::1%1\n\
                 options unknown ndots:16 timeout:31 attempts:6 use-vc\n";
    let expected = Resolver {
        servers: ["10.0.0.1:53", "[fe80::1%1]:53"].map(|it| it.parse().unwrap()).into(),
        search: vec!["b".into()],
        ndots: 15,
        timeout: Duration::from_secs(30),
        attempts: 5,
        uses_tcp: true,
    };
    assert_eq!(Resolver::parse(text).await, expected);
    assert!(Resolver::parse(b"").await.servers[0].ip().is_loopback());
}

#[tokio::test]
async fn servers_that_cannot_answer_and_stray_datagrams_are_skipped() {
    let servers = [
        name_server(|asked| vec![response(asked, REFERRAL, &[])]).await,
        name_server(|asked| vec![response(asked, REFUSED, &[])]).await,
        name_server(|asked| {
            let mut other_id = response(asked, FOUND, &["stray"]);
            let mut other_name = other_id.clone();
            other_id[0] ^= 1;
            other_name[14] = b'x';
            vec![vec![], asked.to_vec(), other_id, other_name, response(asked, FOUND, &["a"])]
        })
        .await,
    ];
    assert_eq!(resolver("", &servers).await.lookup(PLAIN).await.unwrap(), ["a:2380"]);
}

#[tokio::test]
async fn a_silent_name_server_is_named_after_the_timeout() {
    let server = name_server(|_| Vec::new()).await;
    let resolver = Resolver { timeout: Duration::from_millis(1), ..resolver("", &[server]).await };
    let error = resolver.lookup(PLAIN).await.unwrap_err();
    assert_eq!(error.to_string(), format!("{server}: timed out"));
}

#[tokio::test]
async fn a_large_response_arrives_over_udp_or_tcp() {
    let large = name_server(|asked| vec![response(asked, FOUND, &["member.*"; 60])]).await;
    assert_eq!(resolver("", &[large]).await.lookup(PLAIN).await.unwrap().len(), 60);
    let truncating = name_server(|asked| vec![response(asked, TRUNCATED, &[])]).await;
    for resolver in [resolver("", &[truncating]).await, resolver("options use-vc", &[large]).await]
    {
        assert_eq!(resolver.lookup(PLAIN).await.unwrap(), ["tcp:2380"]);
    }
}

#[tokio::test]
async fn records_of_one_kind_are_enough() {
    let server = name_server(|asked| match asks_for(asked, PLAIN) {
        true => vec![response(asked, FOUND, &["a"])],
        false => vec![response(asked, REFUSED, &[])],
    });
    let resolver = resolver("", &[server.await]).await;
    assert_eq!(urls(&resolver, "example.test").await.unwrap(), ["http://a:2380"]);
    let error = urls(&resolver, "other.test").await.unwrap_err().to_string();
    assert!(error.contains("DNS error code 5"), "{error}");
}

#[test]
fn only_host_names_are_targets() {
    let asked = question(7, PLAIN).unwrap();
    let read = |host: &str| targets(&asked, &response(&asked, FOUND, &[host]));
    assert_eq!(read("."), Ok(Vec::new()));
    assert_eq!(read("a@b\n"), Err(ResponseError::Target("a@b\n:2380".into())));
    assert_eq!(read(&"a".repeat(64)), Err(ResponseError::Malformed));
    let longest = ["a"; 127].join(".");
    assert!(read(&longest).is_ok() && question(7, &longest).is_some());
    let too_long = format!("{longest}a");
    assert!(read(&too_long).is_err() && question(7, &too_long).is_none());
}

#[test]
fn a_cut_response_and_a_loop_of_pointers_are_refused() {
    let asked = question(7, PLAIN).unwrap();
    let mut whole = response(&asked, FOUND, &["a.*", "b"]);
    for length in 0..whole.len() {
        assert!(targets(&asked, &whole[..length]).is_err(), "{length}");
    }
    whole[asked.len() + 1] = asked.len() as u8;
    assert_eq!(targets(&asked, &whole), Err(ResponseError::Malformed));
}

#[test]
fn a_mutated_response_gives_only_targets_that_fit_into_a_url() {
    let asked = question(7, PLAIN).unwrap();
    let valid = [&["a.*", "B.other.test", "."][..], &["a-1._b"], &[]];
    mutations(&valid.map(|hosts| response(&asked, FOUND, hosts)), |bytes, _| {
        match targets(&asked, bytes) {
            Ok(found) => {
                for target in found {
                    let url: http::Uri = format!("http://{target}").parse().unwrap();
                    let (host, port) = (url.host().unwrap(), url.port_u16().unwrap());
                    assert!(format!("{host}:{port}") == target && host.len() <= 253 && port > 0);
                }
            }
            Err(error) => assert!(!error.to_string().contains(char::is_control), "{error:?}"),
        }
    });
}
