//! The script of a web site gets nothing from any listener of a member.

use holdfast_harness::Cluster;
use holdfast_harness::certificates::Authority;
use holdfast_harness::ports::Port;
use holdfast_raft::dial::Dial;
use holdfast_server::tls::TlsOptions;
use http::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

type Headers<'a> = &'a [(&'a str, &'a str)];

const BROWSER: [(&str, &str); 2] = [("user-agent", "Mozilla/5.0"), ("accept-language", "en")];
/// An empty message of gRPC.
const MESSAGE: &str = "\0\0\0\0\0";

/// Calls that succeed on some port, each with its body.
const CALLS: [(&str, &str); 6] = [
    ("/holdfast.peer.v1.Introduction/Introduce", MESSAGE),
    ("/etcdserverpb.Cluster/MemberList", MESSAGE),
    ("/holdfast.v1.Locks/List", MESSAGE),
    ("/holdfast.v1.Locks/List", "{}"),
    ("/v3/cluster/member/list", "{}"),
    ("/metrics", ""),
];

/// The status and the body of the response to `request`, such as `GET /`, over HTTP/1.1. It names the host `site.test`.
async fn send(url: &str, request: &str, headers: Headers<'_>) -> (u16, String) {
    http1(url, request, headers, "").await
}

pub async fn http1(url: &str, request: &str, headers: Headers<'_>, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
    let mut text = format!("{request} HTTP/1.1\r\nhost: site.test\r\nconnection: close\r\n");
    text.extend(headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")));
    text += &format!("content-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").expect("a response");
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// The sum of the samples of `name` that have `label`.
pub async fn metric(url: &str, name: &str, label: &str) -> u32 {
    let (_, page) = send(url, "GET /metrics", &[]).await;
    let samples = page.lines().filter(|it| it.starts_with(name) && it.contains(label));
    samples.map(|it| it.rsplit(' ').next().unwrap().parse::<u32>().unwrap()).sum()
}

/// Whether a POST over HTTP/2 returns data. Without TLS, it stands for a request that a proxy has converted.
async fn is_served(url: &str, path: &str, headers: Headers<'_>, body: &str) -> bool {
    let tls = TlsOptions { insecure_skip_tls_verify: true, ..TlsOptions::default() };
    let (_, dialer) = tls.open(&[url.to_owned()]).unwrap();
    let stream = TokioIo::new(dialer.dial(&url.parse().unwrap()).await.unwrap());
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post(format!("{url}{path}"));
    let request = headers.iter().fold(request, |it, (name, value)| it.header(*name, *value));
    let response = sender.send_request(request.body(body.to_owned()).unwrap()).await.unwrap();
    response.status() == StatusCode::OK && !response.headers().contains_key("grpc-status")
}

/// A member with every kind of listener, and their URLs, with and without TLS. It asks for no client certificates.
async fn member(has_http_port: bool) -> (Cluster, Vec<String>, (Authority, [Port; 5])) {
    let (mut cluster, authority) = (Cluster::prepare(1, &[]), Authority::new());
    let mut urls = vec![cluster.serve_tls(0, &authority), cluster.endpoint(0)];
    let ports = [(); 5].map(|()| Port::reserve());
    let secure = |port: &Port| port.url().replace("http:", "https:");
    let mut listeners = vec![
        ("--listen-peer-urls", [cluster.peer_url(0), secure(&ports[0])]),
        ("--listen-metrics-urls", [ports[1].url(), secure(&ports[2])]),
    ];
    if has_http_port {
        listeners.push(("--listen-client-http-urls", [ports[3].url(), secure(&ports[4])]));
    }
    for (flag, pair) in listeners {
        cluster.add_flags(0, &[flag, &pair.join(",")]);
        urls.extend(pair);
    }
    let (cert, key) = (authority.file("m1"), authority.file("m1.key"));
    cluster.add_flags(0, &["--peer-cert-file", &cert, "--peer-key-file", &key]);
    cluster.start_all().await;
    (cluster, urls, (authority, ports))
}

#[tokio::test]
async fn no_listener_serves_a_site() {
    let types = ["text/plain", "application/json", "application/grpc", "application/grpc-web"];
    for has_http_port in [false, true] {
        let (_cluster, urls, _files) = member(has_http_port).await;
        for url in &urls {
            let mut serves_programs = false;
            for (path, body) in CALLS {
                for kind in types.map(Some).into_iter().chain([None]) {
                    let mut headers = Vec::from_iter(kind.map(|it| ("content-type", it)));
                    serves_programs |= is_served(url, path, &headers, body).await;
                    headers.extend(BROWSER.into_iter().chain([("origin", "http://site.test")]));
                    assert!(!is_served(url, path, &headers, body).await, "{url}{path} {kind:?}");
                    // A site whose name leads to the member has no certificate for it.
                    if url.starts_with("http:") {
                        let (status, _) = http1(url, &format!("POST {path}"), &headers, body).await;
                        assert!(status >= 400, "{url}{path} {kind:?} over HTTP/1.1: {status}");
                    }
                }
            }
            assert!(serves_programs, "{url} would refuse these calls anyway");
            for agent in
                ["Mozilla/5.0", "Prometheus/3.0"].iter().filter(|_| url.starts_with("http:"))
            {
                let headers = [("user-agent", *agent), ("accept-language", "")];
                assert!(send(url, "GET /metrics", &headers).await.0 >= 400, "{url} {agent}");
            }
        }
    }
}

#[tokio::test]
async fn monitors_may_use_any_name_and_an_allowed_site_may_use_grpc() {
    let metrics = Port::reserve();
    let flags = ["--cors=https://admin.test", "--listen-metrics-urls", &metrics.url()];
    let (cluster, _) = crate::member_with(&flags).await;
    let node = [("accept-language", "*"), ("sec-fetch-mode", "cors"), ("user-agent", "node")];
    for url in [cluster.endpoint(0), metrics.url()] {
        for probe in ["GET /health", "GET /livez", "GET /readyz", "GET /readyz/non_learner"] {
            assert_eq!(send(&url, probe, &BROWSER).await.0, 200, "{url} {probe}");
        }
        for scraper in [&[("user-agent", "Prometheus/3.0")][..], &BROWSER[..1], &node] {
            assert_eq!(send(&url, "GET /metrics", scraper).await.0, 200, "{url} {scraper:?}");
        }
    }
    let allowed = [("content-type", "application/grpc"), ("origin", "https://admin.test")];
    assert!(is_served(&cluster.endpoint(0), CALLS[1].0, &allowed, MESSAGE).await);
    assert!(!is_served(&cluster.peer_url(0), CALLS[0].0, &allowed, MESSAGE).await);
    let (status, text) = send(&cluster.peer_url(0), "GET /", &[]).await;
    assert!(status == 403 && text.contains("use its client port"), "{status} {text}");
}
