//! What a browser uses: `holdfast.v1` in JSON with the Inspector service, the page, and their guards. Also reflection.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::auth::guard;
use super::failover::leader_of;
use super::gateway::begin;
use super::*;

const JSON: &str = "Content-Type: application/json\r\n";
const LIST: &str = "POST /holdfast.v1.Locks/List";

/// Sends a request without a body. Returns the status and the whole response, in lower case.
async fn send(member: &Running, request: &str, headers: &str) -> (u16, String) {
    let mut stream =
        TcpStream::connect(member.endpoint.trim_start_matches("http://")).await.unwrap();
    let request = format!("{request} HTTP/1.0\r\n{headers}Content-Length: 0\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    within("an answer", stream.read_to_string(&mut answer)).await.unwrap();
    (answer.split(' ').nth(1).unwrap().parse().unwrap(), answer.to_ascii_lowercase())
}

async fn call_as(member: &Running, token: &str, method: &str, body: Value) -> Value {
    let login =
        if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") };
    let path = format!("/holdfast.v1.{method}");
    begin(member, &path, &format!("{JSON}{login}"), &body).await.rest().await
}

async fn call(member: &Running, method: &str, body: Value) -> Value {
    call_as(member, "", method, body).await
}

fn encoded(text: &str) -> String {
    STANDARD.encode(text)
}

/// Takes the free lock `name`. Returns a request that releases it.
async fn acquire(member: &Running, name: &str) -> Value {
    let request = json!({ "name": encoded(name), "owner": "me", "wait_ms": 0 });
    let granted = call(member, "Locks/Acquire", request).await;
    assert_eq!(granted["granted"], true, "{granted}");
    json!({ "name": encoded(name), "token": granted["token"], "lease": granted["lease"] })
}

/// Adds a place to the queue `name`, as a recipe does.
async fn enqueue(member: &Running, name: &str, lease: i64) {
    begin(member, "/v3/lease/grant", "", &json!({ "ID": lease, "TTL": 600 })).await.rest().await;
    let put = json!({ "key": encoded(&format!("{name}/{lease:x}")), "lease": lease });
    begin(member, "/v3/kv/put", "", &put).await.rest().await;
}

fn names(survey: &Value) -> Vec<String> {
    let locks = survey["locks"].as_array().into_iter().flatten();
    let name = |lock: &Value| STANDARD.decode(lock["name"].as_str().unwrap()).unwrap();
    locks.map(|lock| String::from_utf8(name(lock)).unwrap()).collect()
}

#[tokio::test]
async fn our_own_calls_and_streams_work_in_json_and_errors_have_their_reason() {
    let cluster = cluster(1, &[]).await;
    let member = &cluster[0];
    latest(member).await;
    let name = json!({ "name": encoded("n") });
    let mut watch = begin(member, "/holdfast.v1.Locks/Watch", JSON, &name).await;
    while watch.line().await["result"]["synced"] != true {}
    let mut held = acquire(member, "n").await;
    let holder = &watch.line().await["result"]["lock"]["holder"];
    assert_eq!(
        [&holder["token"], &holder["limit"], &holder["slot"]],
        [&held["token"], &json!(1), &json!(0)]
    );
    let busy = call(member, "Locks/Acquire", json!({ "name": encoded("n"), "waitMs": "0" })).await;
    assert_eq!(busy["holder"]["owner"], "me");
    assert_eq!(call(member, "Locks/Check", held.clone()).await["standing"], "CURRENT");

    let put = json!({ "key": "aw==" });
    let fence = "Holdfast-Fence-Shared: n=999\r\n";
    let refused = begin(member, "/v3/kv/put", fence, &put).await.rest().await;
    assert_eq!(refused["message"], "holdfast: stale fencing token");

    (held["token"], held["reason"]) = (json!(999), json!("why"));
    let expected = json!({ "code": 9, "message": "holdfast: stale token", "error": "holdfast: stale token", "reason": "STALE_TOKEN" });
    assert_eq!(call(member, "Locks/ForceRelease", held).await, expected);
    for (request, headers, status) in [
        (LIST, "Content-Type: Application/JSON; charset=utf-8\r\n", 200),
        (LIST, "Content-Type: text/plain\r\n", 415),
        ("GET /holdfast.v1.Locks/List", JSON, 405),
        ("POST /holdfast.v1.Locks/Get", JSON, 400),
        ("POST /holdfast.v1.Locks/Watch", JSON, 400),
        ("POST /holdfast.v1.Locks/Session", JSON, 501),
        ("POST /holdfast.v1.Locks/Nothing", JSON, 404),
        ("POST /holdfast.peer.v1.Raft/Vote", JSON, 404),
        ("POST /etcdserverpb.KV/Range", JSON, 404),
    ] {
        assert_eq!(send(member, request, headers).await.0, status, "{request}");
    }
}

#[tokio::test]
async fn all_routes_refuse_foreign_origins_and_unknown_names_unless_they_are_allowed() {
    let flags = ["--cors=https://admin.example,http://proxy:8", "--host-whitelist=here,localhost"];
    let (plain, listing, open) =
        tokio::join!(cluster(1, &[]), cluster(1, &flags), cluster(1, &["--cors=*"]));
    let (plain, listing, open) = (&plain[0], &listing[0], &open[0]);
    let browser = "User-Agent: Mozilla/5.0\r\nAccept-Language: en";
    let page_at = |origin: &str| format!("Origin: {origin}\r\nHoldfast-Page: true");
    for request in
        [LIST, "POST /v3/auth/status", "OPTIONS /v3/kv/put", "GET /metrics", "GET /v1/openapi.json"]
    {
        // The last field is the site to which the browser may show the response.
        for (member, host, headers, status, reader) in [
            (plain, "localhost:1", "Origin: http://localhost:1", 200, None),
            (plain, "[::1]:1", "Origin: http://[::1]:1", 200, None),
            (plain, "localhost:1", "Origin: https://other.example", 403, None),
            (plain, "localhost:1", "Origin: http://localhost:2", 403, None),
            (plain, "localhost:1", "Origin: null", 403, None),
            (plain, "here:1", "Origin: http://here:1", 403, None),
            (plain, "here:1", browser, 403, None),
            (plain, "10.0.0.1:1", browser, 200, None),
            // Programs.
            (plain, "here:1", "User-Agent: Mozilla/5.0 PowerShell/7.4", 200, None),
            (plain, "here:1", "Sec-Fetch-Mode: cors\r\nAccept-Language: *", 200, None),
            // Behind proxies that remove TLS, or change the host.
            (plain, "here", "Origin: https://here", 200, None),
            (plain, "pool", "Origin: https://here\r\nSec-Fetch-Site: same-origin", 200, None),
            (plain, "pool", "Origin: https://here\r\nSec-Fetch-Site: same-site", 403, None),
            (plain, "pool", &page_at("http://10.0.0.9"), 200, None),
            (plain, "10.0.0.1:1", &page_at("http://proxy:8"), 403, None),
            (listing, "localhost", &page_at("http://proxy:8"), 200, Some("http://proxy:8")),
            (listing, "here:1", "Origin: http://here:1", 200, None),
            (listing, "here", "Origin: https://admin.example", 200, Some("https://admin.example")),
            (listing, "here", "Origin: https://other.example", 403, None),
            (listing, "there", "User-Agent: curl", 421, None),
            (open, "here:1", "Origin: https://other.example", 200, Some("*")),
        ] {
            let headers = format!("{JSON}Host: {host}\r\n{headers}\r\n");
            let (found, answer) = send(member, request, &headers).await;
            let allowed =
                answer.lines().find_map(|it| it.strip_prefix("access-control-allow-origin: "));
            assert_eq!((found, allowed), (status, reader), "{request}\n{headers}{answer}");
        }
    }
}

#[tokio::test]
async fn only_browsers_are_led_to_the_page_and_a_flag_turns_it_off() {
    let (on, off) = tokio::join!(cluster(1, &[]), cluster(1, &["--holdfast-ui=false"]));
    let browser = "Accept: text/html,*/*\r\n";
    let (status, led) = send(&on[0], "GET /", browser).await;
    assert!(status == 307 && led.contains("location: ui/\r\n"), "{led}");
    let (_, page) = send(&on[0], "GET /ui/", browser).await;
    for part in ["text/html", "script-src 'self';", "frame-ancestors 'none'", "nosniff", "<html"] {
        assert!(page.contains(part), "{part}: {page}");
    }
    for request in ["GET /", "GET /ui/nothing.js", "GET /ui/../Cargo.toml", "GET /ui/..%2fmod.rs"] {
        assert_eq!(send(&on[0], request, "Accept: */*\r\n").await.0, 404, "{request}");
    }
    for request in ["GET /", "GET /ui/", "GET /ui/index.html"] {
        assert_eq!(send(&off[0], request, browser).await.0, 404, "{request}");
    }
    assert_eq!(send(&off[0], LIST, JSON).await.0, 200);
}

#[tokio::test]
async fn a_survey_has_the_longest_waits_first_and_only_what_its_caller_may_read() {
    let cluster = cluster(1, &["--bcrypt-cost=4"]).await;
    let member = &cluster[0];
    latest(member).await;
    for (name, lease) in [
        ("rd-a", 1),
        ("rd-b", 1),
        ("rw", 1),
        ("wr", 1),
        ("wr", 2),
        ("rw", 2),
        ("rd-b", 2),
        ("rw", 3),
    ] {
        enqueue(member, name, lease).await;
    }
    let first = call(member, "Inspector/Survey", json!({ "limit": 3 })).await;
    let second = call(member, "Inspector/Survey", json!({ "after": first["next"] })).await;
    assert_eq!(names(&first), ["wr", "rw", "rd-b"]);
    assert_eq!((names(&second), second.get("next")), (vec!["rd-a".to_owned()], None));
    let shown = &first["locks"][1];
    assert_eq!(
        [&shown["holder"]["lease"], &shown["waiters"][0]["lease"], &shown["waiting"]],
        ["1", "2", "2"]
    );
    let wrong = call(member, "Inspector/Survey", json!({ "after": "AA==" })).await;
    assert_eq!(wrong["reason"], "BAD_REQUEST");

    let (_, user) = guard(&member.connect().await).await;
    for method in ["Inspector/Survey", "Inspector/Rights", "Locks/List"] {
        assert_eq!(send(member, &format!("POST /holdfast.v1.{method}"), JSON).await.0, 401);
    }
    let survey = call_as(member, &user, "Inspector/Survey", json!({ "order": "NAME" })).await;
    assert_eq!(names(&survey), ["rd-a", "rd-b", "rw"]);
    let totals = json!({ "locks": "3", "contended": "2", "holders": "3", "waiters": "3" });
    assert_eq!(survey["totals"], totals);
    let hidden =
        call_as(member, &user, "Inspector/Survey", json!({ "prefix": encoded("w") })).await;
    assert_eq!((names(&hidden).len(), &hidden["totals"]), (0, &json!({})));
    let history =
        call_as(member, &user, "Inspector/History", json!({ "name": encoded("wr") })).await;
    assert_eq!(history["reason"], "PERMISSION_DENIED");
    let rights = call_as(member, &user, "Inspector/Rights", json!({})).await;
    let span = |key, end| json!({ "key": encoded(key), "range_end": encoded(end) });
    assert_eq!(rights["user"], "u");
    assert_eq!(rights["readable"], json!([span("rd", "re"), span("rw", "rx")]));
    assert_eq!(rights["writable"], json!([span("rw", "rx"), span("wr", "ws")]));
}

#[tokio::test]
async fn every_member_has_the_same_history_also_after_the_loss_of_the_leader() {
    let mut cluster = cluster(3, &[]).await;
    let leader = cluster.remove(leader_of(&cluster).await);
    latest(&leader).await;
    call(&leader, "Locks/Release", acquire(&leader, "n").await).await;
    let mut held = acquire(&leader, "n").await;
    call(&leader, "Locks/Acquire", json!({ "name": encoded("n"), "wait_ms": 1 })).await;
    let has_left = || (leader.node().past_jobs(b"n").len() == 2).then_some(());
    eventually(leader.node(), "the waiter leaves", has_left).await;
    (held["by"], held["reason"]) = (json!("ops"), json!("stuck"));
    call(&leader, "Locks/ForceRelease", held).await;
    let history = async |member: &Running| loop {
        let answer = call(member, "Inspector/History", json!({ "name": encoded("n") })).await;
        if answer.get("code").is_none() {
            break answer["places"].clone();
        }
    };
    let before = within("the history", history(&leader)).await;
    let rows = before.as_array().unwrap().iter();
    let rows: Value = rows.map(|it| json!([it["end"], it["granted"], it["reason"]])).collect();
    let expected =
        json!([["FORCED", true, "stuck"], ["RELEASED", null, null], ["RELEASED", true, null]]);
    assert_eq!(rows, expected);
    leader.kill().await;
    for member in &cluster {
        assert_eq!(within("the history", history(member)).await, before);
    }
}

#[tokio::test]
async fn both_versions_of_reflection_describe_the_services_of_clients() {
    let cluster = cluster(1, &[]).await;
    // The versions have equal messages in different packages.
    macro_rules! check {
        ($version:ident) => {{
            use tonic_reflection::pb::$version::server_reflection_client::ServerReflectionClient;
            use tonic_reflection::pb::$version::server_reflection_request::MessageRequest;
            use tonic_reflection::pb::$version::server_reflection_response::MessageResponse;
            let requests = [
                MessageRequest::ListServices(String::new()),
                MessageRequest::FileContainingSymbol("holdfast.v1.Locks.List".to_owned()),
            ];
            let requests =
                requests.map(|it| tonic_reflection::pb::$version::ServerReflectionRequest {
                    host: String::new(),
                    message_request: Some(it),
                });
            let mut client = ServerReflectionClient::new(cluster[0].connect().await);
            let responses = client.server_reflection_info(stream::iter(requests)).await.unwrap();
            let responses = responses.into_inner().map(|it| it.unwrap().message_response.unwrap());
            let responses: Vec<_> = within("the responses", responses.collect()).await;
            let [
                MessageResponse::ListServicesResponse(list),
                MessageResponse::FileDescriptorResponse(_),
            ] = &responses[..]
            else {
                panic!("{responses:?}");
            };
            let has = |name| list.service.iter().any(|it| it.name.starts_with(name));
            assert!(has("etcdserverpb.KV") && has("holdfast.v1.Locks") && has("grpc.health."));
            assert!(!has("holdfast.peer."));
        }};
    }
    check!(v1);
    check!(v1alpha);
}
