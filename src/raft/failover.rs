//! Fast failover: notices that the leader's process has died, and collects pre-votes for a new leader, before
//! any election timeout.
//!
//! When the leader's process dies, its kernel closes its connections at once. A member that sees this probes
//! the leader. If the leader is dead, there is no reason to wait out openraft's leader lease (the period after
//! each leader message during which a follower rejects other candidates).
//!
//! 1. The member asks all voters for a pre-vote. Like openraft's own pre-vote it asks "would you vote for me,
//!    with this log?" and changes no state.
//! 2. A voter with a running lease checks the leader itself. It refuses if the leader answers, or if the
//!    leader's streams to it are open. It also refuses a candidate with a shorter log, and, for a while,
//!    every candidate but the first. So at most one of two simultaneous candidates gets a majority.
//! 3. With a majority the member starts an election, as if the leader had transferred leadership to it,
//!    provided that it follows no other leader by then.
//!
//! Terms and votes are openraft's alone, so nothing here can make two leaders of one term. After a false
//! alarm the leader's next message restores the normal state, and an isolated member does not raise the term.
//!
//! openraft's own pre-vote cannot be used, because the lease blocks it on both the candidate and the voter. Nor
//! can a leadership transfer alone: it disables a member's lease until the vote changes, so after a false alarm
//! the member would have no lease for the rest of the term.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use tokio::sync::Notify;
use tonic::Status;

use super::links::{Links, io_error, is_refusal};
use super::peer_service::{LeaderContact, RaftHandle, read_raft_state};
use super::types::{LogId, PeerNode, Raft, Vote, has_majority};
use super::{frame, wire};
use holdfast_base::metrics::Counter;
use holdfast_base::sync::locked;
use holdfast_base::types::MemberId;

/// Pause between two checks of a leader that refused the connection for an unclear reason.
const PROBE_PAUSE: Duration = Duration::from_millis(10);

/// The result of one check of the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    Leads,
    /// The process reports that it does not lead, or its machine refuses the connection.
    NotLeading,
    /// No answer in time.
    Silent,
}

/// A consistent copy of openraft's state.
#[derive(Debug, Clone)]
struct RaftView {
    vote: Vote,
    leads: bool,
    last: Option<LogId>,
    /// More than one set during a change of membership. Each set needs its own majority.
    voters: Vec<BTreeSet<u64>>,
    nodes: Vec<(u64, PeerNode)>,
}

impl RaftView {
    /// The leader whose lease prevents this member from voting for another.
    fn leader(&self) -> Option<u64> {
        self.vote.committed.then_some(self.vote.leader_id.voted_for)
    }

    fn is_voter(&self, member: u64) -> bool {
        self.voters.iter().any(|voters| voters.contains(&member))
    }
}

#[derive(Default)]
struct State {
    /// The vote of the leader that was found dead, and the number of leader messages received until then.
    dead: Option<(Vote, u64)>,
    /// The number of leader messages received when a stream of the leader last ended.
    ended_at: Option<u64>,
    /// The number of leader messages received when a connection to the leader last failed with an I/O error.
    lost_at: Option<u64>,
    /// The number of leader messages received when a candidate with a shorter log last asked for a pre-vote.
    shorter_log_at: Option<u64>,
    /// The candidate that has this member's pre-vote, and since when. Other candidates are refused for a
    /// while.
    granted_to: Option<(u64, Duration)>,
}

/// Detects a dead leader and collects pre-votes for this member, or gives one to another candidate.
pub struct FastFailover {
    me: u64,
    raft: RaftHandle,
    links: Arc<Links>,
    contact: Arc<LeaderContact>,
    /// The timeout for one leader probe, and for one peer's response.
    timeout: Duration,
    state: Mutex<State>,
    suspicion: Notify,
    ended: Notify,
    shorter_log_seen: Notify,
    pub counts: FailoverCounts,
}

