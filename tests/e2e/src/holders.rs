//! Clients that acquire and release locks and leaderships by every method, and record their calls for
//! [`holdfast_rules`].
//!
//! All clients share the same names. Each uses one [`Method`]: the Lock service with or without its own lease,
//! Campaign, or a client-side recipe. The seed determines when it cancels, disconnects, retries with the same
//! lease, or revokes its lease while it waits or holds.

mod commands;
mod etcdctl;
mod renewing;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etcd_client::{
    Client, Compare, CompareOp, Error, EventType, GetOptions, LeaderKey, ProclaimOptions,
    PutOptions, ResignOptions, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse, WatchOptions,
};
use holdfast_rules::agreement::check_history;
use holdfast_rules::{
    Call, Change, History, Limits, Request, Response, Summary, Violation, Wait, WallClock, queue_of,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use crate::addresses::{Address, Addresses, Link, connect};
use crate::check::{eventually, report};
use crate::contention::{Contention, Monitor};
use crate::data;
use crate::history::{self, witness};
use crate::promises::is_deadline;
use crate::raw::{self, LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::timestamp::{self, since_origin};

pub use self::renewing::keep_alive;

/// All keys of these clients are under this prefix.
pub const PREFIX: &str = "h/";
/// The queue of the lock `NAME` is `h/q/NAME/LEASE`.
pub const QUEUES: &str = "h/q/";
/// The holders of `NAME` make fenced writes to `h/g/NAME`.
const FENCED: &str = "h/g/";

/// Two election timeouts, plus one second. A wake-up takes milliseconds, but a busy machine can delay it.
pub const LIMITS: Limits =
    Limits { wake_up: Duration::from_secs(3), clean_up: Duration::from_secs(3) };

/// The TTL in seconds of leases that are never renewed and must outlast the run. [`renewing`] has short leases.
const TTL: i64 = 600;

/// The timeout of a call that does not wait for a lock.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a call that waits for a lock.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(20);

/// Prevents a busy loop, because calls to a dead member fail at once.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);

/// A key that is first in its queue for this long is an orphan, and the janitor revokes its lease. This exceeds the
/// limits, so the rules still find the key.
const ORPHAN_AFTER: Duration = Duration::from_secs(5);

/// The number of clients that call Observe.
const OBSERVERS: u64 = 4;

/// The name of the lock with this number, without [`QUEUES`].
pub fn lock_name(number: usize) -> String {
    format!("{number}/{}", data::name(number))
}

/// Everything that the clients share.
pub struct Run {
    endpoints: Vec<Address>,
    names: usize,
    methods: &'static [Method],
    seed: u64,
    granted: AtomicUsize,
    /// The kinds of clients that were started, and have had no grant yet.
    idle: Mutex<BTreeSet<String>>,
    stop: AtomicBool,
    /// Makes values unique.
    next: AtomicU64,
    calls: Mutex<Vec<Call>>,
    changes: Mutex<Vec<Change>>,
    /// When each revision in `changes` arrived.
    seen: Mutex<BTreeMap<i64, Duration>>,
    pub swept: AtomicUsize,
}

/// How a client acquires and releases a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Lock,
    LockWithoutLease,
    Campaign,
    /// The recipe of Go's `concurrency` package: the key ends in the lease id in hexadecimal.
    Recipe,
    /// The same recipe with the lease id in decimal, as npm's `etcd3` writes it.
    DecimalRecipe,
}

impl Method {
    fn is_recipe(self) -> bool {
        matches!(self, Method::Recipe | Method::DecimalRecipe)
    }

    fn wait(self) -> Wait {
        if self.is_recipe() { Wait::OnClient } else { Wait::OnServer }
    }

    /// The key that a client with `lease` has in `queue`.
    fn key(self, queue: &str, lease: i64) -> String {
        match self {
            Method::DecimalRecipe => format!("{queue}/{lease}"),
            _ => format!("{queue}/{lease:x}"),
        }
    }

    /// The inverse of [`Method::key`].
    fn lease_of(self, key: &str) -> i64 {
        let radix = if self == Method::DecimalRecipe { 10 } else { 16 };
        let id = key.rsplit('/').next().unwrap_or_default();
        i64::from_str_radix(id, radix).expect("a queue key ends in its lease")
    }
}

/// For clusters that run only the current release.
pub const METHODS: &[Method] = &[
    Method::Lock,
    Method::LockWithoutLease,
    Method::Campaign,
    Method::Recipe,
    Method::DecimalRecipe,
];

/// What a client does while it waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    None,
    Cancel,
    Disconnect,
    EndLease,
}

