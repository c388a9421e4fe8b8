//! Linearizable reads: obtains the index that must be applied before a read is answered.
//!
//! All reads that wait on this member share one confirmation of leadership. Reads that arrive during a round
//! wait for the next one, because a confirmation that was requested before a read began proves nothing for
//! that read.
//!
//! A confirmation proves that a majority had not voted in a later term when the reads began. A follower's read
//! index request counts as its own acknowledgement, so with three voters, follower reads need no heartbeats.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::LinearizerOption;
use tokio::sync::{Notify, oneshot};

use crate::proposals::forward::ReadPoint;
use holdfast_base::mutant;
use holdfast_base::sync::{locked, until_true};
use holdfast_base::types::{MemberId, Timestamp};
use holdfast_raft::confirmations::{Confirmations, RequestNumber};
use holdfast_raft::consistency::ConsistencyCheck;
use holdfast_raft::frame;
use holdfast_raft::peer_service::read_raft_state;
use holdfast_raft::replica::{Failure, Replica};
use holdfast_raft::types::{Vote, has_majority};

/// The pause between two rounds that found no leader, unless a leader is elected earlier.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Rounds that take this long count as slow. etcd repeats its request after this time.
const SLOW_ROUND: Duration = Duration::from_millis(500);

type PendingRead = oneshot::Sender<Result<ReadPoint, Failure>>;

/// The read barrier: one round with the leader confirms all reads that wait.
pub struct Reader {
    replica: Arc<Replica>,
    waiting: Mutex<Vec<PendingRead>>,
    arrived: Notify,
    /// When the latest successful round began, on the monotonic clock.
    confirmed_at: Mutex<Option<Duration>>,
    pub confirmations: Arc<Confirmations>,
    consistency: Arc<ConsistencyCheck>,
}

impl Reader {
    pub fn new(
        replica: Arc<Replica>,
        confirmations: Arc<Confirmations>,
        consistency: Arc<ConsistencyCheck>,
    ) -> Reader {
        Reader {
            replica,
            waiting: Mutex::default(),
            arrived: Notify::new(),
            confirmed_at: Mutex::default(),
            confirmations,
            consistency,
        }
    }

    /// Returns when everything that any member acknowledged before this call is applied here.
    ///
    /// # Errors
    ///
    /// [`Failure::ReadTimedOut`] if no leader was confirmed in time, and [`Failure::NoLeader`] while this member is out
    /// of service.
    pub async fn read_barrier(&self) -> Result<(), Failure> {
        self.read_point().await.map(drop)
    }

    /// Whether a read barrier that began at most `age` ago has succeeded.
    pub fn was_up_to_date_within(&self, age: Duration) -> bool {
        let now = self.replica.clock.monotonic();
        locked(&self.confirmed_at).is_some_and(|at| now.saturating_sub(at) <= age)
    }

    /// Like [`Reader::read_barrier`]. Returns the present cluster time.
    pub async fn read_time(&self) -> Result<Timestamp, Failure> {
        let point = self.read_point().await?;
        Ok(point.now.max(self.replica.machine().now()))
    }

    pub async fn read_point(&self) -> Result<ReadPoint, Failure> {
        if *self.replica.stopping.borrow() {
            return Err(Failure::Stopping);
        }
        if self.replica.is_out_of_service() {
            return Err(Failure::NoLeader);
        }
        let receiver = self.join_next_round();
        match self
            .replica
            .with_timeout(async { receiver.await.map_err(|_| Failure::Stopping)? })
            .await
        {
            Err(Failure::TimedOut) => {
                self.replica.meters().reads_failed.increment();
                Err(Failure::ReadTimedOut)
            }
            other => other,
        }
    }

    /// Returns once a leader has responded to this member, while that is in service. It has no timeout.
    ///
    /// Calls wait for this after a failed attempt to reach the leader. They then share one series of retries.
    pub async fn until_leader_responds(&self) {
        let mut out_of_service = self.replica.out_of_service.subscribe();
        // A round fails its reads only while this member is out of service.
        while let Ok(Err(_)) = self.join_next_round().await {
            _ = out_of_service.wait_for(|is_out| !is_out).await;
        }
    }

    fn join_next_round(&self) -> oneshot::Receiver<Result<ReadPoint, Failure>> {
        let (sender, receiver) = oneshot::channel();
        locked(&self.waiting).push(sender);
        self.arrived.notify_one();
        receiver
    }

    /// Answers the waiting reads, round by round. Runs as long as the member.
    pub async fn run_read_index(self: Arc<Self>) {
        let mut out_of_service = self.replica.out_of_service.subscribe();
        loop {
            self.arrived.notified().await;
            let mut waiting = std::mem::take(&mut *locked(&self.waiting));
            waiting.retain(|read| !read.is_closed());
            if waiting.is_empty() {
                continue;
            }
            let started_at = self.replica.clock.monotonic();
            let result = tokio::select! {
                biased;
                result = self.replica.with_timeout(self.round()) => result,
                () = until_true(&mut out_of_service) => Err(Failure::NoLeader),
            };
            if self.replica.clock.monotonic().saturating_sub(started_at) >= SLOW_ROUND {
                self.replica.meters().slow_reads.increment();
            }
            match result {
                Ok(point) => {
                    *locked(&self.confirmed_at) = Some(started_at);
                    for read in waiting {
                        // Fails if the caller has stopped waiting.
                        let _ = read.send(Ok(point));
                    }
                }
                Err(_) if self.replica.is_out_of_service() => {
                    for read in waiting {
                        let _ = read.send(Err(Failure::NoLeader));
                    }
                }
                Err(_) => {
                    // The reads wait for the next round. Each has its own deadline.
                    locked(&self.waiting).append(&mut waiting);
                    let mut role = self.replica.watch_role();
                    role.mark_unchanged();
                    tokio::select! {
                        _ = role.changed() => {}
                        () = tokio::time::sleep(RETRY_PAUSE) => {}
                    }
                    self.arrived.notify_one();
                }
            }
        }
    }

