//! A cluster with its clients, and one run of it.
//!
//! ```text
//! start -> all well -> faults, one after the other -> healed: all must serve -> rest -> what all tell
//! ```

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast::node::Sizes;
use holdfast::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast::pb::etcdserverpb::{HashKvRequest, StatusRequest};
use holdfast::vfs::{MemVfs, Survival, Vfs};
use holdfast_rules::{Request, Response};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use turmoil::Sim;

use crate::agreement::{self, Testimony};
use crate::client::{self, Client};
use crate::faults::{End, Fault, Trouble};
use crate::member::{self, Shape, Start};
use crate::record::Record;
use crate::spare::Spare;
use crate::timeline::SOON;
use crate::{determinism, workloads};

/// What a message takes at most while all is well.
pub const LATENCY: Duration = Duration::from_millis(3);
const TICK: Duration = Duration::from_millis(2);
/// A batch of the log takes up to so long.
const SYNC: Duration = Duration::from_millis(40);
/// The cluster must serve from all members so soon after everything is well again.
const CONVERGENCE: Duration = Duration::from_secs(10);
/// A cluster that begins gets as long.
const BEGINNING: Duration = Duration::from_secs(10);
const TROUBLES: std::ops::Range<usize> = 3..7;
/// Clients that write more than a slow disk takes.
const BULK_CLIENTS: usize = 4;
/// How often the length of each log is looked at.
const LOG_LOOK: Duration = Duration::from_millis(100);
/// How far a log may be over its limit: what is written until a connection to a member that does not answer is given up
/// and the log is purged.
const LOG_SLACK_BYTES: u64 = 1 << 20;
/// In the end clients begin nothing new for so long: the longest lease of one that is gone ends, and
/// whoever waits has had its turn or waits in vain.
const REST: Duration = Duration::from_secs(8);

pub struct Cluster {
    pub record: Rc<Record>,
    /// One more than the founders; at its place, the last, is the start of it.
    pub spare: Spare,
    shape: Shape,
    starts: Rc<RefCell<Vec<Start>>>,
}

impl Cluster {
    /// The founders.
    pub fn members(&self) -> usize {
        self.shape.members
    }

    /// The founders, and the spare member while it votes.
    fn voters(&self) -> usize {
        self.members() + usize::from(self.record.spare_votes.get())
    }

    pub fn disk(&self, member: usize) -> MemVfs {
        self.starts.borrow()[member].disk.clone()
    }

    /// The links that lie between `members` and the others.
    pub fn across(&self, members: &[usize]) -> Vec<(IpAddr, IpAddr)> {
        let others = (0..=self.members()).filter(|other| !members.contains(other));
        let others: Vec<usize> = others.collect();
        let pairs = members.iter().flat_map(|a| others.iter().map(move |b| (*a, *b)));
        pairs.map(|(a, b)| (member::address(a), member::address(b))).collect()
    }

    /// No log may become longer than it may be held for members that are behind.
    fn check_logs(&self) -> Result<(), String> {
        let Sizes { log_held_bytes, log_segment_bytes, .. } = self.shape.sizes;
        let limit = log_held_bytes + 2 * log_segment_bytes + LOG_SLACK_BYTES;
        for start in self.starts.borrow().iter() {
            let length = start.disk.size_of(Path::new("/data/log"));
            if length > limit {
                let number = start.number;
                return Err(format!(
                    "the log of m{number} has {length} bytes, {limit} are allowed"
                ));
            }
        }
        Ok(())
    }

    /// From now on its disk fails where and how the caller says, and the member may end.
    pub fn spoil(&self, member: usize, how: impl FnOnce(&MemVfs)) {
        let start = &mut self.starts.borrow_mut()[member];
        start.fails = true;
        how(&start.disk);
    }

    /// Its wall clock is off by so much more.
    pub fn jump(&self, member: usize, by_ms: i64) {
        let wall_ms = &self.starts.borrow()[member].wall_ms;
        let there = wall_ms.load(Ordering::Relaxed);
        wall_ms.store(there.saturating_add_signed(by_ms), Ordering::Relaxed);
    }

