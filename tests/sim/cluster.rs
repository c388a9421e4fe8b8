//! A cluster with its clients, and one run of it.
//!
//! ```text
//! start -> all serve -> faults, one at a time -> heal: all must serve -> idle -> compare all members
//! ```

mod disks;
mod liveness;
mod memory;
mod ordinary;
mod scenarios;
mod split_vote;
mod spread;
mod storm;
mod transfer;

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_base::vfs::{MemVfs, Survival, Vfs};
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::{HashKvRequest, StatusRequest};
use holdfast_node::Sizes;
use holdfast_rules::{Request, Response};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use turmoil::Sim;

use crate::agreement::{self, FinalState};
use crate::client::{self, Client};
use crate::extra_member::ExtraMember;
use crate::faults::{CrashKind, Fault, TimedFault};
use crate::member::{self, ClusterSetup, StartConfig};
use crate::record::Record;
use crate::timeline::{ELECTION_TIMEOUT, RESPONSE_LIMIT};
use crate::{determinism, workloads};

/// The least and the maximum network latency without faults.
pub const MIN_LATENCY: Duration = Duration::from_micros(200);
pub const LATENCY: Duration = Duration::from_millis(3);
const TICK: Duration = Duration::from_millis(2);
/// The maximum time to sync a batch of the log.
const MAX_SYNC_TIME: Duration = Duration::from_millis(40);
/// How long members take to replace a connection that has lost a packet: see `timeline.rs`.
const DEAD_CONNECTION_LIFETIME: Duration = Duration::from_secs(5);
/// All members must serve within this time after the last fault has healed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The same limit for a new cluster.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough clients to write faster than a slow disk.
const BULK_CLIENTS: usize = 4;
/// The interval between checks of the log sizes.
const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How far a log may exceed its limit: the bytes written until the connection to an unresponsive member times out
/// and the log is purged.
const LOG_SLACK_BYTES: u64 = 1 << 20;
/// The idle time at the end of a run. It lets the longest abandoned lease expire and every waiter have its turn.
const FINAL_IDLE: Duration = Duration::from_secs(8);

pub struct Cluster {
    pub record: Rc<Record>,
    /// The member that joins later. Its start parameters follow those of the founders.
    pub extra: ExtraMember,
    setup: ClusterSetup,
    starts: Rc<RefCell<Vec<StartConfig>>>,
}

impl Cluster {
    /// The number of founders.
    pub fn members(&self) -> usize {
        self.setup.members
    }

    /// The founders, and the extra member while it votes.
    fn voters(&self) -> usize {
        self.members() + usize::from(self.record.extra_is_voter.get())
    }

    pub fn disk(&self, member: usize) -> MemVfs {
        self.starts.borrow()[member].disk.clone()
    }

    /// The links that lie between `members` and the others.
    pub fn links_across(&self, members: &[usize]) -> Vec<(IpAddr, IpAddr)> {
        let others = (0..=self.members()).filter(|other| !members.contains(other));
        let others: Vec<usize> = others.collect();
        let pairs = members.iter().flat_map(|a| others.iter().map(move |b| (*a, *b)));
        pairs.map(|(a, b)| (member::address(a), member::address(b))).collect()
    }