/// One client's connections to one member, closed when the last clone is dropped.
#[derive(Clone)]
struct Connection {
    channel: Link,
    client: Client,
}

impl Connection {
    async fn to(endpoint: &Address) -> Connection {
        Connection { channel: endpoint.link(), client: connect(endpoint).await }
    }
}

/// What a client has been granted.
#[derive(Debug, Clone)]
struct Hold {
    name: String,
    key: String,
    token: i64,
    lease: i64,
}

impl Hold {
    fn leader_key(&self) -> LeaderKey {
        let name = format!("{QUEUES}{}", self.name);
        let key = LeaderKey::new().with_name(name).with_key(self.key.as_str());
        key.with_rev(self.token).with_lease(self.lease)
    }
}

/// The running clients: see [`LockClients::start`].
pub struct LockClients {
    pub run: Arc<Run>,
    clients: JoinSet<()>,
    witness: Option<tokio::task::JoinHandle<()>>,
    monitor: Monitor,
}

impl LockClients {
    /// Starts `clients` clients on `names` locks, and a witness for [`LockClients::finish`].
    pub fn start(
        cluster: &Addresses,
        clients: usize,
        names: usize,
        methods: &'static [Method],
        seed: u64,
    ) -> LockClients {
        let mut lock_clients = LockClients::without_witness(cluster, clients, names, methods, seed);
        lock_clients.witness = Some(tokio::spawn(lock_clients.run.clone().run_witness()));
        lock_clients
    }

    /// Like [`LockClients::start`] without a witness; end it with [`LockClients::stop`].
    pub fn without_witness(
        cluster: &Addresses,
        clients: usize,
        names: usize,
        methods: &'static [Method],
        seed: u64,
    ) -> LockClients {
        // Fixes the origin before the first call or fault begins.
        timestamp::origin();
        let endpoints = cluster.all().to_vec();
        let run = Arc::new(Run {
            endpoints,
            names,
            methods,
            seed,
            granted: AtomicUsize::new(0),
            idle: Mutex::default(),
            stop: AtomicBool::new(false),
            next: AtomicU64::new(0),
            calls: Mutex::default(),
            changes: Mutex::default(),
            seen: Mutex::default(),
            swept: AtomicUsize::new(0),
        });
        run.expect_grant(renewing::KIND);
        methods.iter().take(clients).for_each(|method| run.expect_grant(&format!("{method:?}")));
        let mut tasks = JoinSet::new();
        for client in 0..clients {
            tasks.spawn(run.clone().run_client(client));
        }
        for client in 0..renewing::CLIENTS {
            tasks.spawn(run.clone().renew_and_hold(client));
        }
        for observer in 0..OBSERVERS {
            tasks.spawn(run.clone().observe_leaders(observer));
        }
        tasks.spawn(run.clone().sweep());
        LockClients { run, clients: tasks, witness: None, monitor: Monitor::start() }
    }

    /// Waits for a total of `goal` grants.
    ///
    /// # Panics
    ///
    /// If a minute passes without a grant.
    pub async fn wait_for_grants(&self, goal: usize) {
        loop {
            let before = self.run.granted.load(Ordering::Relaxed);
            if before >= goal {
                return;
            }
            eventually(Duration::from_secs(60), "another grant", || async {
                (self.run.granted.load(Ordering::Relaxed) > before).then_some(())
            })
            .await;
        }
    }

