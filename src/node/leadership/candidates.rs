//! Finds the members that can serve if they take over.
//!
//! A member is *caught up* if it stores and applies, within an election timeout, what the leader has committed when it
//! asks. The leader compares indexes, so this also works at any load.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Leadership;
use super::rank::{Candidate, Rank};
use crate::membership::service::Progress;
use holdfast_base::mutant;
use holdfast_base::types::MemberId;
use holdfast_raft::types::PeerNode;

/// The pause before a member is asked again for its applied index.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After the first candidate is found, the search waits only `limit / STRAGGLER_DIVISOR` for more, so that a hung member delays it
/// little.
const STRAGGLER_DIVISOR: u32 = 4;

impl Leadership {
    /// Whether `member` is caught up. Call this on the leader. It takes up to an election timeout.
    pub(crate) async fn is_caught_up(&self, member: MemberId) -> bool {
        let applied = self.until_applied_by(member, self.committed_index());
        timeout(self.replica.limits.election_timeout, applied).await == Ok(Some(()))
    }

    /// The other voters that are fit, are wanted, and catch up within `limit`, in the order in which they did.
    pub(super) async fn candidates(
        &self,
        limit: Duration,
        is_wanted: impl Fn(&Candidate) -> bool,
    ) -> Vec<Candidate> {
        let index = self.committed_index();
        let mut voters = self.replica.other_voters();
        voters.retain(|(id, _)| self.contacts.since(MemberId(*id)).is_some());
        let mut answers: FuturesUnordered<_> =
            voters.iter().map(|(id, node)| self.candidate(*id, node, index, &is_wanted)).collect();
        let (mut found, mut deadline) = (Vec::new(), Instant::now() + limit);
        while let Ok(Some(answer)) = timeout_at(deadline, answers.next()).await {
            if let Some(candidate) = answer {
                found.push(candidate);
                deadline = deadline.min(Instant::now() + limit / STRAGGLER_DIVISOR);
            }
        }
        found
    }

    async fn candidate(
        &self,
        id: u64,
        node: &PeerNode,
        index: u64,
        is_wanted: &impl Fn(&Candidate) -> bool,
    ) -> Option<Candidate> {
        let rank = Rank::announced_in(&self.pinger.ping_for_metadata(id, node).await.ok()?);
        let candidate = Candidate { id, rank, reluctance: self.pinger.reluctance.of(id) };
        if rank == Some(Rank::Unfit) || !is_wanted(&candidate) {
            return None;
        }
        self.until_applied_by(MemberId(id), index).await.map(|()| candidate)
    }

    /// Returns once `member` has stored and applied the entry `index`. `None` if it fails to answer, or if this member
    /// does not lead.
    async fn until_applied_by(&self, member: MemberId, index: u64) -> Option<()> {
        let mut metrics = self.replica.raft.metrics();
        loop {
            let matched = *metrics.borrow_and_update().replication.as_ref()?.get(&member.0)?;
            if matched.is_some_and(|matched| matched.index >= index) {
                break;
            }
            metrics.changed().await.ok()?;
        }
        if mutant::is("stored-counts-as-applied") {
            return Some(());
        }
        loop {
            if Progress::of(&self.replica, member).await?.applied_index >= index {
                return Some(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
