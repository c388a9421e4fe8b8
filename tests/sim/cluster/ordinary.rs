//! Ordinary programs must not notice that one member fails: no call fails or waits long, and each increment applies once.
//!
//! ```text
//! one member is killed, frozen or cut off -> it recovers -> the next fault, at any member -> ... -> the counters are checked
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use holdfast_rules::Change;
use rand::RngExt;
use turmoil::Sim;

use super::storm::MEMBERS;
use super::{DEAD_CONNECTION_LIFETIME, RECOVERY_TIMEOUT, Run};
use crate::faults::{CrashKind, Fault, TimedFault};
use crate::member;
use crate::workloads::{Ordinary, Wait};

const ROUNDS: usize = 15;
/// One round in five freezes its member so often.
const REPEATED_FREEZES: usize = 3;
const MAX_WAIT: Duration = Duration::from_secs(3);
const MAX_WAIT_FOR_KILL: Duration = Duration::from_secs(1);
/// Mostly longer than a call may wait, so that the end of a fault cannot be what saves it.
const DURATION: std::ops::Range<Duration> =
    Duration::from_millis(2_500)..Duration::from_millis(4_500);
/// Enough for a member to catch up, so that only one has failed at a time.
const CALM: std::ops::Range<Duration> = Duration::from_millis(1_500)..Duration::from_millis(2_500);
/// A call that waits so long has been held up by a fault.
const DELAYED: Duration = Duration::from_millis(500);

/// One fault, until the next begins.
struct Period {
    text: String,
    began: Duration,
    limit: Duration,
}

impl Run {
    pub(super) fn run_ordinary(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        let record = self.cluster.record.clone();
        // This scenario has its own deadlines.
        record.faults.borrow_mut().push((sim.elapsed(), Duration::MAX));
        let (programs, seed) = (Rc::<Ordinary>::default(), self.rng.random());
        let running = programs.clone();
        self.spawn_client(sim, "programs", move |client| running.run(client.record, MEMBERS, seed));
        let host = sim.lookup("programs");
        let mut periods = Vec::new();
        self.advance(sim, CALM.start)?;
        for round in 0..ROUNDS {
            let leader = self.find_leader(sim)?;
            let member = (leader + self.rng.random_range(0..2) * self.rng.random_range(1..MEMBERS))
                % MEMBERS;
            for fault in faults_of_round(round, member, host) {
                let limit = if let Fault::Crash(..) = fault { MAX_WAIT_FOR_KILL } else { MAX_WAIT };
                let text = format!("{fault:?} with the leader {}", self.find_leader(sim)?);
                periods.push(Period { text, began: sim.elapsed(), limit });
                self.outlast(sim, fault)?;
            }
        }
        programs.is_stopping.set(true);
        self.wait(sim, "the end of the programs", RECOVERY_TIMEOUT, || programs.has_ended.get())?;
        let waits = programs.waits.borrow();
        check_waits(&waits, &periods, |text| record.log_at(sim.elapsed(), text))?;
        check_exposure(&waits, &periods)?;
        self.advance(sim, DEAD_CONNECTION_LIFETIME)?;
        check_counters(&programs.increments.borrow(), &record.witnessed.borrow().changes)
    }

    /// Injects `fault`, and lets its member recover.
    fn outlast(&mut self, sim: &mut Sim<'_>, fault: Fault) -> Result<(), String> {
        if let Fault::Crash(killed, _) = &fault {
            member::refuse_at(killed);
        }
        let duration = self.rng.random_range(DURATION);
        self.inject(sim, &TimedFault { fault, duration })?;
        member::refuse_at(&[]);
        let calm = self.rng.random_range(CALM);
        self.advance(sim, calm + self.reconnected.saturating_sub(sim.elapsed()))
    }
}

fn faults_of_round(round: usize, member: usize, programs: IpAddr) -> Vec<Fault> {
    let clients = vec![programs];
    match round % 5 {
        0 => vec![Fault::Crash(vec![member], CrashKind::Kill)],
        1 => vec![Fault::Freeze { clients, member }],
        2 => vec![Fault::Partition(vec![member])],
        3 => vec![Fault::DelayClients { clients, member }],
        _ => vec![Fault::Freeze { clients, member }; REPEATED_FREEZES],
    }
}

/// Logs the longest wait of each kind of call in each period.
fn check_waits(waits: &[Wait], periods: &[Period], log: impl Fn(&str)) -> Result<(), String> {
    let mut longest = BTreeMap::<usize, BTreeMap<&str, Duration>>::new();
    for Wait { call, began, ended } in waits {
        let Some(period) = periods.iter().rposition(|it| it.began <= *ended) else { continue };
        let most = longest.entry(period).or_default().entry(call).or_default();
        *most = (*ended - *began).max(*most);
    }
    let mut violations = Vec::new();
    for (period, calls) in longest {
        let Period { text, began, limit } = &periods[period];
        let text = format!("{text} at {began:.1?} has cost {calls:.2?}");
        log(&text);
        if calls.values().any(|wait| wait > limit) {
            violations.push(format!("{text}, and {limit:?} are allowed"));
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(violations.join("\nand ")) }
}

/// Checks that the faults have met calls.
fn check_exposure(waits: &[Wait], periods: &[Period]) -> Result<(), String> {
    let is_met =
        |wait: &&Wait| periods.iter().any(|it| (wait.began..wait.ended).contains(&it.began));
    let in_flight = waits.iter().filter(is_met).filter(|wait| wait.call == "write").count();
    let delayed = waits.iter().filter(|wait| wait.ended - wait.began >= DELAYED);
    let delayed = BTreeSet::from_iter(delayed.map(|wait| wait.call));
    // Clients avoid a member that has stalled, so a run need not delay each kind of call.
    if in_flight == 0 || delayed.len() < 2 {
        return Err(format!(
            "faults have met {in_flight} writes, and delayed {delayed:?}: the run proved nothing"
        ));
    }
    Ok(())
}

/// The n-th change of a counter must have the value and the version n, and there must be one for each increment.
fn check_counters(increments: &BTreeMap<String, usize>, history: &[Change]) -> Result<(), String> {
    for (key, count) in increments {
        let changes = Vec::from_iter(history.iter().filter(|change| change.key == *key));
        let is_right = |(it, n): &(&&Change, i64)| it.value == n.to_string() && it.version == *n;
        if let Some((change, number)) = changes.iter().zip(1..).find(|it| !is_right(it)) {
            return Err(format!("change {number} of a counter is {change:?}"));
        }
        if changes.len() != *count {
            return Err(format!("{key} has {} changes for {count} increments", changes.len()));
        }
    }
    Ok(())
}
