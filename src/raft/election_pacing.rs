//! Delays pre-votes on slow disks, so that one election ends before the next begins.

use std::sync::Mutex;
use std::time::Duration;

use super::log_store::LogStore;
use super::types::Vote;
use holdfast_base::sync::locked;
use holdfast_base::types::MemberId;

/// A vote waits for the sync in progress, and for two of its own.
pub(super) const SYNCS_PER_VOTE: u32 = 3;
/// After a split vote, the favourite waits for its voters' syncs, then for their pause, and then saves its next vote.
const FAVOURITE_SYNCS: u32 = 3 * SYNCS_PER_VOTE;

pub(super) struct ElectionPacing {
    me: u64,
    log: LogStore,
    /// The highest term and candidate that the answers of voters have named.
    favourite: Mutex<(u64, u64)>,
}

impl ElectionPacing {
    pub(super) fn new(me: MemberId, log: LogStore) -> ElectionPacing {
        ElectionPacing { me: me.0, log, favourite: Mutex::default() }
    }

    /// Whether the result of the election in which this member has just voted may be on its way. The member then neither
    /// requests nor grants a pre-vote.
    ///
    /// openraft starts its election timer before it saves a vote. On a slow disk the timer has expired when the vote is
    /// sent, and each election would end the previous one. `least_timeout` is the shortest time of that timer. Half of it
    /// lets a message arrive, and does not delay the next attempt after a split vote on fast disks.
    ///
    /// An undecided election also waits for the syncs of the other voters, for which this member's disk is the estimate.
    /// Otherwise two candidates would grant each other's pre-votes, and so abandon every election before its result.
    pub(super) fn awaits_election_result(&self, least_timeout: Duration) -> bool {
        let mut pause = least_timeout / 2;
        if self.log.latest_vote().is_ok_and(|vote| vote.is_some_and(|vote| !vote.committed)) {
            pause += SYNCS_PER_VOTE * self.log.work().latency();
        }
        self.log.vote_age().is_some_and(|age| age < pause)
    }

    /// Notes for whom another member has voted.
    pub(super) fn record_candidate(&self, vote: &Vote) {
        let mut favourite = locked(&self.favourite);
        *favourite = (*favourite).max((vote.leader_id.term, vote.leader_id.voted_for));
    }

    /// Whether this member leaves the next attempt after an undecided election to the candidate with the highest id.
    ///
    /// Raft's random timers separate candidates only if a vote is saved faster than they differ. On slower disks, the
    /// same two would split every vote.
    pub(super) fn yields_to_favourite(&self) -> bool {
        let Ok(Some(vote)) = self.log.latest_vote() else { return false };
        let favourite = *locked(&self.favourite);
        let (_, candidate) = favourite.max((vote.leader_id.term, vote.leader_id.voted_for));
        let pause = FAVOURITE_SYNCS * self.log.work().latency();
        !vote.committed
            && candidate != self.me
            && self.log.vote_age().is_some_and(|age| age < pause)
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::Arc;

    use openraft::storage::RaftLogStorage;
    use tokio::time::Instant;

    use super::*;
    use crate::log_store::{LogOptions, WriterMode};
    use holdfast_base::vfs::MemVfs;

    /// That of member 1, with an empty log.
    fn pacing() -> ElectionPacing {
        let options = LogOptions { writer_mode: WriterMode::Inline, ..LogOptions::default() };
        let log = LogStore::open(Arc::new(MemVfs::default()), PathBuf::from("/log"), options);
        ElectionPacing::new(MemberId(1), log.expect("an empty log"))
    }

    #[tokio::test(start_paused = true)]
    async fn pre_votes_pause_until_the_other_voters_can_have_saved_their_votes() {
        const SYNC: Duration = Duration::from_millis(1_500);
        const LEAST_TIMEOUT: Duration = Duration::from_millis(300);
        let pacing = pacing();
        pacing.log.work().record_latency(SYNC);
        let pause_after = async |vote| {
            pacing.log.clone().save_vote(&vote).await.expect("a vote");
            let saved_at = Instant::now();
            while pacing.awaits_election_result(LEAST_TIMEOUT) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            saved_at.elapsed()
        };
        for (term, candidate) in [(4, 1), (5, 2)] {
            let undecided = pause_after(Vote::new(term, candidate)).await;
            assert!((3 * SYNC..4 * SYNC).contains(&undecided), "{undecided:?}");
            let decided = pause_after(Vote::new_committed(term, candidate)).await;
            assert!(decided < LEAST_TIMEOUT, "{decided:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_split_vote_the_highest_candidate_stands_first() {
        const SYNC: Duration = Duration::from_millis(800);
        let pacing = pacing();
        pacing.log.work().record_latency(SYNC);
        pacing.log.clone().save_vote(&Vote::new(4, 1)).await.expect("a vote");
        for (seen, yields) in
            [(Vote::new(3, 2), false), (Vote::new(4, 0), false), (Vote::new(4, 2), true)]
        {
            pacing.record_candidate(&seen);
            assert_eq!(pacing.yields_to_favourite(), yields, "{seen}");
        }
        tokio::time::sleep(FAVOURITE_SYNCS * SYNC).await;
        assert!(!pacing.yields_to_favourite(), "the favourite may be gone");
        for (own, yields) in [(Vote::new(5, 0), true), (Vote::new_committed(5, 0), false)] {
            pacing.log.clone().save_vote(&own).await.expect("a vote");
            assert_eq!(pacing.yields_to_favourite(), yields, "{own}");
        }
    }
}
