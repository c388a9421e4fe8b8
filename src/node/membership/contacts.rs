//! Tracks which peers are reachable, and since when.
//!
//! Every member pings all others every one or two seconds, and immediately when a connection closes. Pings
//! between the leader and a follower are skipped while other traffic shows that they are connected.
//! A removed member never receives the entry that removes it, so it finds out from the
//! response to a ping.
//!
//! Pings and their answers carry the sender's rank, which shows whether a majority has room on its disks. A member
//! without room pings all others at once, and no ping from or to it is skipped.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::Instant;
use openraft::async_runtime::watch::WatchReceiver;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::false_founder::Founding;
use crate::leadership::rank::Rank;
use crate::leadership::reluctance::Reluctance;
use holdfast_base::sync::{locked, until_true};
use holdfast_base::types::{CHANGE, Incarnation, MemberId};
use holdfast_forwarding::proposals::Router;
use holdfast_raft::frame;
use holdfast_raft::incarnation::other_incarnation;
use holdfast_raft::links::is_removed_error;
use holdfast_raft::links::root_cause;
use holdfast_raft::replica::Replica;
use holdfast_raft::types::PeerNode;

/// The interval of the leader's pings. Its decisions depend on them.
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval of the other members' pings. They cause much of the work of an idle member, and detect only members
/// that hang or are cut off: a process that dies closes its connections.
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(2);
/// The ping interval while any peer is unreachable.
const UNREACHABLE_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum time from one round of pings to the next, if the next one is caused by the end of a connection.
const MIN_PAUSE: Duration = Duration::from_millis(250);
/// A peer that does not respond to a ping within this time counts as unreachable.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer that has never answered is reported after this time, because members do not start at the same moment.
const START_GRACE: Duration = Duration::from_secs(5);
/// A member with room still counts for this long after it has stalled or stopped, so that a restart refuses no write.
const ROOM_GRACE: Duration = Duration::from_secs(15);

/// The results of the pings.
#[derive(Default)]
pub struct Contacts {
    /// Since when each member has answered every ping, on the monotonic clock. `None`: it does not answer.
    since: Mutex<BTreeMap<MemberId, Option<Duration>>>,
    /// For each member that does not answer, when to report that. `None`: it is reported.
    report_at: Mutex<BTreeMap<MemberId, Option<Duration>>>,
    changes: AtomicU64,
    /// The members that have the data of another cluster, with its incarnation.
    other_incarnations: Mutex<BTreeMap<MemberId, Incarnation>>,
    /// The last rank of each member.
    ranks: Mutex<BTreeMap<MemberId, Rank>>,
    /// When each member was last seen with room on its disk, on the monotonic clock.
    had_room_at: Mutex<BTreeMap<MemberId, Duration>>,
}

impl Contacts {
    /// Since when `member` has answered every ping, on the monotonic clock. `None`: it does not answer.
    pub fn since(&self, member: MemberId) -> Option<Duration> {
        locked(&self.since).get(&member).copied().flatten()
    }

