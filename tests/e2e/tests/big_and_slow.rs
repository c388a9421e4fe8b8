//! Large volumes and slow clients: memory stays bounded, other clients are served, and nothing is
//! lost.
//!
//! Each test prints what it measured. Sizes are set by environment variables, for longer runs:
//! `SLOW_MIB`, `WATCHERS`, `RANGE_KEYS`, `LEASES`, `DISCONNECTS`, `KEEP_ALIVES`, `BURST`.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_e2e::Cluster;
use holdfast_e2e::check::{Code, SOON, eventually, min_median_max, report, within};
use holdfast_e2e::memory::{Growth, MIB, MemoryMonitor};
use holdfast_e2e::raw::{self, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RawConnection};
use holdfast_e2e::traffic::{LatencyProbe, SMALL_CALL_TIMEOUT, call_concurrently};
use holdfast_e2e::variables::size;
use holdfast_e2e::wire::compare::TargetUnion;
use holdfast_e2e::wire::response_op::Response;
use holdfast_e2e::wire::{
    self, Compare, EventType, KeyValue, Op, RangeRequest, RequestOp, RequestUnion, TxnRequest,
    WatchCall, WatchCancelRequest, WatchCreateRequest, WireClient,
};
use prost::Message;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::Status;

/// The timeout for a large response or many small ones.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// The memory that one stream may cost a member: 1 MiB each for its queue and the response being
/// built, the connection's buffer, and as much again for fragmentation.
const STREAM_BYTES: u64 = 64 * MIB;

fn watch_of(key: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_owned().into(),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

fn watch_under(prefix: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        range_end: wire::prefix_end(prefix.as_bytes()),
        ..watch_of(prefix, start_revision)
    }
}

fn under(prefix: &'static str) -> RangeRequest {
    let range_end = wire::prefix_end(prefix.as_bytes());
    RangeRequest { key: prefix.into(), range_end, ..RangeRequest::default() }
}

/// Creates a watch on its own connection, which has a small flow-control window.
async fn open_watch(cluster: &Cluster, create: WatchCreateRequest) -> WatchCall {
    let wire = WireClient::with_window(&cluster.endpoint(0), 64 << 10);
    let mut call = wire.watch(vec![wire::create(create)]).await.expect("a stream");
    assert!(answer(&mut call).await.created);
    call
}

async fn answer(call: &mut WatchCall) -> wire::WatchResponse {
    within(SOON, "an answer of the watch", call.next()).await.expect("the stream stays open")
}

