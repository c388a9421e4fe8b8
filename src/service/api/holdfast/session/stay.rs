//! Asks a crowd of sessions to stay while this member is *needed*: a voter is missing, and the rest are a bare quorum.
//!
//! The survivors are then slow, because they take the sessions of the lost member over. If their own clients left for a
//! late answer, that would make them slower still. It would not help either, because every renewal waits for all of them.
//!
//! A client that stays has less time if its own connection fails. So it is asked only for a while after a *rush* of streams.

use std::collections::VecDeque;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep};

use super::MovableStreams;
use super::moves::{ask_gradually, other_voters};
use super::spares::CROWD;
use holdfast_member::node::Node;
use holdfast_state::types::MemberId;

/// A voter that takes longer counts as missing.
const ANSWER_TIME: Duration = Duration::from_secs(1);
/// The pause between two checks.
const PAUSE: Duration = Duration::from_millis(400);
/// All clients learn of a change within this time. Those that get another message meanwhile cost no further packet.
const TELLING_TIME: Duration = Duration::from_secs(1);

/// So many new streams within the window are a rush.
const RUSH: usize = 16;
const RUSH_WINDOW: Duration = Duration::from_secs(1);
/// So long after a rush, the survivors have caught up.
const AFTERMATH: Duration = Duration::from_secs(30);

/// The times at which the latest streams began.
#[derive(Default)]
pub(super) struct Arrivals(VecDeque<Instant>);

impl Arrivals {
    /// Counts a stream, and returns whether it belongs to a rush.
    pub fn add(&mut self, now: Instant) -> bool {
        self.0.push_back(now);
        self.0.len() == RUSH && self.0.pop_front().is_some_and(|first| now < first + RUSH_WINDOW)
    }
}

/// Checks the voters after each rush, and sends Stay when the result changes. Never returns.
pub(super) async fn keep_crowd(node: &Node, streams: &MovableStreams) {
    loop {
        streams.rush().await;
        let mut ends_at = Instant::now() + AFTERMATH;
        while Instant::now() < ends_at {
            let is_needed = streams.count() >= CROWD
                && Presence::check(node).await.needs_this_member(streams.is_needed());
            tell(streams, is_needed).await;
            sleep(PAUSE).await;
            if streams.rush().now_or_never().is_some() {
                ends_at = Instant::now() + AFTERMATH;
            }
        }
        tell(streams, false).await;
    }
}

async fn tell(streams: &MovableStreams, is_needed: bool) {
    if is_needed != streams.is_needed() {
        let keys = streams.set_needed(is_needed);
        ask_gradually(&keys, TELLING_TIME, |group| streams.wake(group)).await;
    }
}

struct Presence {
    voters: usize,
    /// The voters that have answered, and this member.
    present: Vec<MemberId>,
    /// `None` also if this member is a learner.
    leader: Option<MemberId>,
}

impl Presence {
    async fn check(node: &Node) -> Presence {
        let others: Vec<_> = other_voters(node).take_until(sleep(ANSWER_TIME)).collect().await;
        let answering = others.iter().filter(|it| it.answers).map(|it| MemberId(it.id));
        let own = node.identity().member_id;
        let voters = node.voters_in_log();
        let takes_part = voters.contains(&own) && !*node.watch_leaderless().borrow();
        Presence {
            voters: voters.len(),
            present: answering.chain([own]).collect(),
            leader: node.leader().filter(|_| takes_part),
        }
    }

    fn needs_this_member(&self, was_needed: bool) -> bool {
        // The clients of a member that is cut off from the leader must leave.
        let Some(leader) = self.leader else { return false };
        let quorum = self.voters / 2 + 1;
        if self.present.len() < quorum {
            // There is a leader, so a survivor is probably just late.
            return was_needed;
        }
        self.present.len() == quorum && quorum < self.voters && self.present.contains(&leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answers for a member that was not needed, and for one that was. The present members have the lowest ids.
    fn needs(voters: usize, present: u64, leader: Option<u64>) -> [bool; 2] {
        let present = (1..=present).map(MemberId).collect();
        let presence = Presence { voters, present, leader: leader.map(MemberId) };
        [false, true].map(|was_needed| presence.needs_this_member(was_needed))
    }

    #[test]
    fn a_member_is_needed_only_in_a_bare_quorum_with_the_leader() {
        assert_eq!(needs(3, 2, Some(2)), [true; 2]);
        assert_eq!(needs(5, 3, Some(1)), [true; 2]);
        assert_eq!(needs(3, 3, Some(2)), [false; 2]);
        assert_eq!(needs(5, 4, Some(2)), [false; 2]);
        assert_eq!(needs(1, 1, Some(1)), [false; 2]);
        assert_eq!(needs(3, 2, Some(3)), [false; 2]);
    }

    #[test]
    fn only_many_streams_in_a_short_time_are_a_rush() {
        let began = Instant::now();
        for (gap_ms, in_rush) in [(50, 100 - RUSH + 1), (100, 0)] {
            let mut arrivals = Arrivals::default();
            let times = (0..100).map(|number| began + Duration::from_millis(number * gap_ms));
            assert_eq!(times.filter(|at| arrivals.add(*at)).count(), in_rush);
        }
    }

    #[test]
    fn a_late_survivor_changes_nothing_until_the_leader_is_lost() {
        assert_eq!(needs(3, 1, Some(2)), [false, true]);
        assert_eq!(needs(3, 1, None), [false; 2]);
    }
}