/// Counters for metrics.
#[derive(Debug, Default)]
pub struct FailoverCounts {
    /// Probes sent to check whether the leader is running.
    pub leader_checks: Counter,
    /// Leaders found dead.
    pub dead_leaders: Counter,
    /// Rounds in which this member asked the others for their pre-vote.
    pub pre_vote_rounds: Counter,
}

/// The result of asking for pre-votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreVotes {
    /// This member has started an election.
    ElectionStarted,
    /// The leader is running, another member has taken over, or this member is not a voter.
    NotNeeded,
    /// No majority so far.
    Refused,
}

impl FastFailover {
    /// `timeout` limits each check of the leader, and each call to another member.
    pub fn new(
        me: MemberId,
        raft: RaftHandle,
        links: Arc<Links>,
        contact: Arc<LeaderContact>,
        timeout: Duration,
    ) -> FastFailover {
        FastFailover {
            me: me.0,
            raft,
            links,
            contact,
            timeout,
            state: Mutex::default(),
            suspicion: Notify::new(),
            ended: Notify::new(),
            counts: FailoverCounts::default(),
            shorter_log_seen: Notify::new(),
        }
    }

    /// Reports that a stream from or to the leader has ended. `status`: the reason, if there is one.
    pub fn report_broken_stream(&self, status: Option<&Status>) {
        {
            let mut state = locked(&self.state);
            state.ended_at = Some(self.contact.messages());
            if status.is_some_and(|status| io_error(status).is_some()) {
                state.lost_at = state.ended_at;
            }
        }
        self.ended.notify_waiters();
        self.suspicion.notify_one();
    }

    /// Returns when the leader should be checked.
    pub async fn suspicion(&self) {
        self.suspicion.notified().await;
    }

    /// Returns when a member with a shorter log than this one has asked for a pre-vote.
    pub async fn shorter_log_seen(&self) {
        self.shorter_log_seen.notified().await;
    }

    /// Whether a member with a shorter log has asked for a pre-vote of any kind since the last message of a leader.
    pub fn has_refused_shorter_log(&self) -> bool {
        locked(&self.state).shorter_log_at == Some(self.contact.messages())
    }

    /// The time since the last message of a leader. `None` before the first one.
    pub fn leader_silence(&self) -> Option<Duration> {
        self.contact.silence()
    }

    /// Checks whether the leader that this member follows is dead. If so, returns how many of the other
    /// voters have a smaller id than this one, not counting the leader. `None`: there is nothing to do.
    pub async fn rank_if_leader_dead(&self) -> Option<usize> {
        let view = self.raft_view().await?;
        if !view.is_voter(self.me) || !self.is_leader_dead(&view).await {
            return None;
        }
        let leader = view.leader();
        let mut voters: Vec<u64> = view.voters.into_iter().flatten().collect();
        voters.sort_unstable();
        voters.dedup();
        voters.retain(|voter| Some(*voter) != leader);
        voters.iter().position(|voter| *voter == self.me)
    }

    /// Whether another candidate has this member's pre-vote.
    pub fn granted_to_another(&self) -> bool {
        let now = self.links.now();
        locked(&self.state).holder(now, self.timeout).is_some_and(|holder| holder != self.me)
    }

