//! A follower behind a slow link catches up while clients write: first from the log, then from the whole state.
//!
//! `CATCH_UP_MIB` sets the size of the data. The test prints what it measured.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_e2e::Cluster;
use holdfast_e2e::check::{eventually, report, within};
use holdfast_e2e::traffic::call_concurrently;
use holdfast_e2e::variables::size;
use holdfast_e2e::wire::WireClient;
use holdfast_harness::Proxy;
use rand::Rng;

const FOLLOWER: usize = 2;
const VALUE_BYTES: usize = 64 << 10;
const VALUES_PER_MIB: usize = (1 << 20) / VALUE_BYTES;
/// The follower lags by half the data, but by less than the log that a leader keeps.
const MAX_LAG_MIB: usize = 512;
/// The bytes per second of each connection to the follower, while it falls behind and while it catches up.
const SLOW: u64 = 256 << 10;
const FASTER: u64 = 64 << 20;
/// The newest segment, the two that are kept before it, and the next one.
const PURGED_LOG_FILES: usize = 4;
/// The load is one write of this size after each pause.
const LOAD_BYTES: usize = 8 << 10;
const LOAD_PAUSE: Duration = Duration::from_millis(5);

fn random_bytes(length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    rand::rng().fill_bytes(&mut bytes);
    bytes.into()
}

/// Writes the values of the mebibytes `range` through member 0.
async fn fill(cluster: &Cluster, range: std::ops::Range<usize>) {
    // Enough different values that the state cannot be compressed, and few enough that this program needs little time.
    static VALUES: LazyLock<Vec<Bytes>> =
        LazyLock::new(|| (0..256).map(|_| random_bytes(VALUE_BYTES)).collect());
    let values = range.start * VALUES_PER_MIB..range.end * VALUES_PER_MIB;
    call_concurrently(cluster, 0, values, |wire, n| async move {
        wire.put(format!("data/{n:08}"), VALUES[n % VALUES.len()].clone()).await.map(drop)
    })
    .await;
}

/// The directory of the follower's state. It changes when the follower installs a snapshot.
fn state_name(cluster: &Cluster) -> String {
    std::fs::read_to_string(cluster.data_dir(FOLLOWER).join("state/CURRENT")).expect("a state")
}

async fn revision(cluster: &Cluster, member: usize) -> i64 {
    let status = cluster.client(member).await.status().await.expect("a status");
    status.header().expect("a header").revision()
}

/// Writes through member 0 until the follower answers a linearizable read. Every write must succeed.
async fn catch_up_under_load(cluster: &Cluster, limit: Duration, how: &str) {
    let (wire, value) = (WireClient::connect(&cluster.endpoint(0)).await, random_bytes(LOAD_BYTES));
    let (began, mut writes, mut slowest) = (Instant::now(), 0, Duration::ZERO);
    let load = async {
        loop {
            let put = Instant::now();
            wire.put("load", value.clone()).await.expect("a write beside the follower's recovery");
            (writes, slowest) = (writes + 1, slowest.max(put.elapsed()));
            tokio::time::sleep(LOAD_PAUSE).await;
        }
    };
    tokio::select! {
        () = load => {}
        () = eventually(limit, how, || async { cluster.serves(FOLLOWER).await.then_some(()) }) => {}
    }
    report(&format!(
        "{how}: {:.1?}, beside {writes} writes of at most {slowest:.1?}",
        began.elapsed()
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_follower_catches_up_by_the_log_and_by_the_state() {
    let total_mib = size("CATCH_UP_MIB", 160);
    let lag_mib = (total_mib / 2).min(MAX_LAG_MIB);
    let limit = Duration::from_secs(60 + total_mib as u64 / 8);
    let quota = format!("--quota-backend-bytes={}", (2 * total_mib + 1024) << 20);
    // The leader must stay, although this machine may be busy.
    let mut cluster = Cluster::prepare(3, &[&quota, "--election-timeout=3000"]);
    cluster.extend_deadline(4 * limit);
    let proxy = Proxy::start(format!("127.0.0.1:{}", cluster.peer_port(FOLLOWER))).await;
    cluster.advertise_peer(FOLLOWER, &proxy.url());
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let status = cluster.client(0).await.status().await.expect("a status");
    let first = status.header().expect("a header").member_id();
    cluster.client(leader).await.move_leader(first).await.expect("member 0 leads");
    let state = state_name(&cluster);

    proxy.throttle_requests(SLOW);
    fill(&cluster, 0..lag_mib).await;
    let lag = revision(&cluster, 0).await - revision(&cluster, FOLLOWER).await;
    let lag_seen_mib = usize::try_from(lag).expect("not ahead") / VALUES_PER_MIB;
    assert!(lag_seen_mib >= lag_mib / 2, "the follower lags by only {lag_seen_mib} MiB");
    proxy.throttle_requests(FASTER);
    catch_up_under_load(&cluster, limit, &format!("{lag_seen_mib} MiB from the log")).await;
    assert_eq!(state_name(&cluster), state, "the log was not kept for the follower");

    // With enough data, the log exceeds its limit here. Otherwise it is purged when the follower is down.
    proxy.throttle_requests(SLOW);
    fill(&cluster, lag_mib..total_mib).await;
    cluster.kill(FOLLOWER);
    let log = cluster.data_dir(0).join("log");
    let is_purged = || std::fs::read_dir(&log).expect("a log").count() <= PURGED_LOG_FILES;
    eventually(limit, "a purge of the log", || async { is_purged().then_some(()) }).await;
    proxy.throttle_requests(FASTER);
    cluster.spawn(FOLLOWER);
    catch_up_under_load(&cluster, limit, &format!("{total_mib} MiB from the state")).await;
    assert_ne!(state_name(&cluster), state, "the follower received no snapshot");

    let last = revision(&cluster, FOLLOWER).await;
    let hash = async |member| {
        let mut client = cluster.client(member).await;
        within(limit, "a hash", client.hash_kv(last)).await.expect("a hash").hash()
    };
    let (leader, follower) = tokio::join!(hash(0), hash(FOLLOWER));
    assert_eq!(leader, follower);
}
