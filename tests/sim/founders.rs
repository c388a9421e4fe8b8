//! Founders (initial members) that boot minutes apart, some of them after losing their disks.
//!
//! ```text
//! boot -> write -> cut all power, wipe some disks -> boot while a client keeps writing -> read each member's keys
//! ```
//!
//! 1. A new cluster serves once all founders have booted. After a power cut, a majority with intact disks suffices.
//! 2. A member that has kept its disk has every write that was acknowledged before, and none of another cluster.
//! 3. Founders that have lost their disks bootstrap a new cluster only if they are a majority, their flags limit the
//!    wait for the others, and that has ended. It serves until one of the others returns, and then all its members
//!    stop. If they have restarted before that, it continues to serve.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use holdfast_base::vfs::{MemVfs, Survival, Vfs};
use holdfast_messages::pb::etcdserverpb::RangeRequest;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_node::Sizes;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use turmoil::Sim;

use crate::client::{self, connect};
use crate::cluster::{Outcome, simulator};
use crate::member::{self, ClusterSetup, StartConfig};
use crate::record::Record;
use crate::{determinism, workloads};

/// A coarse tick suffices for a scenario that takes minutes.
const TICK: Duration = Duration::from_millis(20);
const MAX_SYNC_TIME: Duration = Duration::from_millis(10);
/// How long founders without data wait for the others with [`WAIT_FLAG`].
const FOUNDER_WAIT: Duration = Duration::from_secs(300);
const WAIT_FLAG: &str = "--holdfast-wait-for-founders=5m";
/// The maximum spread between machines that boot together.
const BOOT_SPREAD: Duration = Duration::from_secs(240);
/// A cluster that can serve does so within this time.
const SERVE_TIMEOUT: Duration = Duration::from_secs(20);
const WRITES: usize = 12;
/// The last writes are not checked: a member that restarts alone cannot determine that they are committed.
const UNCHECKED_WRITES: usize = 3;
const DEADLINE: Duration = Duration::from_secs(1);

/// One member's machine.
#[derive(Clone)]
struct Machine {
    start: StartConfig,
    boots_at: Duration,
    /// The member belongs to the cluster but has an empty disk.
    lost_disk: bool,
}

/// Each key that was written, and when that was acknowledged.
type AcknowledgedWrites = Rc<RefCell<Vec<(String, Duration)>>>;

struct Run<'a> {
    sim: Sim<'a>,
    rng: StdRng,
    record: Rc<Record>,
    machines: Rc<RefCell<Vec<Machine>>>,
    /// Whether the members have [`WAIT_FLAG`].
    limits_wait: bool,
}

pub fn run(seed: u64) -> Outcome {
    let mut rng = StdRng::seed_from_u64(seed);
    let builder = simulator(rng.random(), TICK);
    let members = if rng.random_ratio(1, 4) { 5 } else { 3 };
    // The suite runs every tenth seed, from any first one.
    let (limits_wait, restarts) = ((seed / 10).is_multiple_of(2), seed / 10 % 3 == 2);
    let setup = ClusterSetup {
        members,
        strict: true,
        snapshot_count: 10_000,
        sizes: Sizes::default(),
        timers: vec![limits_wait.then_some(WAIT_FLAG); members],
        memory_bytes: Vec::new(),
    };
    let machines = (0..members).map(|number| Machine {
        start: StartConfig {
            number,
            entropy: rng.random(),
            drift_ppm: 0,
            wall_ms: Arc::new(AtomicU64::new(1_000_000)),
            disk: disk(rng.random()),
            disk_fails: false,
        },
        boots_at: rng.random_range(Duration::ZERO..BOOT_SPREAD),
        lost_disk: false,
    });
    let machines = Rc::new(RefCell::new(machines.collect::<Vec<_>>()));
    let record = Rc::new(Record::default());
    let mut sim = builder.build();
    for number in 0..members {
        let (setup, machines, record) = (setup.clone(), machines.clone(), record.clone());
        sim.host(member::address(number), move || {
            let machine = machines.borrow()[number].clone();
            run_member(setup.clone(), machine, record.clone())
        });
    }
    let mut run = Run { sim, rng, record: record.clone(), machines, limits_wait };
    let end = run.execute(restarts);
    let mut violations = record.violations.borrow().clone();
    violations.extend(end.err());
    Outcome { record, violations }
}

fn disk(seed: u64) -> MemVfs {
    let disk = MemVfs::default();
    disk.simulate_time(seed, MAX_SYNC_TIME);
    disk
}