    async fn round(&self) -> Result<ReadPoint, Failure> {
        let role = self.replica.role();
        let leader = role.leader.ok_or(Failure::NoLeader)?;
        let point = if leader == self.replica.identity.member_id {
            self.confirm_leadership().await?
        } else {
            // A dead leader never answers, so stop waiting as soon as leadership changes.
            tokio::select! {
                point = self.request_read_point(leader, self.follows_term(leader, role.term)) => point?,
                () = self.replica.other_leader_than(role) => return Err(Failure::NoLeader),
            }
        };
        if mutant::is("read-before-apply") {
            return Ok(point);
        }
        self.replica.wait_applied(point.index).await?;
        Ok(point)
    }

    /// Returns `term` if this member currently accepts `leader` as the leader of that term, otherwise zero.
    fn follows_term(&self, leader: MemberId, term: u64) -> u64 {
        // A member that may have lost votes accepts no heartbeats, and so has no leader.
        let follows = self.replica.leader() == Some(leader)
            && self.consistency.follows(&Vote::new_committed(term, leader.0));
        if follows { term } else { 0 }
    }

    /// Returns the read point for `follower`, whose request acknowledges this member as the leader of `term`.
    /// Other members are contacted only if that term is not current, or the two do not form a majority.
    pub async fn confirm_for_follower(
        &self,
        follower: MemberId,
        term: u64,
    ) -> Result<ReadPoint, Failure> {
        let role = self.replica.role();
        let Some(leading) = role.leading.filter(|_| role.term == term) else {
            return self.confirm_leadership().await;
        };
        let (me, now) =
            (self.replica.identity.member_id.0, leading.now(self.replica.clock.as_ref()));
        // openraft's metrics may lag behind its vote, its membership and its commits.
        let committed = read_raft_state(&self.replica.raft, move |state| {
            let voters = state.membership_state.effective().membership().get_joint_config();
            let mut is_majority = has_majority(voters, &[me, follower.0].into());
            if mutant::is("read-on-a-minority") {
                is_majority = true;
            }
            let is_confirmed = *state.vote_ref() == Vote::new_committed(term, me) && is_majority;
            // The commit index covers all earlier terms, because `leading` implies that an entry of this term
            // was applied.
            let committed = state.cluster_committed().max(state.local_committed());
            committed.filter(|_| is_confirmed).map(|committed| committed.index)
        });
        match committed.await.ok_or(Failure::Stopping)? {
            Some(index) => Ok(ReadPoint { index, now }),
            None => self.confirm_leadership().await,
        }
    }

    /// Confirms with a quorum that this member leads.
    async fn confirm_leadership(&self) -> Result<ReadPoint, Failure> {
        let role = self.replica.role();
        let leading = role.leading.ok_or(Failure::NoLeader)?;
        let now = leading.now(self.replica.clock.as_ref());
        if mutant::is("read-unconfirmed") {
            return Ok(ReadPoint { index: self.replica.applied_index(), now });
        }
        let before = self.confirmations.newest();
        // openraft returns the read index (the commit index, or the term's first entry if that is later) and
        // sends heartbeats. Its own quorum check may count stale responses, so the quorum is checked again
        // below.
        let fresh_quorum = LinearizerOption::new(Some(Duration::ZERO), true);
        let linearizer = self.replica.raft.get_read_linearizer(fresh_quorum).await;
        let linearizer = linearizer.map_err(|_| Failure::NoLeader)?;
        let point = linearizer.read_log_id();
        if mutant::is("read-on-late-answers") {
            return Ok(ReadPoint { index: point.index(), now });
        }
        self.wait_for_quorum_since(before, point.committed_leader_id().term).await?;
        Ok(ReadPoint { index: point.index(), now })
    }

    /// Waits until a majority has acknowledged a request of `term` numbered after `since`.
    async fn wait_for_quorum_since(&self, since: RequestNumber, term: u64) -> Result<(), Failure> {
        let me = self.replica.identity.member_id;
        // openraft's membership can be at most one change newer. The majorities before and after one change
        // have a member in common.
        let membership = self.replica.membership_in_log();
        let voters = membership.membership().get_joint_config();
        let mut role = self.replica.watch_role();
        tokio::select! {
            biased;
            () = self.confirmations.wait_for_majority(me.0, term, since, voters) => Ok(()),
            _ = role.wait_for(|now| now.term != term || now.leader != Some(me)) => {
                Err(Failure::NoLeader)
            }
            () = tokio::time::sleep(self.replica.limits.election_timeout) => Err(Failure::NoLeader),
        }
    }

    /// Requests a read point from `leader`. Has no timeout. For `follows_term` see [`Reader::confirm_for_follower`].
    pub(crate) async fn request_read_point(
        &self,
        leader: MemberId,
        follows_term: u64,
    ) -> Result<ReadPoint, Failure> {
        let peer = self.replica.links_to(leader).ok_or(Failure::NoLeader)?;
        let mut client = peer.forward();
        let mut query = frame::encode(&()).map_err(|_| Failure::NoLeader)?;
        query.follows_term = follows_term;
        let answer = client.read_index(query).await.map_err(|_| Failure::NoLeader)?;
        frame::decode(answer.get_ref()).map_err(|_| Failure::NoLeader)
    }
}
