//! Raft's *check quorum*: which peers have answered the leader lately, and whether it has resigned for lack of them.
//!
//! Every answer counts when it arrives, however old its request is, and so does a receipt for a part of a large message.
//! A slow link or a state transfer is therefore no lost quorum. `node/leadership/resignation.rs` decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::types::has_majority;
use holdfast_base::sync::locked;

/// An answer during a state transfer counts for this long, which covers the replacement of a dead connection. An election
/// would start the transfer again, so short interruptions could keep it from ever finishing.
const TRANSFER_GAP: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct CheckQuorum {
    /// The members that have answered since the last successful check.
    answered: Mutex<BTreeSet<u64>>,
    /// The members that are receiving the state, and when each has last answered.
    transfers: Mutex<BTreeMap<u64, Instant>>,
    /// The term after the last one in which this member has resigned.
    first_open_term: AtomicU64,
}

impl CheckQuorum {
    pub(super) fn record_answer(&self, member: u64) {
        locked(&self.answered).insert(member);
    }

    pub(super) fn record_transfer_answer(&self, member: u64) {
        locked(&self.transfers).insert(member, Instant::now());
    }

    pub(super) fn end_transfer(&self, member: u64) {
        locked(&self.transfers).remove(&member);
    }

    /// Whether a majority of `voters`, counting `me`, has answered since this last returned true.
    pub fn check(&self, me: u64, voters: &[BTreeSet<u64>]) -> bool {
        let mut answered = locked(&self.answered);
        let mut transfers = locked(&self.transfers);
        transfers.retain(|_, answered_at| answered_at.elapsed() < TRANSFER_GAP);
        answered.extend(transfers.keys());
        answered.insert(me);
        let has_quorum = has_majority(voters, &answered);
        if has_quorum {
            answered.clear();
        }
        has_quorum
    }

    /// Ends all appends of `term`. openraft would continue to replicate, which delays elections as heartbeats do.
    pub fn resign(&self, term: u64) {
        self.first_open_term.fetch_max(term + 1, Ordering::Relaxed);
    }

    pub fn has_resigned(&self, term: u64) -> bool {
        term < self.first_open_term.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_transfer_counts_until_it_ends_or_falls_silent() {
        let (quorum, voters) = (CheckQuorum::default(), [BTreeSet::from([1, 2, 3])]);
        quorum.record_transfer_answer(2);
        assert!(quorum.check(1, &voters));
        tokio::time::sleep(TRANSFER_GAP).await;
        assert!(!quorum.check(1, &voters));
        quorum.record_transfer_answer(2);
        quorum.end_transfer(2);
        assert!(!quorum.check(1, &voters));
    }

    #[test]
    fn answers_of_voters_add_up_and_count_once() {
        let (quorum, voters) = (CheckQuorum::default(), [BTreeSet::from([1, 2, 3, 4, 5])]);
        let after_answer = |member| {
            quorum.record_answer(member);
            quorum.check(1, &voters)
        };
        assert_eq!([2, 2, 9, 3, 3, 4].map(after_answer), [false, false, false, true, false, true]);
    }
}
