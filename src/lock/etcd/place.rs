//! The place of a call in its queue: the wait for its turn, and the check of a grant before it is sent.
//!
//! The call waits on the Raft leader. If the leader changes, it waits on the new one: its key is in the replicated queue, and keeps
//! its position. No step here creates anything, so each can be cancelled at any time.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::call::{EnterFailure, Granted};
use super::leader::{self, QueuedKey, WaitResult};
use super::server_leases::keep_alive;
use holdfast_base::mutant;
use holdfast_base::sync::until_true;
use holdfast_base::types::LeaseId;
use holdfast_mvcc::Record;
use holdfast_node::Node;
use holdfast_raft::frame;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{has_rw_mutex_before, queue_name};

/// The shortest pause between two attempts to reach a leader, unless leadership changes earlier.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A grant is fresh for `ttl / FRESH_DIVISOR`. An older grant is confirmed again before it is sent.
const FRESH_DIVISOR: u32 = 3;

/// The outcome of the entry that created or found the key of a call.
pub(super) struct Place {
    pub node: Arc<Node>,
    pub key: QueuedKey,
    pub lease: LeaseId,
    pub lease_ttl_seconds: i64,
    /// Whether the server has created the lease for this call.
    pub has_server_lease: bool,
    /// When the call began.
    pub started_at: Instant,
    pub joined_revision: i64,
    /// Whether it had its turn at that revision, and so need not wait.
    pub joined_as_holder: bool,
}

impl Place {
    /// Waits for its turn, and meanwhile renews a lease that the server has created. Returns a revision at which it is the first.
    pub async fn wait(&self) -> Result<i64, EnterFailure> {
        if self.joined_as_holder {
            return Ok(self.joined_revision);
        }
        // Boxed, so that the task of a call that finds its lock free stays small.
        Box::pin(self.wait_behind_others()).await
    }

    async fn wait_behind_others(&self) -> Result<i64, EnterFailure> {
        let waiting = async {
            let revision = self.wait_on_leaders().await?;
            Ok(revision.max(self.wait_for_rw_mutex().await?))
        };
        tokio::select! {
            result = waiting => result,
            never = keep_alive(&self.node, self.lease, self.lease_ttl_seconds), if self.has_server_lease => match never {},
        }
    }

    /// Checks that a grant is still valid before it is sent. This member, the leader or the connection between them
    /// may have stalled, and the next waiter may hold the lock by now.
    ///
    /// - If the whole call took less than a third of the TTL, local state is enough. The grant happened during the
    ///   call, and a client that renews every third of the TTL, as it must, had two thirds left at that point.
    /// - Otherwise local state may be stale, so a read barrier comes first.
    /// - If the call waited with a server-created lease, that lease is always renewed, because its TTL counts from
    ///   the grant. The renewal also confirms the grant.
    ///
    /// A suspend of the whole machine may stop the clock and go undetected. As with a paused client, only fencing
    /// protects against that.
    pub async fn confirm(&self) -> Result<(), EnterFailure> {
        let waited = !self.joined_as_holder;
        if mutant::is("grant-unconfirmed") {
            return Ok(());
        }
        if self.is_fresh(self.started_at) && !(self.has_server_lease && waited) {
            // If the call did not wait, the entry that this member just applied already showed its key as first.
            let exists = !waited || self.is_attached_locally();
            return if exists { Ok(()) } else { Err(EnterFailure::Expired) };
        }
        Box::pin(self.confirm_with_quorum()).await
    }

    fn is_fresh(&self, since: Instant) -> bool {
        since.elapsed() < Duration::from_secs(self.lease_ttl_seconds.unsigned_abs()) / FRESH_DIVISOR
    }

