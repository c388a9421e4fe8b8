//! Elects a new leader as soon as the old one's process has died, before the election timeout.
//!
//! `raft/failover.rs` detects the dead leader and collects pre-votes. This module decides when a member asks
//! for them. The voters take turns in the order of their ids, so that they do not compete. A member asks
//! immediately if a member with a shorter log has asked it.
//!
//! In this and in any other election, a member with a [backlog](super::backlog) lets the others go first.

use std::sync::Arc;
use std::time::Duration;

use super::Leadership;
use holdfast_base::mutant;
use holdfast_raft::failover::PreVotes;

/// The length of a turn, as a fraction of the election timeout. It allows for a few messages, but no sync.
const TURNS_PER_ELECTION_TIMEOUT: u32 = 50;
/// The turns that a member leaves to less reluctant ones.
const RELUCTANT_TURNS: usize = 20;
/// A member with a backlog stands after this many election timeouts without a leader. That is later than a member with
/// `--holdfast-avoid-leading`, which stands after at most 1.7.
const BACKLOG_TIMEOUTS: u32 = 2;

impl Leadership {
    /// Starts an election whenever the leader is found dead. Runs as long as the member.
    pub(crate) async fn run_fast_failover(self: Arc<Self>) {
        loop {
            self.failover.suspicion().await;
            if !self.replica.is_fit_to_lead() {
                continue;
            }
            if let Some(rank) = self.failover.rank_if_leader_dead().await {
                let rank = rank + if self.keener_voters().is_empty() { 0 } else { RELUCTANT_TURNS };
                let timeout = self.replica.limits.election_timeout;
                if tokio::time::timeout(timeout, self.try_election(rank)).await.is_err() {
                    // openraft's own timeouts take over.
                    tracing::debug!(
                        "no majority for an early election; waiting for the election timeout"
                    );
                }
            }
        }
    }

    /// Asks for pre-votes after `rank` turns, and repeats that until an election starts or is not needed any
    /// more.
    async fn try_election(&self, rank: usize) {
        let turn = self.replica.limits.election_timeout / TURNS_PER_ELECTION_TIMEOUT;
        let rank = u32::try_from(rank).unwrap_or(u32::MAX);
        let mut pause = turn.saturating_mul(rank);
        loop {
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.failover.shorter_log_seen() => {}
            }
            if self.failover.granted_to_another() || self.lets_others_stand() {
                pause = turn;
                continue;
            }
            match self.failover.request_pre_votes().await {
                PreVotes::ElectionStarted | PreVotes::NotNeeded => return,
                // The random part avoids repeated collisions with another candidate.
                PreVotes::Refused => {
                    pause = turn.saturating_mul(rank.saturating_add(1)) + self.jitter(turn);
                }
            }
        }
    }

    /// Whether this member starts no election for now, because it could not serve yet. Without a leader nothing more is
    /// committed, so a member that keeps up has no backlog after a moment.
    ///
    /// It stands at once if it has refused a candidate with a shorter log, because it may be the only one that can win. As
    /// leader it then sends its entries to the others, and [hands over](super::succession).
    pub(super) fn lets_others_stand(&self) -> bool {
        if mutant::is("member-behind-stands") {
            return false;
        }
        let patience = BACKLOG_TIMEOUTS * self.replica.limits.election_timeout;
        self.replica.applied_index() < self.committed_index()
            && self.failover.leader_silence().is_some_and(|silence| silence < patience)
            && !self.failover.has_refused_shorter_log()
    }

    /// A random time up to `turn`.
    fn jitter(&self, turn: Duration) -> Duration {
        turn.mul_f64(self.replica.entropy.random_u64() as f64 / u64::MAX as f64)
    }
}