    /// Checks that no log exceeds the size that may be retained for lagging members.
    fn check_logs(&self) -> Result<(), String> {
        let Sizes { max_retained_log_bytes, log_segment_bytes, .. } = self.setup.sizes;
        let limit = max_retained_log_bytes + 2 * log_segment_bytes + LOG_SLACK_BYTES;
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

    /// Injects a disk failure, after which the member is allowed to exit.
    pub fn fail_disk(&self, member: usize, inject: impl FnOnce(&MemVfs)) {
        let start = &mut self.starts.borrow_mut()[member];
        start.disk_fails = true;
        inject(&start.disk);
    }

    /// Shifts the member's wall clock.
    pub fn jump_clock(&self, member: usize, by_ms: i64) {
        let wall_ms = &self.starts.borrow()[member].wall_ms;
        let current_ms = wall_ms.load(Ordering::Relaxed);
        wall_ms.store(current_ms.saturating_add_signed(by_ms), Ordering::Relaxed);
    }

    /// Starts or stops the extra member as the workload wants. It starts with an empty disk.
    fn set_extra_running(&self, sim: &mut Sim<'_>, running: bool) {
        let number = self.extra.number();
        self.crash(sim, &[number], CrashKind::Kill);
        if running {
            let disk = MemVfs::default();
            disk.simulate_time(self.starts.borrow()[number].entropy, MAX_SYNC_TIME / 2);
            self.starts.borrow_mut()[number].disk = disk;
            sim.bounce(member::address(number));
        }
    }

    /// Crashes the members and prepares their disks for the restart.
    pub fn crash(&self, sim: &mut Sim<'_>, members: &[usize], kind: CrashKind) {
        for member in members {
            let start = &mut self.starts.borrow_mut()[*member];
            // Copy the disk first, so that the dying process cannot change it.
            start.disk = match kind {
                CrashKind::PowerCut(survival) | CrashKind::TornWrite { survival, .. } => {
                    let survival = match survival {
                        Survival::Some(seed) => Survival::Some(seed ^ *member as u64),
                        other => other,
                    };
                    start.disk.after_power_cut(survival)
                }
                CrashKind::Kill => start.disk.after_kill(),
            };
            start.disk_fails = false;
            start.entropy = start.entropy.wrapping_add(1);
        }
        for member in members {
            self.record.stops.borrow_mut().push((*member, sim.elapsed()));
            sim.crash(member::address(*member));
        }
    }
}

/// The record and the violations of a run.
pub struct Outcome {
    pub record: Rc<Record>,
    pub violations: Vec<String>,
}

struct Run {
    cluster: Cluster,
    rng: StdRng,
    clients: usize,
    last_log_check: Cell<Duration>,
    /// When the members have replaced all connections that have lost a packet.
    reconnected: Duration,
}

/// The simulator settings that all scenarios share.
pub fn simulator(seed: u64, tick: Duration) -> turmoil::Builder {
    let mut builder = turmoil::Builder::new();
    builder
        .rng_seed(seed)
        .tick_duration(tick)
        .simulation_duration(Duration::from_secs(3_600))
        .min_message_latency(MIN_LATENCY)
        .max_message_latency(LATENCY)
        .tcp_capacity(65_536)
        .enable_random_order();
    builder
}

/// The clients and faults of a run.
#[derive(Clone, Copy)]
pub enum Scenario {
    /// Any clients, under several faults of any kind.
    Faults,
    /// Clients that renew leases through each member, under one fault that is a risk to them.
    Leases,
    /// Clients of Acquire beside those of etcd's locks, under several faults of any kind.
    Holds,
    /// The client library in all modes beside all other clients of locks, under faults of members and of its own.
    Sessions,
    /// Callers over plain HTTP, under faults that leave their outcome unknown, and others.
    Polls,
    /// Thin clients over plain HTTP, with many holds and with `once`, under the same faults.
    Thin,
    /// Sessions with many places expire together. With odd seeds the leader dies at about that time.
    Expiry,
    /// Members with unequal timers, under faults that last while a majority must serve.
    Liveness,
    /// One member is down, and the other follower needs a minute to receive the state.
    Transfer,
    /// Several members stand for election at once, on very slow disks.
    SplitVote,
    /// A fleet of sessions, whose connections cost time, under an outage without a quorum.
    Storm,
    /// A fleet of sessions must spread again after crashes.
    Spread,
    /// Some members have so little memory that they compact the history, under several faults of any kind.
    Memory,
    /// Waiters at all members, while any of them have low, full or hanging disks.
    Disks,
    /// Programs without retries of their own, while one member at a time is killed, frozen or cut off.
    Ordinary,
}

pub fn run(seed: u64, scenario: Scenario) -> Outcome {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut sim = simulator(rng.random(), TICK).build();
    let record = Rc::new(Record::default());
    // With a short log, lagging members need snapshots.
    let short_log = rng.random_ratio(2, 3);
    let mut setup = ClusterSetup {
        members: if rng.random_ratio(1, 6) { 5 } else { 3 },
        strict: rng.random_ratio(1, 4),
        snapshot_count: if short_log { rng.random_range(5..40) } else { rng.random_range(40..400) },
        sizes: Sizes {
            entries_kept: if short_log {
                rng.random_range(0..10)
            } else {
                rng.random_range(0..100)
            },
            purge_batch: rng.random_range(1..8),
            log_segment_bytes: rng.random_range(4..64) << 10,
            log_segments_kept: if short_log { 2 } else { 1_000 },
            max_retained_log_bytes: 0,
            purge_interval: Duration::from_millis(rng.random_range(20..200)),
            log_batch_bytes: rng.random_range(4..64) << 10,
            entries_per_message: rng.random_range(1..10),
            simulated_flush_bytes: rng.random_range(1..64) << 10,
        },
        timers: Vec::new(),
        memory_bytes: Vec::new(),
    };
    match scenario {
        Scenario::Liveness => liveness::vary(&mut setup, &mut rng),
        Scenario::Transfer => transfer::vary(&mut setup),
        Scenario::Storm | Scenario::Spread | Scenario::Ordinary => setup.members = storm::MEMBERS,
        Scenario::Memory => memory::vary(&mut setup, &mut rng),
        Scenario::Disks => disks::vary(&mut setup, &mut rng),
        _ => {}
    }
    let segments = setup.sizes.log_segments_kept + rng.random_range(3..8);
    setup.sizes.max_retained_log_bytes = segments * setup.sizes.log_segment_bytes;
    record.log_at(Duration::ZERO, &format!("seed {seed}: {setup:?}"));
    let starts = (0..=setup.members).map(|number| {
        let disk = MemVfs::default();
        disk.simulate_time(rng.random(), MAX_SYNC_TIME.mul_f64(rng.random()));
        let drift_ppm = rng.random_range(-200..200);
        let wall_ms = Arc::new(AtomicU64::new(1_000_000 + rng.random_range(0..10_000_000)));
        StartConfig { number, entropy: rng.random(), drift_ppm, wall_ms, disk, disk_fails: false }
    });
    let starts = Rc::new(RefCell::new(starts.collect::<Vec<_>>()));
    let extra = ExtraMember::new(setup.members);
    for number in 0..=setup.members {
        let (setup, starts, record) = (setup.clone(), starts.clone(), record.clone());
        let extra = (number == setup.members).then(|| extra.clone());
        sim.host(member::address(number), move || {
            let start = starts.borrow()[number].clone();
            run_member(setup.clone(), start, starts.clone(), record.clone(), extra.clone())
        });
    }
    let cluster = Cluster { record, extra, setup, starts };
    let mut run = Run {
        cluster,
        rng,
        clients: 0,
        last_log_check: Cell::default(),
        reconnected: Duration::ZERO,
    };
    let result = run.execute(&mut sim, seed, scenario);
    let mut violations = run.cluster.record.violations.borrow().clone();
    if let Err(error) = result {
        // If the run was aborted, an earlier violation may explain why.
        let cause = run.check(sim.elapsed()).err().filter(|cause| *cause != error);
        violations.extend(cause);
        violations.push(error);
    }
    Outcome { record: run.cluster.record.clone(), violations }
}

/// Runs one member process, which must not exit while its disk is healthy and it belongs to the cluster.
async fn run_member(
    setup: ClusterSetup,
    start: StartConfig,
    starts: Rc<RefCell<Vec<StartConfig>>>,
    record: Rc<Record>,
    extra: Option<ExtraMember>,
) -> turmoil::Result {
    let (number, disk) = (start.number, start.disk.clone());
    if extra.as_ref().is_some_and(|extra| !extra.is_running()) {
        return Ok(());
    }
    record.log(&format!("m{number} starts"));
    let mut reason = member::run(setup.clone(), start.clone()).await;
    // The members that it contacts may not have applied its addition yet.
    while extra.is_some() && reason.starts_with(member::NOT_STARTED) {
        record.log(&format!("m{number} does not start: {reason}"));
        tokio::time::sleep(Duration::from_millis(300)).await;
        reason = member::run(setup.clone(), start.clone()).await;
    }
    record.log(&format!("m{number} ended: {reason}"));
    record.record_stop(number);
    let disk_is_gone = disk.list(Path::new("/data")).is_err();
    let may_exit =
        starts.borrow()[number].disk_fails || (extra.is_some() && !record.extra_is_voter.get());
    if !disk_is_gone && !may_exit {
        record.violation(format!("m{number} exited unexpectedly: {reason}"));
    }
    Ok(())
}

impl Run {
    fn execute(&mut self, sim: &mut Sim<'_>, seed: u64, scenario: Scenario) -> Result<(), String> {
        self.spawn_client(sim, "observer", track_leader);
        self.spawn_client(sim, "witness", workloads::witness);
        self.wait_until_all_serve(sim, "beginning", STARTUP_TIMEOUT)?;
        if matches!(
            scenario,
            Scenario::Sessions | Scenario::Polls | Scenario::Thin | Scenario::Ordinary
        ) && seed.is_multiple_of(2)
        {
            self.spawn_client(sim, "administrator", workloads::require_logins);
            let has_logins = &self.cluster.record.has_logins;
            self.wait(sim, "enabling authentication", STARTUP_TIMEOUT, || has_logins.get())?;
        }
        match scenario {
            Scenario::Faults => self.run_faults(sim)?,
            Scenario::Leases => self.run_leases(sim, seed)?,
            Scenario::Holds => self.run_holds(sim)?,
            Scenario::Sessions => self.run_sessions(sim)?,
            Scenario::Polls => self.run_polls(sim)?,
            Scenario::Thin => self.run_thin(sim)?,
            Scenario::Expiry => self.run_expiry(sim, seed)?,
            Scenario::Liveness => self.run_liveness(sim)?,
            Scenario::Transfer => self.run_transfer(sim)?,
            Scenario::SplitVote => self.run_split_vote(sim)?,
            Scenario::Storm => self.run_storm(sim, seed)?,
            Scenario::Spread => self.run_spread(sim)?,
            Scenario::Memory => self.run_memory(sim)?,
            Scenario::Disks => self.run_disks(sim)?,
            Scenario::Ordinary => self.run_ordinary(sim)?,
        }
        self.cluster.record.faults_over.set(true);
        let healed = sim.elapsed();
        self.wait_until_all_serve(sim, "healed", RECOVERY_TIMEOUT)?;
        if let Some(rest) = self.reconnected.checked_sub(sim.elapsed()) {
            // Writes succeed even while the connections for heartbeats and waiters are dead. The clients continue, so
            // that they still have work when the short deadlines apply again.
            self.advance(sim, rest)?;
            let left = (healed + RECOVERY_TIMEOUT).saturating_sub(sim.elapsed());
            self.wait_until_all_serve(sim, "reconnected", left)?;
        }
        self.advance(sim, RESPONSE_LIMIT)?;
        // All members have served, so all faults are over.
        let (mut now, record) = (sim.elapsed(), &self.cluster.record);
        if record.terms_seen.borrow().values().any(|began| *began > healed) {
            // A member may have served under the earlier leader, while its connection to this one is still dead.
            now = now.max(healed + DEAD_CONNECTION_LIFETIME + RESPONSE_LIMIT);
        }
        for (_, recovered) in record.faults.borrow_mut().iter_mut() {
            *recovered = now.min(*recovered);
        }
        record.stopping.set(true);
        self.finish(sim)
    }

