//! Faults of power and of whole disks: a power cut of some or all members, and a disk on which every
//! operation fails while its member runs.

use super::{ActiveFault, Nemesis, Undo};
use crate::cell::Fault;

impl Nemesis<'_> {
    /// Cuts the power of the disks before it kills the processes.
    pub(super) fn cut_power(&mut self, fault: Fault, leader: usize) -> Result<ActiveFault, String> {
        let targets = match fault {
            Fault::PowerCutAll => self.others(&[]),
            _ => vec![self.leader_or_follower(leader)],
        };
        for member in &targets {
            self.disks[*member].cut_power()?;
        }
        for member in &targets {
            self.members.kill(*member);
        }
        let healthy = self.others(&targets);
        let description = format!("no power for {targets:?}, leader {leader}");
        Ok(ActiveFault::new(targets.clone(), description, healthy, Undo::Power(targets)))
    }

    /// Restarts `members`. Returns how many of them lost an unsynced write.
    pub(super) fn restore_power(&mut self, members: &[usize]) -> Result<usize, String> {
        let mut lost = 0;
        for member in members {
            lost += usize::from(self.disks[*member].restore_power()?);
            self.members.start(*member)?;
        }
        Ok(lost)
    }

    /// Makes every operation on one member's disk fail. That member must exit by itself.
    pub(super) fn break_disk(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let target = self.leader_or_follower(leader);
        self.disks[target].cut_power()?;
        let healthy = self.others(&[target]);
        let description = format!("the disk of {target} fails, leader {leader}");
        Ok(ActiveFault::new(vec![target], description, healthy, Undo::Repair(target)))
    }

    pub(super) fn confirm_broken(&mut self, member: usize) -> Result<String, String> {
        match self.members.exit_status(member) {
            Some(status) => Ok(format!("member {member} ended: {status}")),
            None => Err(format!("member {member} runs although its disk fails")),
        }
    }
}
