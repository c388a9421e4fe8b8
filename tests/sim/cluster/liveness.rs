//! The rule that a connected majority serves, whatever else is wrong.
//!
//! ```text
//! random faults pile up -> only the links within one majority heal -> it must serve -> all watches must move or end
//! ```
//!
//! Slow disks, unequal timers and all faults of the other members last until the rule is checked.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use turmoil::Sim;

use super::{DEAD_CONNECTION_LIFETIME, RECOVERY_TIMEOUT, Run};
use crate::faults::{CrashKind, Fault, TimedFault};
use crate::{member, workloads};

/// From the healing of its links, the majority must begin to serve steadily within this time. It covers the replacement
/// of dead connections, the longest timer, and two elections on the slowest disks.
const SERVICE_LIMIT: Duration = Duration::from_secs(25);
/// From a write of the majority, each watch that requires a leader must deliver it or end within this time. That is
/// five of the longest election timeouts: one until a leader resigns, one until its follower notices, and three more.
const STREAM_LIMIT: Duration = Duration::from_secs(15);
const ROUNDS: usize = 3;
const SYNC_TIME: std::ops::Range<Duration> = Duration::from_millis(100)..Duration::from_millis(800);
/// The election timers that members may have.
const TIMERS: [Option<&str>; 5] =
    [None, None, None, Some("--holdfast-avoid-leading"), Some("--election-timeout=3000")];

/// Gives the members unequal timers. Most clusters get five members, which have more kinds of partitions.
pub(super) fn vary(setup: &mut member::ClusterSetup, rng: &mut StdRng) {
    setup.members = if rng.random_ratio(3, 4) { 5 } else { 3 };
    setup.timers = (0..setup.members).map(|_| *TIMERS.choose(rng).expect("not empty")).collect();
}

impl Run {
    pub(super) fn run_liveness(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        // The short deadlines of the other rules assume equal timers and fast disks.
        self.cluster.record.faults.borrow_mut().push((Duration::ZERO, Duration::MAX));
        for round in 0..ROUNDS {
            let faults = self.check_majority(sim)?;
            faults.iter().for_each(|fault| fault.end(sim, &self.cluster));
            self.cluster.record.log_at(sim.elapsed(), "healed");
            self.advance(sim, DEAD_CONNECTION_LIFETIME)?;
            self.wait_until_all_serve(sim, &format!("round{round}"), RECOVERY_TIMEOUT)?;
        }
        Ok(())
    }

    /// Injects faults and checks the rule. Returns the faults, which still last.
    fn check_majority(&mut self, sim: &mut Sim<'_>) -> Result<Vec<TimedFault>, String> {
        let (members, number) = (self.cluster.members(), self.clients);
        let key = format!("liveness/{number}");
        let silent = Rc::new(RefCell::new(BTreeSet::new()));
        for member in 0..members {
            let (key, silent) = (key.clone(), silent.clone());
            self.spawn_client(sim, &format!("watcher{number}-m{member}"), move |client| {
                workloads::watch_with_leader(client, member, key, silent)
            });
        }
        self.wait(sim, "opening watches", RECOVERY_TIMEOUT, || silent.borrow().len() == members)?;

        let leader = self.find_leader(sim)?;
        let (majority, others) = draw_majority(&mut self.rng, members, leader);
        let faults = draw_faults(&mut self.rng, members, &others);
        for fault in &faults {
            self.cluster.record.log_at(sim.elapsed(), &format!("{:?}", fault.fault));
            fault.begin(sim, &self.cluster);
            // This entry reaches only some members, so that not all of them can be elected.
            self.spawn_client(
                sim,
                &format!("late{}", self.clients),
                move |mut client| async move {
                    client.switch_to(leader);
                    workloads::put(&mut client, "late".to_owned(), 0).await;
                },
            );
            self.advance(sim, fault.duration)?;
        }
        for (a, b) in pairs(members).filter(|(a, b)| majority.contains(a) && majority.contains(b)) {
            sim.repair(member::address(a), member::address(b));
        }
        let timers = &self.cluster.setup.timers;
        let lasting: Vec<_> = faults.iter().map(|it| &it.fault).collect();
        let case = format!("majority {majority:?}, leader {leader}, {lasting:?}, {timers:?}");
        self.cluster.record.log_at(sim.elapsed(), &case);

        let (connected_at, has_served) = (sim.elapsed(), Rc::new(Cell::new(false)));
        for member in majority {
            let (key, has_served) = (key.clone(), has_served.clone());
            self.spawn_client(sim, &format!("writer{number}-m{member}"), move |client| {
                workloads::write_until_steady(client, member, key, has_served)
            });
        }
        let limit = SERVICE_LIMIT + workloads::STEADY_TIME;
        self.wait(sim, &format!("no service with {case}"), limit, || has_served.get())?;
        let took = sim.elapsed() - connected_at - workloads::STEADY_TIME;
        self.cluster.record.log_at(sim.elapsed(), &format!("the majority served after {took:?}"));

        // The simulated network does not reset the connections of a stopped member.
        silent.borrow_mut().retain(|member| sim.is_host_running(member::address(*member)));
        silent.borrow_mut().retain(|member| !cannot_send(*member, &lasting));
        self.wait(sim, &case, STREAM_LIMIT, || silent.borrow().is_empty())
            .map_err(|error| format!("silent watches at {:?} with {error}", silent.borrow()))?;
        Ok(faults)
    }
}

/// Unlike TCP, the simulated network also connects to a member whose packets are all lost. Such a member receives
/// heartbeats but no entries, and keeps its watches open.
fn cannot_send(member: usize, faults: &[&Fault]) -> bool {
    faults.iter().any(|fault| matches!(fault, Fault::DropOutbound(it) if *it == member))
}

/// A smallest majority, and the other members. The leader is usually among those.
fn draw_majority(rng: &mut StdRng, members: usize, leader: usize) -> (Vec<usize>, Vec<usize>) {
    let mut majority: Vec<usize> = (0..members).collect();
    majority.shuffle(rng);
    if rng.random_ratio(2, 3) {
        majority.sort_by_key(|member| *member == leader);
    }
    let others = majority.split_off(members / 2 + 1);
    (majority, others)
}

/// Faults in random order, each with the time until the next. Only `others` may stop or lose their disks.
fn draw_faults(rng: &mut StdRng, members: usize, others: &[usize]) -> Vec<TimedFault> {
    let mut faults = vec![Fault::Cut(pairs(members).filter(|_| rng.random_ratio(2, 3)).collect())];
    if rng.random_ratio(1, 3) {
        let share = *[0.5, 1.0].choose(rng).expect("not empty");
        let slow = (0..members).filter(|_| rng.random_bool(share)).collect();
        faults.push(Fault::SlowSyncs(slow, rng.random_range(SYNC_TIME)));
    }
    if rng.random_ratio(1, 8) {
        faults.push(Fault::Slow(Duration::from_millis(rng.random_range(20..200))));
    }
    for &member in others {
        faults.extend(match rng.random_range(0..12) {
            0 | 1 => Some(Fault::Crash(vec![member], CrashKind::Kill)),
            2 => Some(Fault::DropInbound(member)),
            3 => Some(Fault::DropOutbound(member)),
            4 => Some(Fault::FullDisk(member, 4 << 20)),
            _ => None,
        });
    }
    faults.shuffle(rng);
    let timed =
        |fault| TimedFault { fault, duration: Duration::from_millis(rng.random_range(0..1_500)) };
    faults.into_iter().map(timed).collect()
}

fn pairs(members: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..members).flat_map(|b| (0..b).map(move |a| (a, b)))
}