    /// Increases when a connection to a member ends, and when a member starts or stops answering.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    /// Records the results of pings that ended at `now`, and returns those to report: each change once. `members`:
    /// the other members, pinged or not. The results of former members are removed.
    fn record<'r>(
        &self,
        members: &[MemberId],
        results: &'r [(MemberId, Result<(), Status>)],
        now: Duration,
    ) -> Vec<&'r (MemberId, Result<(), Status>)> {
        let (mut since, mut report_at) = (locked(&self.since), locked(&self.report_at));
        since.retain(|known, _| members.contains(known));
        report_at.retain(|known, _| members.contains(known));
        locked(&self.ranks).retain(|known, _| members.contains(known));
        locked(&self.had_room_at).retain(|known, _| members.contains(known));
        let is_news = |(member, result): &&(MemberId, Result<(), Status>)| {
            let answered = since.get(member).map(Option::is_some);
            if answered != Some(result.is_ok()) {
                since.insert(*member, result.is_ok().then_some(now));
                self.changes.fetch_add(1, Ordering::Relaxed);
            }
            if result.is_ok() {
                return report_at.remove(member) == Some(None);
            }
            let due = if answered.is_some() { now } else { now + START_GRACE };
            report_at.entry(*member).or_insert(Some(due)).take_if(|due| *due <= now).is_some()
        };
        results.iter().filter(is_news).collect()
    }

    /// `None` if `member` does not answer.
    fn rank(&self, member: MemberId) -> Option<Rank> {
        self.since(member)?;
        locked(&self.ranks).get(&member).copied()
    }

    /// As [`Contacts::rank`], but a member that had room until a moment before `now` keeps it, unless it is low.
    fn lasting_rank(&self, member: MemberId, now: Duration) -> Option<Rank> {
        let (rank, mut had_room_at) = (self.rank(member), locked(&self.had_room_at));
        match rank {
            Some(rank) if rank.has_room() => _ = had_room_at.insert(member, now),
            Some(rank) if rank.is_low() => _ = had_room_at.remove(&member),
            _ => {}
        }
        let had_room = had_room_at.get(&member).is_some_and(|at| now < *at + ROOM_GRACE);
        if had_room { Some(Rank::Best) } else { rank }
    }

    /// Whether any member did not answer the last time.
    fn any_unreachable(&self) -> bool {
        locked(&self.since).values().any(Option::is_none)
    }

    /// Records that `member` refuses this one, because it has the data of another cluster. Returns whether that is new.
    fn record_other_incarnation(&self, member: MemberId, theirs: Incarnation) -> bool {
        locked(&self.other_incarnations).insert(member, theirs) != Some(theirs)
    }
}

/// Pings the other members, and records their answers in the [`Contacts`].
pub struct Pinger {
    pub(crate) replica: Arc<Replica>,
    pub(crate) router: Arc<Router>,
    pub contacts: Arc<Contacts>,
    pub reluctance: Reluctance,
    pub(crate) founding: Arc<Founding>,
}

impl Pinger {
    /// Pings the other members, round by round. Runs as long as the member.
    pub(crate) async fn run_contact_check(self: Arc<Self>) {
        let mut stopping = self.replica.stopping();
        let (mut known_changes, mut space) = (None, self.replica.disk.subscribe());
        loop {
            let changes = Some(self.contacts.changes());
            let is_stable = changes == known_changes;
            let is_known = |member| self.have_both_room(member) && self.is_known_reachable(member);
            self.ping_others(|member| !is_stable || !is_known(member)).await;
            known_changes = changes;
            let pinged_at = tokio::time::Instant::now();
            let lost = async {
                self.replica.links.connection_lost().await;
                self.contacts.changes.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep_until(pinged_at + MIN_PAUSE).await;
            };
            let leads = self.replica.role().leading.is_some();
            let interval = match () {
                () if self.contacts.any_unreachable() => UNREACHABLE_INTERVAL,
                () if leads => INTERVAL,
                () => FOLLOWER_INTERVAL,
            };
            tokio::select! {
                () = tokio::time::sleep(self.replica.time_to_tick(interval)) => {}
                () = lost => {}
                Ok(()) = space.changed() => {}
                () = until_true(&mut stopping) => return,
            }
        }
    }

    /// Refreshes [`Contacts`] by pinging the peers that were last reachable, plus `also`. Unreachable peers are
    /// skipped, so that the caller does not wait for their timeouts.
    pub(crate) async fn ping_reachable(&self, also: Option<MemberId>) {
        let answered = |member| self.contacts.since(member).is_some();
        self.ping_others(|member| also == Some(member) || answered(member)).await;
    }

    /// This member's rank, as far as it depends on its disk.
    fn disk_rank(&self) -> Rank {
        Rank::of(self.replica.disk_stalled(), self.replica.disk().room, false)
    }

    fn have_both_room(&self, member: MemberId) -> bool {
        self.disk_rank().has_room() && self.contacts.rank(member).is_some_and(Rank::has_room)
    }

    pub(super) fn record_rank(&self, member: MemberId, rank: Rank) {
        locked(&self.contacts.ranks).insert(member, rank);
        self.update_majority();
    }

