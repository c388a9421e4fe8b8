//! Streams and locks of all kinds of clients, while every member is stopped, killed and made to hand over.
//!
//! A hundred clients hold watches, leases, locks and elections. Some require a leader, some know one member and
//! some know all. A stream may end only when the member behind it goes down; its client then resumes it, and must
//! find that it has missed nothing, sees nothing twice, and still holds what it held.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use holdfast_e2e::check::{AFTER_ELECTION, SOON, eventually, report, within};
use holdfast_e2e::etcdctl::Running;
use holdfast_e2e::pb::holdfast::v1;
use holdfast_e2e::pb::v3electionpb::{LeaderRequest, LeaderResponse};
use holdfast_e2e::raw::{
    self, AnyResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LockRequest, LockResponse,
    UnlockRequest,
};
use holdfast_e2e::wire::{self, EventType, RangeRequest, WatchRequest, WatchResponse, WireClient};
use holdfast_e2e::{Cluster, Etcdctl, history};
use holdfast_rules::watches::{Record, Step, WatchSpec, Witness};
use prost::Message;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

/// Clients of this program. With those of etcdctl they are a hundred.
const OWN_CLIENTS: usize = 72;

/// The watched keys.
const WATCHED: &str = "seen/";
/// Keys that live as long as the lease of their holder.
const HELD: &str = "held/";
/// The election that many follow.
const ELECTION: &str = "election";

/// Long enough for the clients that know one member to wait for its restart.
const TTL: i64 = 60;
/// The interval between keep-alives.
const RENEW_EVERY: Duration = Duration::from_millis(300);
const WRITE_EVERY: Duration = Duration::from_millis(50);
const PROCLAIM_EVERY: Duration = Duration::from_millis(200);
/// The pause between a client's attempts to resume its stream.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// What a client does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Watch,
    Lease,
    Lock,
    Observe,
    /// A stream of `holdfast.v1`.
    WatchLock,
}

const KINDS: [Kind; 5] = [Kind::Watch, Kind::Lease, Kind::Lock, Kind::Observe, Kind::WatchLock];

/// A counter per member. It is odd from the moment the test stops the member until it serves again.
#[derive(Default)]
struct Phase(AtomicUsize);

impl Phase {
    fn get(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }

    fn next(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// When a stream was opened.
#[derive(Clone, Copy)]
struct Opened {
    member: usize,
    phase: usize,
    rounds: u64,
}

/// What all clients share.
struct Run {
    endpoints: Vec<String>,
    phases: Vec<Phase>,
    /// The number of the current round. After each fault, all clients must receive a message in a
    /// new one.
    rounds: AtomicU64,
    /// For each client, the round of its last message; `u64::MAX` while it expects none.
    last_round: Vec<AtomicU64>,
    violations: Mutex<Vec<String>>,
    resumed: AtomicUsize,
    /// The last revision that the watches must see; 0 until it is known.
    last: AtomicI64,
    stop: AtomicBool,
}

impl Run {
    fn new(cluster: &Cluster) -> Run {
        Run {
            endpoints: cluster.endpoints(),
            phases: (0..cluster.size()).map(|_| Phase::default()).collect(),
            rounds: AtomicU64::new(1),
            last_round: (0..OWN_CLIENTS).map(|_| AtomicU64::new(0)).collect(),
            violations: Mutex::default(),
            resumed: AtomicUsize::new(0),
            last: AtomicI64::new(0),
            stop: AtomicBool::new(false),
        }
    }

    fn opening(&self, member: usize) -> Opened {
        let rounds = self.rounds.load(Ordering::SeqCst);
        Opened { member, phase: self.phases[member].get(), rounds }
    }

    /// Whether the member behind a stream went down since the stream was opened. A stream opened
    /// while the member stopped or restarted may belong to either process, until a round is over.
    fn is_excused(&self, opened: Opened) -> bool {
        let now = self.phases[opened.member].get();
        let settled = self.rounds.load(Ordering::SeqCst) > opened.rounds;
        let since = if settled { opened.phase.next_multiple_of(2) } else { opened.phase };
        !now.is_multiple_of(2) || now != since
    }

    fn record_violation(&self, what: String) {
        self.violations.lock().expect("not poisoned").push(what);
    }

    #[track_caller]
    fn check(&self) {
        let violations = self.violations.lock().expect("not poisoned");
        assert!(violations.is_empty(), "{violations:#?}");
    }

    /// Waits until each client has received a new message.
    async fn settle(&self, after: &str) {
        let round = self.rounds.load(Ordering::SeqCst) + 1;
        self.rounds.store(round, Ordering::SeqCst);
        let idle = || {
            let last_round = self.last_round.iter().enumerate();
            let idle =
                last_round.filter(|(_, last_round)| last_round.load(Ordering::SeqCst) < round);
            idle.map(|(n, _)| Client::new(n, self)).collect::<Vec<_>>()
        };
        let all = eventually(2 * AFTER_ELECTION, "all clients resume", || async {
            idle().is_empty().then_some(())
        });
        if tokio::time::timeout(AFTER_ELECTION, all).await.is_err() {
            self.check();
            panic!("{after}: these clients receive nothing: {:#?}", idle());
        }
        self.check();
    }
}

/// One client, which holds one stream at a time.
#[derive(Debug, Clone, Copy)]
struct Client {
    number: usize,
    kind: Kind,
    requires_leader: bool,
    knows_all: bool,
    /// The member that it begins with.
    member: usize,
}

impl Client {
    /// The clients are spread over the kinds, what they require, what they know, and the members.
    fn new(number: usize, run: &Run) -> Client {
        let kinds = KINDS.len();
        let (kind, rest) = (KINDS[number % kinds], number / kinds);
        Client {
            number,
            kind,
            requires_leader: rest.is_multiple_of(2),
            knows_all: (rest / 2).is_multiple_of(2),
            member: (rest / 4) % run.endpoints.len(),
        }
    }

    fn request<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if self.requires_leader {
            request.metadata_mut().insert("hasleader", "true".parse().expect("metadata"));
        }
        request
    }

    /// What it holds: a key, or the name of a lock.
    fn held(self) -> String {
        format!("{HELD}{}", self.number)
    }

    fn record_message(self, run: &Run) {
        run.last_round[self.number].store(run.rounds.load(Ordering::SeqCst), Ordering::SeqCst);
    }

    /// Holds a stream and resumes it, until the run is over. Returns what a watch received.
    async fn run_stream(self, run: Arc<Run>, from: i64) -> Option<Record> {
        let lease = match self.kind {
            Kind::Lease | Kind::Lock => self.lease(&run).await,
            Kind::Watch | Kind::Observe | Kind::WatchLock => 0,
        };
        let mut watched = Watched::new(from);
        let mut member = self.member;
        loop {
            let opened = run.opening(member);
            let before = run.last_round[self.number].swap(0, Ordering::SeqCst);
            let channel = raw::lazy_channel(&run.endpoints[member]);
            let ended = match self.kind {
                Kind::Watch => self.watch(&run, &channel, &mut watched).await,
                Kind::Lease => self.renew(&run, &channel, lease).await,
                Kind::Lock => self.lock(&run, &channel, lease).await,
                Kind::Observe => self.observe(&run, &channel).await,
                Kind::WatchLock => self.watch_lock(&run, &channel).await,
            };
            let Err(status) = ended else { break };
            let was_open = run.last_round[self.number].load(Ordering::SeqCst) > 0;
            if !run.is_excused(opened) {
                run.record_violation(format!(
                    "{self:?}, last message in round {before}, on member {member}: {status:?}"
                ));
            }
            run.resumed.fetch_add(usize::from(was_open), Ordering::Relaxed);
            if self.knows_all {
                member = (member + 1) % run.endpoints.len();
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        (self.kind == Kind::Watch).then_some(watched.record)
    }

    async fn lease(self, run: &Run) -> i64 {
        let wire = WireClient::connect(&run.endpoints[self.member]).await;
        let lease = wire.lease_grant(TTL, 0).await.expect("a lease").id;
        if self.kind == Kind::Lease {
            wire.put_leased(self.held(), "", lease).await.expect("a put");
        }
        lease
    }

    async fn watch(
        self,
        run: &Run,
        channel: &Channel,
        watched: &mut Watched,
    ) -> Result<(), Status> {
        let create = history::watch_request(&watched.record.spec, 1, watched.next, false);
        watched.record.steps.push(Step::Began { from: watched.next });
        let (mut answers, _requests): (Streaming<WatchResponse>, _) =
            self.open(channel, "/etcdserverpb.Watch/Watch", create).await?;
        loop {
            let last = run.last.load(Ordering::SeqCst);
            if last > 0 && watched.next > last {
                return Ok(());
            }
            // The last revision may be set only after its event has arrived.
            if let Ok(answer) = tokio::time::timeout(RENEW_EVERY, next(&mut answers)).await {
                let answer = answer?;
                assert!(!answer.canceled, "{answer:?}");
                self.record_message(run);
                watched.take(answer);
            }
        }
    }

    /// Keeps a lease alive.
    async fn renew(self, run: &Run, channel: &Channel, lease: i64) -> Result<(), Status> {
        let renewal = LeaseKeepAliveRequest { id: lease };
        let (mut answers, requests): (Streaming<LeaseKeepAliveResponse>, _) =
            self.open(channel, "/etcdserverpb.Lease/LeaseKeepAlive", renewal).await?;
        while !run.stop.load(Ordering::SeqCst) {
            if next(&mut answers).await?.ttl <= 0 {
                run.record_violation(format!("{self:?} has lost its lease"));
                return Ok(());
            }
            self.record_message(run);
            stays_open(&mut answers, RENEW_EVERY).await?;
            // If the stream has ended, the next read reports that.
            let _ = requests.send(renewal).await;
        }
        Ok(())
    }

    /// Takes a lock, or makes sure that it still has it, and keeps it.
    async fn lock(self, run: &Run, channel: &Channel, lease: i64) -> Result<(), Status> {
        let name = self.held();
        let request = self.request(LockRequest { name: name.clone().into_bytes(), lease });
        let locked = raw::unary_with::<_, LockResponse>(channel, "/v3lockpb.Lock/Lock", request);
        let key = String::from_utf8(locked.await?.into_inner().key).expect("text");
        assert_eq!(key, format!("{name}/{lease:x}"));
        self.renew(run, channel, lease).await
    }

    /// Observes the election: the leader must stay the same, with ever newer values.
    async fn observe(self, run: &Run, channel: &Channel) -> Result<(), Status> {
        let request = self.request(tokio_stream::once(LeaderRequest { name: ELECTION.into() }));
        let mut leaders: Streaming<LeaderResponse> =
            raw::streaming_with(channel, "/v3electionpb.Election/Observe", request).await?;
        let mut before = 0;
        while !run.stop.load(Ordering::SeqCst) {
            // Nothing more is proclaimed at the end of the run.
            let Ok(response) = tokio::time::timeout(PROCLAIM_EVERY, next(&mut leaders)).await
            else {
                continue;
            };
            let leader = response?.kv.expect("a leader has a key");
            if leader.mod_revision <= before {
                run.record_violation(format!("{self:?}: {leader:?} after {before}"));
            }
            before = leader.mod_revision;
            self.record_message(run);
        }
        Ok(())
    }

    /// Watches a lock that does not change.
    async fn watch_lock(self, run: &Run, channel: &Channel) -> Result<(), Status> {
        let request = self.request(tokio_stream::once(v1::WatchRequest {
            name: HELD.into(),
            ..Default::default()
        }));
        let mut answers: Streaming<AnyResponse> =
            raw::streaming_with(channel, "/holdfast.v1.Locks/Watch", request).await?;
        next(&mut answers).await?;
        run.last_round[self.number].store(u64::MAX, Ordering::SeqCst);
        while !run.stop.load(Ordering::SeqCst) {
            stays_open(&mut answers, RENEW_EVERY).await?;
        }
        Ok(())
    }

    /// Opens a stream with a first request, and gives its answers and where further requests go.
    async fn open<Q, A>(
        self,
        channel: &Channel,
        path: &str,
        first: Q,
    ) -> Result<(Streaming<A>, mpsc::Sender<Q>), Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (requests, receiver) = mpsc::channel(1);
        requests.send(first).await.expect("the receiver exists");
        let request = self.request(ReceiverStream::new(receiver));
        Ok((raw::streaming_with(channel, path, request).await?, requests))
    }
}

async fn next<A>(answers: &mut Streaming<A>) -> Result<A, Status> {
    answers.message().await?.ok_or_else(|| Status::unknown("the stream ended without an error"))
}

/// Waits for up to `time`, and fails if the stream ends. An unsolicited message is ignored.
async fn stays_open<A>(answers: &mut Streaming<A>, time: Duration) -> Result<(), Status> {
    match tokio::time::timeout(time, next(answers)).await {
        Err(_) => Ok(()),
        Ok(Err(status)) => Err(status),
        // A notice about waiters for the lock, or a repeated response.
        Ok(Ok(_)) => Ok(()),
    }
}

/// A watch of [`WATCHED`] over several streams.
struct Watched {
    record: Record,
    next: i64,
}

impl Watched {
    fn new(from: i64) -> Watched {
        let range_end = history::text(&wire::prefix_end(WATCHED.as_bytes()));
        let spec = WatchSpec { key: WATCHED.into(), range_end, ..WatchSpec::default() };
        Watched { record: Record::new(spec), next: from }
    }

    fn take(&mut self, answer: WatchResponse) {
        if let Some(last) = answer.events.last() {
            self.next = last.revision() + 1;
            let events = history::events(&answer.events);
            self.record.steps.push(Step::Events { events, fragment: false, compacted: 0 });
        }
    }
}

/// Writes watched keys through each member in turn. A write with an unknown outcome is not retried:
/// the history shows what happened.
async fn write(run: Arc<Run>) {
    let wires: Vec<WireClient> = run.endpoints.iter().map(WireClient::lazy).collect();
    for n in 0.. {
        if run.stop.load(Ordering::SeqCst) {
            return;
        }
        let put = wires[n % wires.len()].put(format!("{WATCHED}{}", n % 7), n.to_string());
        let _ = tokio::time::timeout(SOON, put).await;
        tokio::time::sleep(WRITE_EVERY).await;
    }
}

/// Leads [`ELECTION`], and proclaims something new all the time.
async fn lead(run: Arc<Run>) {
    let mut members = run.endpoints.iter().cycle();
    let mut client = holdfast_e2e::addresses::connect(&run.endpoints[0]).await;
    let lease = client.lease_grant(600, None).await.expect("a lease").id();
    let elected = client.campaign(ELECTION, "0", lease).await.expect("elected");
    let key = elected.leader().expect("a key").clone();
    for n in 1.. {
        if run.stop.load(Ordering::SeqCst) {
            return;
        }
        let options = etcd_client::ProclaimOptions::new().with_leader(key.clone());
        let proclaimed = client.proclaim(n.to_string(), Some(options));
        if !matches!(tokio::time::timeout(SOON, proclaimed).await, Ok(Ok(_))) {
            let member = members.next().expect("a cycle has no end");
            client = holdfast_e2e::addresses::connect(member).await;
        }
        tokio::time::sleep(PROCLAIM_EVERY).await;
    }
}

/// Clients that are built on etcd's own library. They require a leader where it does.
struct Commands {
    watches: Vec<Running>,
    _holders: Vec<Running>,
}

impl Commands {
    /// Starts one of each kind for each member, and one more that knows all members.
    async fn start(cluster: &Cluster, from: i64) -> Commands {
        let from = format!("--rev={from}");
        let mut ctls: Vec<Etcdctl> =
            (0..cluster.size()).map(|member| Etcdctl::member(cluster, member)).collect();
        let all = Etcdctl::all(cluster);
        ctls.extend((0..4).map(|_| all.clone()));
        let (mut watches, mut holders) = (Vec::new(), Vec::new());
        for (n, ctl) in ctls.iter().enumerate() {
            let name = |kind: &str| format!("{HELD}{kind}-{n}");
            watches.push(ctl.spawn(&["watch", WATCHED, "--prefix", &from]));
            holders.push(ctl.spawn(&["lock", &name("lock")]));
            holders.push(ctl.spawn(&["elect", &name("elect"), "me"]));
            let mut client = cluster.client(0).await;
            let lease = client.lease_grant(TTL, None).await.expect("a lease").id();
            let options = etcd_client::PutOptions::new().with_lease(lease);
            client.put(name("lease"), "", Some(options)).await.expect("a put");
            holders.push(ctl.spawn(&["lease", "keep-alive", &format!("{lease:x}")]));
        }
        for holder in &holders {
            // The key that it holds, or the first renewal.
            holder.line();
        }
        Commands { watches, _holders: holders }
    }

    /// All values that the watches received up to `last`.
    fn seen(&mut self, last: &str) -> Vec<Vec<String>> {
        for watch in &mut self.watches {
            assert_eq!(watch.errors_if_ended(), None, "etcdctl watch has ended");
        }
        let values = |watch: &Running| {
            let mut values = Vec::new();
            while values.last().is_none_or(|value| value != last) {
                watch.expect(&["PUT"]);
                watch.line();
                values.push(watch.line());
            }
            values
        };
        self.watches.iter().map(values).collect()
    }
}

async fn transfer_leadership(cluster: &mut Cluster) {
    let leader = cluster.leader().await;
    let next = cluster.others(leader)[0];
    let status = cluster.client(next).await.status().await.expect("a status");
    let target = status.header().expect("a header").member_id();
    cluster.client(leader).await.move_leader(target).await.expect("moved");
    assert_eq!(cluster.leader().await, next);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_locks_outlive_the_end_of_every_member_and_every_leader() {
    let began = Instant::now();
    let mut cluster = Cluster::start(3).await;
    let from =
        WireClient::connect(&cluster.endpoint(0)).await.revision().await.expect("a read") + 1;
    let run = Arc::new(Run::new(&cluster));
    let mut others = JoinSet::new();
    others.spawn(lead(run.clone()));
    others.spawn(write(run.clone()));
    let mut clients = JoinSet::new();
    for number in 0..OWN_CLIENTS {
        clients.spawn(Client::new(number, &run).run_stream(run.clone(), from));
    }
    let mut commands = Commands::start(&cluster, from).await;
    run.settle("at the beginning").await;
    let held = held(&cluster).await;

    for member in 0..cluster.size() {
        for kills in [false, true] {
            cluster.extend_deadline(Duration::from_secs(120));
            run.phases[member].next();
            if kills {
                cluster.kill(member);
            } else {
                cluster.terminate(member, AFTER_ELECTION).await;
            }
            cluster.restart(member).await;
            run.phases[member].next();
            run.settle(if kills { "killed" } else { "stopped" }).await;
        }
        transfer_leadership(&mut cluster).await;
        run.settle("handed over").await;
    }

    run.stop.store(true, Ordering::SeqCst);
    others.join_all().await;
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    let last = wire.put(format!("{WATCHED}end"), "end").await.expect("a put");
    run.last.store(last, Ordering::SeqCst);
    let records = within(AFTER_ELECTION, "all clients are done", clients.join_all()).await;
    run.check();
    let events = history(&wire, last).await;
    let witness = Witness::new(&history::events(&events)).expect("a history");
    let mut delivered = 0;
    for record in records.into_iter().flatten() {
        delivered +=
            record.check(&witness, last).unwrap_or_else(|broken| panic!("{broken}")).events;
    }
    let values = events.iter().filter(|event| event.pair().key.starts_with(WATCHED.as_bytes()));
    let values: Vec<String> =
        values.map(|event| String::from_utf8_lossy(&event.pair().value).into_owned()).collect();
    for seen in commands.seen("end") {
        assert_eq!(seen, values, "etcdctl watch");
    }
    // No lease or lock was lost, even briefly.
    assert_eq!(self::held(&cluster).await, held);
    let lost = events.iter().find(|event| event.r#type() == EventType::Delete);
    assert_eq!(lost, None);
    let (resumed, took) = (run.resumed.load(Ordering::Relaxed), began.elapsed());
    assert!(resumed > OWN_CLIENTS, "no faults have happened");
    report(&format!("{delivered} events delivered, {resumed} streams resumed, in {took:?}"));
}

/// The keys that are held, each with the revision that made it.
async fn held(cluster: &Cluster) -> Vec<(String, i64)> {
    let options = etcd_client::GetOptions::new().with_prefix().with_keys_only();
    let answer = cluster.client(0).await.get(HELD, Some(options)).await.expect("a range");
    let key = |kv: &etcd_client::KeyValue| kv.key_str().expect("text").to_owned();
    answer.kvs().iter().map(|kv| (key(kv), kv.create_revision())).collect()
}

/// Everything that has happened up to `last`.
async fn history(wire: &WireClient, last: i64) -> Vec<wire::Event> {
    let create: WatchRequest = history::watch_request(&WatchSpec::everything(), 1, 1, false);
    let mut watch = wire.watch(vec![create]).await.expect("a watch");
    let mut events: Vec<wire::Event> = Vec::new();
    while events.last().is_none_or(|event| event.revision() < last) {
        let answer = within(SOON, "the history", watch.next()).await.expect("an answer");
        events.extend(answer.events);
    }
    events
}

/// Calls that a client cancels while its member is paused queue up in the connection, and must not
/// close it.
#[tokio::test]
async fn a_paused_member_keeps_its_clients_connections() {
    const READS: usize = 200;
    const CALL_TIMEOUT: Duration = Duration::from_secs(1);
    let cluster = Cluster::start(1).await;
    // All goes over one connection.
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    let spec = WatchSpec { key: "seen".into(), ..WatchSpec::default() };
    let mut watch =
        wire.watch(vec![history::watch_request(&spec, 1, 0, false)]).await.expect("a watch");
    assert!(watch.next().await.expect("an answer").created);
    let lock = async |wire: &WireClient| {
        let lease = wire.lease_grant(TTL, 0).await.expect("a lease").id;
        let request = LockRequest { name: b"job".to_vec(), lease };
        let call =
            raw::unary::<_, LockResponse>(wire.channel(), "/v3lockpb.Lock/Lock", request).await;
        call.expect("the lock").into_inner().key
    };
    let held = lock(&wire).await;
    let waits = wire.clone();
    let waits = tokio::spawn(async move { lock(&waits).await });
    let queue = RangeRequest {
        key: "job/".into(),
        range_end: wire::prefix_end(b"job/"),
        ..RangeRequest::default()
    };
    eventually(SOON, "both are queued", || async {
        (wire.range(queue.clone()).await.expect("a range").count == 2).then_some(())
    })
    .await;

    cluster.pause(0);
    let mut reads = JoinSet::new();
    for _ in 0..READS {
        let wire = wire.clone();
        reads.spawn(
            async move { tokio::time::timeout(CALL_TIMEOUT, wire.revision()).await.is_err() },
        );
    }
    assert!(reads.join_all().await.into_iter().all(|given_up| given_up));
    cluster.resume(0);

    let put = wire.put("seen", "after").await.expect("a put");
    let response =
        within(SOON, "the watch continues", watch.next()).await.expect("the same stream");
    assert_eq!(response.events[0].revision(), put);
    let unlock = UnlockRequest { key: held.clone() };
    raw::unary::<_, AnyResponse>(wire.channel(), "/v3lockpb.Lock/Unlock", unlock)
        .await
        .expect("unlocked");
    let next = within(SOON, "the waiting call is granted", waits).await.expect("no panic");
    assert_ne!(next, held);
}