    /// Waits for `more` grants after this call, which shows that the clients work during or after a fault.
    pub async fn wait_for_more_grants(&self, more: usize) {
        self.wait_for_grants(self.run.granted.load(Ordering::Relaxed) + more).await;
    }

    /// How many calls have been acknowledged so far.
    pub fn acknowledged(&self) -> usize {
        holdfast_rules::acknowledged(&self.run.calls.lock().expect("not poisoned"))
    }

    /// The kinds of clients that have had no grant, and so have tested nothing.
    pub fn idle_kinds(&self) -> BTreeSet<String> {
        self.run.idle.lock().expect("not poisoned").clone()
    }

    /// Stops the clients, waits until their keys are deleted, and returns their calls.
    pub async fn stop(&mut self) -> Vec<Call> {
        self.run.stop.store(true, Ordering::Relaxed);
        while let Some(done) = self.clients.join_next().await {
            done.expect("a client does not panic");
        }
        std::mem::take(&mut *self.run.calls.lock().expect("not poisoned"))
    }

    /// Like [`LockClients::stop`], but returns the whole record. Requires a witness.
    ///
    /// # Panics
    ///
    /// If the members report different histories.
    pub async fn finish(
        mut self,
        cluster: &Addresses,
        faults: Vec<(Instant, Instant)>,
    ) -> Recorded {
        let run = self.run.clone();
        let calls = self.stop().await;
        let client = cluster.client(0).await;
        let put = client.clone().put("h/end", "", None).await.expect("a put");
        let last = put.header().expect("a header").revision();
        eventually(Duration::from_secs(60), "the witness reaches the last revision", || async {
            let changes = run.changes.lock().expect("not poisoned");
            changes.last().is_some_and(|c| c.revision >= last).then_some(())
        })
        .await;
        self.witness.expect("started with a witness").abort();
        let changes = std::mem::take(&mut *run.changes.lock().expect("not poisoned"));
        for member in 0..cluster.size() {
            let reported = witness(&mut cluster.client(member).await, PREFIX, last).await;
            check_history(member, &reported, &changes).expect("all members agree");
        }
        let seen = std::mem::take(&mut *run.seen.lock().expect("not poisoned"));
        let faults =
            faults.into_iter().map(|(from, to)| (since_origin(from), since_origin(to))).collect();
        Recorded {
            calls,
            changes,
            clock: WallClock { end: seen[&last], seen, faults, limits: LIMITS },
            contention: self.monitor.finish(),
        }
    }
}

/// The record of one run of a [`LockClients`].
#[derive(Debug, Clone)]
pub struct Recorded {
    pub calls: Vec<Call>,
    /// All changes under [`PREFIX`].
    pub changes: Vec<Change>,
    pub clock: WallClock,
    pub contention: Contention,
}

impl Recorded {
    /// Safety is always judged. A deadline that was missed on a busy machine is only reported.
    pub fn check(&self) -> (Summary, Vec<Violation>) {
        // The clients do not record the values with which they enter a queue.
        let history = History::new(&self.calls, &self.changes)
            .with_untracked(|change| !change.key.starts_with(FENCED));
        let (summary, mut broken) = holdfast_rules::check(&history, &self.clock);
        if let Some(busy) = self.contention.excuse() {
            for missed in broken.extract_if(.., |it| is_deadline(&it.to_string())) {
                report(&format!("left out: the deadline {:?}, because {busy}", missed.rule));
                report(&missed.details);
            }
        }
        (summary, broken)
    }
}

impl Run {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn unique_value(&self) -> String {
        data::text(self.next.fetch_add(1, Ordering::Relaxed))
    }

    fn expect_grant(&self, kind: &str) {
        self.idle.lock().expect("not poisoned").insert(kind.to_owned());
    }

    fn count_grant(&self, kind: &str) {
        self.granted.fetch_add(1, Ordering::Relaxed);
        self.idle.lock().expect("not poisoned").remove(kind);
    }

    async fn connect(&self, random: &mut StdRng) -> Connection {
        Connection::to(&self.endpoints[random.random_range(0..self.endpoints.len())]).await
    }