    /// Starts or stops the spare member as the workload wants. It starts with an empty disk.
    fn turn_spare(&self, sim: &mut Sim<'_>, runs: bool) {
        let number = self.spare.number();
        self.crash(sim, &[number], End::Kill);
        if runs {
            let disk = MemVfs::default();
            disk.simulate_time(self.starts.borrow()[number].entropy, SYNC / 2);
            self.starts.borrow_mut()[number].disk = disk;
            sim.bounce(member::address(number));
        }
    }

    /// Ends them, and prepares what they will find.
    pub fn crash(&self, sim: &mut Sim<'_>, members: &[usize], end: End) {
        for member in members {
            let start = &mut self.starts.borrow_mut()[*member];
            // First the disk: whatever the dying process does has no effect on it.
            start.disk = match end {
                End::PowerCut(survival) | End::TornWrite { survival, .. } => {
                    let survival = match survival {
                        Survival::Some(seed) => Survival::Some(seed ^ *member as u64),
                        other => other,
                    };
                    start.disk.after_power_cut(survival)
                }
                End::Kill => start.disk.after_kill(),
            };
            start.fails = false;
            start.entropy = start.entropy.wrapping_add(1);
        }
        for member in members {
            self.record.stops.borrow_mut().push((*member, sim.elapsed()));
            sim.crash(member::address(*member));
        }
    }
}

/// What a run found.
pub struct Outcome {
    pub record: Rc<Record>,
    pub violations: Vec<String>,
}

struct Run {
    cluster: Cluster,
    dice: StdRng,
    clients: usize,
    logs_seen: Cell<Duration>,
}

pub fn run(seed: u64) -> Outcome {
    let mut dice = StdRng::seed_from_u64(seed);
    let mut builder = turmoil::Builder::new();
    builder
        .rng_seed(dice.random())
        .tick_duration(TICK)
        .simulation_duration(Duration::from_secs(3_600))
        .min_message_latency(Duration::from_micros(200))
        .max_message_latency(LATENCY)
        .tcp_capacity(65_536)
        .enable_random_order();
    let mut sim = builder.build();
    let record = Rc::new(Record::default());
    // Then members that were away are sent snapshots.
    let often = dice.random_ratio(2, 3);
    let mut shape = Shape {
        members: if dice.random_ratio(1, 6) { 5 } else { 3 },
        strict: dice.random_ratio(1, 4),
        snapshot_count: if often { dice.random_range(5..40) } else { dice.random_range(40..400) },
        sizes: Sizes {
            entries_kept: if often { dice.random_range(0..10) } else { dice.random_range(0..100) },
            purge_batch: dice.random_range(1..8),
            log_segment_bytes: dice.random_range(4..64) << 10,
            log_segments_kept: if often { 2 } else { 1_000 },
            log_held_bytes: 0,
            purge_interval: Duration::from_millis(dice.random_range(20..200)),
            log_batch_bytes: dice.random_range(4..64) << 10,
            entries_a_message: dice.random_range(1..10),
            simulated_flush_bytes: dice.random_range(1..64) << 10,
        },
    };
    let segments = shape.sizes.log_segments_kept + dice.random_range(3..8);
    shape.sizes.log_held_bytes = segments * shape.sizes.log_segment_bytes;
    record.note_at(Duration::ZERO, &format!("seed {seed}: {shape:?}"));
    let starts = (0..=shape.members).map(|number| {
        let disk = MemVfs::default();
        disk.simulate_time(dice.random(), SYNC.mul_f64(dice.random()));
        let drift_ppm = dice.random_range(-200..200);
        let wall_ms = Arc::new(AtomicU64::new(1_000_000 + dice.random_range(0..10_000_000)));
        Start { number, entropy: dice.random(), drift_ppm, wall_ms, disk, fails: false }
    });
    let starts = Rc::new(RefCell::new(starts.collect::<Vec<_>>()));
    let spare = Spare::new(shape.members);
    for number in 0..=shape.members {
        let (shape, starts, record) = (shape.clone(), starts.clone(), record.clone());
        let spare = (number == shape.members).then(|| spare.clone());
        sim.host(member::address(number), move || {
            let start = starts.borrow()[number].clone();
            live(shape.clone(), start, starts.clone(), record.clone(), spare.clone())
        });
    }
    let cluster = Cluster { record, spare, shape, starts };
    let mut run = Run { cluster, dice, clients: 0, logs_seen: Cell::default() };
    let end = run.through(&mut sim);
    let mut violations = run.cluster.record.violations.borrow().clone();
    if let Err(error) = end {
        // Where a run did not come to its end, what clients were told before may say why.
        let cause = run.judge(sim.elapsed()).err().filter(|cause| *cause != error);
        violations.extend(cause);
        violations.push(error);
    }
    Outcome { record: run.cluster.record.clone(), violations }
}