/// Reads events until revision `last` or a cancellation, and returns their revisions, which must
/// increase. After a cancellation it also returns the revision to resume from.
async fn read_until(call: &mut WatchCall, last: i64) -> (Vec<i64>, Option<i64>) {
    let mut seen: Vec<i64> = Vec::new();
    while seen.last().is_none_or(|r| *r < last) {
        let answer = answer(call).await;
        if answer.canceled {
            assert!(answer.compact_revision > 0, "{answer:?}");
            return (seen, Some(answer.compact_revision));
        }
        for event in &answer.events {
            assert!(seen.last().is_none_or(|r| *r < event.revision()), "backward: {answer:?}");
            seen.push(event.revision());
        }
    }
    (seen, None)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_that_never_reads_costs_little_and_loses_nothing() {
    const VALUE_BYTES: usize = 256 << 10;
    const KEYS: usize = 8;
    /// The number of puts between compactions, which closely follow the watcher that reads.
    const COMPACT_EVERY: usize = 16;
    let began = Instant::now();
    let puts = size("SLOW_MIB", 200) * (1 << 20) / VALUE_BYTES;
    let cluster = Cluster::start(1).await;
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    let seen = AtomicI64::new(0);
    // Overwrites a few keys, and gives the revisions; compacts only behind `seen`.
    let overwrite = async |puts: usize, compact: bool| {
        let mut revisions = Vec::new();
        let mut compacted = 0;
        for n in 0..puts {
            let value = Bytes::from(vec![u8::try_from(n % 251).expect("small"); VALUE_BYTES]);
            let key = format!("big/{}", n % KEYS);
            revisions.push(wire.put(key, value).await.expect("a put"));
            let behind = seen.load(Ordering::Relaxed);
            if compact && n % COMPACT_EVERY == 0 && behind > compacted {
                wire.compact(behind).await.expect("a compaction");
                compacted = behind;
            }
        }
        revisions
    };
    let follow = async |mut call: WatchCall, puts: usize| {
        let mut revisions = Vec::new();
        while revisions.len() < puts {
            let answer = answer(&mut call).await;
            assert!(!answer.canceled, "cancelled: {answer:?}");
            revisions.extend(answer.events.iter().map(wire::Event::revision));
            seen.store(*revisions.last().expect("events"), Ordering::Relaxed);
        }
        revisions
    };
    // Fills the log's and the engine's caches, which belong to the baseline.
    let warm = open_watch(&cluster, watch_under("big/", 0)).await;
    let (written, followed) = tokio::join!(overwrite(puts, true), follow(warm, puts));
    assert!(written == followed);

    let resident = MemoryMonitor::watch(cluster.pid(0));
    let probe = LatencyProbe::start(&cluster, 0).await;
    let mut slow = open_watch(&cluster, watch_under("big/", 0)).await;
    // A while without compaction: the slow watcher gets all of it when it wakes up.
    let written = overwrite(64, false).await;
    let last = *written.last().expect("some");
    let (got, cancelled) =
        within(LONG_TIMEOUT, "the slow watcher catches up", read_until(&mut slow, last)).await;
    assert!(got == written && cancelled.is_none(), "{got:?} of {written:?}, {cancelled:?}");

    let reading = open_watch(&cluster, watch_under("big/", 0)).await;
    let (written, followed) = tokio::join!(overwrite(puts, true), follow(reading, puts));
    assert!(written == followed, "the reading watcher missed something");
    let growth = resident.within(STREAM_BYTES + 64 * VALUE_BYTES as u64, "a slow watcher");
    let last = *written.last().expect("some");
    let (mut got, cancelled) =
        within(LONG_TIMEOUT, "the slow watcher wakes", read_until(&mut slow, last)).await;
    let before = got.len();
    let from = cancelled.expect("a compaction has overtaken the slow watcher");
    assert!(got.last().is_none_or(|r| *r < from), "it had {got:?} before {from}");
    let mut rest = open_watch(&cluster, watch_under("big/", from)).await;
    let (rest, again) = within(LONG_TIMEOUT, "it resumes", read_until(&mut rest, last)).await;
    assert!(again.is_none(), "cancelled at its compact revision");
    // What compaction took is missing, and nothing else.
    got.extend(written.iter().filter(|r| **r < from).skip(before));
    got.extend(rest);
    assert!(got == written, "a gap: {got:?} of {written:?}");
    probe.finish("beside a slow watcher").await;
    report(&format!(
        "{puts} events of {VALUE_BYTES} B unread: {growth}; got {before}, then {cancelled:?}; {:?}",
        began.elapsed()
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_watchers_of_one_key_see_each_event_once_and_in_order() {
    const PUTS: usize = 100;
    const CONNECTIONS: usize = 4;
    let began = Instant::now();
    let per_connection = size("WATCHERS", 1000) / CONNECTIONS;
    let cluster = Cluster::start(1).await;
    let mut readers = JoinSet::new();
    for connection in 0..CONNECTIONS {
        let wire = WireClient::connect(&cluster.endpoint(0)).await;
        // Half of them have a stream each, the others share one.
        let (streams, watches) =
            if connection % 2 == 0 { (per_connection, 1) } else { (1, per_connection) };
        for _ in 0..streams {
            let creates = vec![wire::create(watch_of("hot", 0)); watches];
            let mut call = wire.watch(creates).await.expect("a stream");
            for _ in 0..watches {
                assert!(answer(&mut call).await.created);
            }
            readers.spawn(async move {
                let mut seen: HashMap<i64, Vec<i64>> = HashMap::new();
                let mut events = 0;
                while events < PUTS * watches {
                    let answer = answer(&mut call).await;
                    assert!(!answer.canceled && !answer.events.is_empty(), "{answer:?}");
                    events += answer.events.len();
                    let own = seen.entry(answer.watch_id).or_default();
                    own.extend(answer.events.iter().map(wire::Event::revision));
                }
                assert_eq!(seen.len(), watches, "each watch got something");
                seen.into_values().collect::<Vec<_>>()
            });
        }
    }
    let created = began.elapsed();
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    let mut written = Vec::new();
    let mut times = Vec::new();
    for n in 0..PUTS {
        let put = Instant::now();
        written.push(wire.put("hot", n.to_string()).await.expect("a put"));
        times.push(put.elapsed());
    }
    let seen = within(LONG_TIMEOUT, "all watchers see all", readers.join_all()).await;
    let seen: Vec<Vec<i64>> = seen.into_iter().flatten().collect();
    assert_eq!(seen.len(), per_connection * CONNECTIONS);
    assert!(seen.iter().all(|revisions| *revisions == written), "not once each, in order");
    report(&format!(
        "{} watchers made in {created:?}, {PUTS} puts {}; all in {:?}",
        seen.len(),
        min_median_max(&times),
        began.elapsed()
    ));
}

/// The two keys of a stamp: they are at opposite ends of the range and always written together.
fn mirrored(pair: usize, keys: usize) -> [Bytes; 2] {
    [range_key(pair), range_key(keys - 1 - pair)]
}

const RANGE_VALUE: &[u8] = &[b'v'; 64];

fn range_key(n: usize) -> Bytes {
    format!("r/{n:08}").into()
}

/// Writers that put the same stamp to both ends of the range, and record its revision.
struct Stamps {
    stop: Arc<AtomicBool>,
    made: Arc<AtomicUsize>,
    writers: JoinSet<Vec<(i64, Bytes)>>,
}

impl Stamps {
    const PAIRS: usize = 4;

    async fn start(cluster: &Cluster, keys: usize) -> Stamps {
        let (stop, made) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let mut writers = JoinSet::new();
        for pair in 0..Self::PAIRS {
            let wire = WireClient::connect(&cluster.endpoint(0)).await;
            let (stop, made) = (stop.clone(), made.clone());
            writers.spawn(async move {
                let mut stamps = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let stamp = Bytes::from(format!("{pair}-{}", stamps.len()));
                    let [first, last] = mirrored(pair, keys);
                    let ops =
                        vec![wire::put_op(first, stamp.clone()), wire::put_op(last, stamp.clone())];
                    let txn = TxnRequest { success: ops, ..TxnRequest::default() };
                    let answer = within(SMALL_CALL_TIMEOUT, "a stamp", wire.txn(txn))
                        .await
                        .expect("a stamp");
                    stamps.push((answer.header.expect("a header").revision, stamp));
                    made.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                stamps
            });
        }
        Stamps { stop, made, writers }
    }

    /// Waits for `more` further stamps.
    async fn wait_for(&self, more: usize) {
        let wanted = self.made.load(Ordering::Relaxed) + more;
        eventually(LONG_TIMEOUT, "more stamps", || async {
            (self.made.load(Ordering::Relaxed) >= wanted).then_some(())
        })
        .await;
    }

    /// For each pair, the stamps in order with their revisions.
    async fn finish(self) -> Vec<Vec<(i64, Bytes)>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut stamps = self.writers.join_all().await;
        stamps.sort_by(|a, b| a[0].1.cmp(&b[0].1));
        stamps
    }
}

/// Asserts that `kvs` is the whole range as it was at `revision`.
fn check_range(kvs: &[KeyValue], revision: i64, keys: usize, stamps: &[Vec<(i64, Bytes)>]) {
    assert_eq!(kvs.len(), keys);
    for (n, kv) in kvs.iter().enumerate() {
        assert_eq!(kv.key, range_key(n), "out of order");
        assert!(kv.mod_revision <= revision, "{kv:?} is not of {revision}");
    }
    for (pair, stamps) in stamps.iter().enumerate() {
        let (at, stamp) =
            stamps.iter().rfind(|(r, _)| *r <= revision).expect("one was made before");
        for at_end in [pair, keys - 1 - pair] {
            let (kv, expected) = (&kvs[at_end], (*at, stamp));
            assert_eq!((kv.mod_revision, &kv.value), expected, "not as at {revision}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_over_very_many_keys_is_consistent_and_blocks_no_client() {
    const OPS: usize = 125;
    let keys = size("RANGE_KEYS", 300_000) / OPS * OPS;
    let began = Instant::now();
    let cluster = Cluster::start(1).await;
    call_concurrently(&cluster, 0, 0..keys / OPS, |wire, n| async move {
        let ops =
            (n * OPS..(n + 1) * OPS).map(|k| wire::put_op(range_key(k), RANGE_VALUE)).collect();
        wire.txn(TxnRequest { success: ops, ..TxnRequest::default() }).await.map(|_| ())
    })
    .await;
    report(&format!("{keys} keys written in {:?}", began.elapsed()));
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    let stamps = Stamps::start(&cluster, keys).await;
    stamps.wait_for(8 * Stamps::PAIRS).await;

    // The stream comes first, because the memory of a large response is not released at once.
    let probe = LatencyProbe::start(&cluster, 0).await;
    let resident = MemoryMonitor::watch(cluster.pid(0));
    let sent_at = Instant::now();
    let (revision, streamed) =
        stream_all(&wire, under("r/"), &stamps).await.expect("a streamed range");
    let growth = resident.within(STREAM_BYTES, "a streamed range");
    report(&format!("streamed in {:?}: {growth}", sent_at.elapsed()));
    probe.finish("beside a streamed range").await;

    let probe = LatencyProbe::start(&cluster, 0).await;
    let resident = MemoryMonitor::watch(cluster.pid(0));
    let sent_at = Instant::now();
    let whole =
        within(LONG_TIMEOUT, "a large range", wire.range(under("r/"))).await.expect("a range");
    let (took, bytes) = (sent_at.elapsed(), whole.encoded_len() as u64);
    probe.finish("beside a large range").await;
    let growth = resident.growth();
    report(&format!("one answer of {} MiB in {took:?}: {growth}", bytes / MIB));

    let stamps = stamps.finish().await;
    assert_eq!(whole.count, i64::try_from(keys).expect("the number fits"));
    assert!(!whole.more);
    check_range(&whole.kvs, whole.header.expect("a header").revision, keys, &stamps);
    check_range(&streamed, revision, keys, &stamps);
    report(&format!("all in {:?}", began.elapsed()));
}

/// Reads a streamed range, pausing in the middle until the writers have made progress.
async fn stream_all(
    wire: &WireClient,
    range: RangeRequest,
    stamps: &Stamps,
) -> Result<(i64, Vec<KeyValue>), Status> {
    let mut stream = within(SOON, "a streamed range", wire.range_stream(range)).await?;
    let (mut revisions, mut kvs, mut answers) = (Vec::new(), Vec::new(), 0);
    let mut count = 0;
    while let Some(answer) = within(SOON, "the next piece", stream.message()).await? {
        let piece = answer.range_response.expect("a piece has a content");
        revisions.extend(piece.header.map(|h| h.revision).filter(|r| *r > 0));
        kvs.extend(piece.kvs);
        count = count.max(piece.count);
        answers += 1;
        if answers == 2 {
            stamps.wait_for(100).await;
        }
    }
    assert!(answers > 2, "the range was not split");
    assert_eq!(usize::try_from(count), Ok(kvs.len()), "the count belongs to another revision");
    revisions.dedup();
    assert_eq!(revisions.len(), 1, "several revisions: {revisions:?}");
    Ok((revisions[0], kvs))
}

fn is_absent(key: Vec<u8>) -> Compare {
    Compare { key: key.into(), target_union: Some(TargetUnion::Version(0)), ..Compare::default() }
}

fn compares(count: usize) -> Vec<Compare> {
    (0..count).map(|n| is_absent(format!("no/{n}").into())).collect()
}

fn puts(prefix: &str, count: usize) -> Vec<RequestOp> {
    (0..count).map(|n| wire::put_op(format!("{prefix}/{n:03}"), "v")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_at_each_limit_is_accepted_and_one_above_is_refused() {
    const MAX_OPS: usize = 128;
    const TOO_MANY: &str = "etcdserver: too many operations in txn request";
    let began = Instant::now();
    let cluster = Cluster::start(1).await;
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    let txn = |compare, success, failure| TxnRequest {
        compare: compares(compare),
        success: puts("s", success),
        failure: puts("f", failure),
    };
    let taken = wire.txn(txn(MAX_OPS, MAX_OPS, MAX_OPS)).await.expect("at the limit");
    assert!(taken.succeeded && taken.responses.len() == MAX_OPS);
    let revision = taken.header.expect("a header").revision;
    for (compare, success, failure) in [
        (MAX_OPS + 1, 1, 1),
        (1, MAX_OPS + 1, 1),
        (1, 1, MAX_OPS + 1),
        (MAX_OPS + 1, MAX_OPS + 1, MAX_OPS + 1),
    ] {
        let status = wire.txn(txn(compare, success, failure)).await.expect_err("above it");
        assert_eq!((status.code(), status.message()), (Code::InvalidArgument, TOO_MANY));
    }

    // A nested transaction's limit is what the longest enclosing list leaves, however many siblings
    // it has.
    let outer = MAX_OPS / 2;
    let inner = MAX_OPS - outer;
    let full = |n: usize, ops| {
        let txn = TxnRequest { success: puts(&format!("n/{n:03}"), ops), ..TxnRequest::default() };
        RequestOp { request: Some(Op::RequestTxn(txn)) }
    };
    let many = |outer, inner| TxnRequest {
        compare: compares(1),
        success: (0..outer).map(|n| full(n, inner)).collect(),
        failure: (0..outer).map(|n| full(n, inner)).collect(),
    };
    let taken = within(LONG_TIMEOUT, "very many puts", wire.txn(many(outer, inner))).await;
    let taken = taken.expect("at the limit");
    assert_eq!(taken.header.expect("a header").revision, revision + 1);
    let each = taken.responses.iter().map(|op| match &op.response {
        Some(Response::ResponseTxn(nested)) => nested.responses.len(),
        other => panic!("not nested: {other:?}"),
    });
    assert!(taken.responses.len() == outer && each.into_iter().all(|n| n == inner));
    let count = wire.range(RangeRequest { count_only: true, ..under("n/") }).await;
    assert_eq!(
        count.expect("a range").count,
        i64::try_from(outer * inner).expect("the number fits")
    );
    for (outer, inner) in [(outer, inner + 1), (1, MAX_OPS)] {
        let status = wire.txn(many(outer, inner)).await.expect_err("a nested one above it");
        assert_eq!((status.code(), status.message()), (Code::InvalidArgument, TOO_MANY));
    }
    assert_eq!(wire.revision().await.expect("a range"), revision + 1);

    request_sizes(&wire).await;
    report(&format!("all in {:?}", began.elapsed()));
}

/// Requests of exactly 1.5 MiB and one byte more, and messages of exactly 2 MiB and one byte more.
async fn request_sizes(wire: &WireClient) {
    const REQUEST_BYTES: usize = 1_572_864;
    const MESSAGE_BYTES: usize = REQUEST_BYTES + (512 << 10);
    const TOO_LARGE: &str = "etcdserver: request is too large";
    let sized = |bytes: usize| {
        let put = wire::put_op("sized", vec![b'v'; bytes - 100]);
        // Pads the request with an absent key, whose length prefix always takes one byte.
        let of = |len| TxnRequest {
            compare: vec![is_absent(vec![b'k'; len])],
            success: vec![put.clone()],
            failure: Vec::new(),
        };
        let txn = of(1 + bytes - of(1).encoded_len());
        assert_eq!(txn.encoded_len(), bytes);
        txn
    };
    let revision = wire.revision().await.expect("a range");
    wire.txn(sized(REQUEST_BYTES)).await.expect("exactly as large as it may be");
    for bytes in [REQUEST_BYTES + 1, MESSAGE_BYTES] {
        let status = wire.txn(sized(bytes)).await.expect_err("a byte too large");
        assert_eq!((status.code(), status.message()), (Code::InvalidArgument, TOO_LARGE));
    }
    for bytes in [MESSAGE_BYTES + 1, 4 * MESSAGE_BYTES] {
        let status = wire.txn(sized(bytes)).await.expect_err("not even received");
        let text = format!("grpc: received message larger than max ({bytes} vs. {MESSAGE_BYTES})");
        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, text.as_str()));
    }
    assert_eq!(wire.revision().await.expect("a range"), revision + 1);
}

/// Renews all leases, and waits for the responses.
async fn keep_alive(wire: &WireClient, ids: &[i64], ttl: i64) {
    let requests = tokio_stream::iter(ids.to_vec()).map(|id| LeaseKeepAliveRequest { id });
    let stream = raw::streaming::<_, LeaseKeepAliveResponse>(wire.channel(), KEEP_ALIVE, requests);
    let mut answers = stream.await.expect("a stream");
    for id in ids {
        let answer = within(SOON, "a keep-alive", answers.message()).await;
        let answer = answer.expect("no error").expect("the stream stays open");
        assert_eq!((answer.id, answer.ttl), (*id, ttl), "setting up took longer than the TTL");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_leases_that_end_together_end_once_and_in_time() {
    const TTL: i64 = 8;
    const FIRST: i64 = 1_000_000;
    const BATCH: usize = 2_000;
    /// With default flags.
    const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
    /// For the tick of the lessor, and for ending so many leases.
    const ALLOWANCE: Duration = Duration::from_secs(4);
    let leases = size("LEASES", 10_000);
    let began = Instant::now();
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let member = cluster.others(leader)[0];
    let wire = WireClient::connect(&cluster.endpoint(member)).await;
    let ids: Vec<i64> = (FIRST..).take(leases).collect();
    // The first leases must not expire before the last one is granted.
    for batch in (0..leases).step_by(BATCH) {
        let batch = batch..leases.min(batch + BATCH);
        call_concurrently(&cluster, member, batch.clone(), |wire, n| async move {
            let id = FIRST + i64::try_from(n).expect("the number fits");
            assert_eq!(wire.lease_grant(TTL, id).await?.ttl, TTL);
            wire.put_leased(format!("lease/{id}"), "v", id).await.map(|_| ())
        })
        .await;
        keep_alive(&wire, &ids[..batch.end], TTL).await;
    }
    let made = began.elapsed();
    let now = wire.revision().await.expect("a range");
    let mut call = open_watch(&cluster, watch_under("lease/", now + 1)).await;
    let probe = LatencyProbe::start(&cluster, member).await;

    // A TTL restarts when the keep-alive is processed, which is after this moment.
    let sent = Instant::now();
    keep_alive(&wire, &ids, TTL).await;
    let acknowledged = sent.elapsed();

    let ttl = Duration::from_secs(TTL as u64);
    let bound = acknowledged + ttl + ELECTION_TIMEOUT + ALLOWANCE;
    let mut ended: HashMap<Bytes, Duration> = HashMap::new();
    let reading = async {
        while ended.len() < leases {
            let answer = call.next().await.expect("the stream stays open");
            let at = sent.elapsed();
            for event in &answer.events {
                assert_eq!(event.r#type(), EventType::Delete, "{event:?}");
                let earlier = ended.insert(event.pair().key.clone(), at);
                assert!(earlier.is_none(), "deleted twice: {event:?}");
            }
        }
    };
    within(bound + SOON, "all leases end", reading).await;
    let times: Vec<Duration> = ended.values().copied().collect();
    let (first, last) = (times.iter().min().expect("some"), times.iter().max().expect("some"));
    assert!(*first >= ttl, "the first ended {first:?} after the keep-alives were sent");
    assert!(*last <= bound, "the last ended {last:?} after the keep-alives, not in {bound:?}");
    probe.finish("while leases end").await;
    assert_eq!(wire.leases().await.expect("an answer"), [0; 0]);
    let left = RangeRequest { count_only: true, ..under("lease/") };
    assert_eq!(wire.range(left).await.expect("a range").count, 0);
    report(&format!(
        "{leases} leases made in {made:?}, kept alive in {acknowledged:?}, gone between {first:?} \
         and {last:?} after; all in {:?}",
        began.elapsed()
    ));
}

/// The median latency of puts to a key that had very many watchers.
async fn put_time(wire: &WireClient) -> Duration {
    let mut times = Vec::new();
    for _ in 0..51 {
        let began = Instant::now();
        wire.put("hot", "v").await.expect("a put");
        times.push(began.elapsed());
    }
    times.sort_unstable();
    times[25]
}

/// Runs `round` three times. Memory and put latency must return to their levels after the first.
async fn assert_no_leak<F>(cluster: &Cluster, what: &str, mut round: impl FnMut() -> F)
where
    F: Future<Output = ()>,
{
    /// Allowance for memory that the allocator has not released.
    const SLACK: u64 = 24 * MIB;
    /// Allowance for the latency of a put. Ten thousand leaked watchers would exceed it.
    const PUT: Duration = Duration::from_millis(4);
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    round().await;
    let before = put_time(&wire).await;
    let resident = MemoryMonitor::watch(cluster.pid(0));
    let began = Instant::now();
    for _ in 0..2 {
        round().await;
    }
    let took = began.elapsed() / 2;
    // The member detects a closed connection shortly after we close it.
    let settled = async || {
        let (after, growth) = (put_time(&wire).await, resident.growth());
        let memory = growth.now_bytes <= growth.before_bytes + SLACK;
        (memory && after <= before * 3 + PUT).then_some((after, growth))
    };
    let found: (Duration, Growth) =
        eventually(SOON, &format!("{what} leave nothing behind"), settled).await;
    report(&format!("{what} in {took:?} a time: {}; put {before:?}, then {:?}", found.1, found.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_streams_and_cancelled_watches_leak_nothing() {
    const WATCHES: i64 = 10_000;
    const HALF_OPEN: usize = 1_000;
    const WATCHES_PER_CLIENT: usize = 20;
    // In three rounds.
    let disconnects = size("DISCONNECTS", 1_000) / 3;
    let cluster = Cluster::start(1).await;
    let probe = LatencyProbe::start(&cluster, 0).await;
    let port = cluster.client_port(0);
    assert_no_leak(&cluster, "1,000 half-open streams", || async {
        let mut connection = RawConnection::open(port).await;
        let mut open = Vec::new();
        for n in 0..HALF_OPEN {
            let path = ["/etcdserverpb.Watch/Watch", "/etcdserverpb.KV/Put"][n % 2];
            open.push(connection.half_open(path).await.expect("one more"));
        }
        // A complete call is still served.
        let call = connection.call("/etcdserverpb.KV/Range", raw::grpc_frame(&[0x0a, 1, b'k']));
        assert_eq!(within(SOON, "a call", call).await.expect("an answer").code, 0);
    })
    .await;

    assert_no_leak(&cluster, "10,000 watches made and cancelled", || async {
        let wire = WireClient::connect(&cluster.endpoint(0)).await;
        let mut call = wire.watch(vec![wire::create(watch_of("hot", 0))]).await.expect("a stream");
        for _ in 1..WATCHES {
            call.send(RequestUnion::CreateRequest(watch_of("hot", 0)));
        }
        for id in 0..WATCHES {
            let created = answer(&mut call).await;
            assert!(created.created && created.watch_id == id, "{created:?}");
        }
        let revision = wire.put("hot", "v").await.expect("a put");
        for _ in 0..WATCHES {
            let response = answer(&mut call).await;
            assert_eq!((response.events.len(), response.revision()), (1, revision));
        }
        for watch_id in 0..WATCHES {
            call.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
        }
        let mut cancelled = 0;
        while cancelled < WATCHES {
            cancelled += i64::from(answer(&mut call).await.canceled);
        }
        // The id may be used again, and only the new watch receives the put.
        call.send(RequestUnion::CreateRequest(watch_of("hot", 0)));
        assert!(answer(&mut call).await.created);
        let revision = wire.put("hot", "v").await.expect("a put");
        let response = answer(&mut call).await;
        assert_eq!((response.events.len(), response.events[0].revision()), (1, revision));
    })
    .await;

    assert_no_leak(&cluster, &format!("{disconnects} clients that watch and go"), || async {
        let next = AtomicUsize::new(0);
        let client = async || {
            while next.fetch_add(1, Ordering::Relaxed) < disconnects {
                let wire = WireClient::connect(&cluster.endpoint(0)).await;
                let creates = vec![wire::create(watch_of("hot", 1)); WATCHES_PER_CLIENT];
                let mut call = wire.watch(creates).await.expect("a stream");
                assert!(answer(&mut call).await.created);
            }
        };
        tokio::join!(client(), client(), client(), client());
    })
    .await;
    probe.finish("while streams come and go").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_keep_alives_with_unread_answers_meets_backpressure() {
    /// Long on the wire, so that fewer fill the windows.
    const LEASE: i64 = i64::MAX;
    const TTL: i64 = 600;
    /// The flood counts as blocked when no request is accepted for this long.
    const BLOCKED_AFTER: Duration = Duration::from_millis(500);
    let total = size("KEEP_ALIVES", 150_000);
    let began = Instant::now();
    let cluster = Cluster::start(1).await;
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    wire.lease_grant(TTL, LEASE).await.expect("a lease");
    // So little that the client's own guard against many small unread frames stays quiet.
    let flood = WireClient::with_window(&cluster.endpoint(0), 1 << 10);
    let probe = LatencyProbe::start(&cluster, 0).await;
    let resident = MemoryMonitor::watch(cluster.pid(0));
    let taken = Arc::new(AtomicUsize::new(0));
    let counted = taken.clone();
    let requests = tokio_stream::iter(0..total).map(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        LeaseKeepAliveRequest { id: LEASE }
    });
    let mut answers =
        raw::streaming::<_, LeaseKeepAliveResponse>(flood.channel(), KEEP_ALIVE, requests)
            .await
            .expect("a stream");
    let mut before = (0, Instant::now());
    let held = eventually(LONG_TIMEOUT, "the flood is held back", || {
        let now = taken.load(Ordering::Relaxed);
        if now != before.0 {
            before = (now, Instant::now());
        }
        let still = before.1.elapsed() >= BLOCKED_AFTER && now > 0;
        async move { still.then_some(now) }
    })
    .await;
    assert!(held < total, "all {total} were taken, with no answer read");
    let growth = resident.within(STREAM_BYTES, "a flood of keep-alives");
    for n in 0..total {
        let answer = within(SOON, "an answer", answers.message()).await.expect("no error");
        let answer = answer.unwrap_or_else(|| panic!("the stream ended after {n} answers"));
        assert_eq!((answer.id, answer.ttl), (LEASE, TTL));
    }
    assert!(within(SOON, "the end", answers.message()).await.expect("no error").is_none());
    probe.finish("beside a flood of keep-alives").await;
    report(&format!("{held} keep-alives taken unread: {growth}; all in {:?}", began.elapsed()));
}

/// Go's clients send each message in an HTTP/2 frame of its own, and one that holds many leases sends
/// all its keep-alives at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_keep_alives_in_frames_of_their_own_is_answered() {
    const LEASE: i64 = i64::MAX;
    let burst = size("BURST", 50_000);
    let cluster = Cluster::start(1).await;
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    wire.lease_grant(600, LEASE).await.expect("a lease");
    let began = Instant::now();
    let mut connection = RawConnection::open(cluster.client_port(0)).await;
    let message = LeaseKeepAliveRequest { id: LEASE }.encode_to_vec();
    let answers =
        within(LONG_TIMEOUT, "the answers", connection.burst(KEEP_ALIVE, &message, burst)).await;
    assert_eq!(answers.expect("the connection stays"), burst);
    report(&format!("{burst} keep-alives in a burst: {:?}", began.elapsed()));
}
