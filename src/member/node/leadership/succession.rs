//! Hands the leadership to a member of higher [rank](super::rank). A leader that is unfit and finds none resigns.
//!
//! A leader of the best rank does nothing here. Any other asks for the ranks before each decision, so none is stale.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout};

use super::Leadership;
use super::rank::{Candidate, Rank, successor};
use crate::node::{DiskSpace, Failure, locked};
use holdfast_replication::raft::types::PeerNode;
use holdfast_state::types::{CHANGE, MemberId};

const SEARCHES_PER_ELECTION_TIMEOUT: u32 = 4;
/// A hand-over pauses writes, so one that fails is repeated only after this many election timeouts.
const RETRY_AFTER_TIMEOUTS: u32 = 30;
/// For this many election timeouts after its disk has improved, a member offers itself as reluctant. So a tie-breaker
/// does not follow each swing of that disk, while a leader without room still hands over at once.
const SETTLING_TIMEOUTS: u32 = 10;

/// The rank that this member had at the last check of its disk, and when it has last risen.
#[derive(Default)]
pub(super) struct RankHistory {
    last: Option<Rank>,
    risen_at: Option<Instant>,
}

impl RankHistory {
    /// Returns whether the rank has changed.
    fn record(&mut self, rank: Rank) -> bool {
        if self.last.is_some_and(|last| last < rank) {
            self.risen_at = Some(Instant::now());
        }
        self.last.replace(rank) != Some(rank)
    }
}

impl Leadership {
    fn rank(&self) -> Rank {
        self.rank_if(self.reluctance.avoids_leading())
    }

    fn rank_if(&self, is_reluctant: bool) -> Rank {
        Rank::of(self.replica.disk_stalled(), self.replica.disk().room, is_reluctant)
    }

    /// The rank for other members. It is never above the one by which this member decides.
    pub(in crate::node) fn offered_rank(&self) -> Rank {
        if self.is_leaving.load(Ordering::Relaxed) {
            return Rank::Unfit;
        }
        // The disk may have improved since its last check.
        self.on_disk_check();
        let settling_time = SETTLING_TIMEOUTS * self.replica.limits.election_timeout;
        let risen_at = locked(&self.ranks).risen_at;
        let is_settling = risen_at.is_some_and(|at| at.elapsed() < settling_time);
        self.rank_if(is_settling || self.reluctance.avoids_leading())
    }

    /// Hands the leadership over before this member stops, and keeps the others from handing it back.
    pub(in crate::node) async fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        self.hand_over().await;
    }

    pub(in crate::node) fn on_disk_check(&self) {
        if locked(&self.ranks).record(self.rank()) {
            self.rank_changed.notify_one();
        }
    }

    /// Runs as long as the member.
    pub(in crate::node) async fn yield_to_better_members(self: Arc<Self>) {
        let mut role = self.replica.watch_role();
        let interval = self.replica.limits.election_timeout / SEARCHES_PER_ELECTION_TIMEOUT;
        let mut retry_at = Instant::now();
        loop {
            let term = role.borrow_and_update().term;
            let may_yield = self.rank() < Rank::Best && self.is_in_office(term);
            if may_yield && self.try_to_yield(term, &mut retry_at).await.is_err() {
                return;
            }
            tokio::select! {
                biased;
                changed = role.changed() => if changed.is_err() { return },
                () = self.rank_changed.notified() => {}
                () = sleep(interval), if may_yield => {}
            }
        }
    }

    /// Whether this member leads `term`, and has not begun to give it up.
    fn is_in_office(&self, term: u64) -> bool {
        let role = self.replica.role();
        role.term == term
            && role.leader == Some(self.replica.identity.member_id)
            && self.transferred_term.load(Ordering::Relaxed) != term
    }

    /// Fails only if Raft has stopped.
    async fn try_to_yield(&self, term: u64, retry_at: &mut Instant) -> Result<(), Failure> {
        let is_ready = self.replica.role().leading.is_some() && Instant::now() >= *retry_at;
        let rank = self.rank();
        if self.replica.is_only_voter() || (rank != Rank::Unfit && !is_ready) {
            return Ok(());
        }
        let target = successor(rank, &self.candidates().await);
        if !self.is_in_office(term) || self.rank() != rank {
            return Ok(());
        }
        if rank == Rank::Unfit {
            return self.step_down(term, target).await;
        }
        let Some(target) = target.map(MemberId) else { return Ok(()) };
        let to = self.replica.member_name(target);
        let cause = match self.replica.disk().room {
            DiskSpace::Enough => "--holdfast-avoid-leading",
            DiskSpace::Low | DiskSpace::Full => "a disk that is nearly full",
        };
        match self.move_leader(target).await {
            Ok(()) => tracing::info!(to, "handed the leadership over, because of {cause}"),
            Err(failure) => {
                tracing::warn!(to, %failure, "a hand-over because of {cause} has failed, and is repeated later");
                *retry_at =
                    Instant::now() + RETRY_AFTER_TIMEOUTS * self.replica.limits.election_timeout;
            }
        }
        Ok(())
    }

    /// Does not wait for the result, which an unfit member never receives. Its heartbeats end, so if `target` fails, the
    /// others elect a leader.
    async fn step_down(&self, term: u64, target: Option<u64>) -> Result<(), Failure> {
        tracing::warn!(target: CHANGE, "this member gives up its leadership, because its disk is full or stalled");
        match target {
            Some(target) => self.begin_transfer(target).await,
            None => self.resign(term).await,
        }
    }

    /// The other voters that answer, and that store within an election timeout what is committed now.
    async fn candidates(&self) -> Vec<Candidate> {
        let committed = self.replica.raft.metrics().borrow_watched().cluster_committed;
        let index = committed.map_or(0, |log_id| log_id.index);
        let limit = self.replica.limits.election_timeout;
        let mut voters = self.replica.other_voters();
        voters.retain(|(id, _)| self.contacts.since(MemberId(*id)).is_some());
        let answers =
            voters.into_iter().map(|(id, node)| timeout(limit, self.candidate(id, node, index)));
        join_all(answers).await.into_iter().flatten().flatten().collect()
    }

    /// Returns once the member `id` has stored the entry `index`. `None` if it does not answer, or is unfit.
    async fn candidate(&self, id: u64, node: PeerNode, index: u64) -> Option<Candidate> {
        let answer = self.pinger.ping_for_metadata(id, &node).await.ok()?;
        let rank = Rank::announced_in(&answer);
        if rank == Some(Rank::Unfit) {
            return None;
        }
        let mut metrics = self.replica.raft.metrics();
        loop {
            let matched = *metrics.borrow_and_update().replication.as_ref()?.get(&id)?;
            if matched.is_some_and(|matched| matched.index >= index) {
                return Some(Candidate { id, rank, reluctance: self.reluctance.of(id) });
            }
            metrics.changed().await.ok()?;
        }
    }
}