/// One life of one member, which must not end by itself while its disk is well and it belongs to the
/// cluster.
async fn live(
    shape: Shape,
    start: Start,
    starts: Rc<RefCell<Vec<Start>>>,
    record: Rc<Record>,
    spare: Option<Spare>,
) -> turmoil::Result {
    let (number, disk) = (start.number, start.disk.clone());
    if spare.as_ref().is_some_and(|spare| !spare.runs()) {
        return Ok(());
    }
    record.note(&format!("m{number} starts"));
    let mut reason = member::run(shape.clone(), start.clone()).await;
    // Those whom it asks may not have heard yet that it was added.
    while spare.is_some() && reason.starts_with(member::NOT_STARTED) {
        record.note(&format!("m{number} does not start: {reason}"));
        tokio::time::sleep(Duration::from_millis(300)).await;
        reason = member::run(shape.clone(), start.clone()).await;
    }
    record.note(&format!("m{number} ended: {reason}"));
    record.note_end(number);
    let disk_is_gone = disk.list(Path::new("/data")).is_err();
    let may_end = starts.borrow()[number].fails || (spare.is_some() && !record.spare_votes.get());
    if !disk_is_gone && !may_end {
        record.violation(format!("m{number} gave up: {reason}"));
    }
    Ok(())
}

impl Run {
    fn through(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        self.client(sim, "observer", observe);
        self.client(sim, "witness", workloads::witness);
        self.all_serve(sim, "beginning", BEGINNING)?;
        for n in 0..3 {
            self.client(sim, &format!("kv{n}"), workloads::kv);
        }
        self.client(sim, "reader", workloads::read_around);
        let kinds = self.dice.random_range(1..64);
        if kinds & 1 != 0 {
            for n in 0..3 {
                self.client(sim, &format!("lock{n}"), workloads::locks);
            }
            for n in 0..2 {
                self.client(sim, &format!("recipe{n}"), workloads::recipes);
            }
        }
        if kinds & 2 != 0 {
            self.client(sim, "lease", workloads::leases);
            for n in 0..2 {
                self.client(sim, &format!("brink{n}"), workloads::brink);
            }
        }
        if kinds & 4 != 0 {
            self.client(sim, "compactor", workloads::compact);
        }
        if kinds & 8 != 0 {
            for n in 0..3 {
                self.client(sim, &format!("candidate{n}"), workloads::candidates);
            }
            self.client(sim, "elections", workloads::observers);
        }
        if kinds & 16 != 0 {
            let spare = self.cluster.spare.clone();
            self.client(sim, "changer", |client| workloads::change_members(client, spare));
            self.client(sim, "members", workloads::list_members);
        }
        if kinds & 32 != 0 {
            for n in 0..2 {
                self.client(sim, &format!("watcher{n}"), workloads::watchers);
            }
        }
        for _ in 0..self.dice.random_range(TROUBLES) {
            let calm = self.dice.random_range(Duration::from_millis(50)..Duration::from_secs(3));
            self.pass(sim, calm)?;
            let trouble = Trouble::draw(&mut self.dice, &self.cluster);
            let (elapsed, record) = (sim.elapsed(), &self.cluster.record);
            record.note_at(elapsed, &format!("{:?} for {:?}", trouble.fault, trouble.lasts));
            // Whatever the wall clock says must make no difference.
            if !matches!(trouble.fault, Fault::ClockJump { .. }) {
                let recovered = elapsed + trouble.lasts + CONVERGENCE;
                record.faults.borrow_mut().push((elapsed, recovered));
            }
            if matches!(trouble.fault, Fault::SlowDisk { .. }) {
                for _ in 0..BULK_CLIENTS {
                    let (name, until) = (format!("bulk{}", self.clients), elapsed + trouble.lasts);
                    self.client(sim, &name, move |client| workloads::bulk(client, until));
                }
            }
            trouble.begin(sim, &self.cluster);
            self.pass(sim, trouble.lasts)?;
            trouble.end(sim, &self.cluster);
            self.cluster.record.note_at(sim.elapsed(), "healed");
        }
        self.cluster.record.faults_over.set(true);
        self.all_serve(sim, "healed", CONVERGENCE)?;
        self.pass(sim, SOON)?;
        // All have served, so nothing is left of any fault.
        let (now, record) = (sim.elapsed(), &self.cluster.record);
        for (_, recovered) in record.faults.borrow_mut().iter_mut() {
            *recovered = now.min(*recovered);
        }
        record.enough.set(true);
        self.testify(sim)
    }

