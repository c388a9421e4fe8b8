//! One team's mistake stays with that team.
//!
//! In each test, the user red leaks one thing until it is refused, on three secure members with a memory limit. The user
//! blue keeps a lock and takes new ones throughout. Root finds the cause, takes a backup, removes the leak, and restarts
//! a member. No member exceeds its limit.
//!
//! `LEAK_SCALE` multiplies the memory, the quota and the file descriptors.

mod bystander;
mod https;
mod scenario;

use bytes::Bytes;
use futures::future::try_join_all;
use holdfast_e2e::addresses::Link;
use holdfast_e2e::pb::holdfast::v1::session_request::{Enter, Open, Request, Want};
use holdfast_e2e::pb::holdfast::v1::session_response::Response;
use holdfast_e2e::pb::holdfast::v1::{SessionRequest, SessionResponse};
use holdfast_e2e::raw;
use holdfast_e2e::wire::{
    RangeRequest, TxnRequest, WatchCreateRequest, WireClient, create, put_op,
};
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use self::https::{Https, Outcome};
use self::scenario::{Cause, Leak, Scenario, Setup, scale};

const NO_SPACE: &str = "database space exceeded";
const NO_MEMORY: &str = "this user has its share of the member's memory";
/// Nothing of red expires during a test.
const TTL_SECONDS: i64 = 3_600;

/// A session that is never renewed, and does not reconnect.
struct Session {
    requests: mpsc::UnboundedSender<SessionRequest>,
    responses: Streaming<SessionResponse>,
    _link: Link,
}

impl Session {
    async fn open(link: Link) -> Outcome<Session> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let open = Request::Open(Open { owner: String::new(), ttl_seconds: TTL_SECONDS });
        requests.send(SessionRequest { request: Some(open) })?;
        let stream = UnboundedReceiverStream::new(receiver);
        let mut responses = raw::streaming(&link, "/holdfast.v1.Locks/Session", stream).await?;
        responses.message().await?.ok_or("the stream has ended")?;
        Ok(Session { requests, responses, _link: link })
    }

    /// Takes as many locks as one request can.
    async fn take_locks(&mut self, id: u64) -> Outcome<()> {
        let names = (0..16).map(|number| format!("red/{id}-{number}").into());
        let wants = names.map(|name| Want { name, weight: 1, limit: 1, value: Vec::new() });
        let enter = Enter { id, wants: wants.collect(), ..Enter::default() };
        self.requests.send(SessionRequest { request: Some(Request::Enter(enter)) })?;
        match self.responses.message().await?.and_then(|it| it.response) {
            Some(Response::Granted(_)) => Ok(()),
            other => Err(format!("{other:?}").into()),
        }
    }
}