    fn update_majority(&self) {
        let (me, now) = (self.replica.identity.member_id, self.replica.clock.monotonic());
        // A stall of this member is no lack of room either.
        let own = Rank::of(false, self.replica.disk().room, false);
        let rank =
            |voter| if voter == me { Some(own) } else { self.contacts.lasting_rank(voter, now) };
        let ranks = Vec::from_iter(self.replica.voters_in_log().into_iter().map(rank));
        self.replica.shared.is_majority_low.store(is_majority_low(&ranks), Ordering::Relaxed);
    }

    /// Whether other messages show that `member` answers: a follower has answered a heartbeat in the last interval, or
    /// the leader keeps the stream for proposals open.
    fn is_known_reachable(&self, member: MemberId) -> bool {
        let role = self.replica.role();
        if self.contacts.since(member).is_none() {
            return false;
        }
        if role.leader == Some(member) {
            return self.replica.leader().is_some()
                && self.router.forwarder.stream(role.term).is_some();
        }
        let metrics = self.replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let answered = metrics.heartbeat.as_ref().and_then(|answered| *answered.get(&member.0)?);
        role.leading.is_some() && answered.is_some_and(|at| at.elapsed() <= INTERVAL)
    }

    async fn ping_others(&self, is_pinged: impl Fn(MemberId) -> bool) {
        let membership = self.replica.membership_in_log();
        let others = membership.nodes().filter(|(id, _)| **id != self.replica.identity.member_id.0);
        let others: Vec<(MemberId, &PeerNode)> =
            others.map(|(id, node)| (MemberId(*id), node)).collect();
        let pinged: Vec<_> = others.iter().filter(|(member, _)| is_pinged(*member)).collect();
        let calls = pinged
            .iter()
            .map(|(member, node)| async { (*member, self.ping(member.0, node).await) });
        let results: Vec<_> = futures::future::join_all(calls).await;
        if results.iter().any(|(_, result)| result.as_ref().is_err_and(is_removed_error)) {
            self.replica.shared.removed.send_replace(true);
        }
        for ((member, result), (_, node)) in results.iter().zip(&pinged) {
            if let Err(status) = result
                && let Some(theirs) = other_incarnation(status)
                && self.contacts.record_other_incarnation(*member, theirs)
            {
                self.report_other_incarnation(*member, node, theirs);
            }
        }
        let members: Vec<MemberId> = others.iter().map(|(member, _)| *member).collect();
        for (id, result) in self.contacts.record(&members, &results, self.replica.clock.monotonic())
        {
            let member = self.replica.member_name(*id);
            match result {
                Ok(()) => tracing::info!(target: CHANGE, member, "a member answers again"),
                // This member is about to report its removal.
                Err(status) if is_removed_error(status) => {}
                Err(status) => tracing::warn!(
                    target: CHANGE,
                    member,
                    member_id = %id,
                    peer_urls = membership.membership().get_node(&id.0).map(|it| it.peer_urls.join(",")),
                    reason = root_cause(status),
                    "a member does not answer"
                ),
            }
        }
        self.update_majority();
    }

    fn report_other_incarnation(&self, member: MemberId, node: &PeerNode, theirs: Incarnation) {
        let own = self.replica.shared.incarnation.applied();
        tracing::error!(
            own_member = self.replica.identity.name,
            own_incarnation = own.map(tracing::field::display),
            other_member = self.replica.member_name(member),
            other_urls = node.peer_urls.join(","),
            other_incarnation = %theirs,
            "two clusters were bootstrapped with the same flags, and this member and other_member belong to \
             different ones. They refuse each other, and no data is changed. Decide which data to keep, \
             and replace the members that have the other data: see \"Two clusters with the same flags\" \
             in docs/recovery.md"
        );
    }

    pub(super) async fn ping(&self, id: u64, node: &PeerNode) -> Result<(), Status> {
        self.ping_for_metadata(id, node).await.map(drop)
    }

