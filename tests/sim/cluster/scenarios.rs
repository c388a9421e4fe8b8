//! The clients and faults of each [`super::Scenario`].

use std::rc::Rc;
use std::time::Duration;

use holdfast_rules::Response;
use rand::RngExt;
use turmoil::Sim;

use super::{RECOVERY_TIMEOUT, Run, STARTUP_TIMEOUT};
use crate::faults::{CrashKind, Fault, TimedFault};
use crate::timeline::RESPONSE_LIMIT;
use crate::workloads;

const FAULTS_PER_RUN: std::ops::Range<usize> = 3..7;
/// The time before the first fault of sessions, in which all deadlines are short.
const SESSION_CALM: Duration = Duration::from_secs(4);
const SESSION_FAULTS: usize = 4;
/// The locks of the callers over HTTP. Each has two callers.
const POLLED_LOCKS: usize = 8;
const POLL_FAULTS: usize = 3;
const THIN_CANDIDATES: usize = 3;
const CALLERS_PER_JOB: usize = 2;
/// The time before each fault of thin clients, in which several attempts follow each other.
const THIN_CALM: Duration = Duration::from_secs(8);

impl Run {
    pub(super) fn run_faults(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        for n in 0..3 {
            self.spawn_client(sim, &format!("kv{n}"), workloads::kv);
        }
        self.spawn_client(sim, "reader", workloads::reads);
        let workload_mask = self.rng.random_range(1..64);
        if workload_mask & 1 != 0 {
            for n in 0..3 {
                self.spawn_client(sim, &format!("lock{n}"), workloads::locks);
            }
            for n in 0..2 {
                self.spawn_client(sim, &format!("recipe{n}"), workloads::recipes);
            }
        }
        if workload_mask & 2 != 0 {
            self.spawn_client(sim, "lease", workloads::leases);
            for n in 0..2 {
                self.spawn_client(sim, &format!("brink{n}"), workloads::renew_late);
            }
        }
        if workload_mask & 4 != 0 {
            self.spawn_client(sim, "compactor", workloads::compact);
        }
        if workload_mask & 8 != 0 {
            for n in 0..3 {
                self.spawn_client(sim, &format!("candidate{n}"), workloads::candidates);
            }
            self.spawn_client(sim, "elections", workloads::observers);
        }
        if workload_mask & 16 != 0 {
            let extra = self.cluster.extra.clone();
            self.spawn_client(sim, "changer", |client| workloads::change_members(client, extra));
            self.spawn_client(sim, "members", workloads::list_members);
        }
        if workload_mask & 32 != 0 {
            for n in 0..2 {
                self.spawn_client(sim, &format!("watcher{n}"), workloads::watchers);
            }
        }
        self.inject_faults(sim)
    }

    pub(super) fn run_holds(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        self.spawn_client(sim, "kv", workloads::kv);
        self.spawn_client(sim, "lock", workloads::locks);
        for n in 0..4 {
            self.spawn_client(sim, &format!("acquirer{n}"), workloads::acquirers);
        }
        self.inject_faults(sim)
    }