    /// Observes the leaders of random elections on random members.
    async fn observe_leaders(self: Arc<Self>, observer: u64) {
        let mut random = StdRng::seed_from_u64(self.seed.wrapping_sub(1 + observer));
        while !self.stopped() {
            let mut link = self.connect(&mut random).await;
            let name = lock_name(random.random_range(0..self.names));
            let stream = random.random();
            let until = Instant::now() + Duration::from_millis(random.random_range(200..4_000));
            let began = Instant::now();
            let opened = link.client.observe(format!("{QUEUES}{name}"));
            let Ok(Ok(mut leaders)) = tokio::time::timeout(TIMEOUT, opened).await else {
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                continue;
            };
            while !self.stopped() && Instant::now() < until {
                let next = tokio::time::timeout_at(until.into(), leaders.message()).await;
                let Ok(Ok(Some(reported))) = next else { break };
                let Some(leads) = history::leader(&reported) else { break };
                self.push(
                    Request::Observe {
                        name: format!("{QUEUES}{name}"),
                        observer: stream,
                        may_repeat: false,
                    },
                    leads,
                    began,
                );
            }
        }
    }

    /// Records the witness, from any member that is up.
    async fn run_witness(self: Arc<Self>) {
        let mut member = 0;
        loop {
            let from =
                1 + self.changes.lock().expect("not poisoned").last().map_or(0, |c| c.revision);
            let mut client = connect(&self.endpoints[member]).await;
            let options = WatchOptions::new().with_prefix().with_start_revision(from);
            if let Ok(mut stream) = client.watch(PREFIX, Some(options)).await {
                while let Ok(Some(answer)) = stream.message().await {
                    let now = timestamp::now();
                    let changes: Vec<Change> = history::changes(&answer).collect();
                    let seen = changes.iter().map(|change| (change.revision, now));
                    self.seen.lock().expect("not poisoned").extend(seen);
                    self.changes.lock().expect("not poisoned").extend(changes);
                }
            }
            member = (member + 1) % self.endpoints.len();
            tokio::time::sleep(PAUSE_AFTER_ERROR).await;
        }
    }