    async fn confirm_with_quorum(&self) -> Result<(), EnterFailure> {
        loop {
            let since = Instant::now();
            let exists = match self.has_server_lease {
                true => self
                    .node
                    .leases
                    .lease_renew_for(self.lease, &self.key.key)
                    .await
                    .map(|ttl| ttl.is_some()),
                false => self.node.reader.read_barrier().await.map(|()| true),
            };
            match exists {
                Ok(true) if self.is_attached_locally() => {
                    if self.is_fresh(since) {
                        return Ok(());
                    }
                }
                Ok(_) => return Err(EnterFailure::Expired),
                Err(Failure::Stopping) => return Err(EnterFailure::Failed(Failure::Stopping)),
                Err(failure) => {
                    tracing::debug!(%failure, "a grant is not confirmed yet");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Whether the key exists on this member and is attached to its lease. A key that is first
    /// stays the first as long as it exists.
    fn is_attached_locally(&self) -> bool {
        let record = self.local_record();
        if mutant::is("grant-without-lease") && record.is_some() {
            return true;
        }
        if mutant::is("grant-of-a-lost-key") && record.is_none() {
            return true;
        }
        record.is_some_and(|record| record.lease() == self.lease)
    }

    /// The grant, for a `revision` at which it is the first.
    pub fn granted_at(&self, revision: i64) -> Granted {
        Granted {
            key: self.key.key.clone(),
            lease: self.lease,
            create_revision: self.key.create_revision,
            joined_revision: self.joined_revision,
            revision,
            lease_ttl_seconds: self.lease_ttl_seconds,
        }
    }

    fn local_record(&self) -> Option<Record> {
        let record = self.node.replica.view().get(&self.key.key);
        record.filter(|record| record.create_revision() == self.key.create_revision)
    }

    async fn wait_on_leaders(&self) -> Result<i64, EnterFailure> {
        let mut roles = self.node.replica.watch_role();
        let mut stopping = self.node.replica.stopping();
        loop {
            let role = *roles.borrow_and_update();
            let result = tokio::select! {
                result = self.wait_on_current_leader() => result,
                // The previous leader may never answer.
                _ = roles.wait_for(|now| now.term != role.term || now.leader != role.leader) => {
                    continue;
                }
                () = until_true(&mut stopping) => {
                    return Err(EnterFailure::Failed(Failure::Stopping));
                }
            };
            match result {
                WaitResult::Granted { revision, index } => {
                    // Catch up first, so that the client's reads on this member reflect the grant.
                    let applied = self.node.replica.wait_applied_with_timeout(index).await;
                    return applied.map(|()| revision).map_err(EnterFailure::Failed);
                }
                WaitResult::Gone => return Err(EnterFailure::Expired),
                WaitResult::NotLeader => {}
            }
            let is_reachable = async {
                // A leader may respond and still refuse the wait.
                tokio::time::sleep(RETRY_DELAY).await;
                self.node.reader.until_leader_responds().await;
            };
            tokio::select! {
                _ = roles.changed() => {}
                () = is_reachable => {}
                () = until_true(&mut stopping) => {}
            }
        }
    }

    async fn wait_on_current_leader(&self) -> WaitResult {
        let Some(leader) = self.node.replica.role().leader else { return WaitResult::NotLeader };
        if leader == self.node.identity().member_id {
            return leader::wait(&self.node, &self.key).await;
        }
        let response = async {
            let mut client = self.node.replica.links_to(leader)?.queue();
            let response = client.wait(frame::encode(&self.key).ok()?).await.ok()?;
            frame::decode(response.get_ref()).ok()
        };
        response.await.unwrap_or(WaitResult::NotLeader)
    }

    /// Whether a user of etcd's `RWMutex` has come before it. This member has applied the join, and so has the keys of all of them.
    pub fn is_behind_rw_mutex(&self) -> bool {
        let name = queue_name(&self.key.key).unwrap_or_default();
        has_rw_mutex_before(&self.node.replica.view(), name, self.key.create_revision)
    }

    /// Waits for those users. Their keys are in no queue, so nothing announces their end. Returns the revision after it, or 0.
    async fn wait_for_rw_mutex(&self) -> Result<i64, EnterFailure> {
        if !self.is_behind_rw_mutex() {
            return Ok(0);
        }
        while self.is_behind_rw_mutex() {
            if *self.node.replica.stopping().borrow() {
                return Err(EnterFailure::Failed(Failure::Stopping));
            }
            if self.local_record().is_none() {
                return Err(EnterFailure::Expired);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(self.node.replica.view().revision())
    }
}
