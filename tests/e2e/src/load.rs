//! Clients that continuously put, compare-and-swap and read, and record their calls for [`holdfast_rules`].
//!
//! Each worker makes one call at a time to one member and never retries. A call without a response is recorded as
//! unknown, and the next call writes a new value.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etcd_client::{Client, Compare, CompareOp, Txn, TxnOp};
use holdfast_rules::agreement::check_history;
use holdfast_rules::transactions::{Summary, amount, check_counter};
use holdfast_rules::{Call, Change, History, Request, Response, Violation};
use tokio::task::JoinHandle;

use crate::addresses::{Address, Addresses, connect};
use crate::check::eventually;
use crate::data;
use crate::history::{pair, witness};
use crate::timestamp::{self, since_origin};

/// The prefix of all keys of the load.
pub const PREFIX: &str = "load/";

/// After this time, the outcome of a call is recorded as unknown.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The interval between probes of a member. Probes may overlap.
const PROBE_INTERVAL: Duration = Duration::from_millis(25);

/// The pause between calls, which keeps two cores busy without delaying elections.
const PAUSE: Duration = Duration::from_millis(3);

/// Prevents a busy loop, because calls to a dead member fail at once.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(20);

/// A load that runs until [`Load::finish`].
#[derive(Debug)]
pub struct Load {
    recorder: Arc<Recorder>,
    workers: Vec<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Recorder {
    calls: Mutex<Vec<Call>>,
    /// Makes every written value unique.
    next: AtomicU64,
    stop: AtomicBool,
    pace: Option<RateLimiter>,
}

/// A rate limit that all workers share.
#[derive(Debug)]
struct RateLimiter {
    interval: Duration,
    next: Mutex<Instant>,
}

impl RateLimiter {
    /// Waits until it is time for another call.
    async fn wait(&self) {
        let at = {
            let mut next = self.next.lock().expect("not poisoned");
            let at = Instant::now().max(*next);
            *next = at + self.interval;
            at
        };
        tokio::time::sleep_until(at.into()).await;
    }
}

impl Load {
    /// Starts three workers per member: two put their own keys, and one increments one of two shared counters.
    pub fn start(cluster: &Addresses) -> Load {
        Load::start_paced(cluster, None)
    }

    /// Like [`Load::start`], with a limit on the total calls per second.
    pub fn start_paced(cluster: &Addresses, per_second: Option<u32>) -> Load {
        // Fixes the origin before the caller takes any time that it passes back.
        timestamp::origin();
        let pace = per_second.map(|calls| RateLimiter {
            interval: Duration::from_secs(1) / calls.max(1),
            next: Mutex::new(Instant::now()),
        });
        let recorder = Arc::new(Recorder { pace, ..Recorder::default() });
        let mut load = Load { recorder, workers: Vec::new() };
        for member in 0..cluster.size() {
            load.add(cluster, member);
        }
        load
    }

    /// Starts the workers for one more member.
    pub fn add(&mut self, cluster: &Addresses, member: usize) {
        let endpoint = cluster.address(member).clone();
        for worker in 0..2 {
            let (recorder, endpoint) = (self.recorder.clone(), endpoint.clone());
            self.workers.push(tokio::spawn(async move {
                recorder.run_puts(member, &endpoint, &format!("m{member}w{worker}")).await;
            }));
        }
        let (recorder, counter) = (self.recorder.clone(), member % 2);
        self.workers.push(tokio::spawn(async move {
            recorder.run_increments(member, &endpoint, &counter_key(counter)).await;
        }));
    }

    /// How many writes have been acknowledged so far.
    pub fn acknowledged(&self) -> usize {
        let calls = self.recorder.calls.lock().expect("not poisoned");
        calls.iter().filter(|call| matches!(call.response, Response::Done { .. })).count()
    }

    /// How many writes and reads have been acknowledged so far.
    pub fn acknowledged_calls(&self) -> usize {
        holdfast_rules::acknowledged(&self.recorder.calls.lock().expect("not poisoned"))
    }

    /// Waits until `more` further writes have been acknowledged, for as long as they continue.
    pub async fn wait_for_writes(&self, more: usize) {
        let wanted = self.acknowledged() + more;
        while let before = self.acknowledged()
            && before < wanted
        {
            eventually(Duration::from_secs(30), "another write", || async {
                (self.acknowledged() > before).then_some(())
            })
            .await;
        }
    }