    /// The janitor: revokes the leases of orphaned keys, such as those of a killed member's callers, until the
    /// clients have stopped and no key is left.
    async fn sweep(self: Arc<Self>) {
        let mut random = StdRng::seed_from_u64(self.seed);
        let mut firsts: std::collections::HashMap<String, Instant> = Default::default();
        let mut stopped = None;
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let mut link = self.connect(&mut random).await;
            let options =
                GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Ascend);
            let Ok(Ok(answer)) =
                tokio::time::timeout(TIMEOUT, link.client.get(QUEUES, Some(options))).await
            else {
                continue;
            };
            if self.stopped() {
                let since = stopped.get_or_insert_with(Instant::now);
                // The rules report any key that is left.
                if answer.kvs().is_empty() || since.elapsed() > 3 * ORPHAN_AFTER {
                    return;
                }
            }
            let mut names = std::collections::HashSet::new();
            let mut now = std::collections::HashMap::new();
            for kv in answer.kvs() {
                let key = kv.key_str().expect("text");
                let name = key.strip_prefix(QUEUES).and_then(queue_of).expect("a queue key");
                // Short leases must expire by themselves, and sessions must leave.
                if !names.insert(name.to_owned())
                    || renewing::is_name(name)
                    || sessions::is_place(key)
                {
                    continue;
                }
                let id = format!("{key} {}", kv.create_revision());
                let since = firsts.get(&id).copied().unwrap_or_else(Instant::now);
                if since.elapsed() > ORPHAN_AFTER {
                    self.swept.fetch_add(1, Ordering::Relaxed);
                    self.revoke(&mut link, kv.lease()).await;
                }
                now.insert(id, since);
            }
            firsts = now;
        }
    }

    async fn record(
        &self,
        request: Request,
        call: impl Future<Output = Option<Response>>,
    ) -> Response {
        let began = Instant::now();
        let response = tokio::time::timeout(TIMEOUT, call).await;
        let response = response.ok().flatten().unwrap_or(Response::Unknown);
        self.push(request, response.clone(), began);
        response
    }

    fn push(&self, request: Request, response: Response, began: Instant) {
        let (began, ended) = (since_origin(began), timestamp::now());
        let call = Call { member: None, request, response, began, ended };
        self.calls.lock().expect("not poisoned").push(call);
    }

    async fn revoke(&self, link: &mut Connection, lease: i64) -> bool {
        let response = self.record(Request::Revoke { lease }, async {
            let answer = link.client.lease_revoke(lease).await.ok()?;
            Some(Response::Done { revision: answer.header()?.revision() })
        });
        response.await != Response::Unknown
    }

    /// Retries revoking a lease until it no longer exists.
    async fn ensure_revoked(&self, random: &mut StdRng, lease: i64) {
        loop {
            let mut link = self.connect(random).await;
            if self.revoke(&mut link, lease).await {
                return;
            }
            let left = tokio::time::timeout(TIMEOUT, link.client.lease_time_to_live(lease, None));
            if left.await.is_ok_and(|left| left.is_ok_and(|left| left.ttl() <= 0)) {
                return;
            }
            tokio::time::sleep(PAUSE_AFTER_ERROR).await;
        }
    }

    /// The main loop of a client.
    async fn run_client(self: Arc<Self>, client: usize) {
        let mut random = StdRng::seed_from_u64(self.seed.wrapping_add(1 + client as u64));
        let method = self.methods[client % self.methods.len()];
        let kind = format!("{method:?}");
        let mut link = self.connect(&mut random).await;
        let mut own_lease = None;
        // The lock to retry after a cancellation.
        let mut again = None;
        let mut clean_ups = JoinSet::new();
        while !self.stopped() {
            let lease = match (method, own_lease) {
                (Method::LockWithoutLease, _) => 0,
                (_, Some(lease)) => lease,
                (_, None) => {
                    let granted = link.client.lease_grant(TTL, None);
                    let Ok(Ok(granted)) = tokio::time::timeout(TIMEOUT, granted).await else {
                        tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                        link = self.connect(&mut random).await;
                        continue;
                    };
                    *own_lease.insert(granted.id())
                }
            };
            let any = lock_name(random.random_range(0..self.names));
            let name = again.take().unwrap_or(any);
            // If a grant on a server-made lease crosses the cancellation, the orphaned key blocks the queue until
            // the janitor removes it. These clients therefore rarely cancel.
            let odds = if lease == 0 { 1600 } else { 100 };
            let interruption = match random.random_range(0..odds) {
                0..8 => Interruption::Cancel,
                8..12 => Interruption::Disconnect,
                12..15 if lease != 0 => Interruption::EndLease,
                _ => Interruption::None,
            };
            let delay = Duration::from_millis(random.random_range(1..60));
            let (response, began) = self
                .request_lock(&mut link, method, &name, lease, (interruption, delay), &mut random)
                .await;
            let key = (lease != 0).then(|| method.key(&format!("{QUEUES}{name}"), lease));
            // The server does not clean up after a cancelled recipe.
            let recorded = match (&response, method) {
                (Response::Cancelled, Method::Recipe | Method::DecimalRecipe) => Response::Unknown,
                _ => response.clone(),
            };
            self.push(
                Request::Acquire {
                    name: format!("{QUEUES}{name}"),
                    key: key.clone(),
                    value: None,
                    wait: method.wait(),
                },
                recorded,
                began,
            );
            let kept = match response {
                Response::Granted { key, token, .. } => {
                    self.count_grant(&kind);
                    self.hold(&mut link, method, &name, key, token, &mut random).await
                }
                Response::Cancelled
                    if !method.is_recipe() && lease != 0 && random.random_bool(0.5) =>
                {
                    // Retry with the same lease, on this member or another, as after a timeout.
                    again = Some(name);
                    if random.random_bool(0.5) {
                        link = self.connect(&mut random).await;
                    }
                    true
                }
                Response::Cancelled if !method.is_recipe() && lease != 0 => {
                    own_lease = None;
                    let key = key.expect("it has a lease");
                    let (run, seed) = (self.clone(), random.random());
                    clean_ups.spawn(async move { run.clean_up_cancelled(seed, key, lease).await });
                    true
                }
                _ => false,
            };
            if interruption == Interruption::EndLease {
                own_lease = None;
            }
            if !kept {
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                if let Some(lease) = own_lease.take() {
                    self.ensure_revoked(&mut random, lease).await;
                }
                link = self.connect(&mut random).await;
            }
        }
        while clean_ups.join_next().await.is_some() {}
        if let Some(lease) = own_lease {
            self.ensure_revoked(&mut random, lease).await;
        }
    }

    /// Requests the lock, and applies the interruption after the delay.
    async fn request_lock(
        self: &Arc<Self>,
        link: &mut Connection,
        method: Method,
        name: &str,
        lease: i64,
        (interruption, delay): (Interruption, Duration),
        random: &mut StdRng,
    ) -> (Response, Instant) {
        let value = self.unique_value();
        let (queue, connection) = (format!("{QUEUES}{name}"), link.clone());
        let began = Instant::now();
        let mut call = tokio::spawn(async move {
            let call = acquire(connection, method, queue, lease, value);
            tokio::time::timeout(ACQUIRE_TIMEOUT, call).await.ok().flatten()
        });
        if interruption != Interruption::None
            && let Ok(done) = tokio::time::timeout(delay, &mut call).await
        {
            return (done.expect("no panic").unwrap_or(Response::Unknown), began);
        }
        match interruption {
            Interruption::None => {}
            Interruption::EndLease => {
                self.revoke(&mut link.clone(), lease).await;
            }
            Interruption::Cancel | Interruption::Disconnect => {
                call.abort();
                if interruption == Interruption::Disconnect {
                    *link = self.connect(random).await;
                }
                let done = call.await;
                // The response may have arrived just before the abort.
                let done = done.ok().map(|done| done.unwrap_or(Response::Unknown));
                return (done.unwrap_or(Response::Cancelled), began);
            }
        }
        (call.await.expect("no panic").unwrap_or(Response::Unknown), began)
    }

    /// Cleans up after a cancellation. The server must delete the key unless the grant crossed the cancellation, so
    /// the lease is revoked only once the key is deleted, granted or overdue.
    async fn clean_up_cancelled(&self, seed: u64, key: String, lease: i64) {
        let mut random = StdRng::seed_from_u64(seed);
        let since = Instant::now();
        let queue = key[..=key.rfind('/').expect("a queue key")].to_owned();
        let mut link = self.connect(&mut random).await;
        let options =
            GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Ascend);
        while since.elapsed() < ORPHAN_AFTER {
            let answer = link.client.get(queue.as_str(), Some(options.clone()));
            if let Ok(Ok(answer)) = tokio::time::timeout(TIMEOUT, answer).await {
                let place = answer.kvs().iter().position(|kv| kv.key() == key.as_bytes());
                let first = place == Some(0) && since.elapsed() < PAUSE_AFTER_ERROR;
                if place.is_none() || first {
                    break;
                }
            } else {
                link = self.connect(&mut random).await;
            }
            tokio::time::sleep(4 * PAUSE_AFTER_ERROR).await;
        }
        self.ensure_revoked(&mut random, lease).await;
    }

    /// Uses and releases the lock. Returns whether the lease can be reused.
    async fn hold(
        &self,
        link: &mut Connection,
        method: Method,
        name: &str,
        key: String,
        token: Option<i64>,
        random: &mut StdRng,
    ) -> bool {
        let since = Instant::now();
        let Some(hold) = self.build_hold(link, method, name, key, token).await else {
            return false;
        };
        if random.random_bool(0.6) {
            self.write(link, &hold).await;
        }
        if method == Method::Campaign && random.random_bool(0.4) {
            self.proclaim(link, &hold).await;
        }
        if random.random_bool(0.2) {
            self.read_leader(link, name).await;
        }
        if method == Method::Lock && random.random_bool(0.05) {
            // A second call with the same lease must return the same key and token.
            let (began, queue) = (Instant::now(), format!("{QUEUES}{name}"));
            let again = acquire(link.clone(), method, queue, hold.lease, String::new());
            let again = tokio::time::timeout(TIMEOUT, again).await.ok().flatten();
            let key = Some(hold.key.clone());
            let request = Request::Acquire {
                name: format!("{QUEUES}{name}"),
                key,
                value: None,
                wait: Wait::OnServer,
            };
            self.push(request, again.unwrap_or(Response::Unknown), began);
        }
        self.record_work(&hold, since);
        let ends = random.random_bool(0.04);
        let left = if ends {
            self.revoke(link, hold.lease).await
        } else {
            self.release(link, method, &hold).await
        };
        if random.random_bool(0.1) {
            // Write as a holder that has not noticed the end of its hold.
            self.write(link, &hold).await;
        }
        if !left && method == Method::LockWithoutLease {
            self.ensure_revoked(random, hold.lease).await;
        }
        left && !ends
    }

    /// Builds the hold, and reads the token if the grant did not carry it.
    async fn build_hold(
        &self,
        link: &mut Connection,
        method: Method,
        name: &str,
        key: String,
        token: Option<i64>,
    ) -> Option<Hold> {
        let token = match token {
            Some(token) => token,
            None => {
                let answer = tokio::time::timeout(TIMEOUT, link.client.get(key.as_str(), None));
                answer.await.ok()?.ok()?.kvs().first()?.create_revision()
            }
        };
        Some(Hold { name: name.to_owned(), lease: method.lease_of(&key), key, token })
    }

    /// Records that the client assumed it held the lock from `since` until now.
    fn record_work(&self, hold: &Hold, since: Instant) {
        self.push(Request::Work { key: hold.key.clone() }, Response::Unknown, since);
    }

    async fn write(&self, link: &mut Connection, hold: &Hold) {
        let text = self.unique_value();
        let key = format!("{FENCED}{}", hold.name);
        let put = TxnOp::put(key.as_str(), text.as_str(), None);
        let guard = Compare::create_revision(hold.key.as_str(), CompareOp::Equal, hold.token);
        let (holder, token) = (hold.key.clone(), hold.token);
        self.record(Request::FencedPut { key, holder, token, value: text }, async {
            let answer = link.client.txn(Txn::new().when([guard]).and_then([put])).await.ok()?;
            let revision = answer.header()?.revision();
            Some(Response::of_txn(answer.succeeded(), revision))
        })
        .await;
    }

    async fn proclaim(&self, link: &mut Connection, hold: &Hold) {
        let value = self.unique_value();
        let options = ProclaimOptions::new().with_leader(hold.leader_key());
        let (key, token) = (hold.key.clone(), hold.token);
        self.record(Request::Proclaim { key, token, value: value.clone() }, async {
            let answer = link.client.proclaim(value, Some(options)).await.ok()?;
            Some(Response::Done { revision: answer.header()?.revision() })
        })
        .await;
    }

    async fn read_leader(&self, link: &mut Connection, name: &str) {
        self.record(Request::Leader { name: format!("{QUEUES}{name}") }, async {
            let answer = link.client.leader(format!("{QUEUES}{name}")).await.ok()?;
            history::leader(&answer)
        })
        .await;
    }

    async fn release(&self, link: &mut Connection, method: Method, hold: &Hold) -> bool {
        let response = self.record(Request::Release { key: hold.key.clone() }, async {
            let revision = match method {
                Method::Lock | Method::LockWithoutLease => {
                    let request = UnlockRequest { key: hold.key.clone().into_bytes() };
                    let path = "/v3lockpb.Lock/Unlock";
                    let answer = raw::unary::<_, UnlockResponse>(&link.channel, path, request);
                    answer.await.ok()?.into_inner().header?.revision
                }
                Method::Campaign => {
                    let options = ResignOptions::new().with_leader(hold.leader_key());
                    link.client.resign(Some(options)).await.ok()?.header()?.revision()
                }
                Method::Recipe | Method::DecimalRecipe => {
                    let answer = link.client.delete(hold.key.as_str(), None).await.ok()?;
                    answer.header()?.revision()
                }
            };
            Some(Response::Done { revision })
        });
        response.await != Response::Unknown
    }
}