    /// Asks all voters for their pre-vote, and starts an election if a majority gives it.
    pub async fn request_pre_votes(&self) -> PreVotes {
        let Some(view) = self.raft_view().await else { return PreVotes::NotNeeded };
        if !view.is_voter(self.me) || !self.is_known_dead(&view.vote) {
            return PreVotes::NotNeeded;
        }
        if !self.grant(self.me, false) {
            return PreVotes::Refused;
        }
        self.counts.pre_vote_rounds.increment();
        let mut result = self.collect_pre_votes(&view).await;
        let is_granted_to_self = |granted_to: &mut (u64, Duration)| granted_to.0 == self.me;
        // Meanwhile this member may have given its pre-vote to a better candidate.
        if result == PreVotes::ElectionStarted
            && !locked(&self.state).granted_to.as_mut().is_some_and(is_granted_to_self)
        {
            result = PreVotes::Refused;
        }
        if result != PreVotes::ElectionStarted {
            locked(&self.state).granted_to.take_if(is_granted_to_self);
            return result;
        }
        // To openraft this looks like a transfer by the dead leader. openraft verifies that this member still
        // follows that leader, and raises the term. The other members then ignore their leases.
        let request = TransferLeaderRequest::new(view.vote, self.me, view.last);
        match self.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => PreVotes::ElectionStarted,
            Ok(Err(reason)) => {
                tracing::debug!(%reason, "openraft refuses to start an election");
                PreVotes::Refused
            }
            Err(_) => PreVotes::NotNeeded,
        }
    }

    async fn collect_pre_votes(&self, view: &RaftView) -> PreVotes {
        let vote = Vote::new(view.vote.leader_id.term + 1, self.me);
        let mut request = VoteRequest::<Raft>::new(vote, view.last);
        // This marks it as a failover pre-vote. Only those may bypass the lease: openraft's own pre-votes
        // are followed by ordinary vote requests, which the dead leader's lease would still block.
        request.leadership_transfer_from = Some(view.vote);
        let mut granted = BTreeSet::from([self.me]);
        let others = view.nodes.iter();
        let others = others.filter(|(id, _)| *id != self.me && view.is_voter(*id));
        let mut responses: FuturesUnordered<_> = others
            .map(|(id, node)| async { (*id, self.request_pre_vote(*id, node, &request).await) })
            .collect();
        while !has_majority(&view.voters, &granted) {
            match responses.next().await {
                Some((id, Ok(answer))) => {
                    tracing::debug!(member = %MemberId(id), %answer, "pre-vote");
                    if answer.vote_granted {
                        granted.insert(id);
                    }
                }
                Some((id, Err(status))) => {
                    tracing::debug!(member = %MemberId(id), %status, "no pre-vote");
                }
                None => return PreVotes::Refused,
            }
        }
        // A message from the leader may have arrived in the meantime.
        if self.is_known_dead(&view.vote) { PreVotes::ElectionStarted } else { PreVotes::NotNeeded }
    }

    async fn request_pre_vote(
        &self,
        member: u64,
        node: &PeerNode,
        request: &VoteRequest<Raft>,
    ) -> Result<VoteResponse<Raft>, Status> {
        let mut client = self.links.peer(member, node)?.raft();
        let encoded = frame::encode(&wire::VoteRequest::from(request))?;
        // Allow twice the timeout, because the peer probes the leader before it responds.
        let answer = tokio::time::timeout(2 * self.timeout, client.pre_vote(encoded)).await;
        let answer =
            answer.map_err(|_| Status::unavailable("no response within the deadline"))??;
        frame::decode::<wire::VoteResponse>(answer.get_ref()).map(VoteResponse::from)
    }

    /// Handles a pre-vote request. Returns openraft's response, except that the pre-vote is granted if only the
    /// lease of a dead leader prevents it.
    pub async fn on_pre_vote(
        &self,
        request: VoteRequest<Raft>,
    ) -> Result<VoteResponse<Raft>, Status> {
        let candidate = request.vote.leader_id.voted_for;
        let for_failover = request.leadership_transfer_from.is_some();
        let answer = self.raft.pre_vote(request.clone()).await;
        let answer = answer.map_err(|error| Status::unavailable(error.to_string()))?;
        if request.last_log_id < answer.last_log_id {
            locked(&self.state).shorter_log_at = Some(self.contact.messages());
        }
        if answer.vote_granted || !for_failover {
            return Ok(answer);
        }
        let Some(view) = self.raft_view().await else { return Ok(answer) };
        let is_current_term = request.vote.leader_id.term <= view.vote.leader_id.term;
        if is_current_term || view.leader().is_none_or(|leader| leader == self.me) {
            return Ok(answer);
        }
        if request.last_log_id < view.last {
            // This member is the better candidate, so it should ask now.
            self.shorter_log_seen.notify_one();
            self.suspicion.notify_one();
            return Ok(answer);
        }
        // If two candidates ask each other at the same time, one of them has to give way.
        let better = request.last_log_id > view.last || candidate < self.me;
        if !self.is_leader_dead(&view).await || !self.grant(candidate, better) {
            return Ok(answer);
        }
        Ok(VoteResponse::new(view.vote, view.last, true))
    }

    /// Answers another member that checks whether this one leads `term`.
    pub async fn leads(&self, term: u64) -> Result<bool, Status> {
        let view = self.raft_view().await.ok_or_else(|| Status::unavailable("stopping"))?;
        Ok(view.leads && view.vote.leader_id.term == term)
    }

    /// Whether the leader that this member follows is dead. Checks the leader if this is not known.
    async fn is_leader_dead(&self, view: &RaftView) -> bool {
        if self.is_known_dead(&view.vote) {
            return true;
        }
        let Some(leader) = view.leader().filter(|leader| *leader != self.me) else {
            return false;
        };
        let Some((_, node)) = view.nodes.iter().find(|(id, _)| *id == leader) else {
            return false;
        };
        self.counts.leader_checks.increment();
        let messages = self.contact.messages();
        let probe = self.probe(leader, node, view.vote.leader_id.term);
        let found = match tokio::time::timeout(self.timeout, probe).await {
            Ok(Probe::Leads) => return false,
            Ok(found) => found,
            Err(_) => Probe::Silent,
        };
        // A leader with open streams is running, even if it accepts no new connections.
        if tokio::time::timeout(self.timeout, self.ended_after(messages)).await.is_err() {
            return false;
        }
        let mut state = locked(&self.state);
        // A slow leader ends streams, but its connections do not break.
        if found == Probe::Silent && state.lost_at != Some(messages) {
            return false;
        }
        if self.contact.messages() == messages && state.dead != Some((view.vote, messages)) {
            tracing::debug!(leader = %MemberId(leader), ?found, "leader failure detected before the election timeout");
            self.counts.dead_leaders.increment();
            state.mark_dead(view.vote, messages);
        }
        drop(state);
        self.is_known_dead(&view.vote)
    }

    /// Waits until a leader stream ends while the count of leader messages is still `messages`.
    async fn ended_after(&self, messages: u64) {
        loop {
            let mut ended = pin!(self.ended.notified());
            ended.as_mut().enable();
            if locked(&self.state).ended_at == Some(messages) {
                return;
            }
            ended.await;
        }
    }

    async fn probe(&self, leader: u64, node: &PeerNode, term: u64) -> Probe {
        loop {
            match self.probe_once(leader, node, term).await {
                Ok(true) => return Probe::Leads,
                Ok(false) => return Probe::NotLeading,
                Err(status) => {
                    tracing::debug!(leader = %MemberId(leader), %status, "no response");
                    if is_refusal(&status) {
                        return Probe::NotLeading;
                    }
                    tokio::time::sleep(PROBE_PAUSE).await;
                }
            }
        }
    }

    /// Asks over a new connection, because an existing one may not have noticed the leader's death yet.
    async fn probe_once(&self, leader: u64, node: &PeerNode, term: u64) -> Result<bool, Status> {
        let mut client = self.links.open_connection(leader, node).await?;
        let answer = client.leads(frame::encode(&term)?).await?;
        frame::decode(answer.get_ref())
    }

    /// Whether the leader with `vote` was found dead, and no leader message has arrived since.
    fn is_known_dead(&self, vote: &Vote) -> bool {
        let messages = self.contact.messages();
        locked(&self.state).dead.is_some_and(|(dead, then)| dead == *vote && then == messages)
    }

    /// Gives `candidate` this member's pre-vote, unless another candidate has it. `better`: the candidate's
    /// log is longer than this member's, or as long and its id is smaller. Then this member withdraws its own
    /// candidacy.
    fn grant(&self, candidate: u64, better: bool) -> bool {
        let now = self.links.now();
        locked(&self.state).grant(candidate, now, self.timeout, better.then_some(self.me))
    }

    async fn raft_view(&self) -> Option<RaftView> {
        let view = read_raft_state(&self.raft, |state| {
            let membership = state.membership_state.effective();
            RaftView {
                vote: *state.vote_ref(),
                leads: state.server_state == ServerState::Leader,
                last: state.log_ids.last().copied(),
                voters: membership.get_joint_config().clone(),
                nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
            }
        });
        // Fails only while this member stops.
        view.await
    }
}

