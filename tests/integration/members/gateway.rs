//! The JSON API, for cases that need more than one call. `tests/compat/gateway/` has the answers to single requests.

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::http::ask_at;
use super::*;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::{PutRequest, RangeRequest};

/// The name `lock` in base64, and the key of lease 0x4e in its queue.
const LOCK: &str = "bG9jaw==";
const LOCK_KEY: &str = "lock/4e";
/// The metric with the number of watchers.
const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";

/// An answer that is being received.
pub(super) struct HttpCall {
    head: String,
    body: BufReader<TcpStream>,
}

/// Sends a request in HTTP/1.0, so that the answer is not chunked. Returns when the head of the answer has
/// arrived.
pub(super) async fn begin(member: &Running, path: &str, headers: &str, body: &Value) -> HttpCall {
    let address = member.endpoint.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address).await.unwrap();
    let body = body.to_string();
    let length = body.len();
    let head = format!("POST {path} HTTP/1.0\r\n{headers}Content-Length: {length}\r\n\r\n");
    stream.write_all((head + &body).as_bytes()).await.unwrap();
    let mut asked = HttpCall { head: String::new(), body: BufReader::new(stream) };
    while !asked.head.ends_with("\r\n\r\n") {
        let read = within("a head", asked.body.read_line(&mut asked.head)).await.unwrap();
        assert!(read > 0, "{}", asked.head);
    }
    asked
}

impl HttpCall {
    pub async fn line(&mut self) -> Value {
        let mut line = String::new();
        within("a line", self.body.read_line(&mut line)).await.unwrap();
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"))
    }

    pub async fn rest(mut self) -> Value {
        let mut text = String::new();
        within("an answer", self.body.read_to_string(&mut text)).await.unwrap();
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }
}

async fn ask(member: &Running, path: &str, body: Value) -> Value {
    begin(member, path, "", &body).await.rest().await
}

#[tokio::test]
async fn a_watch_reports_each_change_when_it_happens() {
    let cluster = cluster(1, &[]).await;
    let mut kv = KvClient::new(cluster[0].connect().await);
    let body = json!({ "create_request": { "key": "aw==" } });
    let mut watch = begin(&cluster[0], "/v3/watch", "", &body).await;
    assert!(watch.head.contains("x-accel-buffering: no"), "nginx would hold the lines back");
    assert_eq!(watch.line().await["result"]["created"], true);
    for value in ["1", "2"] {
        let put = PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
        kv.put(put).await.unwrap();
        let received = watch.line().await;
        let version = &received["result"]["events"][0]["kv"]["version"];
        assert_eq!(version.as_str(), Some(value));
    }
}

#[tokio::test]
async fn a_lock_call_returns_a_fencing_token_and_is_cancelled_when_its_client_disconnects() {
    let cluster = cluster(1, &[]).await;
    let member = &cluster[0];
    for id in [77, 78] {
        ask(member, "/v3/lease/grant", json!({ "ID": id, "TTL": 1_000 })).await;
    }
    let lock = json!({ "name": LOCK, "lease": 77 });
    let held = begin(member, "/v3/lock/lock", "", &lock).await;
    let token =
        held.head.lines().find_map(|line| line.strip_prefix("grpc-metadata-holdfast-fence: "));
    let token = token.unwrap_or_else(|| panic!("no token in {}", held.head)).to_owned();

    let lock = json!({ "name": LOCK, "lease": 78 });
    let waiting = begin(member, "/v3/lock/lock", "", &lock);
    let mut kv = KvClient::new(member.connect().await);
    let mut count = async || {
        let range = RangeRequest { key: LOCK_KEY.into(), ..Default::default() };
        kv.range(range).await.unwrap().into_inner().count
    };
    tokio::select! {
        _ = waiting => panic!("it is held"),
        () = async { while count().await == 0 {} } => {}
    }
    within("its key is deleted", async { while count().await == 1 {} }).await;

    let put = json!({ "key": "aw==" });
    for header in ["Grpc-Metadata-Holdfast-Fence", "Holdfast-Fence"] {
        let write = async |token: &str| {
            begin(member, "/v3/kv/put", &format!("{header}: lock={token}\r\n"), &put).await
        };
        let written = write(&token).await;
        assert!(
            written.head.contains("grpc-metadata-holdfast-fence-checked: 1\r\n"),
            "{}",
            written.head
        );
        assert_eq!(written.rest().await["code"], Value::Null);
        assert_eq!(write("1").await.rest().await["code"], 9, "a stale token in {header}");
    }
}

