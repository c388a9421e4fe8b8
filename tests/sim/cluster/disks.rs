//! The rule that a member with a low, full or hanging disk does no more harm than a dead one.
//!
//! ```text
//! a holder dies, with waiters at all members -> disks fail -> all waiters run -> the term stays -> all serve or refuse
//! ```
//!
//! The disks of one majority are at worst low. The faults last until all demands are checked.

use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use turmoil::Sim;

use super::{RECOVERY_TIMEOUT, Run};
use crate::faults::{CrashKind, Fault, TimedFault};
use crate::member::ClusterSetup;
use crate::workloads;
use crate::workloads::disks::{self, Demands};

/// From the last fault, all waiters must have run within this time. It covers the holder's TTL, the detection of a
/// hanging disk, and two elections.
const WAIT_LIMIT: Duration = Duration::from_secs(18);
/// A disk hangs for this long, which outlasts the checks.
const HANG: Duration = Duration::from_secs(30);
/// Enough for a write to reach all disks.
const WRITE_TIME: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    Sound,
    Low,
    Full,
    Hanging,
    Dead,
}

impl Condition {
    fn must_serve(self) -> bool {
        matches!(self, Condition::Sound | Condition::Low)
    }

    fn fault(self, member: usize) -> Option<Fault> {
        match self {
            Condition::Sound => None,
            Condition::Low => Some(Fault::FullDisk(member, 200 << 20)),
            Condition::Full => Some(Fault::FullDisk(member, 100 << 20)),
            Condition::Hanging => Some(Fault::SlowSyncs(vec![member], HANG)),
            Condition::Dead => Some(Fault::Crash(vec![member], CrashKind::Kill)),
        }
    }
}

/// Gives most clusters a tie-breaker.
pub(super) fn vary(setup: &mut ClusterSetup, rng: &mut StdRng) {
    setup.timers = vec![rng.random_ratio(2, 3).then_some("--holdfast-avoid-leading")];
}

/// The condition of each member.
fn draw_conditions(rng: &mut StdRng, members: usize) -> Vec<Condition> {
    use Condition::{Dead, Full, Hanging, Low, Sound};
    let mut conditions = Vec::new();
    for place in 0..members {
        let choices: &[Condition] = match place <= members / 2 {
            true => &[Sound, Low],
            false => &[Low, Full, Full, Hanging, Hanging, Dead],
        };
        conditions.push(*choices.choose(rng).expect("not empty"));
    }
    conditions.shuffle(rng);
    conditions
}

/// Whether the store may grow. `None` if that depends on how long a member has been absent.
fn has_room(conditions: &[Condition]) -> Option<bool> {
    let count = |condition| conditions.iter().filter(|it| **it == condition).count();
    let is_majority = |members| members > conditions.len() / 2;
    if is_majority(count(Condition::Sound)) {
        return Some(true);
    }
    (!is_majority(conditions.len() - count(Condition::Low))).then_some(false)
}

impl Run {
    pub(super) fn run_disks(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        let record = self.cluster.record.clone();
        record.faults.borrow_mut().push((Duration::ZERO, Duration::MAX));
        let conditions = draw_conditions(&mut self.rng, self.cluster.members());
        let demands = Rc::new(Demands::default());
        self.queue_behind_dead_holder(sim, &conditions, &demands)?;
        let leader = self.find_leader(sim)?;
        let case = format!("{conditions:?}, leader {leader}, {:?}", self.cluster.setup.timers);
        record.log_at(sim.elapsed(), &case);

        let hangs_until = sim.elapsed() + HANG + WRITE_TIME;
        let faults = self.impose(sim, &conditions)?;
        if disks::has_holder_ended(&record) {
            return Err("the lease ended before the faults: the run proved nothing".to_owned());
        }
        // The witness may be at a failed member, and see the end of the lease later than the waiters.
        let is_done = || demands.are_met() && disks::has_holder_ended(&record);
        // The further demands are checked in any case, because they may show the cause.
        let waited = self.wait(sim, "the waiters", WAIT_LIMIT, is_done);
        let mut unmet = demands.take();
        if !disks::has_holder_ended(&record) {
            unmet.push("the dead holder's lease ends".to_owned());
        }
        let has_room = has_room(&conditions);
        for member in (0..conditions.len()).filter(|it| conditions[*it].must_serve()) {
            let demands = demands.clone();
            self.spawn_client(sim, &format!("user-m{member}"), move |client| {
                disks::use_member(client, member, has_room, demands)
            });
        }
        self.advance(sim, disks::USE_TIME)?;
        unmet.extend(demands.take());
        if !unmet.is_empty() {
            return Err(format!("with {case}, these demands are not met: {}", unmet.join("; ")));
        }
        waited?;

        faults.iter().for_each(|fault| fault.end(sim, &self.cluster));
        if conditions.contains(&Condition::Hanging) {
            self.advance(sim, hangs_until.saturating_sub(sim.elapsed()))?;
        }
        record.log_at(sim.elapsed(), "healed");
        Ok(())
    }

    fn queue_behind_dead_holder(
        &mut self,
        sim: &mut Sim<'_>,
        conditions: &[Condition],
        demands: &Rc<Demands>,
    ) -> Result<(), String> {
        let record = self.cluster.record.clone();
        self.spawn_client(sim, "holder", disks::hold_and_die);
        let mut places = 1;
        self.wait(sim, "the holder", RECOVERY_TIMEOUT, || disks::places(&record).len() == places)?;
        // The simulated network does not reset the connections of a stopped member.
        for member in (0..conditions.len()).filter(|it| conditions[*it] != Condition::Dead) {
            let (of_caller, of_watcher) = (demands.clone(), demands.clone());
            self.spawn_client(sim, &format!("caller-m{member}"), move |client| {
                disks::wait_in_call(client, member, of_caller)
            });
            self.spawn_client(sim, &format!("watcher-m{member}"), move |client| {
                disks::wait_in_watch(client, member, of_watcher)
            });
            places += 1;
        }
        self.wait(sim, "the queue", RECOVERY_TIMEOUT, || disks::places(&record).len() == places)
    }

    /// Begins the faults, and returns them. Disks hang first and in the same write, so that the end of that is known.
    fn impose(
        &mut self,
        sim: &mut Sim<'_>,
        conditions: &[Condition],
    ) -> Result<Vec<TimedFault>, String> {
        let faults = conditions.iter().enumerate().filter_map(|(member, it)| it.fault(member));
        let (hangs, mut others): (Vec<_>, Vec<_>) = faults
            .map(|fault| TimedFault { fault, duration: HANG })
            .partition(|it| matches!(it.fault, Fault::SlowSyncs(..)));
        hangs.iter().for_each(|hang| hang.begin(sim, &self.cluster));
        self.spawn_client(sim, "writer", |mut client| async move {
            workloads::put(&mut client, "hangs".to_owned(), 0).await;
        });
        others.shuffle(&mut self.rng);
        for fault in &others {
            let pause = self.rng.random_range(WRITE_TIME..4 * WRITE_TIME);
            self.advance(sim, pause)?;
            self.cluster.record.log_at(sim.elapsed(), &format!("{:?}", fault.fault));
            fault.begin(sim, &self.cluster);
        }
        others.extend(hangs);
        Ok(others)
    }
}
