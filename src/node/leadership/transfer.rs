//! Moves leadership to another member: to a given one when an operator asks for it, or to the most suitable
//! one when this member stops.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::Leadership;
use super::candidates::POLL_INTERVAL;
use super::rank::best;
use holdfast_base::types::MemberId;
use holdfast_raft::replica::Failure;

/// How long to wait for the target to take over before retrying the transfer.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a member that hands over leadership waits for another to catch up. It serves meanwhile.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The further time for another member to take over when this member hands over leadership.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The pause before another attempt to hand over.
const HAND_OVER_RETRY: Duration = Duration::from_millis(500);

/// Why leadership was not moved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MoveFailure {
    #[error("not leader")]
    NotLeader,
    #[error("the target is not a voting member")]
    BadTransferee,
    /// The target did not take over in time, or another member did.
    #[error("the target did not take over in time")]
    TooSlow,
    #[error(transparent)]
    Failed(#[from] Failure),
}

impl Leadership {
    /// Moves leadership to member `target`, and returns once it leads. Call this on the leader.
    ///
    /// This first waits until the target answers and is [caught up](super::candidates), because no writes are accepted
    /// from the start of the transfer until the target has applied all earlier ones.
    pub async fn move_leader(&self, target: MemberId) -> Result<(), MoveFailure> {
        let me = self.replica.identity.member_id;
        if self.replica.leader() != Some(me) {
            return Err(MoveFailure::NotLeader);
        }
        if !self.replica.members().iter().any(|member| member.id == target && !member.is_learner) {
            return Err(MoveFailure::BadTransferee);
        }
        if target == me {
            return Ok(());
        }
        match tokio::time::timeout(self.replica.limits.call_timeout, self.transfer_to(target)).await
        {
            Ok(moved) => moved,
            Err(_) => Err(MoveFailure::TooSlow),
        }
    }

    /// Transfers leadership to the best voter that is caught up, or without one to the voter with the longest log. Returns
    /// when that member leads, or when no member has taken over in time.
    pub async fn hand_over(&self) {
        let me = self.replica.identity.member_id;
        let mut role = self.replica.watch_role();
        let attempts = async {
            while self.can_transfer() {
                let target = best(&self.candidates(SEARCH_TIMEOUT, |_| true).await);
                let target = target.or_else(|| self.voter_with_longest_log());
                let Some(target) = target.filter(|_| self.can_transfer()) else { return };
                if self.begin_transfer(target).await.is_err() {
                    return;
                }
                let new_leader =
                    role.wait_for(|role| role.leader.is_some_and(|leader| leader != me));
                // If it has not taken over in time, ask again.
                if let Ok(Ok(_)) = tokio::time::timeout(HAND_OVER_RETRY, new_leader).await {
                    return;
                }
            }
        };
        if tokio::time::timeout(SEARCH_TIMEOUT + HAND_OVER_TIMEOUT, attempts).await.is_err() {
            tracing::warn!("no other member took over leadership in time");
        }
    }

    /// Whether this member leads, and has not resigned.
    fn can_transfer(&self) -> bool {
        let metrics = self.replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.current_leader == Some(self.replica.identity.member_id.0)
            && !self.confirmations.quorum.has_resigned(metrics.current_term)
    }

    /// Prefers voters that answer.
    fn voter_with_longest_log(&self) -> Option<u64> {
        let progress = self.replica.raft.metrics().borrow_watched().replication.clone()?;
        let voters = self.replica.other_voters().into_iter().map(|(id, _)| id);
        voters.max_by_key(|id| (self.contacts.since(MemberId(*id)).is_some(), progress.get(id)))
    }

    async fn transfer_to(&self, target: MemberId) -> Result<(), MoveFailure> {
        let me = self.replica.identity.member_id;
        let mut role = self.replica.watch_role();
        let stopped = |_| Failure::Stopping;
        loop {
            tokio::select! {
                biased;
                _ = async { role.wait_for(|role| role.leader != Some(me)).await.map(drop) } => {}
                () = self.wait_until_caught_up(target) => {}
            }
            let current_leader = role.borrow().leader;
            if current_leader == Some(me) {
                // A transfer to a member that is being removed could never end.
                let _no_changes = self.lock_membership().await;
                if !self.replica.other_voters().iter().any(|(id, _)| *id == target.0) {
                    return Err(MoveFailure::BadTransferee);
                }
                self.begin_transfer(target.0).await?;
            }
            let new_leader = role.wait_for(|role| role.leader.is_some_and(|leader| leader != me));
            // If it has not taken over in time, ask again.
            if let Ok(new_leader) = tokio::time::timeout(TAKE_OVER_TIMEOUT, new_leader).await {
                let leader = new_leader.map_err(stopped)?.leader;
                return if leader == Some(target) { Ok(()) } else { Err(MoveFailure::TooSlow) };
            }
        }
    }

    /// From now on this member accepts no writes in its term. If no other member takes over, it stands for election itself.
    pub async fn begin_transfer(&self, target: u64) -> Result<(), Failure> {
        let role = self.replica.role();
        if role.leader == Some(self.replica.identity.member_id) {
            self.transferred_term.store(role.term, Ordering::Relaxed);
        }
        self.replica.raft.trigger().transfer_leader(target).await.map_err(|_| Failure::Stopping)
    }

    /// Returns when `target` is a voter that answers and is caught up.
    async fn wait_until_caught_up(&self, target: MemberId) {
        while !(self.replica.voters_in_log().contains(&target)
            && self.contacts.since(target).is_some()
            && self.is_caught_up(target).await)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// This member changes no members while the guard exists.
    pub(crate) async fn lock_membership(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.change_lock.lock().await
    }
}