/// Asks for a lock and waits for it; `None` for any error.
async fn acquire(
    mut link: Connection,
    method: Method,
    queue: String,
    lease: i64,
    value: String,
) -> Option<Response> {
    match method {
        Method::Lock | Method::LockWithoutLease => {
            let request = LockRequest { name: queue.into_bytes(), lease };
            let path = "/v3lockpb.Lock/Lock";
            let answer = raw::unary::<_, LockResponse>(&link.channel, path, request).await.ok()?;
            let fence = raw::metadata(&answer, "holdfast-fence");
            let answer = answer.into_inner();
            Some(Response::Granted {
                key: String::from_utf8(answer.key).ok()?,
                token: fence.map(|fence| fence.parse().expect("a token is a number")),
                revision: Some(answer.header?.revision),
            })
        }
        Method::Campaign => {
            let answer = link.client.campaign(queue, value, lease).await.ok()?;
            let leader = answer.leader()?;
            // The header predates the wait, so a read provides a revision at which the candidate leads.
            let key = leader.key_str().ok()?;
            let read = link.client.get(key, None).await.ok();
            let read =
                read.filter(|r| r.kvs().iter().any(|kv| kv.create_revision() == leader.rev()));
            let revision = read.and_then(|read| Some(read.header()?.revision()));
            Some(Response::Granted { key: key.to_owned(), token: Some(leader.rev()), revision })
        }
        Method::Recipe | Method::DecimalRecipe => {
            let key = method.key(&queue, lease);
            recipe(&mut link.client, &queue, key, lease).await.ok().flatten()
        }
    }
}

