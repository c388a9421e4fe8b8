//! Members of two versions: this build and the released one.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

use super::{ActiveFault, Nemesis, Undo};
use crate::members::Members;

/// Gives half of the members, chosen by the seed, the other program. Returns them. From their next start
/// on, all members hold the cluster version, so that either program can read what the other has written.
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

    /// Kills the leader or a follower, which is then started with the other program.
    pub(super) fn change_program(&mut self, leader: usize) -> ActiveFault {
        let target = self.leader_or_follower(leader);
        self.members.kill(target);
        self.members.change_program(target);
        let program = self.members.program(target).display();
        let description = format!("member {target} restarts with {program}, leader {leader}");
        let healthy = self.others(&[target]);
        ActiveFault::new(vec![target], description, healthy, Undo::Restart(vec![target]))
    }
}
