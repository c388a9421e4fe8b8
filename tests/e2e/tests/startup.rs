//! Starting: how soon a member serves, and how it refuses what it cannot start with.
//!
//! A wrong flag or a second start of a member must be reported by the exit code and one clear line,
//! and must not affect the running member.

use std::time::{Duration, Instant};

use etcd_client::Client;
use holdfast_e2e::addresses::connect;
use holdfast_e2e::check::{SOON, report, within};
use holdfast_e2e::ports::Port;
use holdfast_e2e::process::{Exit, Finished, run_to_end};
use holdfast_e2e::program::{command, program};
use holdfast_e2e::{Cluster, Etcdctl, eventually};
use holdfast_harness::Process;

/// How long a refusal may take.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The flags of a member with some of them replaced or added.
fn with(arguments: &[String], changes: &[(&str, &str)]) -> Vec<String> {
    let mut arguments = arguments.to_vec();
    for (flag, value) in changes {
        match arguments.iter().position(|a| a == flag) {
            Some(at) => arguments[at + 1] = (*value).to_owned(),
            None => arguments.extend([(*flag).to_owned(), (*value).to_owned()]),
        }
    }
    arguments
}

/// Asserts a refusal: an exit code of its own, and a line on standard error that names the culprit,
/// with nothing after it.
#[track_caller]
fn refuses(finished: Option<Finished>, culprit: &str) {
    let finished = finished.expect("the member must refuse to start");
    let Exit::Code(code) = finished.exit else { panic!("killed by a signal: {finished:?}") };
    assert_ne!(code, 0, "{finished:?}");
    assert!(!finished.stderr.contains("panicked at"), "{finished:?}");
    let named = |line: &str| line.contains(culprit);
    assert!(finished.stderr.lines().next_back().is_some_and(named), "{culprit}: {finished:?}");
}

async fn works(cluster: &Cluster) {
    writes(&mut cluster.client(0).await).await;
}

async fn writes(client: &mut Client) {
    client.put("works", "yes", None).await.expect("a put");
    let answer = client.get("works", None).await.expect("a range");
    assert_eq!(answer.kvs()[0].value(), b"yes");
}

/// A member with other ports but all else as it was given to the first.
fn twin(cluster: &Cluster, ports: &[Port; 2], changes: &[(&str, &str)]) -> Vec<String> {
    let (client, peer) = (ports[0].url(), ports[1].url());
    let initial = format!("m1={peer}");
    let mut all = vec![
        ("--listen-client-urls", client.as_str()),
        ("--advertise-client-urls", &client),
        ("--listen-peer-urls", &peer),
        ("--initial-advertise-peer-urls", &peer),
        ("--initial-cluster", &initial),
    ];
    all.extend(changes);
    with(cluster.arguments(0), &all)
}

#[tokio::test]
async fn a_second_process_on_the_same_data_is_refused() {
    let cluster = Cluster::start(1).await;
    works(&cluster).await;
    let ports = [Port::reserve(), Port::reserve()];
    let second = twin(&cluster, &ports, &[]);
    let finished = run_to_end(cluster.dir(), &second, REFUSAL_TIMEOUT).await;
    refuses(finished, &cluster.dir().join("m1").to_string_lossy());
    works(&cluster).await;
}

#[tokio::test]
async fn data_of_another_member_is_refused() {
    let mut cluster = Cluster::start(3).await;
    works(&cluster).await;
    cluster.kill(0);
    // The flags describe a single member, which could change its name. The data have three.
    let initial = format!("stranger=http://127.0.0.1:{}", cluster.peer_port(0));
    let changes = [("--name", "stranger"), ("--initial-cluster", initial.as_str())];
    let second = with(cluster.arguments(0), &changes);
    let finished = run_to_end(cluster.dir(), &second, REFUSAL_TIMEOUT).await;
    refuses(finished, "stranger");
    cluster.restart(0).await;
    works(&cluster).await;
}