impl State {
    fn mark_dead(&mut self, leader: Vote, messages: u64) {
        // A pre-vote granted during an earlier leader's failover no longer applies.
        self.granted_to.take_if(|_| self.dead.is_some_and(|(before, _)| before != leader));
        self.dead = Some((leader, messages));
    }

    fn holder(&self, now: Duration, timeout: Duration) -> Option<u64> {
        let (candidate, since) = self.granted_to?;
        // An election takes a few messages and one or two syncs.
        (now.saturating_sub(since) <= 2 * timeout).then_some(candidate)
    }

    /// Gives the pre-vote to `candidate` from `now` on, unless a candidate other than `yielding` has it.
    fn grant(
        &mut self,
        candidate: u64,
        now: Duration,
        timeout: Duration,
        yielding: Option<u64>,
    ) -> bool {
        let holder = self.holder(now, timeout);
        if holder.is_some() && holder != Some(candidate) && holder != yielding {
            return false;
        }
        self.granted_to = Some((candidate, now));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_candidate_at_a_time_has_the_pre_vote() {
        let at = Duration::from_millis;
        let timeout = at(100);
        let mut state = State::default();
        assert!(state.grant(1, at(1_000), timeout, None));
        assert!(!state.grant(2, at(1_010), timeout, None), "1 has it");
        assert!(state.grant(1, at(1_020), timeout, None), "it may ask again");
        assert!(!state.grant(3, at(1_030), timeout, Some(2)), "2 would give way, but 1 has it");
        assert!(state.grant(3, at(1_040), timeout, Some(1)), "1 gives way");
        assert_eq!(state.holder(at(1_240), timeout), Some(3));
        assert_eq!(state.holder(at(1_241), timeout), None, "the pre-vote has expired");
        assert!(state.grant(2, at(1_300), timeout, None));
    }

    /// With an election timeout of 10 s the pre-vote lasted 2 s, and the next leader had to live for as long.
    #[test]
    fn a_pre_vote_for_one_leaders_successor_ends_when_the_next_leader_dies() {
        let at = Duration::from_millis;
        let timeout = at(1_000);
        let mut state = State::default();
        state.mark_dead(Vote::new_committed(3, 1), 10);
        assert!(state.grant(2, at(100), timeout, None));
        state.mark_dead(Vote::new_committed(3, 1), 11);
        assert!(!state.grant(3, at(200), timeout, None), "the same leader, checked again");
        state.mark_dead(Vote::new_committed(4, 2), 20);
        assert!(state.grant(3, at(300), timeout, None));
    }

    #[test]
    fn a_candidate_needs_a_majority_of_each_voter_set() {
        let view = RaftView {
            vote: Vote::new_committed(3, 1),
            leads: false,
            last: None,
            voters: vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])],
            nodes: Vec::new(),
        };
        assert!(!has_majority(&view.voters, &BTreeSet::from([2, 3])));
        assert!(!has_majority(&view.voters, &BTreeSet::from([1, 2, 4])));
        assert!(has_majority(&view.voters, &BTreeSet::from([2, 3, 4])));
        assert_eq!(view.leader(), Some(1));
        assert!(!view.is_voter(6));
    }
}