/// The end of the request may arrive much later, or never.
#[tokio::test]
async fn a_watch_ends_when_its_client_disconnects_in_the_middle_of_the_request() {
    let cluster = cluster(1, &[]).await;
    let member = &cluster[0];
    let watchers = async || {
        let metrics = ask_at(&member.endpoint, "GET /metrics").await.body;
        let line = metrics.lines().find_map(|line| line.strip_prefix(WATCHERS));
        line.map(str::trim).and_then(|count| count.parse::<f64>().ok()).expect("it is counted")
            as usize
    };
    let request = r#"{"create_request":{"key":"aw=="}}"#;
    for behind in ["", " []"] {
        let mut watch =
            TcpStream::connect(member.endpoint.trim_start_matches("http://")).await.unwrap();
        let head = "POST /v3/watch HTTP/1.1\r\nHost: a\r\nContent-Length: 1000\r\n\r\n";
        watch.write_all(format!("{head}{request}{behind}").as_bytes()).await.unwrap();
        within("a watch", async { while watchers().await == 0 {} }).await;
        drop(watch);
        within("its end", async { while watchers().await > 0 {} }).await;
    }
}

#[tokio::test]
async fn a_caller_can_set_a_timeout() {
    let cluster = cluster(1, &[]).await;
    let member = &cluster[0];
    let name = json!({ "name": LOCK });
    ask(member, "/v3/lock/lock", name.clone()).await;
    let text = "context deadline exceeded";
    let error = json!({ "code": 4, "message": text, "error": text });
    for (path, name, expected) in [
        ("/v3/lock/lock", name, error.clone()),
        ("/v3/election/observe", json!({ "name": "bm9uZQ==" }), json!({ "error": error })),
    ] {
        let asked = begin(member, path, "Grpc-Timeout: 100m\r\n", &name).await;
        assert!(asked.head.starts_with("HTTP/1.0 504"), "{}", asked.head);
        assert_eq!(asked.rest().await, expected);
    }
}

#[tokio::test]
async fn a_slow_reader_does_not_make_the_server_buffer_its_answers() {
    const PAIRS: usize = 60;
    let cluster = cluster(1, &[]).await;
    let member = &cluster[0];
    let mut kv = KvClient::new(member.connect().await);
    for _ in 0..PAIRS {
        let value = vec![b'v'; 1 << 20].into();
        kv.put(PutRequest { key: "k".into(), value, ..Default::default() }).await.unwrap();
    }
    let body = json!({ "create_request": { "key": "aw==", "start_revision": 1 } });
    let mut watch = begin(member, "/v3/watch", "", &body).await;
    assert_eq!(watch.line().await["result"]["created"], true);
    tokio::time::sleep(Duration::from_millis(500)).await;
    let metrics = ask_at(&member.endpoint, "GET /metrics").await.body;
    let sent = metrics.lines().find_map(|line| {
        let rest = line.strip_prefix("grpc_server_msg_sent_total{grpc_method=\"Watch\"")?;
        rest.contains("etcdserverpb").then(|| rest.rsplit(' ').next()?.parse::<usize>().ok())?
    });
    let sent = sent.expect("it is counted");
    assert!((1..PAIRS / 2).contains(&sent), "{sent} messages");
    let mut events = 0;
    while events < PAIRS {
        events += watch.line().await["result"]["events"].as_array().unwrap().len();
    }
}

#[tokio::test]
async fn a_large_pair_is_accepted_and_a_larger_one_refused() {
    let cluster = cluster(1, &[]).await;
    let value = "YWFh".repeat(500_000);
    let put = json!({ "key": "aw==", "value": value });
    assert!(ask(&cluster[0], "/v3/kv/put", put).await["code"].is_null());
    let range = ask(&cluster[0], "/v3/kv/range", json!({ "key": "aw==" })).await;
    assert!(range["kvs"][0]["value"] == value.as_str());
    for (count, code, text) in [
        (530_000, 3, "etcdserver: request is too large"),
        (700_000, 8, "grpc: received message larger than max (2100008 vs. 2097152)"),
    ] {
        let put = json!({ "key": "aw==", "value": "YWFh".repeat(count) });
        let refusal = ask(&cluster[0], "/v3/kv/put", put).await;
        assert_eq!(refusal, json!({ "code": code, "message": text, "error": text }));
    }
}