    pub(super) fn run_sessions(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        self.spawn_client(sim, "reader", workloads::reads);
        self.spawn_client(sim, "lock", workloads::locks);
        self.spawn_client(sim, "recipe", workloads::recipes);
        self.spawn_client(sim, "acquirer", workloads::acquirers);
        self.spawn_client(sim, "remover", workloads::remove_by_force);
        let (record, members) = (self.cluster.record.clone(), self.cluster.members());
        let processes = workloads::sessions(sim, record, members, self.rng.random());
        self.advance(sim, SESSION_CALM)?;
        for round in 0..SESSION_FAULTS {
            let injected = match round % 2 {
                0 => TimedFault::against_sessions(&mut self.rng, members, &processes),
                _ => TimedFault::draw(&mut self.rng, &self.cluster),
            };
            self.inject(sim, &injected)?;
            let quiet_period = self.rng.random_range(Duration::ZERO..Duration::from_secs(2));
            self.advance(sim, quiet_period)?;
        }
        let calls = self.cluster.record.calls.borrow();
        match calls.iter().filter(|call| matches!(call.response, Response::Entered { .. })).count()
        {
            grants @ ..10 => {
                Err(format!("only {grants} grants to sessions: the run proved nothing"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn run_polls(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        self.spawn_client(sim, "reader", workloads::reads);
        for n in 0..2 * POLLED_LOCKS {
            let work = move |client| workloads::pollers(client, n % POLLED_LOCKS);
            self.spawn_client(sim, &format!("poller{n}"), work);
        }
        for round in 0..POLL_FAULTS {
            let quiet_period = self.rng.random_range(SESSION_CALM / 2..SESSION_CALM);
            self.advance(sim, quiet_period)?;
            let members = self.cluster.members();
            let follower = (self.find_leader(sim)? + self.rng.random_range(1..members)) % members;
            let polls = &self.cluster.record.polls;
            polls.borrow_mut().target = Some(follower);
            self.advance(sim, workloads::POLL_WAIT + RESPONSE_LIMIT)?;
            polls.borrow_mut().target = None;
            let injected = if round == 0 {
                let late = TimedFault::against_proposals(&mut self.rng, follower);
                polls.borrow_mut().busy_until = sim.elapsed() + late.duration + RESPONSE_LIMIT;
                late
            } else {
                TimedFault::draw(&mut self.rng, &self.cluster)
            };
            self.inject(sim, &injected)?;
        }
        let polls = self.cluster.record.polls.borrow();
        if polls.holds.len() < POLLED_LOCKS / 2 || polls.kept == 0 || polls.repeated == 0 {
            return Err(format!("the run proved nothing: {polls:?}"));
        }
        Ok(())
    }

    pub(super) fn run_thin(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        self.spawn_client(sim, "kv", workloads::kv);
        for n in 0..THIN_CANDIDATES {
            self.spawn_client(sim, &format!("thin{n}"), workloads::thin_candidates);
            self.spawn_client(sim, &format!("channel{n}"), workloads::channel_holders);
        }
        for n in 0..CALLERS_PER_JOB * workloads::JOBS.len() {
            let work = move |client| workloads::job_callers(client, n / CALLERS_PER_JOB);
            self.spawn_client(sim, &format!("caller{n}"), work);
        }
        let members = self.cluster.members();
        self.spawn_client(sim, "library", move |client| workloads::library_caller(client, members));
        for round in 0..POLL_FAULTS {
            self.advance(sim, THIN_CALM)?;
            let follower = (self.find_leader(sim)? + self.rng.random_range(1..members)) % members;
            let injected = match round {
                1 => TimedFault::against_proposals(&mut self.rng, follower),
                _ => TimedFault::draw(&mut self.rng, &self.cluster),
            };
            self.inject(sim, &injected)?;
        }
        let thin = self.cluster.record.thin.borrow();
        let counts = [
            thin.runs.works.iter().filter(|work| work.is_confirmed).count(),
            thin.runs.done.len() + thin.runs.exhausted.len(),
            thin.runs.withdrawals.len(),
            thin.mixed_renewals,
            thin.fenced_writes,
            thin.lost_answers,
            thin.late_copies,
            thin.channel_grants,
        ];
        if counts.contains(&0) {
            return Err(format!("the run proved nothing: {thin:?}"));
        }
        Ok(())
    }

    pub(super) fn run_expiry(&mut self, sim: &mut Sim<'_>, seed: u64) -> Result<(), String> {
        let (progress, members) = (Rc::<workloads::Expiry>::default(), self.cluster.members());
        let shared = progress.clone();
        self.spawn_client(sim, "reader", workloads::reads);
        self.spawn_client(sim, "expiring", move |client| {
            workloads::expire_together(client, members, shared)
        });
        self.wait(sim, "taking the locks", STARTUP_TIMEOUT, || progress.due.get().is_some())?;
        let leader = self.find_leader(sim)?;
        let at = progress.due.get().unwrap_or_default()
            + Duration::from_millis(self.rng.random_range(0..100));
        self.advance(sim, at.saturating_sub(sim.elapsed()))?;
        let victim = (seed % 2 == 1).then_some(leader);
        if let Some(leader) = victim {
            let fault = Fault::Crash(vec![leader], CrashKind::Kill);
            self.inject(sim, &TimedFault { fault, duration: Duration::from_secs(2) })?;
        }
        self.wait(sim, "the grants to waiters", RECOVERY_TIMEOUT, || {
            progress.told.get().is_some()
        })?;
        match (victim, progress.told.get()) {
            (None, Some(0)) => Err("no contended request expired before its lease".to_owned()),
            _ => Ok(()),
        }
    }

    fn inject_faults(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        for _ in 0..self.rng.random_range(FAULTS_PER_RUN) {
            let quiet_period =
                self.rng.random_range(Duration::from_millis(50)..Duration::from_secs(3));
            self.advance(sim, quiet_period)?;
            let injected = TimedFault::draw(&mut self.rng, &self.cluster);
            self.inject(sim, &injected)?;
        }
        Ok(())
    }

    pub(super) fn run_leases(&mut self, sim: &mut Sim<'_>, seed: u64) -> Result<(), String> {
        let members = self.cluster.members();
        for member in 0..members {
            self.spawn_client(sim, &format!("renewer{member}"), move |client| {
                workloads::renew_on_time(client, member)
            });
            self.spawn_client(sim, &format!("once{member}"), move |client| {
                workloads::renew_once(client, member)
            });
        }
        let quiet_period = self.rng.random_range(Duration::from_secs(2)..Duration::from_secs(3));
        self.advance(sim, quiet_period)?;
        let leader = self.find_leader(sim)?;
        let injected = TimedFault::against_leases(seed, &mut self.rng, members, leader);
        if matches!(injected.fault, Fault::NarrowLink { .. } | Fault::Distant(_)) {
            self.cluster
                .record
                .reachable
                .set(Some((sim.elapsed(), sim.elapsed() + injected.duration)));
        }
        self.inject(sim, &injected)
    }

    /// The observer asks members at random, and recognizes the leader's id only after asking the leader itself.
    pub(super) fn find_leader(&self, sim: &mut Sim<'_>) -> Result<usize, String> {
        let leader = &self.cluster.record.leader;
        self.wait(sim, "finding the leader", STARTUP_TIMEOUT, || leader.get().is_some())?;
        Ok(leader.get().expect("the wait has ended"))
    }
}
