//! Hands the leadership to a member of higher [rank](super::rank). A leader that is unfit and finds none resigns. One that
//! is behind and finds none stays.
//!
//! A leader of the best rank does nothing here. Any other asks for the ranks before each decision, so none is stale.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::{Instant, sleep};

use super::Leadership;
use super::rank::{Rank, best};
use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_base::types::{CHANGE, MemberId};
use holdfast_raft::replica::Failure;
use holdfast_raft::replica::disk_space::DiskSpace;
use holdfast_raft::replica::role::Role;

const SEARCHES_PER_ELECTION_TIMEOUT: u32 = 4;
/// A hand-over pauses writes, so one that fails is repeated only after this many election timeouts.
const RETRY_AFTER_TIMEOUTS: u32 = 30;
/// For this many election timeouts after its rank has risen, a member offers itself as reluctant. So a tie-breaker
/// does not follow each swing of its disk or backlog, while a leader without room still hands over at once.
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
        let by_disk = self.rank_if(self.pinger.reluctance.avoids_leading());
        if mutant::is("leader-behind-stays") {
            return by_disk;
        }
        if self.is_behind() { by_disk.min(Rank::Behind) } else { by_disk }
    }

    fn rank_if(&self, is_reluctant: bool) -> Rank {
        Rank::of(self.replica.disk_stalled(), self.replica.disk().room, is_reluctant)
    }

    /// The rank for other members. It is never above the one by which this member decides, except to show a low disk.
    pub(crate) fn offered_rank(&self) -> Rank {
        if self.is_leaving.load(Ordering::Relaxed) {
            return Rank::Unfit;
        }
        // The rank may have changed since its last check.
        self.on_disk_check();
        let settling_time = SETTLING_TIMEOUTS * self.replica.limits.election_timeout;
        let RankHistory { last, risen_at } = *locked(&self.ranks);
        let is_behind = last == Some(Rank::Behind);
        let is_settling = risen_at.is_some_and(|at| at.elapsed() < settling_time);
        let by_disk =
            self.rank_if(is_behind || is_settling || self.pinger.reluctance.avoids_leading());
        // The others count the disks that have room. No leader that can serve ranks below a low and reluctant member.
        if is_behind && by_disk.has_room() { Rank::Behind } else { by_disk }
    }

    /// Hands the leadership over before this member stops, and keeps the others from handing it back.
    pub async fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        self.hand_over().await;
    }

    pub(crate) fn on_disk_check(&self) {
        let rank = self.rank();
        if locked(&self.ranks).record(rank) {
            self.rank_changed.notify_one();
        }
    }

    /// Runs as long as the member.
    pub(crate) async fn yield_to_better_members(self: Arc<Self>) {
        let mut role = self.replica.watch_role();
        let interval = self.replica.limits.election_timeout / SEARCHES_PER_ELECTION_TIMEOUT;
        let mut retry_at = Instant::now();
        loop {
            let Role { term, leading, .. } = *role.borrow_and_update();
            let may_yield = self.rank() < Rank::Best && self.is_in_office(term);
            // Nothing is served until then, so its backlog is sampled more often than the disk is checked.
            let is_taking_office = leading.is_none() && self.is_in_office(term);
            if may_yield && self.try_to_yield(term, &mut retry_at).await.is_err() {
                return;
            }
            tokio::select! {
                biased;
                changed = role.changed() => if changed.is_err() { return },
                () = self.rank_changed.notified() => {}
                () = sleep(interval), if may_yield || is_taking_office => {}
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
        if self.replica.is_only_voter() || (rank > Rank::Behind && !is_ready) {
            return Ok(());
        }
        let limit = self.replica.limits.election_timeout;
        let target = best(&self.candidates(limit, |it| it.outranks(rank)).await);
        if !self.is_in_office(term) || self.rank() != rank {
            return Ok(());
        }
        if rank == Rank::Unfit {
            return self.step_down(term, target).await;
        }
        let Some(target) = target.map(MemberId) else { return Ok(()) };
        if rank == Rank::Behind {
            // `move_leader` and the names of members depend on the applied state, which is old.
            tracing::warn!(
                target: CHANGE, to_id = %target,
                "this member steps down as leader, because it is behind in applying the log"
            );
            return self.begin_transfer(target.0).await;
        }
        let to = self.replica.member_name(target);
        let cause = match self.replica.disk().room {
            DiskSpace::Enough => "--holdfast-avoid-leading",
            DiskSpace::Low | DiskSpace::Full => "a disk that is nearly full",
        };
        match self.move_leader(target).await {
            Ok(()) => tracing::info!(to, "transferred leadership because of {cause}"),
            Err(failure) => {
                tracing::warn!(to, %failure, "a leadership transfer because of {cause} failed, and will be retried");
                *retry_at =
                    Instant::now() + RETRY_AFTER_TIMEOUTS * self.replica.limits.election_timeout;
            }
        }
        Ok(())
    }

    /// Does not wait for the result, which an unfit member never receives. Its heartbeats end, so if `target` fails, the
    /// others elect a leader.
    async fn step_down(&self, term: u64, target: Option<u64>) -> Result<(), Failure> {
        tracing::warn!(target: CHANGE, "this member steps down as leader, because its disk is full or stalled");
        match target {
            Some(target) => self.begin_transfer(target).await,
            None => self.resign(term).await,
        }
    }
}
