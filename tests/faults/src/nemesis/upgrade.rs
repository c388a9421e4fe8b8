//! Members of two versions: this build and the released one.

use std::path::Path;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::{ActiveFault, Nemesis, Undo};
use crate::members::Members;

/// Gives half of the members, chosen by the seed, the other program. Returns them. From their next start
/// on, all members hold the cluster version, so that members of the release can still join.
pub fn mix_versions(members: &mut Members, seed: u64) -> Vec<usize> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut all: Vec<usize> = (0..members.size()).collect();
    for member in &all {
        members.set_env(*member, "HOLDFAST_HOLD_VERSION", "true");
    }
    all.shuffle(&mut random);
    // For an odd number, rounds up or down at random.
    let half = (all.len() + random.random_range(0..2)) / 2;
    all.truncate(half);
    for member in &all {
        members.change_program(*member);
    }
    all
}

impl Nemesis<'_> {
    /// Stops the next member as an operator would. It is then started with the other program.
    pub(super) async fn upgrade_next(&mut self, leader: usize) -> ActiveFault {
        let mut stopped = self.stop(leader).await;
        let target = stopped.targets[0];
        self.members.change_program(target);
        stopped.description += &format!(", for {}", self.members.program(target).display());
        stopped
    }

    /// Kills the leader or a follower, which is then started with the other program. A release cannot read the files of
    /// this build, so the way back replaces the member.
    pub(super) async fn change_program(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let target = self.leader_or_follower(leader);
        if self.members.program(target) == Path::new(&self.setup.binary) {
            return self.go_back(target, leader).await;
        }
        self.members.kill(target);
        self.members.change_program(target);
        let program = self.members.program(target).display();
        let description = format!("member {target} restarts with {program}, leader {leader}");
        let healthy = self.others(&[target]);
        Ok(ActiveFault::new(vec![target], description, healthy, Undo::Restart(vec![target])))
    }

    async fn go_back(&mut self, target: usize, leader: usize) -> Result<ActiveFault, String> {
        let via = self.random_follower(target);
        let old_id = self.id_of(via, target).await.ok_or("the target is not in the member list")?;
        self.members.kill(target);
        self.remove(target, old_id, via).await?;
        self.members.change_program(target);
        self.add_again(target, old_id, via).await?;
        let program = self.members.program(target).display();
        let description = format!("member {target} is replaced with {program}, leader {leader}");
        let healthy = self.others(&[target]);
        Ok(ActiveFault::new(vec![target], description, healthy, Undo::Replaced(target, old_id)))
    }
}
