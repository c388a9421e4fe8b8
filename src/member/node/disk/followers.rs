//! A leader resigns if its quorum includes a full disk, and the other members could do without both.
//!
//! A follower with a full disk answers heartbeats but stores nothing. In a partial partition, it would keep a leader in
//! office that commits nothing, and whose healthy followers vote for no other member.

use super::DiskGuard;
use super::space::HAND_OVER_INTERVAL;
use holdfast_state::types::CHANGE;

impl DiskGuard {
    /// Runs until raft stops.
    pub(super) async fn resign_for_full_followers(&self) {
        loop {
            self.leadership.until_nothing_commits().await;
            let term = self.replica.role().term;
            let has_space = Vec::from_iter(self.ask_for_disk_space().await.into_values());
            let is_unchanged =
                self.leadership.commits_nothing() && self.replica.role().term == term;
            // A receiver whose disk is only low also reports no space, and each election would restart its transfer.
            let is_stuck = is_unchanged && !self.leadership.is_sending_state();
            if is_stuck && may_block_others(self.replica.other_voters().len(), &has_space) {
                tracing::warn!(
                    target: CHANGE,
                    "no majority with room on its disks answers, so this member gives up its leadership"
                );
                if self.leadership.resign(term).await.is_err() {
                    return;
                }
            }
            tokio::time::sleep(HAND_OVER_INTERVAL).await;
        }
    }
}

/// Whether full disks cost this leader its majority, while the `others` may have one. If they cannot, it stays, because it
/// still serves reads. `has_space` has the answers of those that it reaches.
fn may_block_others(others: usize, has_space: &[bool]) -> bool {
    let voters = others + 1;
    let majority = voters / 2 + 1;
    let full = has_space.iter().filter(|it| !**it).count();
    let storing = 1 + has_space.len() - full;
    full > 0 && storing < majority && others >= majority + full
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_resigns_only_if_another_majority_may_serve() {
        assert!(may_block_others(4, &[true, false]));
        assert!(!may_block_others(4, &[true, true, false]), "a follower is catching up");
        assert!(!may_block_others(4, &[true]), "no disk is the cause");
        assert!(!may_block_others(4, &[false, false]), "two of five remain");
        assert!(!may_block_others(2, &[false]), "one of three remains");
    }
}
