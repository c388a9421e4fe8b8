//! Concurrent writers and watchers that record their calls for [`holdfast_rules::watches`].
//!
//! Writers put, delete keys and ranges, run transactions and let leases end. Watchers read at random speeds,
//! disconnect at random and resume on any member. Compaction follows the slowest of them, and overtakes one watcher
//! that sleeps. The caller injects the faults.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_rules::agreement::check_history;
use holdfast_rules::watches::{Record, Step, Summary, WatchSpec, Witness};
use holdfast_rules::{Call, History, Request, Response};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::{JoinHandle, JoinSet};
use tonic::Status;

use crate::addresses::{Address, Addresses};
use crate::check::{AFTER_ELECTION, SOON, eventually, within};
use crate::data;
use crate::history::{self, text};
use crate::timestamp;
use crate::wire::{
    self, DeleteRangeRequest, Op, RequestOp, RequestUnion, TxnRequest, WatchCall,
    WatchProgressRequest, WatchRequest, WireClient,
};

const WRITERS_PER_MEMBER: usize = 2;

/// The number of watch streams that move between members.
pub const READERS: usize = 10;

/// The number of keys inside and outside the watched prefix.
const KEYS: usize = 12;
const UNWATCHED_KEYS: usize = 4;

/// Some values are large, so that readers that pause fall behind and must catch up.
const LARGE_EVERY: u64 = 8;
const LARGE_BYTES: usize = 32 << 10;

/// A reader's HTTP/2 flow-control window.
const WINDOW_BYTES: u32 = 64 << 10;

/// After this time, the outcome of a call is recorded as unknown.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between calls, which keeps two cores busy without delaying elections.
const WRITER_PAUSE_MS: std::ops::Range<u64> = 1..8;

/// How often a reader asks for progress.
const PROGRESS_EVERY: Duration = Duration::from_millis(150);

const COMPACT_EVERY: Duration = Duration::from_millis(300);

/// How far compaction must have passed the sleeper before it comes back.
const OVERTAKEN_BY: i64 = 50;

/// Running writers and watches: see [`Watchers::start`].
pub struct Watchers {
    run: Arc<Run>,
    witnesses: Vec<JoinHandle<Vec<Record>>>,
    readers: JoinSet<Vec<Record>>,
    writers: JoinSet<()>,
    compactor: JoinHandle<()>,
}

/// The record of all watchers and writers.
#[derive(Debug, Default)]
pub struct Recorded {
    /// For each member, a watch of all keys from revision 1.
    pub witnesses: Vec<Record>,
    pub readers: Vec<Record>,
    /// All calls that put a value.
    pub puts: Vec<Call>,
    pub calls: Vec<WriteCall>,
    /// The final revision, and the last compaction revision.
    pub last: i64,
    pub compacted: i64,
    /// How long the slowest watch took to reach the final revision.
    pub caught_up: Duration,
}

impl Recorded {
    /// Checks that all members report one history, and that all writes and watches match it.
    ///
    /// # Errors
    ///
    /// The first violation.
    pub fn check(&self) -> Result<Summary, String> {
        let events: Vec<_> = self.witnesses.iter().map(Record::events).collect();
        let witness = Witness::new(&events[0]).map_err(|violation| violation.to_string())?;
        for (member, reported) in events.iter().enumerate().skip(1) {
            check_history(member, reported, &events[0])?;
        }
        let changes: Vec<_> = events[0].iter().map(|event| event.change.clone()).collect();
        let history = History::new(&self.puts, &changes).with_untracked(|change| change.deleted);
        if let Some(violation) = holdfast_rules::check_keys(&history).1.first() {
            return Err(violation.to_string());
        }
        let mut total = Summary::default();
        for record in self.witnesses.iter().chain(&self.readers) {
            let summary = record.check(&witness, self.last);
            total += summary.map_err(|found| format!("{:?}: {found}", record.spec))?;
        }
        Ok(total)
    }
}