    /// Starts a put to each of `members` every 25 ms without waiting for earlier ones, so that
    /// [`Load::longest_gap`] measures the outage and not the workers' timeouts.
    pub async fn probe(&mut self, cluster: &Addresses, members: &[usize]) {
        for member in members {
            let (recorder, member) = (self.recorder.clone(), *member);
            let client = cluster.client(member).await;
            self.workers.push(tokio::spawn(async move {
                let mut calls = tokio::task::JoinSet::new();
                let mut tick = tokio::time::interval(PROBE_INTERVAL);
                while !recorder.stop.load(Ordering::Relaxed) {
                    tick.tick().await;
                    let (recorder, mut client) = (recorder.clone(), client.clone());
                    calls.spawn(async move {
                        recorder.put(member, &mut client, &format!("{PREFIX}probe{member}")).await
                    });
                }
                calls.join_all().await;
            }));
        }
    }

    /// Puts to each of `members` every 25 ms, and returns the time from `since` to the first acknowledgement.
    /// [`Load::finish`] waits for the calls that are still open.
    pub async fn time_to_next_write(
        &mut self,
        cluster: &Addresses,
        members: &[usize],
        since: Instant,
    ) -> Duration {
        let (sender, mut acknowledged) = tokio::sync::mpsc::unbounded_channel();
        let mut tick = tokio::time::interval(PROBE_INTERVAL);
        let mut clients = Vec::new();
        for member in members {
            clients.push((*member, cluster.client(*member).await));
        }
        loop {
            tokio::select! {
                Some(at) = acknowledged.recv() => return Instant::duration_since(&at, since),
                _ = tick.tick() => for (member, client) in &clients {
                    let (recorder, sender) = (self.recorder.clone(), sender.clone());
                    let (member, mut client) = (*member, client.clone());
                    self.workers.push(tokio::spawn(async move {
                        let key = format!("{PREFIX}probe{member}");
                        if recorder.put(member, &mut client, &key).await {
                            // The receiver is dropped after the first acknowledgement.
                            let _ = sender.send(Instant::now());
                        }
                    }));
                }
            }
        }
    }

    /// The longest gap between acknowledged writes on `members` after `since`.
    pub fn longest_gap(&self, members: &[usize], since: Instant) -> Duration {
        let calls = self.recorder.calls.lock().expect("not poisoned");
        let done = |call: &Call| matches!(call.response, Response::Done { .. });
        let since = since_origin(since);
        let mut times: Vec<Duration> = calls
            .iter()
            .filter(|call| {
                call.member.is_some_and(|m| members.contains(&m))
                    && call.ended >= since
                    && done(call)
            })
            .map(|call| call.ended)
            .collect();
        times.push(since);
        times.sort_unstable();
        times.windows(2).map(|w| w[1] - w[0]).max().unwrap_or_default()
    }

    /// The longest remaining duration of the calls to `members` that were open at `at`, including timeouts.
    pub fn longest_open_at(&self, members: &[usize], at: Instant) -> Duration {
        let calls = self.recorder.calls.lock().expect("not poisoned");
        let at = since_origin(at);
        let open = |call: &Call| call.began <= at && call.ended >= at;
        let remaining = calls
            .iter()
            .filter(|call| call.member.is_some_and(|m| members.contains(&m)) && open(call))
            .map(|call| call.ended - at);
        remaining.max().unwrap_or_default()
    }

    /// Stops the load and returns its calls.
    pub async fn stop(self) -> Vec<Call> {
        self.recorder.stop.store(true, Ordering::Relaxed);
        for worker in self.workers {
            worker.await.expect("a worker does not panic");
        }
        std::mem::take(&mut *self.recorder.calls.lock().expect("not poisoned"))
    }