/// Each step writes `batch` keys.
async fn leak_keys(key_bytes: usize, value_bytes: usize, batch: usize, min_keys: usize) {
    let scenario = Scenario::start(Setup::default()).await;
    let red = WireClient::lazy(scenario.red());
    let (padding, value) = ("k".repeat(key_bytes), Bytes::from(vec![b'v'; value_bytes]));
    let write = async |step| {
        let puts = (0..batch).map(|it| put_op(format!("red/{step}-{it}{padding}"), value.clone()));
        red.txn(TxnRequest { success: puts.collect(), ..TxnRequest::default() }).await?;
        Ok(())
    };
    let min_steps = min_keys * scale() / batch;
    scenario
        .run(Leak { callers: 4, refusal: NO_SPACE, min_steps, cause: Cause::Prefix }, write)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn small_keys() {
    leak_keys(0, 8, 128, 100_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn large_keys() {
    leak_keys(2_000, 8, 32, 10_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn large_values() {
    leak_keys(0, 100_000, 1, 500).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn leases() {
    // Filling the memory would take minutes.
    let setup = Setup { quota_bytes: Some((4 << 20) * scale()), ..Setup::default() };
    let scenario = Scenario::start(setup).await;
    let red = WireClient::lazy(scenario.red());
    let (min_steps, cause) = (14_000 * scale(), Cause::Column("leases"));
    let grant = async |_| Ok(red.lease_grant(TTL_SECONDS, 0).await?.id);
    scenario.run(Leak { callers: 64, refusal: NO_SPACE, min_steps, cause }, grant).await;
}

/// Red fills the store, and then its share of the reserve.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn held_locks() {
    let scenario = Scenario::start(Setup::default()).await;
    let link = scenario.red().link();
    let opening =
        (0..32 * scale()).map(async |_| Session::open(link.clone()).await.map(Mutex::new));
    let sessions = try_join_all(opening).await.expect("red's sessions");
    let take = async |step: usize| {
        sessions[step % sessions.len()].lock().await.take_locks(step as u64 + 1).await
    };
    let (min_steps, cause) = (2_000 * scale(), Cause::Column("places"));
    scenario.run(Leak { callers: 16, refusal: "alarm NOSPACE", min_steps, cause }, take).await;
}

/// Each session has a connection of its own.
async fn leak_sessions(setup: Setup, refusal: &'static str, min_sessions: usize) {
    let scenario = Scenario::start(setup).await;
    let red = scenario.red();
    let (min_steps, cause) = (min_sessions * scale(), Cause::Column("sessions"));
    let open = async |_| Session::open(red.link()).await;
    scenario.run(Leak { callers: 8, refusal, min_steps, cause }, open).await;
}

fn few_descriptors() -> Setup {
    Setup { descriptors: Some(300 * scale()), ..Setup::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn sessions_at_the_leader() {
    leak_sessions(Setup::default(), NO_MEMORY, 700).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn sessions_at_a_follower() {
    leak_sessions(Setup { at_follower: true, ..Setup::default() }, NO_MEMORY, 700).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn descriptors_of_sessions() {
    leak_sessions(few_descriptors(), "share of the member's file descriptors", 240).await;
}

/// Each connection makes one read. The member refuses none of them, but closes some.
async fn leak_connections(setup: Setup, min_connections: usize) {
    const CLOSED: &str = "the member has closed connections";
    let scenario = Scenario::start(setup).await;
    let red = scenario.red();
    let root = Https::connect(&scenario.root()).await.expect("a connection");
    let connections = Mutex::new(Vec::new());
    // The step owns the connections, so that they also stay open when it reports the refusal.
    let connect = async move |_| {
        for _ in 0..10 {
            let client = WireClient::lazy(&red);
            let read = client.range(RangeRequest { key: "red/k".into(), ..Default::default() });
            // The member may close this very connection.
            if read.await.is_ok() {
                connections.lock().await.push(client);
            }
        }
        let closed = root.metric("holdfast_client_memory_closed_connections_total").await;
        if closed.expect("root keeps its connection") > 0 { Err(CLOSED.into()) } else { Ok(()) }
    };
    let (min_steps, cause) = (min_connections * scale() / 10, Cause::Column("connections"));
    scenario.run(Leak { callers: 2, refusal: CLOSED, min_steps, cause }, connect).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn idle_connections() {
    leak_connections(Setup::default(), 500).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn descriptors_of_idle_connections() {
    leak_connections(few_descriptors(), 220).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn watch_streams() {
    let scenario = Scenario::start(Setup::default()).await;
    let clients = Vec::from_iter((0..32 * scale()).map(|_| WireClient::lazy(scenario.red())));
    let watch = async |step: usize| {
        let request = create(WatchCreateRequest { key: "red/k".into(), ..Default::default() });
        let mut stream = clients[step % clients.len()].watch(vec![request]).await?;
        let created = stream.next().await?;
        if created.canceled { Err(created.cancel_reason.into()) } else { Ok(stream) }
    };
    let (min_steps, cause) = (2_000 * scale(), Cause::Column("connections"));
    // These connections are large, so the limit of each may come before the user's share.
    scenario.run(Leak { callers: 8, refusal: "memory for clients", min_steps, cause }, watch).await;
}

/// A poll with a new `request_id`. The first one gets the lock, and the others stay in its queue.
fn poll(step: usize) -> Value {
    json!({
        "name": "red/job",
        "request_id": format!("{step:016}"),
        "ttl_seconds": TTL_SECONDS,
        "keep_place_seconds": 300,
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn http_waiters() {
    let scenario = Scenario::start(Setup::default()).await;
    let red = scenario.red();
    let wait = async |step| {
        let (https, mut fields) = (Https::connect(&red).await?, poll(step));
        // A waiter gets no answer, so a poll confirms its place first.
        https.call("acquire", &fields, &[200, 409]).await?;
        fields["wait_seconds"] = TTL_SECONDS.into();
        Ok((https.begin("acquire", &fields).await?, https))
    };
    let (min_steps, cause) = (400 * scale(), Cause::Column("places"));
    scenario.run(Leak { callers: 8, refusal: NO_MEMORY, min_steps, cause }, wait).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs namespaces"]
async fn kept_polls() {
    let scenario = Scenario::start(Setup::default()).await;
    let red = Https::connect(&scenario.red()).await.expect("a connection");
    let keep = async |step| red.call("acquire", &poll(step), &[200, 409]).await.map(drop);
    // A member keeps 10,000 places, whatever its memory is.
    let (min_steps, cause) = (8_000, Cause::Column("places"));
    scenario
        .run(Leak { callers: 64, refusal: "and retained queue entries", min_steps, cause }, keep)
        .await;
}