    /// Runs the cluster under one fault, and heals it.
    fn inject(&mut self, sim: &mut Sim<'_>, injected: &TimedFault) -> Result<(), String> {
        let (elapsed, record) = (sim.elapsed(), &self.cluster.record);
        record.log_at(elapsed, &format!("{:?} for {:?}", injected.fault, injected.duration));
        // A jump of the wall clock excuses no delay.
        if !matches!(injected.fault, Fault::ClockJump { .. }) {
            let recovered = elapsed + injected.duration + RECOVERY_TIMEOUT;
            record.faults.borrow_mut().push((elapsed, recovered));
        }
        if injected.is_outage(self.cluster.members()) && injected.duration > ELECTION_TIMEOUT {
            record
                .outages
                .borrow_mut()
                .push((elapsed + ELECTION_TIMEOUT, elapsed + injected.duration));
        }
        let bulk_clients = match injected.fault {
            Fault::SlowDisk { .. } => BULK_CLIENTS,
            // One writes several times as much as the link carries, and more data make a run slow.
            Fault::NarrowLink { .. } => 1,
            _ => 0,
        };
        // Through the member behind a narrow link, a client could write only what that link carries.
        let entrance = match injected.fault {
            Fault::NarrowLink { member, .. } => Some((member + 1) % self.cluster.members()),
            _ => None,
        };
        for _ in 0..bulk_clients {
            let (name, until) = (format!("bulk{}", self.clients), elapsed + injected.duration);
            self.spawn_client(sim, &name, move |mut client| {
                if let Some(member) = entrance {
                    client.switch_to(member);
                }
                workloads::bulk(client, until)
            });
        }
        injected.begin(sim, &self.cluster);
        self.advance(sim, injected.duration)?;
        if !injected.has_struck(sim, &self.cluster) {
            return Err(format!("{:?} had no effect: the run proved nothing", injected.fault));
        }
        injected.end(sim, &self.cluster);
        if injected.loses_peer_packets() {
            self.reconnected = sim.elapsed() + DEAD_CONNECTION_LIFETIME;
        }
        self.cluster.record.log_at(sim.elapsed(), "healed");
        Ok(())
    }