    /// Stops the load, writes once more, and checks all calls against each member's history. All members must
    /// serve.
    ///
    /// # Panics
    ///
    /// If the members differ or a rule is violated.
    pub async fn finish(self, cluster: &Addresses) -> Summary {
        self.recorder.stop.store(true, Ordering::Relaxed);
        for worker in self.workers {
            worker.await.expect("a worker does not panic");
        }
        let mut client = cluster.client(0).await;
        let last = eventually(Duration::from_secs(20), "the last write", || async {
            let key = format!("{PREFIX}end");
            let mut client = client.clone();
            self.recorder.put(0, &mut client, &key).await.then_some(())?;
            let calls = self.recorder.calls.lock().expect("not poisoned");
            match calls.last()?.response {
                Response::Done { revision } => Some(revision),
                _ => None,
            }
        })
        .await;
        let history = witness(&mut client, PREFIX, last).await;
        for member in 1..cluster.size() {
            let mut other = cluster.client(member).await;
            let reported = witness(&mut other, PREFIX, last).await;
            check_history(member, &reported, &history).expect("all members agree");
        }
        let calls = self.recorder.calls.lock().expect("not poisoned");
        let (summary, violations) = check(&calls, &history);
        if let Some(first) = violations.first() {
            panic!("{} violations, the first: {first}", violations.len());
        }
        summary
    }
}

fn counter_key(counter: usize) -> String {
    format!("{PREFIX}counter{counter}")
}

/// Checks the calls of a load against the changes under [`PREFIX`].
pub fn check(calls: &[Call], changes: &[Change]) -> (Summary, Vec<Violation>) {
    let history = History::new(calls, changes);
    let (summary, mut violations) = holdfast_rules::check_keys(&history);
    violations.extend((0..2).filter_map(|n| check_counter(&history, &counter_key(n)).err()));
    (summary, violations)
}

impl Recorder {
    async fn run_puts(&self, member: usize, endpoint: &Address, worker: &str) {
        let mut client = connect(endpoint).await;
        let mut turn = 0;
        while !self.stop.load(Ordering::Relaxed) {
            let key = format!("{PREFIX}{}", data::name((worker, turn % 4)));
            turn += 1;
            let done = self.put(member, &mut client, &key).await;
            pause(done, &mut client, endpoint).await;
        }
    }

    async fn run_increments(&self, member: usize, endpoint: &Address, key: &str) {
        let mut client = connect(endpoint).await;
        while !self.stop.load(Ordering::Relaxed) {
            let done = match self.read(member, &mut client, key).await {
                Some((at, value)) => {
                    self.swap(member, &mut client, key, at, amount(&value) + 1).await
                }
                None => false,
            };
            pause(done, &mut client, endpoint).await;
        }
    }

    /// Whether the put was acknowledged.
    async fn put(&self, member: usize, client: &mut Client, key: &str) -> bool {
        let value = data::text(self.next.fetch_add(1, Ordering::Relaxed));
        let request = Request::Put { key: key.to_owned(), value: value.clone(), lease: 0 };
        self.record(member, request, async {
            let answer = client.put(key, value, None).await.ok()?;
            Some(Response::Done { revision: answer.header()?.revision() })
        })
        .await
        .is_some()
    }

    /// Whether the swap received a response, including a refusal.
    async fn swap(&self, member: usize, client: &mut Client, key: &str, at: i64, n: i64) -> bool {
        let value = format!("{n} {}", data::text(self.next.fetch_add(1, Ordering::Relaxed)));
        let request = Request::swap(key, &value, at);
        let txn = Txn::new()
            .when([Compare::mod_revision(key, CompareOp::Equal, at)])
            .and_then([TxnOp::put(key, value, None)]);
        self.record(member, request, async {
            let answer = client.txn(txn).await.ok()?;
            let revision = answer.header()?.revision();
            Some(Response::of_txn(answer.succeeded(), revision))
        })
        .await
        .is_some()
    }

    /// The key's mod revision and value, when there was an answer.
    async fn read(&self, member: usize, client: &mut Client, key: &str) -> Option<(i64, String)> {
        let request = Request::Get { key: key.to_owned(), serializable: false };
        let response = self.record(member, request, async {
            let answer = client.get(key, None).await.ok()?;
            let revision = answer.header()?.revision();
            Some(Response::Found { revision, pairs: answer.kvs().iter().map(pair).collect() })
        });
        match response.await? {
            Response::Found { mut pairs, .. } => {
                Some(pairs.pop().map(|pair| (pair.mod_revision, pair.value)).unwrap_or_default())
            }
            _ => None,
        }
    }

    async fn record(
        &self,
        member: usize,
        request: Request,
        call: impl Future<Output = Option<Response>>,
    ) -> Option<Response> {
        if let Some(pace) = &self.pace {
            pace.wait().await;
        }
        let began = timestamp::now();
        let response = tokio::time::timeout(TIMEOUT, call).await.ok().flatten();
        let ended = timestamp::now();
        let recorded = response.clone().unwrap_or(Response::Unknown);
        let call = Call { member: Some(member), request, response: recorded, began, ended };
        self.calls.lock().expect("not poisoned").push(call);
        response
    }
}

async fn pause(done: bool, client: &mut Client, endpoint: &Address) {
    if done {
        tokio::time::sleep(PAUSE).await;
    } else {
        *client = connect(endpoint).await;
        tokio::time::sleep(PAUSE_AFTER_ERROR).await;
    }
}