async fn run_member(setup: ClusterSetup, machine: Machine, record: Rc<Record>) -> turmoil::Result {
    let Machine { start, boots_at, lost_disk } = machine;
    let (number, disk) = (start.number, start.disk.clone());
    tokio::time::sleep(boots_at.saturating_sub(client::now())).await;
    record.log(&format!("m{number} boots"));
    let reason = member::run(setup, start).await;
    record.log(&format!("m{number} ended: {reason}"));
    let is_disk_cut_off = disk.list(Path::new("/data")).is_err();
    let may_exit = lost_disk
        && ["it has lost its data", "it has bootstrapped a second cluster"]
            .iter()
            .any(|it| reason.contains(it));
    if !is_disk_cut_off && !may_exit {
        record.violation(format!("m{number} exited unexpectedly: {reason}"));
    }
    Ok(())
}

impl Run<'_> {
    /// `restarts`: whether a second cluster restarts before a member of the first returns.
    fn execute(&mut self, restarts: bool) -> Result<(), String> {
        let members = self.machines.borrow().len();
        let old = self.spawn_writer("old", Some(WRITES));
        let all_booted = self.last_boot();
        self.advance_until(all_booted + SERVE_TIMEOUT)?;
        if old.borrow().len() < WRITES {
            return Err("the founders have all booted, and do not serve".to_owned());
        }
        if old.borrow()[0].1 < all_booted {
            return Err("a cluster began before all founders had booted".to_owned());
        }
        old.borrow_mut().truncate(WRITES - UNCHECKED_WRITES);

        let lost = self.cut_power(members);
        let (kept, majority) = (members - lost.len(), members / 2 + 1);
        let new = self.spawn_writer("new", None);
        let end = self.last_boot() + SERVE_TIMEOUT;
        if restarts && self.must_bootstrap(&lost, majority) == Some(true) {
            self.restart_before_others_boot(&lost)?;
        }
        self.advance_until(end)?;

        let keys_by_member = self.read_all(members)?;
        for (number, keys) in keys_by_member.iter().enumerate() {
            let count_present = |written: &AcknowledgedWrites| {
                let written = written.borrow();
                (written.iter().filter(|(key, _)| keys.contains(key)).count(), written.len())
            };
            let ((old, all_old), (new, _)) = (count_present(&old), count_present(&new));
            let lost_disk = lost.contains(&number);
            if !lost_disk && old < all_old {
                return Err(format!("m{number} has kept its disk and {old} of {all_old} writes"));
            }
            if old > 0 && new > 0 && kept < majority {
                return Err(format!("m{number} has data of two clusters"));
            }
        }
        let (has_bootstrapped, serves) = match new.borrow().last() {
            Some((_, last)) => (true, *last + SERVE_TIMEOUT / 2 > end),
            None => (false, false),
        };
        match self.must_bootstrap(&lost, majority) {
            _ if kept >= majority && !serves => {
                Err("a majority has its data, and does not serve".to_owned())
            }
            _ if kept >= majority => Ok(()),
            None => Ok(()),
            Some(false) if has_bootstrapped => {
                Err("a cluster began without the founders that have the data".to_owned())
            }
            Some(true) if restarts && serves => Ok(()),
            Some(true) if restarts => {
                Err("a minority of the first cluster has stopped an established one".to_owned())
            }
            Some(true) if !has_bootstrapped => {
                Err("a majority has waited for the others, and has not served".to_owned())
            }
            Some(true)
                if serves || lost.iter().any(|number| !keys_by_member[*number].is_empty()) =>
            {
                Err("a second cluster serves although a member of the first has returned"
                    .to_owned())
            }
            Some(_) => Ok(()),
        }
    }

    /// Whether founders that have lost their disks must bootstrap a new cluster, or must not. `None` if either is
    /// allowed, because a founder with data boots at about the end of their wait.
    fn must_bootstrap(&self, lost: &[usize], majority: usize) -> Option<bool> {
        let machines = self.machines.borrow();
        let boots = |lost_disk| {
            let chosen = machines.iter().filter(move |machine| machine.lost_disk == lost_disk);
            let mut boots: Vec<Duration> = chosen.map(|machine| machine.boots_at).collect();
            boots.sort_unstable();
            boots
        };
        let (first_kept, lost_boots) = (boots(false)[0], boots(true));
        if lost.len() < majority || !self.limits_wait {
            return Some(false);
        }
        let wait_ends = lost_boots[majority - 1] + FOUNDER_WAIT;
        if first_kept > wait_ends + SERVE_TIMEOUT {
            Some(true)
        } else if first_kept + SERVE_TIMEOUT < wait_ends {
            Some(false)
        } else {
            None
        }
    }

    /// Restarts the members that had `lost` their disks, shortly before the first of the others boots.
    fn restart_before_others_boot(&mut self, lost: &[usize]) -> Result<(), String> {
        let first_kept =
            self.machines.borrow().iter().filter(|it| !it.lost_disk).map(|it| it.boots_at).min();
        self.advance_until(first_kept.expect("one has kept its disk") - SERVE_TIMEOUT / 2)?;
        for &number in lost {
            {
                let start = &mut self.machines.borrow_mut()[number].start;
                start.entropy = start.entropy.wrapping_add(1);
                start.disk = start.disk.after_power_cut(Survival::Nothing);
            }
            self.sim.crash(member::address(number));
            self.sim.bounce(member::address(number));
        }
        Ok(())
    }

    /// Cuts the power of all members. Returns those that lose their disks: at least one, but not all.
    fn cut_power(&mut self, members: usize) -> Vec<usize> {
        let mut lost: Vec<usize> = (0..members).collect();
        lost.shuffle(&mut self.rng);
        let fewest = if self.rng.random_ratio(1, 2) { members / 2 + 1 } else { 1 };
        lost.truncate(self.rng.random_range(fewest..members));
        // Machines of one rack may come back long after the others.
        let is_staggered = self.rng.random_ratio(1, 2);
        let now = self.sim.elapsed();
        for (number, machine) in self.machines.borrow_mut().iter_mut().enumerate() {
            machine.lost_disk = lost.contains(&number);
            let start = &mut machine.start;
            start.entropy = start.entropy.wrapping_add(1);
            start.disk = start.disk.after_power_cut(Survival::Nothing);
            if machine.lost_disk {
                start.disk = disk(start.entropy);
            }
            machine.boots_at = now + self.rng.random_range(Duration::ZERO..BOOT_SPREAD);
            if is_staggered {
                let later = if machine.lost_disk {
                    Duration::ZERO
                } else {
                    FOUNDER_WAIT + BOOT_SPREAD / 4 + 2 * SERVE_TIMEOUT
                };
                machine.boots_at =
                    now + later + self.rng.random_range(Duration::ZERO..BOOT_SPREAD / 4);
            }
        }
        self.record.log_at(now, &format!("power cut, disks of {lost:?} are gone"));
        for number in 0..members {
            self.sim.crash(member::address(number));
        }
        for number in 0..members {
            self.sim.bounce(member::address(number));
        }
        lost
    }

    /// Writes `count` keys under `prefix`, without limit if `None`, through each member in turn.
    fn spawn_writer(&mut self, prefix: &'static str, count: Option<usize>) -> AcknowledgedWrites {
        let written = AcknowledgedWrites::default();
        let (members, record) = (self.machines.borrow().len(), self.record.clone());
        let result = written.clone();
        self.sim.client(format!("{prefix}-writer"), async move {
            for n in 0.. {
                if count.is_some_and(|count| written.borrow().len() >= count) {
                    break;
                }
                let (key, number) = (format!("{prefix}/{n}"), n % members);
                let request = workloads::put_request(&key, "", 0);
                let mut kv = KvClient::new(connect(number));
                let put = tokio::time::timeout(DEADLINE, kv.put(request)).await;
                if matches!(put, Ok(Ok(_))) {
                    record.log(&format!("{key} through m{number}"));
                    written.borrow_mut().push((key, client::now()));
                }
                tokio::time::sleep(DEADLINE / 2).await;
            }
            Ok(())
        });
        result
    }

    /// The keys that a serializable read returns on each member; none if the member is down.
    fn read_all(&mut self, members: usize) -> Result<Vec<Vec<String>>, String> {
        let found = Rc::new(RefCell::new(Vec::new()));
        let result = found.clone();
        self.sim.client("reader", async move {
            for number in 0..members {
                let mut kv = KvClient::new(connect(number));
                let all = RangeRequest {
                    key: "\0".into(),
                    range_end: "\0".into(),
                    serializable: true,
                    ..RangeRequest::default()
                };
                let keys = match tokio::time::timeout(DEADLINE, kv.range(all)).await {
                    Ok(Ok(response)) => response.into_inner().kvs,
                    _ => Vec::new(),
                };
                found.borrow_mut().push(keys.iter().map(|pair| client::text(&pair.key)).collect());
            }
            Ok(())
        });
        self.advance_until(self.sim.elapsed() + 2 * DEADLINE * members as u32)?;
        Ok(result.take())
    }

    fn last_boot(&self) -> Duration {
        let machines = self.machines.borrow();
        machines.iter().map(|machine| machine.boots_at).max().expect("there are members")
    }

    fn advance_until(&mut self, end: Duration) -> Result<(), String> {
        while self.sim.elapsed() < end {
            determinism::set_time(self.sim.elapsed());
            self.sim.step().map_err(|error| error.to_string())?;
            if let Some(violation) = self.record.violations.borrow().first() {
                return Err(format!("stopped at {violation}"));
            }
        }
        Ok(())
    }
}