    /// Spawns a client on its own simulated host.
    fn spawn_client<F: Future<Output = ()> + 'static>(
        &mut self,
        sim: &mut Sim<'_>,
        name: &str,
        work: impl FnOnce(Client) -> F + 'static,
    ) {
        self.clients += 1;
        let record = self.cluster.record.clone();
        let client =
            Client::new(name.to_owned(), self.rng.random(), self.cluster.members(), record);
        sim.client(name.to_owned(), async move {
            work(client).await;
            Ok(())
        });
    }

    fn step(&self, sim: &mut Sim<'_>) -> Result<(), String> {
        determinism::set_time(sim.elapsed());
        sim.step().map_err(|error| error.to_string())?;
        if let Some(running) = self.cluster.extra.take_request() {
            self.cluster.set_extra_running(sim, running);
        }
        if sim.elapsed() >= self.last_log_check.get() + LOG_CHECK_INTERVAL {
            self.last_log_check.set(sim.elapsed());
            self.cluster.check_logs()?;
        }
        match self.cluster.record.violations.borrow().first() {
            Some(violation) => Err(format!("stopped at {violation}")),
            None => Ok(()),
        }
    }

    fn advance(&self, sim: &mut Sim<'_>, time: Duration) -> Result<(), String> {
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
                return Err(format!("{what}: timed out after {limit:?}"));
            }
            self.step(sim)?;
        }
        Ok(())
    }

    /// Waits until each member has accepted a write, and granted a free lock and a free leadership.
    fn wait_until_all_serve(
        &mut self,
        sim: &mut Sim<'_>,
        phase: &str,
        limit: Duration,
    ) -> Result<(), String> {
        let members = self.cluster.voters();
        let served = Rc::new(Cell::new(0));
        for member in 0..members {
            let served = served.clone();
            self.spawn_client(sim, &format!("{phase}-m{member}"), move |mut client| async move {
                loop {
                    client.switch_to(member);
                    let value = client.unique_value();
                    let key = format!("probe/{member}");
                    let request = workloads::put_request(&key, &value, 0);
                    let channel = client.channel();
                    let mut kv =
                        holdfast_messages::pb::etcdserverpb::kv_client::KvClient::new(channel);
                    let put =
                        async { Ok(client::done(kv.put(request).await?.into_inner().header)) };
                    let timeout = Duration::from_millis(1_500);
                    let recorded = Request::Put { key, value, lease: 0 };
                    let put = client.call_within(timeout, recorded, put).await;
                    // Errors are retried, but a call that hangs exceeds the limit.
                    if matches!(put, Response::Done { .. })
                        && workloads::take_free_lock(&mut client).await
                        && workloads::win_free_election(&mut client).await
                    {
                        served.set(served.get() + 1);
                        return;
                    }
                    client.pause(Duration::from_millis(100)).await;
                }
            });
        }
        self.wait(sim, phase, limit, || served.get() == members)
    }

    /// Collects the final state of all members and checks the run.
    fn finish(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        self.advance(sim, FINAL_IDLE)?;
        let last = Rc::new(RefCell::new(0));
        let found = last.clone();
        self.spawn_client(sim, "last", move |mut client| async move {
            while *found.borrow() == 0 {
                let put = workloads::put(&mut client, "last".to_owned(), 0).await;
                *found.borrow_mut() = put.revision().unwrap_or(0);
            }
        });
        self.wait(sim, "a last write", RECOVERY_TIMEOUT, || *last.borrow() > 0)?;
        let last = *last.borrow();
        let record = self.cluster.record.clone();
        record.last_revision.set(Some(last));
        let states = Rc::new(RefCell::new(Vec::new()));
        let voters = self.cluster.voters();
        for member in 0..voters {
            let states = states.clone();
            self.spawn_client(sim, &format!("judge{member}"), move |client| async move {
                match final_state(member, last).await {
                    Ok(state) => states.borrow_mut().push(state),
                    Err(reason) => client
                        .record
                        .violation(format!("m{member} returns no final state: {reason}")),
                }
            });
        }
        self.wait(sim, "the final state of all members", RECOVERY_TIMEOUT, || {
            record.witnessed.borrow().revision() >= last && states.borrow().len() == voters
        })?;
        agreement::check(&states.borrow(), &record.witnessed.borrow().changes, last)?;
        self.check(sim.elapsed())?;
        let calls = record.calls.borrow();
        let done =
            calls.iter().filter(|call| matches!(call.response, Response::Done { .. })).count();
        if done < 10 {
            return Err(format!("only {done} writes: the run proved nothing"));
        }
        Ok(())
    }

    /// Checks the responses up to `now` against the witnessed history.
    fn check(&self, now: Duration) -> Result<(), String> {
        self.cluster.record.check(self.cluster.members(), now)
    }
}

/// Tracks the current Raft leader.
async fn track_leader(mut client: Client) {
    let mut ids = Vec::new();
    while !client.is_stopping() {
        client.switch_to_any();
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

async fn final_state(member: usize, last: i64) -> Result<FinalState, String> {
    let channel = client::connect(member);
    // Awaited only after the member has applied the last revision.
    let hash = async {
        let mut maintenance = MaintenanceClient::new(channel.clone());
        let hash = maintenance.hash_kv(HashKvRequest { revision: last }).await;
        let hash = hash.map_err(|status| status.message().to_owned())?.into_inner();
        Ok::<_, String>((hash.hash, hash.compact_revision))
    };
    let mut kv = holdfast_messages::pb::etcdserverpb::kv_client::KvClient::new(channel.clone());
    let range = holdfast_messages::pb::etcdserverpb::RangeRequest {
        key: "last".into(),
        ..holdfast_messages::pb::etcdserverpb::RangeRequest::default()
    };
    // After a linearizable read, the member has applied all writes.
    kv.range(range).await.map_err(|status| status.message().to_owned())?;
    let hash = hash.await?;
    let from = hash.1.max(0) + 1;
    let history = workloads::history_of(channel, from, last).await?;
    Ok(FinalState { member, from, history, hash })
}
