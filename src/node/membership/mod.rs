//! The members of the cluster, and changes of them.
//!
//! The leader makes all changes, one at a time. Each is one log entry that adds, removes or updates one
//! member. There is never a joint configuration, so if the leader dies, a change is either made or not. Every
//! quorum of the voters before a change has a member in common with every quorum of the voters after it.
//!
//! An added voter does not count towards the quorum immediately, or committing its addition could require its
//! own acknowledgement before it has started. It is an openraft learner until its log is nearly complete, and the
//! leader then promotes it ([`Members::promote_added_voters`]). Clients see it as a voter throughout.
//!
//! A member that receives a request for a change forwards it to the leader. It repeats the request only if
//! the leader reports that it has done nothing. A member that has restarted at another address receives
//! nothing from the leader until the cluster has the new address, so it sends that update to all members.
//!
//! Other parts of this module:
//!
//! - [`contacts`]: which of the other members answer;
//! - [`joining`], [`replacement`]: how a new member finds the cluster;
//! - [`data_loss_check`], [`earlier_copy`]: whether a member that has started may participate;
//! - [`false_founder`]: stops a member that has founded a cluster beside an older one with the same flags;
//! - [`service`]: the calls that other members make.

pub(super) mod contacts;
pub(super) mod data_loss_check;
pub(super) mod earlier_copy;
pub(super) mod false_founder;
pub(super) mod joining;
mod lone;
pub(super) mod replacement;
mod rules;
pub(super) mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::watch;

pub use rules::{ChangeRefusal, ChangeRules};

use self::contacts::{Contacts, Pinger};
use self::false_founder::Founding;
use crate::leadership::Leadership;
use crate::propose::Proposer;
use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_forwarding::read_index::Reader;
use holdfast_raft::frame;
use holdfast_raft::replica::{Failure, Member, Replica};
use holdfast_raft::types::{Membership, PeerNode};

/// A member counts as connected once it has answered for this long.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);
/// The maximum lag, in entries, at which an added voter is promoted.
const MAX_LAG_ENTRIES: u64 = 5_000;
/// The pause before retrying a change that openraft refused without appending it.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A change of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Add {
        peer_urls: Vec<String>,
        learner: bool,
    },
    Remove {
        id: MemberId,
    },
    /// Sets the URLs at which other members reach the member. Empty: the URLs are invalid.
    Update {
        id: MemberId,
        peer_urls: Vec<String>,
    },
    /// Promotes a learner to a voter.
    Promote {
        id: MemberId,
    },
}

/// A completed change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Changed {
    /// The index of its log entry.
    pub(super) index: u64,
    pub id: MemberId,
    pub members: Vec<Member>,
}

/// Why a change was not made, or may not have been made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeFailure {
    #[error(transparent)]
    Refused(#[from] ChangeRefusal),
    /// After [`Failure::TimedOut`] and [`Failure::Unknown`] it may or may not be made.
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// The leader's answer to a request for a change.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Verdict {
    Done(Changed),
    Refused(ChangeRefusal),
    /// The change was not made, and this member will not make it.
    NotLeading,
    Unknown,
    TimedOut,
    Stopping,
}

/// Changes the membership, and answers founders and members that start.
pub struct Members {
    pub(crate) replica: Arc<Replica>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) contacts: Arc<Contacts>,
    pub(crate) pinger: Arc<Pinger>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) rules: ChangeRules,
    pub(crate) founding: Arc<Founding>,
    /// The promotions that this member has refused as the leader, by reason.
    pub(crate) refused_promotions: Mutex<Vec<(ChangeRefusal, u64)>>,
}

