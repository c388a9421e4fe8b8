//! A leader resigns when no quorum has answered for an election timeout.
//!
//! Its remaining followers would otherwise vote for no other member, and would keep their clients waiting.
//!
//! openraft has no call for that, so the leader begins a transfer to itself. From then on it sends no heartbeats and accepts
//! no reads or writes in this term, and the voters that it reaches drop its lease. No member is asked to take over, so none
//! raises the term without a pre-vote. When the transfer expires, this member stands for election like any other.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::Leadership;
use holdfast_base::mutant;
use holdfast_base::types::CHANGE;
use holdfast_raft::peer_service::read_raft_state;
use holdfast_raft::replica::Failure;
use holdfast_raft::types::Vote;

/// For how long the heartbeats of one term have had no answer from a quorum. It adds up their planned intervals, so that
/// a pause of this process does not count.
#[derive(Default)]
pub(super) struct Unanswered {
    term: u64,
    time: Duration,
}

impl Leadership {
    /// Resigns if the quorum is lost. Call this on the leader, `interval` after each heartbeat.
    pub(super) async fn check_quorum(
        &self,
        unanswered: &mut Unanswered,
        interval: Duration,
    ) -> Result<(), Failure> {
        if mutant::is("leader-never-resigns") {
            return Ok(());
        }
        let (me, timeout) =
            (self.replica.identity.member_id.0, self.replica.limits.election_timeout);
        let quorum = &self.confirmations.quorum;
        // openraft sends no heartbeat while it waits for the disk. This call waits as long, so that time does not count.
        if !unanswered.time.is_zero() {
            read_raft_state(&self.replica.raft, |_| ()).await.ok_or(Failure::Stopping)?;
        }
        let server = self.replica.raft.server_metrics().borrow_watched().clone();
        let term = server.vote.leader_id.term;
        if quorum.check(me, server.membership_config.membership().get_joint_config())
            || term != unanswered.term
            || self.transferred_term.load(Ordering::Relaxed) == term
            || self
                .replica
                .meters()
                .apply_times
                .explains_silence(self.replica.clock.monotonic(), timeout)
        {
            *unanswered = Unanswered { term, time: Duration::ZERO };
            return Ok(());
        }
        unanswered.time += interval;
        if unanswered.time < timeout || server.vote != Vote::new_committed(term, me) {
            return Ok(());
        }
        tracing::warn!(
            target: CHANGE,
            "no majority has responded for an election timeout, so this member steps down as leader"
        );
        self.resign(term).await
    }

    /// Call this on the leader of `term`.
    pub(super) async fn resign(&self, term: u64) -> Result<(), Failure> {
        self.confirmations.quorum.resign(term);
        self.begin_transfer(self.replica.identity.member_id.0).await
    }
}