/// The mutex of Go's `concurrency` package; `None` when the session has ended.
async fn recipe(
    client: &mut Client,
    queue: &str,
    key: String,
    lease: i64,
) -> Result<Option<Response>, Error> {
    let absent = Compare::create_revision(key.as_str(), CompareOp::Equal, 0);
    let leased = PutOptions::new().with_lease(lease);
    let txn = Txn::new()
        .when([absent])
        .and_then([TxnOp::put(key.as_str(), "", Some(leased))])
        .or_else([TxnOp::get(key.as_str(), None)]);
    let answer = client.txn(txn).await?;
    let mut revision = answer.header().map_or(0, |h| h.revision());
    let token = match answer.op_responses().first() {
        Some(TxnOpResponse::Get(found)) => match found.kvs().first() {
            Some(kv) => kv.create_revision(),
            None => return Ok(None),
        },
        _ => revision,
    };
    loop {
        let older = GetOptions::new()
            .with_prefix()
            .with_max_create_revision(token - 1)
            .with_sort(SortTarget::Create, SortOrder::Descend)
            .with_limit(1);
        let answer = client.get(format!("{queue}/"), Some(older)).await?;
        let from = 1 + answer.header().map_or(revision, |h| h.revision());
        let Some(next) = answer.kvs().first() else { break };
        let options = WatchOptions::new().with_start_revision(from);
        let mut stream = client.watch(next.key(), Some(options)).await?;
        'deleted: loop {
            let Some(answer) = stream.message().await? else { return Ok(None) };
            if answer.canceled() {
                return Ok(None);
            }
            if answer.events().iter().any(|e| e.event_type() == EventType::Delete) {
                break 'deleted;
            }
        }
    }
    let answer = client.get(key.as_str(), None).await?;
    revision = answer.header().map_or(0, |h| h.revision());
    let mine = answer.kvs().first().filter(|kv| kv.create_revision() == token);
    Ok(mine.map(|_| Response::Granted { key, token: Some(token), revision: Some(revision) }))
}
