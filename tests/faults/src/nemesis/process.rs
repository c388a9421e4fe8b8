//! Process faults: SIGKILL and SIGSTOP.

use rand::Rng;
use rustix::process::Signal;

use super::{ActiveFault, Nemesis, Undo};

impl Nemesis<'_> {
    /// Kills the leader, a follower, or all members at once.
    pub(super) fn kill(&mut self, leader: usize) -> ActiveFault {
        let all = self.rounds > 0 && self.random.random_range(0..4) == 0;
        let targets: Vec<usize> = match all {
            true => (0..self.members.size()).collect(),
            false => vec![self.leader_or_follower(leader)],
        };
        for member in &targets {
            self.members.kill(*member);
        }
        let healthy = self.others(&targets);
        let description = format!("SIGKILL to {targets:?}, leader {leader}");
        ActiveFault::new(targets.clone(), description, healthy, Undo::Restart(targets))
    }

    pub(super) fn confirm_killed(&mut self, targets: &[usize]) -> Result<String, String> {
        match targets.iter().find(|m| self.members.pid(**m).is_some()) {
            None => Ok(format!("no process of {targets:?}")),
            Some(member) => Err(format!("member {member} runs")),
        }
    }

    /// Stops the leader, a follower, or a majority with SIGSTOP.
    pub(super) fn pause(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let pause_majority = self.rounds > 0 && self.random.random_range(0..4) == 0;
        let mut targets = vec![self.leader_or_follower(leader)];
        if pause_majority {
            let more = self.others(&targets);
            targets.extend(&more[..self.minority()]);
        }
        for member in &targets {
            self.members.signal(*member, Signal::STOP)?;
        }
        let healthy = if pause_majority { Vec::new() } else { self.others(&targets) };
        let description = format!("SIGSTOP to {targets:?}, leader {leader}");
        Ok(ActiveFault::new(targets.clone(), description, healthy, Undo::Resume(targets)))
    }

    pub(super) fn confirm_paused(&self, targets: &[usize]) -> Result<String, String> {
        let states: Vec<_> = targets.iter().map(|m| (*m, self.members.state(*m))).collect();
        match states.iter().all(|(_, state)| *state == Some('T')) {
            true => Ok(format!("process states {states:?}")),
            false => Err(format!("process states {states:?}")),
        }
    }

    pub(super) fn resume(&self, targets: &[usize]) -> Result<String, String> {
        for member in targets {
            self.members.signal(*member, Signal::CONT)?;
        }
        Ok(format!("SIGCONT to {targets:?}"))
    }
}