    pub(crate) async fn ping_for_metadata(
        &self,
        id: u64,
        node: &PeerNode,
    ) -> Result<MetadataMap, Status> {
        let mut client = self.replica.links.peer(id, node)?.membership();
        let mut request = self.ping_request(frame::encode(&())?);
        self.disk_rank().announce(request.metadata_mut());
        let call = client.ping(request);
        match tokio::time::timeout(PING_TIMEOUT, call).await {
            Ok(result) => {
                let (metadata, ..) = result?.into_parts();
                self.reluctance.record(MemberId(id), &metadata);
                if let Some(rank) = Rank::announced_in(&metadata) {
                    self.record_rank(MemberId(id), rank);
                }
                Ok(metadata)
            }
            Err(_) => Err(Status::deadline_exceeded("no response within the deadline")),
        }
    }
}

/// Whether no entry can be committed without a low disk. `ranks` has that of each voter, if it answers.
fn is_majority_low(ranks: &[Option<Rank>]) -> bool {
    let with_room = ranks.iter().flatten().filter(|rank| rank.has_room()).count();
    with_room <= ranks.len() / 2 && ranks.iter().flatten().any(|rank| rank.is_low())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_is_reported_once_and_a_late_start_is_not() {
        let contacts = Contacts::default();
        let reports = |id, second, answers: bool| {
            let results =
                [(MemberId(id), if answers { Ok(()) } else { Err(Status::unavailable("")) })];
            let members = [MemberId(1), MemberId(2)];
            !contacts.record(&members, &results, Duration::from_secs(second)).is_empty()
        };
        let late =
            [(0, false), (4, false), (6, true), (7, false), (20, false), (21, true), (22, true)];
        let reported = late.map(|(second, answers)| reports(1, second, answers));
        assert_eq!(reported, [false, false, false, true, false, true, false]);
        assert_eq!([0, 5, 6].map(|second| reports(2, second, false)), [false, true, false]);
    }

    #[test]
    fn growth_needs_a_majority_that_answers_and_has_room() {
        let [room, low, unfit] = [Rank::Reluctant, Rank::Low, Rank::Unfit].map(Some);
        assert!(!is_majority_low(&[room, room, low]) && is_majority_low(&[room, low, low]));
        assert!(is_majority_low(&[room, low, None]) && is_majority_low(&[room, low, unfit]));
        assert!(is_majority_low(&[room, room, low, low]));
        assert!(!is_majority_low(&[room, None, unfit]), "an outage is no lack of space");
    }

    #[test]
    fn a_member_with_room_counts_during_a_short_absence() {
        let (contacts, member, at) = (Contacts::default(), MemberId(1), Duration::from_secs);
        contacts.record(&[member], &[(member, Ok(()))], at(0));
        let has_room = |rank, now| {
            locked(&contacts.ranks).insert(member, rank);
            contacts.lasting_rank(member, now).is_some_and(Rank::has_room)
        };
        assert!(has_room(Rank::Best, at(0)) && has_room(Rank::Unfit, at(1)));
        assert!(!has_room(Rank::Unfit, ROOM_GRACE));
        assert!(has_room(Rank::Best, at(20)) && !has_room(Rank::Low, at(21)));
        assert!(!has_room(Rank::Unfit, at(22)));
    }

    #[test]
    fn a_missed_ping_restarts_the_time_of_contact() {
        let contacts = Contacts::default();
        let (one, two) = (MemberId(1), MemberId(2));
        let at = Duration::from_secs;
        let silent = || Err(Status::deadline_exceeded("no response"));
        contacts.record(&[one, two], &[(one, Ok(())), (two, Ok(()))], at(1));
        contacts.record(&[one, two], &[(one, Ok(())), (two, silent())], at(2));
        assert_eq!((contacts.since(one), contacts.since(two)), (Some(at(1)), None));
        // Member 2 was not pinged.
        contacts.record(&[one, two], &[(one, Ok(()))], at(3));
        assert_eq!((contacts.since(one), contacts.since(two)), (Some(at(1)), None));
        contacts.record(&[one, two], &[(one, Ok(())), (two, Ok(()))], at(4));
        assert_eq!((contacts.since(one), contacts.since(two)), (Some(at(1)), Some(at(4))));
        // Member 1 was removed.
        contacts.record(&[two], &[(two, Ok(()))], at(5));
        assert_eq!((contacts.since(one), contacts.since(two)), (None, Some(at(4))));
    }
}