#[tokio::test]
async fn wrong_flags_are_refused() {
    // With its own ports, in case the flag is accepted.
    let cluster = Cluster::prepare(1, &[]);
    for (flag, value, culprit) in [
        ("--no-such-flag", "1", "no-such-flag"),
        ("--listen-client-urls", "ftp://127.0.0.1:2379", "ftp://127.0.0.1:2379"),
        // What is not evidently an address may be a password, so the flag is named instead.
        ("--listen-client-urls", "not a url", "--listen-client-urls: \"[not shown]\""),
        ("--listen-peer-urls", "http://127.0.0.1:port", "--listen-peer-urls: \"http://127.0.0.1:["),
        ("--election-timeout", "soon", "soon"),
        ("--initial-cluster-state", "perhaps", "perhaps"),
    ] {
        let flags = with(cluster.arguments(0), &[(flag, value)]);
        refuses(run_to_end(cluster.dir(), &flags, REFUSAL_TIMEOUT).await, culprit);
    }
}

#[tokio::test]
async fn a_busy_client_port_is_refused() {
    let cluster = Cluster::start(1).await;
    let ports = [Port::reserve(), Port::reserve()];
    let busy = cluster.endpoint(0);
    let data = cluster.dir().join("second").to_string_lossy().into_owned();
    let second =
        twin(&cluster, &ports, &[("--listen-client-urls", &busy), ("--data-dir", data.as_str())]);
    let finished = run_to_end(cluster.dir(), &second, REFUSAL_TIMEOUT).await;
    refuses(finished, &cluster.client_port(0).to_string());
    works(&cluster).await;
}

#[tokio::test]
async fn without_arguments_it_serves_on_the_default_port() {
    let limit = Duration::from_secs(60);
    let _ports = (Port::reserve_exactly(2379, limit), Port::reserve_exactly(2380, limit));
    let dir = tempfile::tempdir().expect("a temporary directory can be made");
    let began = Instant::now();
    let mut command = command(program());
    command.current_dir(dir.path());
    let _member = Process::spawn(command, &dir.path().join("log")).expect("the program runs");
    eventually(SOON, "a put works", || async {
        let mut client = connect("http://127.0.0.1:2379").await;
        let put = tokio::time::timeout(Duration::from_secs(1), client.put("k", "v", None));
        put.await.ok()?.ok().map(|_| ())
    })
    .await;
    let took = began.elapsed();
    report(&format!("started without arguments, the first put worked after {took:?}"));
    assert!(took < SOON);
}

#[tokio::test]
async fn a_restart_keeps_the_data_and_the_identity() {
    let mut cluster = Cluster::start(1).await;
    let before = Etcdctl::member(&cluster, 0).json(&["put", "k", "v"]);
    cluster.kill(0);
    let began = Instant::now();
    cluster.restart(0).await;
    report(&format!("restarted and serving after {:?}", began.elapsed()));
    let after = Etcdctl::member(&cluster, 0).json(&["put", "k", "w", "--prev-kv"]);
    for id in ["cluster_id", "member_id"] {
        assert_eq!(before["header"][id], after["header"][id]);
    }
    let revision = |answer: &serde_json::Value| answer["header"]["revision"].as_i64();
    assert_eq!(revision(&after), revision(&before).map(|r| r + 1));
}

#[tokio::test]
async fn sigterm_stops_a_member_cleanly() {
    for signal_to in [1, 3] {
        let mut cluster = Cluster::start(signal_to).await;
        let exit = cluster.terminate(0, SOON).await;
        assert_eq!(exit, Exit::Code(0));
    }
}

/// systemd's `Type=notify` and `deploy/systemd/holdfast.service` rely on this.
#[tokio::test]
async fn the_service_manager_is_notified_when_the_member_serves() {
    let mut cluster = Cluster::prepare(1, &[]);
    let path = cluster.dir().join("notify");
    let socket = tokio::net::UnixDatagram::bind(&path).expect("a socket");
    cluster.spawn_with(0, &[("NOTIFY_SOCKET", path.as_os_str())]);
    let mut message = [0; 256];
    let length = within(SOON, "READY=1", socket.recv(&mut message)).await.expect("a message");
    assert!(message[..length].starts_with(b"READY=1"), "{:?}", message[..length].escape_ascii());
    assert!(cluster.serves(0).await, "READY=1 came before the member served");
}
