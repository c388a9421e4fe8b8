//! Process faults: SIGKILL, SIGTERM and SIGSTOP.

use rand::RngExt;
use rustix::process::Signal;

use super::{ActiveFault, Nemesis, Undo};
use crate::cell::Workload;

impl Nemesis<'_> {
    /// Kills the leader, a follower, or all members at once.
    pub(super) fn kill(&mut self, leader: usize) -> ActiveFault {
        let all = self.strikes_several();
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

    /// Stops the next member as an operator would.
    pub(super) async fn stop(&mut self, leader: usize) -> ActiveFault {
        let target = self.next_in_turn(leader);
        let stopped = self.members.stop(target).await;
        self.report_broken_promise(stopped);
        let description = format!("SIGTERM to {target}, leader {leader}");
        ActiveFault::new(
            vec![target],
            description,
            self.others(&[target]),
            Undo::Restart(vec![target]),
        )
    }

    pub(super) async fn stop_all(&mut self) -> ActiveFault {
        let all = self.others(&[]);
        for member in &all {
            let stopped = self.members.stop(*member).await;
            self.report_broken_promise(stopped);
        }
        ActiveFault::new(all.clone(), "SIGTERM to all".to_owned(), Vec::new(), Undo::Restart(all))
    }

    /// Never under `holders`, where that would excuse the losses in the next fault too. `company` plans its outages.
    fn strikes_several(&mut self) -> bool {
        let workload = self.setup.workload;
        !workload.keeps_locks()
            && workload != Workload::Company
            && self.rounds > 0
            && self.random.random_range(0..4) == 0
    }

    pub(super) fn confirm_killed(&mut self, targets: &[usize]) -> Result<String, String> {
        match targets.iter().find(|m| !self.members.is_unreachable(**m)) {
            None => Ok(format!("connections to {targets:?} are refused")),
            Some(member) => Err(format!("member {member} runs")),
        }
    }

    /// Stops the leader, a follower, or a majority with SIGSTOP.
    pub(super) fn pause(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let pause_majority = self.strikes_several();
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
            true => Ok(format!("the kernel reports {targets:?} as stopped")),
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