impl Members {
    fn record_refused_promotion(&self, reason: ChangeRefusal) {
        let mut refused = locked(&self.refused_promotions);
        match refused.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, count)) => *count += 1,
            None => refused.push((reason, 1)),
        }
    }

    pub fn refused_promotions(&self) -> Vec<(ChangeRefusal, u64)> {
        locked(&self.refused_promotions).clone()
    }

    /// Makes `change`. Returns once it is committed and applied here.
    ///
    /// # Errors
    ///
    /// After a [`ChangeRefusal`] the change is not made. After a [`ChangeFailure::Failed`] it may be.
    pub async fn change_members(&self, change: Change) -> Result<Changed, ChangeFailure> {
        if self.replica.leader().is_none() {
            // A member without a leader can still detect that the cluster is unhealthy.
            if let Err(refusal) = self.check(&change, self.new_id(&change))
                && matches!(refusal, ChangeRefusal::Unhealthy | ChangeRefusal::NotEnoughStarted)
            {
                return Err(refusal.into());
            }
        }
        self.replica.with_timeout(self.change_via_leader(&change).map(Ok)).await?
    }

    async fn change_via_leader(&self, change: &Change) -> Result<Changed, ChangeFailure> {
        loop {
            let verdict =
                if self.replica.leader().is_none() && matches!(change, Change::Update { .. }) {
                    self.broadcast_change(change).await
                } else {
                    // The barrier ensures that a leader exists, and that its latest changes are applied here.
                    self.reader.read_barrier().await?;
                    match self.replica.role().leader {
                        None => continue,
                        Some(leader) if leader == self.replica.identity.member_id => {
                            self.change_as_leader(change).await
                        }
                        Some(leader) => self.forward_change(leader, change).await,
                    }
                };
            match verdict {
                Verdict::Done(changed) => {
                    let is_still_member =
                        changed.members.iter().any(|it| it.id == self.replica.identity.member_id);
                    // A removed member does not receive the entry that removes it.
                    if is_still_member {
                        self.replica.wait_applied(changed.index).await?;
                    }
                    return Ok(changed);
                }
                Verdict::Refused(refusal) => return Err(refusal.into()),
                Verdict::NotLeading => tokio::time::sleep(RETRY_PAUSE).await,
                Verdict::Unknown => return Err(Failure::Unknown.into()),
                Verdict::TimedOut => return Err(Failure::TimedOut.into()),
                Verdict::Stopping => return Err(Failure::Stopping.into()),
            }
        }
    }

    /// Sends `change` to all other voters. The leader among them makes it. Only for changes that can safely
    /// be repeated.
    async fn broadcast_change(&self, change: &Change) -> Verdict {
        let others = self.replica.other_voters().into_iter();
        let mut verdicts: FuturesUnordered<_> =
            others.map(|(id, _)| self.forward_change(MemberId(id), change)).collect();
        while let Some(verdict) = verdicts.next().await {
            match verdict {
                Verdict::Done(_) | Verdict::Refused(_) => return verdict,
                // Another member leads, or there is no leader.
                Verdict::NotLeading | Verdict::Unknown | Verdict::TimedOut | Verdict::Stopping => {}
            }
        }
        Verdict::NotLeading
    }

    async fn forward_change(&self, leader: MemberId, change: &Change) -> Verdict {
        let Some(peer) = self.replica.links_to(leader) else { return Verdict::NotLeading };
        let Ok(encoded) = frame::encode(change) else { return Verdict::Stopping };
        let mut client = peer.membership();
        // No separate timeout: the caller has a deadline.
        let response = client.change(encoded).await;
        // After any error, the leader may have received the request.
        let response = response.and_then(|response| frame::decode(response.get_ref()));
        response.unwrap_or(Verdict::Unknown)
    }

    /// Makes `change` if this member leads.
    pub(super) async fn change_as_leader(&self, change: &Change) -> Verdict {
        let made = async {
            let _guard = self.leadership.lock_membership().await;
            // The rules depend on which members answer now. A member to be removed may have returned since
            // the last ping, and would then count in a quorum.
            let mut to_remove = match change {
                Change::Remove { id } => Some(*id),
                _ => None,
            };
            if mutant::is("leaver-uncalled") {
                to_remove = None;
            }
            self.pinger.ping_reachable(to_remove).await;
            loop {
                if let Some(verdict) = self.attempt(change).await {
                    return verdict;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        let made = self.replica.with_timeout(made.map(Ok)).await;
        let verdict = made.unwrap_or(Verdict::TimedOut);
        if matches!(change, Change::Promote { .. }) {
            match &verdict {
                Verdict::Done(_) => self.replica.meters().promotions.increment(),
                Verdict::Refused(refusal) => self.record_refused_promotion(*refusal),
                // Another member decides, or the outcome is unknown.
                Verdict::NotLeading | Verdict::Unknown | Verdict::TimedOut | Verdict::Stopping => {}
            }
        }
        verdict
    }

    /// Returns `None` if the change must be attempted again.
    async fn attempt(&self, change: &Change) -> Option<Verdict> {
        if self.replica.role().leading.is_none() {
            return Some(Verdict::NotLeading);
        }
        let membership = self.committed_membership()?;
        let new_id = self.new_id(change);
        if let Err(refusal) = self.check(change, new_id) {
            return Some(Verdict::Refused(refusal));
        }
        let (id, proposal) = match change {
            Change::Add { peer_urls, learner } => {
                (new_id, Proposal::Add(PeerNode::added(peer_urls.clone(), *learner)))
            }
            Change::Remove { id } if *id == self.replica.identity.member_id => {
                // A member must not lead after its removal, so the next leader removes it.
                self.leadership.hand_over().await;
                let leads = self.replica.role().leader == Some(*id);
                return Some(if leads { Verdict::TimedOut } else { Verdict::NotLeading });
            }
            Change::Remove { id } => (*id, Proposal::Remove),
            Change::Promote { id } => (*id, Proposal::Promote),
            Change::Update { id, peer_urls } => {
                let node = membership.membership().get_node(&id.0).cloned().unwrap_or_default();
                (*id, Proposal::Update(PeerNode { peer_urls: peer_urls.clone(), ..node }))
            }
        };
        match self.propose_members(&membership, id, proposal).await {
            Ok(index) => {
                let members = self.replica.members();
                Some(Verdict::Done(Changed { index, id, members }))
            }
            Err(verdict) => verdict,
        }
    }

    /// The membership, if openraft's newest one is committed and applied here.
    fn committed_membership(&self) -> Option<Membership> {
        let applied = self.replica.shared.membership.borrow().clone();
        (self.replica.membership_in_log().log_id() == applied.log_id()).then_some(applied)
    }

    /// Appends one entry if the membership is still `before`. Returns its index once it is applied here.
    async fn propose_members(
        &self,
        before: &Membership,
        id: MemberId,
        proposal: Proposal,
    ) -> Result<u64, Option<Verdict>> {
        let unchanged =
            [Precondition::LastMembershipLogId { last_membership_log_id: *before.log_id() }];
        let mut voters: BTreeSet<u64> = before.voter_ids().collect();
        let mut nodes: BTreeMap<_, _> =
            before.nodes().map(|(id, node)| (*id, node.clone())).collect();
        match &proposal {
            Proposal::Add(node) => _ = nodes.insert(id.0, node.clone()),
            Proposal::Remove => {
                nodes.remove(&id.0);
                voters.remove(&id.0);
            }
            Proposal::Promote => _ = voters.insert(id.0),
            Proposal::Update(_) => {}
        }
        let result = if let Proposal::Update(node) = proposal {
            let change = ChangeMembers::SetNodes(BTreeMap::from([(id.0, node)]));
            self.replica.raft.change_membership_if(change, true, unchanged).await
        } else {
            let Ok(membership) = openraft::Membership::new(vec![voters], nodes) else {
                return Err(Some(Verdict::Refused(ChangeRefusal::NotEnoughStarted)));
            };
            let blank = openraft::EntryPayload::Blank;
            self.replica.raft.append_membership(membership, blank, unchanged).await
        };
        match result {
            Ok(done) => {
                // openraft answers after the entry is applied.
                Ok(done.log_id.index)
            }
            Err(RaftError::Fatal(_)) => Err(Some(Verdict::Stopping)),
            Err(RaftError::APIError(error)) => Err(match error {
                // Not appended, because the leadership is not confirmed, or another change is in progress.
                ClientWriteError::ForwardToLeader(_)
                | ClientWriteError::PreconditionFailed(_)
                | ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_),
                ) => None,
                ClientWriteError::LogEntryDiscarded(_) => Some(Verdict::Unknown),
                ClientWriteError::ChangeMembershipError(refused) => {
                    tracing::debug!(%refused);
                    tracing::error!("raft refuses a change of membership as invalid");
                    Some(Verdict::Unknown)
                }
            }),
        }
    }

    /// # Errors
    ///
    /// The first rule that `change` breaks, according to this member's state.
    fn check(&self, change: &Change, new_id: MemberId) -> Result<(), ChangeRefusal> {
        let now = self.replica.clock.monotonic();
        let contacts = &self.contacts;
        let long_enough = |since: Duration| now.saturating_sub(since) >= HEALTHY_AFTER;
        let membership = self.replica.shared.membership.borrow().clone();
        let metrics = self.replica.raft.metrics();
        let (matched, last) = {
            let metrics = metrics.borrow_watched();
            (metrics.replication.clone(), metrics.last_log_index.unwrap_or(0))
        };
        let matched = |id: MemberId| {
            let matched = matched.as_ref()?.get(&id.0).cloned().flatten();
            Some(matched.map_or(0, |log_id| log_id.index))
        };
        rules::ClusterView {
            rules: self.rules,
            members: &self.replica.members(),
            counted: &membership.voter_ids().collect(),
            me: self.replica.identity.member_id,
            reachable: &|id| contacts.since(id).is_some(),
            connected: &|id| contacts.since(id).is_some_and(long_enough),
            // Like etcd: nine tenths of the leader's log.
            in_sync: &|id| {
                id == self.replica.identity.member_id
                    || matched(id).is_some_and(|matched| matched * 10 >= last * 9)
            },
        }
        .check(change, new_id)
    }

    /// The id for the member that `change` adds.
    fn new_id(&self, change: &Change) -> MemberId {
        let Change::Add { peer_urls, .. } = change else { return MemberId::default() };
        let second = self.replica.clock.wall_ms() / 1_000;
        let machine = self.replica.machine();
        new_id(self.replica.identity.cluster_id, peer_urls, second, machine.retired_members())
    }

    /// Whether this member is a learner, as of the newest change applied here.
    pub fn learner(&self) -> watch::Receiver<bool> {
        self.replica.shared.learner.subscribe()
    }

    /// Becomes true when this member receives the report that it was removed from the cluster.
    pub fn removed(&self) -> watch::Receiver<bool> {
        self.replica.shared.removed.subscribe()
    }

    /// Makes added voters real voters once their logs are nearly complete, while this member leads. Runs as
    /// long as the member.
    pub(super) async fn promote_added_voters(self: Arc<Self>) {
        let mut membership = self.replica.shared.membership.subscribe();
        let mut role = self.replica.watch_role();
        let mut metrics = self.replica.raft.metrics();
        loop {
            let waiting = {
                let membership = membership.borrow_and_update();
                let leads = role.borrow_and_update().leading.is_some();
                if leads { pending_voters(&membership) } else { Vec::new() }
            };
            if waiting.is_empty() {
                tokio::select! {
                    changed = membership.changed() => if changed.is_err() { return },
                    changed = role.changed() => if changed.is_err() { return },
                }
                continue;
            }
            let caught_up = {
                let metrics = metrics.borrow_and_update();
                let wanted = metrics.last_log_index.unwrap_or(0).saturating_sub(MAX_LAG_ENTRIES);
                let matched = |id: &u64| metrics.replication.as_ref()?.get(id).cloned().flatten();
                waiting.into_iter().find(|id| {
                    self.contacts.since(MemberId(*id)).is_some()
                        && matched(id).is_some_and(|log_id| log_id.index >= wanted)
                })
            };
            if let Some(id) = caught_up {
                let _guard = self.leadership.lock_membership().await;
                if let Some(before) = self.committed_membership() {
                    let member_id = MemberId(id);
                    // If this fails, the next round tries again.
                    if self.propose_members(&before, member_id, Proposal::Promote).await.is_ok() {
                        let member = self.replica.member_name(member_id);
                        tracing::info!(member, %member_id, "an added member is a voter now");
                        continue;
                    }
                }
            }
            // The metrics change with every entry and heartbeat, so do not check them every time.
            tokio::time::sleep(RETRY_PAUSE).await;
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return },
                changed = membership.changed() => if changed.is_err() { return },
                changed = role.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// A change of one member in openraft's terms.
enum Proposal {
    Add(PeerNode),
    Remove,
    Promote,
    Update(PeerNode),
}

/// The members that were added as voters and are not voters in openraft yet.
fn pending_voters(membership: &Membership) -> Vec<u64> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let waits =
        |(id, node): &(&u64, &PeerNode)| !voters.contains(id) && !node.was_added_as_learner();
    membership.nodes().filter(waits).map(|(id, _)| *id).collect()
}

/// Derives an id from the current second, so that a member that is removed and added again gets a new one.
/// Never zero, and never the id of a removed member.
fn new_id(
    cluster: ClusterId,
    peer_urls: &[String],
    second: u64,
    retired: &BTreeSet<MemberId>,
) -> MemberId {
    let mut sorted: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    sorted.sort_unstable();
    let sorted = sorted.join(",");
    let ids = (0u64..).map(|attempt| {
        let digest = Sha256::digest(format!("{sorted}\n{cluster}\n{second}\n{attempt}"));
        let (first, _) = digest.split_first_chunk().expect("SHA-256 gives 32 bytes");
        MemberId(u64::from_be_bytes(*first))
    });
    let mut usable = ids.filter(|id| id.0 != 0 && !retired.contains(id));
    usable.next().expect("few ids are retired")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_id_is_never_reused_and_ids_depend_on_the_time() {
        let urls = ["http://b:1".to_owned(), "http://a:1".to_owned()];
        let swapped = [urls[1].clone(), urls[0].clone()];
        let mut retired = BTreeSet::new();
        let first = new_id(ClusterId(7), &urls, 100, &retired);
        assert_eq!(new_id(ClusterId(7), &swapped, 100, &retired), first);
        assert_ne!(new_id(ClusterId(7), &urls, 101, &retired), first);
        assert_ne!(new_id(ClusterId(8), &urls, 100, &retired), first);
        retired.insert(first);
        assert_ne!(new_id(ClusterId(7), &urls, 100, &retired), first);
    }

    #[test]
    fn malformed_changes_and_verdicts_do_not_panic() {
        let (id, peer_urls) = (MemberId(7), vec!["http://a:1".to_owned()]);
        let member = Member {
            id,
            name: "a".to_owned(),
            peer_urls: peer_urls.clone(),
            client_urls: Vec::new(),
            is_learner: true,
        };
        frame::fuzz_decode(&[
            Change::Add { peer_urls: peer_urls.clone(), learner: true },
            Change::Remove { id },
            Change::Update { id, peer_urls },
            Change::Promote { id },
        ]);
        frame::fuzz_decode(&[
            Verdict::Done(Changed { index: 3, id, members: vec![member] }),
            Verdict::Refused(ChangeRefusal::NotFound),
            Verdict::TimedOut,
        ]);
    }
}
