//! Moves leadership to another member: to a given one when an operator asks for it, or to the most suitable
//! one when this member stops.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::Leadership;
use crate::node::Failure;
use holdfast_state::types::MemberId;

/// How long to wait for the target to take over before retrying the transfer.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum lag of the target at the start of a transfer. The leader accepts no writes until the target has
/// caught up.
const MAX_LAG_ENTRIES: u64 = 1_000;

/// The time for another member to take over when this member hands over leadership.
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
    /// If the target does not answer or lacks many entries, this waits first, because the leader accepts no
    /// writes from the start of the transfer until another member leads.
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

    /// Transfers leadership to the voter with the longest log. Returns when that member leads, or when no
    /// member has taken over in time.
    pub async fn hand_over(&self) {
        let me = self.replica.identity.member_id;
        let mut role = self.replica.watch_role();
        let attempts = async {
            loop {
                let target = {
                    let metrics = self.replica.raft.metrics();
                    let metrics = metrics.borrow_watched();
                    if metrics.current_leader != Some(me.0)
                        || self.confirmations.quorum.has_resigned(metrics.current_term)
                    {
                        break;
                    }
                    let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
                    let progress = metrics.replication.iter().flatten();
                    // Prefer members that answer and keep up, then those that want to lead, then the longest log.
                    let is_reachable = |id| self.contacts.since(MemberId(id)).is_some();
                    progress
                        .filter(|(id, _)| **id != me.0 && voters.contains(id))
                        .max_by_key(|(id, matched)| {
                            let index = matched.as_ref().map(|log_id| log_id.index);
                            let is_near =
                                index.map(|it| it + MAX_LAG_ENTRIES) >= metrics.last_log_index;
                            (is_reachable(**id), is_near, Reverse(self.reluctance.of(**id)), index)
                        })
                        .map(|(id, _)| *id)
                };
                let Some(target) = target else { return };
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
        if tokio::time::timeout(HAND_OVER_TIMEOUT, attempts).await.is_err() {
            tracing::warn!("no other member took over leadership in time");
        }
    }

    async fn transfer_to(&self, target: MemberId) -> Result<(), MoveFailure> {
        let me = self.replica.identity.member_id;
        let mut role = self.replica.watch_role();
        let stopped = |_| Failure::Stopping;
        loop {
            self.wait_until_nearly_caught_up(target).await?;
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

    /// Returns when `target` lacks few entries, or this member no longer leads.
    async fn wait_until_nearly_caught_up(&self, target: MemberId) -> Result<(), Failure> {
        let mut metrics = self.replica.raft.metrics();
        loop {
            {
                let now = metrics.borrow_and_update();
                let Some(progress) = &now.replication else { return Ok(()) };
                let matched = progress.get(&target.0).cloned().flatten();
                let wanted = now.last_log_index.unwrap_or(0).saturating_sub(MAX_LAG_ENTRIES);
                let is_voter = now.membership_config.voter_ids().any(|id| id == target.0);
                let is_reachable = self.contacts.since(target).is_some();
                if is_reachable
                    && is_voter
                    && matched.is_some_and(|matched| matched.index >= wanted)
                {
                    return Ok(());
                }
            }
            metrics.changed().await.map_err(|_| Failure::Stopping)?;
        }
    }

    /// This member changes no members while the guard exists.
    pub(in crate::node) async fn lock_membership(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.change_lock.lock().await
    }
}