    /// A client on a host of its own.
    fn client<F: Future<Output = ()> + 'static>(
        &mut self,
        sim: &mut Sim<'_>,
        name: &str,
        work: impl FnOnce(Client) -> F + 'static,
    ) {
        self.clients += 1;
        let record = self.cluster.record.clone();
        let client =
            Client::new(name.to_owned(), self.dice.random(), self.cluster.members(), record);
        sim.client(name.to_owned(), async move {
            work(client).await;
            Ok(())
        });
    }

    fn step(&self, sim: &mut Sim<'_>) -> Result<(), String> {
        determinism::set_time(sim.elapsed());
        sim.step().map_err(|error| error.to_string())?;
        if let Some(runs) = self.cluster.spare.take_turn() {
            self.cluster.turn_spare(sim, runs);
        }
        if sim.elapsed() >= self.logs_seen.get() + LOG_LOOK {
            self.logs_seen.set(sim.elapsed());
            self.cluster.check_logs()?;
        }
        match self.cluster.record.violations.borrow().first() {
            Some(violation) => Err(format!("stopped at {violation}")),
            None => Ok(()),
        }
    }

    fn pass(&self, sim: &mut Sim<'_>, time: Duration) -> Result<(), String> {
        let until = sim.elapsed() + time;
        while sim.elapsed() < until {
            self.step(sim)?;
        }
        Ok(())
    }

    fn wait(
        &self,
        sim: &mut Sim<'_>,
        what: &str,
        limit: Duration,
        done: impl Fn() -> bool,
    ) -> Result<(), String> {
        let until = sim.elapsed() + limit;
        while !done() {
            if sim.elapsed() > until {
                return Err(format!("{what}: not within {limit:?}"));
            }
            self.step(sim)?;
        }
        Ok(())
    }

    /// Waits until each member has taken a write, and given a lock and a leadership that were free.
    fn all_serve(&mut self, sim: &mut Sim<'_>, when: &str, limit: Duration) -> Result<(), String> {
        let members = self.cluster.voters();
        let served = Rc::new(Cell::new(0));
        for member in 0..members {
            let served = served.clone();
            self.client(sim, &format!("{when}-m{member}"), move |mut client| async move {
                loop {
                    client.turn_to(member);
                    let value = client.unique();
                    let key = format!("probe/{member}");
                    let request = workloads::put_request(&key, &value, 0);
                    let channel = client.channel();
                    let mut kv = holdfast::pb::etcdserverpb::kv_client::KvClient::new(channel);
                    let put =
                        async { Ok(client::done(kv.put(request).await?.into_inner().header)) };
                    let within = Duration::from_millis(1_500);
                    let recorded = Request::Put { key, value, lease: 0 };
                    let put = client.call_within(within, recorded, put).await;
                    // An error is tried again, but whoever waits in vain does so until it is too late.
                    if matches!(put, Response::Done { .. })
                        && workloads::take_free_lock(&mut client).await
                        && workloads::lead_alone(&mut client).await
                    {
                        served.set(served.get() + 1);
                        return;
                    }
                    client.pause(Duration::from_millis(100)).await;
                }
            });
        }
        self.wait(sim, when, limit, || served.get() == members)
    }

    /// Asks everybody what has happened, and checks it.
    fn testify(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        self.pass(sim, REST)?;
        let last = Rc::new(RefCell::new(0));
        let found = last.clone();
        self.client(sim, "last", move |mut client| async move {
            while *found.borrow() == 0 {
                let value = client.unique();
                let request = workloads::put_request("last", &value, 0);
                let channel = client.channel();
                let mut kv = holdfast::pb::etcdserverpb::kv_client::KvClient::new(channel);
                let put = async { Ok(client::done(kv.put(request).await?.into_inner().header)) };
                let recorded = Request::Put { key: "last".to_owned(), value, lease: 0 };
                *found.borrow_mut() = client.call(recorded, put).await.revision().unwrap_or(0);
            }
        });
        self.wait(sim, "a last write", CONVERGENCE, || *last.borrow() > 0)?;
        let last = *last.borrow();
        let record = self.cluster.record.clone();
        record.last_revision.set(Some(last));
        let testimonies = Rc::new(RefCell::new(Vec::new()));
        let witnesses = self.cluster.voters();
        for member in 0..witnesses {
            let testimonies = testimonies.clone();
            self.client(sim, &format!("judge{member}"), move |client| async move {
                match testify(member, last).await {
                    Ok(testimony) => testimonies.borrow_mut().push(testimony),
                    Err(why) => client.record.violation(format!("m{member} does not tell: {why}")),
                }
            });
        }
        self.wait(sim, "what all members tell", CONVERGENCE, || {
            record.witnessed.borrow().revision() >= last && testimonies.borrow().len() == witnesses
        })?;
        agreement::check(&testimonies.borrow(), &record.witnessed.borrow().changes, last)?;
        self.judge(sim.elapsed())?;
        let calls = record.calls.borrow();
        let done =
            calls.iter().filter(|call| matches!(call.response, Response::Done { .. })).count();
        if done < 10 {
            return Err(format!("only {done} writes: this was no test"));
        }
        Ok(())
    }

    /// Checks what clients were told until `now` against the history as far as it was witnessed.
    fn judge(&self, now: Duration) -> Result<(), String> {
        self.cluster.record.check(self.cluster.members(), now)
    }
}