impl Watchers {
    /// Starts two writers and a witness per member, the readers, the sleeper and the compactor.
    pub fn start(cluster: &Addresses, seed: u64) -> Watchers {
        let run = Run::new(cluster, seed);
        let members = cluster.size();
        let witness = |member| tokio::spawn(Reader::witness(&run, member).read());
        let witnesses = (0..members).map(witness).collect();
        let mut readers = JoinSet::new();
        let mut random = run.random(700);
        for index in 0..READERS {
            let watches = random.random_range(1..4);
            let specs = (0..watches).map(|_| spec(&mut random)).collect();
            let client = 100 + index as u64;
            readers.spawn(Reader::new(&run, client, Some(members + index), specs).read());
        }
        let specs = vec![WatchSpec::everything(), spec(&mut random)];
        readers.spawn(Reader::new(&run, 99, None, specs).sleep_and_read());
        let compactor = tokio::spawn(run.clone().compact());
        let mut writers = JoinSet::new();
        for client in 0..members * WRITERS_PER_MEMBER {
            writers.spawn(run.clone().write(client % members, client as u64));
        }
        Watchers { run, witnesses, readers, writers, compactor }
    }

    /// The highest acknowledged revision.
    pub fn newest(&self) -> i64 {
        self.run.newest.load(Ordering::Relaxed)
    }

    /// How many iterations of the writers have been acknowledged so far.
    pub fn acknowledged(&self) -> usize {
        self.run.writes.lock().expect("not poisoned").calls.iter().filter(|it| it.done).count()
    }

    /// Waits until the history is longer by `more` revisions, for as long as it grows.
    pub async fn wait_for_revisions(&self, more: i64) {
        let wanted = self.newest() + more;
        while let before = self.newest()
            && before < wanted
        {
            eventually(Duration::from_secs(60), "another revision", || async {
                (self.newest() > before).then_some(())
            })
            .await;
        }
    }

    /// Stops the writers, waits until every watch has reached the final revision, and returns the record.
    ///
    /// # Panics
    ///
    /// If a watch received a malformed response. A watch that does not finish within 20 s is left to the check.
    pub async fn stop(mut self) -> Recorded {
        let run = self.run;
        run.stop_writing.store(true, Ordering::Relaxed);
        self.writers.join_all().await;
        // Writes with unknown outcomes and expiring leases may still add revisions.
        let (last, settled) = settle(&run).await;
        run.last.store(last, Ordering::Relaxed);
        let mut readers = Vec::new();
        while !self.readers.is_empty() {
            match tokio::time::timeout_at(
                (settled + AFTER_ELECTION).into(),
                self.readers.join_next(),
            )
            .await
            {
                Ok(read) => readers.extend(read.expect("not empty").expect("no panic")),
                Err(_) => {
                    run.give_up.store(true, Ordering::Relaxed);
                    let rest = std::mem::take(&mut self.readers).join_all();
                    let rest = within(SOON, "the unfinished watches stop", rest).await;
                    readers.extend(rest.into_iter().flatten());
                }
            }
        }
        let caught_up = settled.elapsed();
        self.compactor.await.expect("no panic");
        let mut witnesses = Vec::new();
        for witness in self.witnesses {
            let records = within(SOON, "every witness sees the end", witness).await;
            witnesses.push(records.expect("no panic").remove(0));
        }
        let writes = std::mem::take(&mut *run.writes.lock().expect("not poisoned"));
        Recorded {
            witnesses,
            readers,
            puts: writes.puts,
            calls: writes.calls,
            last,
            compacted: run.compacted.load(Ordering::SeqCst),
            caught_up,
        }
    }
}

/// What all clients share.
pub struct Run {
    seed: u64,
    endpoints: Vec<Address>,
    /// Makes every written value unique.
    next_value: AtomicU64,
    writes: Mutex<Writes>,
    stop_writing: AtomicBool,
    /// Stops readers that have not reached the end; the check reports what they missed.
    give_up: AtomicBool,
    /// The highest acknowledged revision.
    newest: AtomicI64,
    /// The highest requested compaction revision.
    compacting: AtomicI64,
    /// The highest revision that was compacted.
    compacted: AtomicI64,
    /// The last revision of the run, 0 until it is known.
    last: AtomicI64,
    /// The revision that each reader has reached. Compaction stays behind all of them.
    seen: Vec<AtomicI64>,
}

#[derive(Default)]
struct Writes {
    puts: Vec<Call>,
    calls: Vec<WriteCall>,
}

/// One step of a writer, which may take several calls, and whether all were acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct WriteCall {
    pub member: usize,
    pub began: Duration,
    pub ended: Duration,
    pub done: bool,
}

impl Run {
    fn new(cluster: &Addresses, seed: u64) -> Arc<Run> {
        let behind = cluster.size() + READERS;
        Arc::new(Run {
            seed,
            endpoints: cluster.all().to_vec(),
            next_value: AtomicU64::new(0),
            writes: Mutex::default(),
            stop_writing: AtomicBool::new(false),
            give_up: AtomicBool::new(false),
            newest: AtomicI64::new(1),
            compacting: AtomicI64::new(0),
            compacted: AtomicI64::new(0),
            last: AtomicI64::new(0),
            seen: (0..behind).map(|_| AtomicI64::new(0)).collect(),
        })
    }

    fn random(&self, client: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed.wrapping_add(client.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
    }

    fn new_value(&self) -> Bytes {
        value(self.next_value.fetch_add(1, Ordering::Relaxed))
    }

    /// Records a call that puts values and returns its revision. The outcome stays unknown if the future is dropped.
    async fn record(
        &self,
        request: Request,
        call: impl Future<Output = Result<i64, Status>>,
    ) -> Result<i64, Status> {
        let index = {
            let puts = &mut self.writes.lock().expect("not poisoned").puts;
            let (began, ended) = (timestamp::now(), Duration::MAX);
            puts.push(Call { member: None, request, response: Response::Unknown, began, ended });
            puts.len() - 1
        };
        let revision = call.await?;
        self.newest.fetch_max(revision, Ordering::Relaxed);
        let call = &mut self.writes.lock().expect("not poisoned").puts[index];
        (call.response, call.ended) = (Response::Done { revision }, timestamp::now());
        Ok(revision)
    }

    async fn put(&self, wire: &WireClient, key: Bytes, lease: i64) -> Result<i64, Status> {
        let value = self.new_value();
        let request = Request::Put { key: text(&key), value: text(&name_in(&value)), lease };
        self.record(request, wire.put_leased(key, value, lease)).await
    }

    async fn write(self: Arc<Run>, member: usize, client: u64) {
        let mut random = self.random(client);
        let wire = WireClient::lazy(&self.endpoints[member]);
        while !self.stop_writing.load(Ordering::Relaxed) {
            // The witness shows the outcome of a call that times out.
            let began = timestamp::now();
            let done = tokio::time::timeout(TIMEOUT, self.write_once(&wire, &mut random)).await;
            let call = WriteCall {
                member,
                began,
                ended: timestamp::now(),
                done: matches!(done, Ok(Ok(()))),
            };
            self.writes.lock().expect("not poisoned").calls.push(call);
            let pause = match done {
                Ok(Ok(())) => random.random_range(WRITER_PAUSE_MS),
                _ => 20,
            };
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn write_once(&self, wire: &WireClient, random: &mut StdRng) -> Result<(), Status> {
        match random.random_range(0..100) {
            0..45 => {
                self.put(wire, any_key(random), 0).await?;
            }
            45..65 => {
                wire.delete(any_key(random), "").await?;
            }
            65..70 => {
                let from = random.random_range(0..KEYS);
                let to = (from + random.random_range(1..4)).min(KEYS);
                wire.delete(key(from), key(to)).await?;
            }
            70..92 => self.write_many(wire, random).await?,
            _ => self.write_leased(wire, random).await?,
        }
        Ok(())
    }

    /// Several puts and deletes of distinct keys in one transaction.
    async fn write_many(&self, wire: &WireClient, random: &mut StdRng) -> Result<(), Status> {
        let mut ops = Vec::new();
        let mut puts = Vec::new();
        let mut used = HashSet::new();
        for _ in 0..random.random_range(2..6) {
            let key = any_key(random);
            if !used.insert(key.clone()) {
                continue;
            }
            if random.random_bool(0.7) {
                let value = self.new_value();
                ops.push(wire::put_op(key.clone(), value.clone()));
                puts.push((text(&key), text(&name_in(&value))));
            } else {
                let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
                ops.push(RequestOp { request: Some(Op::RequestDeleteRange(delete)) });
            }
        }
        let txn = TxnRequest { success: ops, ..TxnRequest::default() };
        let call = async { Ok(wire.txn(txn).await?.header.map_or(0, |header| header.revision)) };
        self.record(Request::Txn { compares: Vec::new(), puts }, call).await?;
        Ok(())
    }

    /// Some keys on a lease, which is revoked or left to run out.
    async fn write_leased(&self, wire: &WireClient, random: &mut StdRng) -> Result<(), Status> {
        let lease = wire.lease_grant(2, 0).await?.id;
        for _ in 0..random.random_range(1..4) {
            self.put(wire, any_key(random), lease).await?;
        }
        if random.random_bool(0.5) {
            wire.lease_revoke(lease).await?;
        }
        Ok(())
    }

    /// Compacts up to what the slowest reader has seen, again and again, on any member.
    async fn compact(self: Arc<Run>) {
        let mut random = self.random(900);
        let wires: Vec<WireClient> = self.endpoints.iter().map(WireClient::lazy).collect();
        while self.last.load(Ordering::Relaxed) == 0 {
            tokio::time::sleep(COMPACT_EVERY).await;
            let behind = self.seen.iter().map(|s| s.load(Ordering::Relaxed)).min();
            let revision = behind.expect("there are readers");
            if revision <= self.compacting.load(Ordering::Relaxed) {
                continue;
            }
            self.compacting.store(revision, Ordering::SeqCst);
            let call = wires[random.random_range(0..wires.len())].compact(revision);
            if let Ok(Ok(_)) = tokio::time::timeout(TIMEOUT, call).await {
                self.compacted.store(revision, Ordering::SeqCst);
            }
        }
    }
}

fn name(number: u64) -> Bytes {
    format!("v{number}").into()
}

/// The value for this number: its name, and then data that are sometimes long.
fn value(number: u64) -> Bytes {
    // Made once, because every reader calls this for every event.
    static LARGE: LazyLock<String> = LazyLock::new(|| data::document(0, LARGE_BYTES));
    match number.is_multiple_of(LARGE_EVERY) {
        true => [&name(number)[..], b" ", LARGE.as_bytes()].concat().into(),
        false => [&name(number)[..], b" ", &data::bytes(number)].concat().into(),
    }
}

/// The name of a value, which is recorded instead of the value.
///
/// # Panics
///
/// If the value is foreign or truncated.
fn name_in(found: &Bytes) -> Bytes {
    let digits = found[1..].iter().take_while(|b| b.is_ascii_digit()).count();
    let number = std::str::from_utf8(&found[1..=digits]).expect("digits").parse().expect("ours");
    assert!(value(number) == found, "value {number} is broken: {found:?}");
    name(number)
}

fn key(n: usize) -> Bytes {
    format!("k/{n:02}").into()
}

fn any_key(random: &mut StdRng) -> Bytes {
    match random.random_range(0..KEYS + UNWATCHED_KEYS) {
        n if n < KEYS => key(n),
        n => format!("other/{}", data::name(n)).into(),
    }
}

/// A random key range and options.
fn spec(random: &mut StdRng) -> WatchSpec {
    let all = WatchSpec { key: "k/".into(), range_end: "k0".into(), ..WatchSpec::default() };
    let key = |n| text(&key(n));
    let prev_kv = random.random_bool(0.5);
    let from = random.random_range(0..KEYS - 1);
    let to = random.random_range(from + 1..KEYS);
    match random.random_range(0..7) {
        0 => WatchSpec { prev_kv, ..all },
        1 => WatchSpec { key: key(from), prev_kv, ..WatchSpec::default() },
        2 => WatchSpec { key: key(from), range_end: key(to), prev_kv, ..WatchSpec::default() },
        3 => WatchSpec { no_put: true, prev_kv, ..all },
        4 => WatchSpec { no_delete: true, prev_kv, ..all },
        5 => {
            let range_end = "\0".to_owned();
            WatchSpec { key: key(from), range_end, prev_kv, ..WatchSpec::default() }
        }
        _ => WatchSpec::everything(),
    }
}

/// One stream's worth of watches, which move from member to member together.
struct Reader {
    run: Arc<Run>,
    random: StdRng,
    /// The members it may read from.
    members: Vec<usize>,
    watches: Vec<Watch>,
    /// The highest start revision of the watches on the stream.
    ahead: i64,
    /// The index in [`Run::seen`]; `None` for the sleeper, which compaction does not wait for.
    index: Option<usize>,
    /// Whether the reader pauses and disconnects at random.
    erratic: bool,
}

struct Watch {
    record: Record,
    /// The first revision that is still to come.
    next: i64,
}

impl Reader {
    fn new(run: &Arc<Run>, client: u64, index: Option<usize>, specs: Vec<WatchSpec>) -> Reader {
        let watch = |spec| Watch { record: Record::new(spec), next: 1 };
        Reader {
            run: run.clone(),
            random: run.random(client),
            members: (0..run.endpoints.len()).collect(),
            watches: specs.into_iter().map(watch).collect(),
            ahead: 0,
            index,
            erratic: true,
        }
    }

    /// A reader of all keys on one member, which never pauses or disconnects.
    fn witness(run: &Arc<Run>, member: usize) -> Reader {
        let client = 800 + member as u64;
        let mut reader = Reader::new(run, client, Some(member), vec![WatchSpec::everything()]);
        reader.members = vec![member];
        reader.erratic = false;
        reader
    }

    fn next(&self) -> i64 {
        self.watches.iter().map(|w| w.next).min().expect("a reader has watches")
    }

    /// Whether it has seen the last revision of the run.
    fn done(&self) -> bool {
        if self.run.give_up.load(Ordering::Relaxed) {
            return true;
        }
        let last = self.run.last.load(Ordering::Relaxed);
        last > 0 && self.next() > last
    }

    /// Reads on one stream after the other until it has seen everything.
    async fn read(mut self) -> Vec<Record> {
        while !self.done() {
            let turn = self.random.random_range(0..self.members.len());
            let member = self.members[turn];
            let answers = match self.erratic {
                true => self.random.random_range(1..300),
                false => usize::MAX,
            };
            // If the member is down, try another one.
            if self.read_stream(member, answers).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        self.watches.into_iter().map(|w| w.record).collect()
    }

    /// Opens a stream on this member and reads `answers` responses, or up to the final revision.
    async fn read_stream(&mut self, member: usize, answers: usize) -> Result<(), Status> {
        let mut call = self.open(member).await?;
        let mut progress = tokio::time::interval(PROGRESS_EVERY);
        for _ in 0..answers {
            if self.erratic {
                let pause = match self.random.random_range(0..200) {
                    0 => self.random.random_range(200..1000),
                    1..20 => self.random.random_range(0..40),
                    _ => 0,
                };
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
            loop {
                tokio::select! {
                    answer = call.next() => {
                        if self.take(answer?) {
                            // One watch was cancelled, so all resume on a new stream.
                            return Ok(());
                        }
                        break;
                    }
                    _ = progress.tick() => {
                        let last = self.run.last.load(Ordering::Relaxed);
                        let ahead = last > 0 && self.ahead > last;
                        if ahead || self.run.give_up.load(Ordering::Relaxed) {
                            return Ok(());
                        }
                        call.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                    }
                }
            }
            if self.done() {
                break;
            }
        }
        Ok(())
    }

    async fn open(&mut self, member: usize) -> Result<WatchCall, Status> {
        let fragment = self.random.random_bool(0.3);
        let create = |(id, watch): (usize, &Watch)| -> WatchRequest {
            let id = i64::try_from(id).expect("the number fits") + 1;
            history::watch_request(&watch.record.spec, id, watch.next, fragment)
        };
        // Progress covers a whole stream and is withheld until all its watches have started. A watch beyond the
        // final revision would block it for the others.
        let last = self.run.last.load(Ordering::Relaxed);
        let wants = |watch: &Watch| last == 0 || watch.next <= last;
        let watches = self.watches.iter().enumerate();
        let requests = watches.filter(|(_, watch)| wants(watch)).map(create).collect();
        self.ahead = 0;
        for watch in self.watches.iter_mut().filter(|watch| wants(watch)) {
            self.ahead = self.ahead.max(watch.next);
            watch.record.steps.push(Step::Began { from: watch.next });
        }
        let endpoint = &self.run.endpoints[member];
        let call = async { WireClient::with_window(endpoint, WINDOW_BYTES).watch(requests).await };
        let call = tokio::time::timeout(TIMEOUT, call).await;
        call.unwrap_or_else(|_| Err(Status::deadline_exceeded("no stream")))
    }

    /// Records a response, and returns whether it cancels a watch.
    fn take(&mut self, mut answer: wire::WatchResponse) -> bool {
        // Compactions that are requested later cannot have affected this response.
        let compacted = self.run.compacting.load(Ordering::SeqCst);
        let revision = answer.revision();
        if answer.watch_id == -1 && !answer.created {
            assert!(!answer.canceled && answer.events.is_empty(), "{answer:?}");
            for watch in &mut self.watches {
                watch.record.steps.push(Step::Progress { revision });
                watch.next = watch.next.max(revision + 1);
            }
        } else {
            let id = usize::try_from(answer.watch_id).expect("one of ours");
            let watch = &mut self.watches[id - 1];
            if answer.created {
                assert!(!answer.canceled && answer.events.is_empty(), "{answer:?}");
            } else if answer.canceled {
                let revision = answer.compact_revision;
                assert!(revision > 0, "cancelled without a compaction revision: {answer:?}");
                assert!(
                    self.index.is_none(),
                    "cancelled although it is ahead of compaction: {answer:?}"
                );
                assert!(revision <= compacted, "compacted beyond any request: {answer:?}");
                watch.record.steps.push(Step::Compacted { revision });
                watch.next = revision;
            } else {
                let (mut events, fragment) = (std::mem::take(&mut answer.events), answer.fragment);
                for event in &mut events {
                    for pair in event.kv.iter_mut().chain(&mut event.prev_kv) {
                        if !pair.value.is_empty() {
                            pair.value = name_in(&pair.value);
                        }
                    }
                }
                let last = events.last().expect("an answer of a watch has events").revision();
                if !fragment {
                    watch.next = watch.next.max(last + 1);
                }
                let events = history::events(&events);
                watch.record.steps.push(Step::Events { events, fragment, compacted });
            }
        }
        if let Some(index) = self.index {
            self.run.seen[index].store(self.next() - 1, Ordering::Relaxed);
        }
        answer.canceled
    }

    /// Reads a little, then sleeps until compaction has overtaken it.
    async fn sleep_and_read(mut self) -> Vec<Record> {
        while !self.done() {
            let member = self.random.random_range(0..self.members.len());
            let answers = self.random.random_range(1..30);
            if self.read_stream(member, answers).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
            let wanted = self.next() + OVERTAKEN_BY;
            let (run, limit) = (self.run.clone(), Duration::from_secs(60));
            eventually(limit, "compaction passes the sleeper, or the end", || async {
                let passed = run.compacted.load(Ordering::SeqCst) >= wanted;
                (passed || run.last.load(Ordering::Relaxed) > 0).then_some(())
            })
            .await;
        }
        self.watches.into_iter().map(|w| w.record).collect()
    }
}

/// Waits until no lease is left, and returns the final revision and its time.
async fn settle(run: &Run) -> (i64, Instant) {
    let wire = WireClient::lazy(&run.endpoints[0]);
    let (wire, mut before) = (&wire, 0);
    eventually(AFTER_ELECTION, "all leases end", || async {
        wire.leases().await.ok()?.is_empty().then_some(())
    })
    .await;
    loop {
        let settled = Instant::now();
        let now = run.put(wire, "other/end".into(), 0).await.expect("a put");
        if now == before + 1 {
            return (now, settled);
        }
        before = now;
    }
}