/// Looks who leads.
async fn observe(mut client: Client) {
    let mut ids = Vec::new();
    while !client.is_over() {
        client.turn_to_any();
        let member = client.member();
        let mut maintenance = MaintenanceClient::new(client.channel());
        let status = maintenance.status(StatusRequest {});
        let status = tokio::time::timeout(Duration::from_millis(300), status).await;
        if let Ok(Ok(status)) = status {
            let status = status.into_inner();
            let id = status.header.map_or(0, |header| header.member_id);
            if !ids.contains(&(id, member)) {
                ids.push((id, member));
            }
            let leader = ids.iter().find(|(id, _)| *id == status.leader);
            if let Some((_, leader)) = leader {
                client.record.leader.set(Some(*leader));
            }
        }
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
}

async fn testify(member: usize, last: i64) -> Result<Testimony, String> {
    let channel = client::connect(member);
    // Once it tells of the last revision, it has it.
    let hash = async {
        let mut maintenance = MaintenanceClient::new(channel.clone());
        let hash = maintenance.hash_kv(HashKvRequest { revision: last }).await;
        let hash = hash.map_err(|status| status.message().to_owned())?.into_inner();
        Ok::<_, String>((hash.hash, hash.compact_revision))
    };
    let mut kv = holdfast::pb::etcdserverpb::kv_client::KvClient::new(channel.clone());
    let range = holdfast::pb::etcdserverpb::RangeRequest {
        key: "last".into(),
        ..holdfast::pb::etcdserverpb::RangeRequest::default()
    };
    // Linearizable: it has applied everything then.
    kv.range(range).await.map_err(|status| status.message().to_owned())?;
    let hash = hash.await?;
    let from = hash.1.max(0) + 1;
    let history = workloads::history_of(channel, from, last).await?;
    Ok(Testimony { member, from, history, hash })
}
