//! Proof that this member was still the leader after a linearizable read began.
//!
//! openraft records when each peer last acknowledged this leader, but that time can be too recent: the late answer to one
//! heartbeat is reported for the next (`network/heartbeats.rs`). In between, the peer may have voted for a new leader,
//! which may have committed writes.
//!
//! This module therefore numbers each request before it is sent. A response to request n proves that the peer
//! had not voted in a later term when n was assigned. Once a majority has acknowledged requests numbered after
//! a read began, no newer leader can have existed, or committed anything, when it began. This needs no extra
//! messages, whereas a separate confirmation round per read would double them.
//!
//! Each append also carries the number of entries that the follower has confirmed to this leader, which lets
//! the follower detect that it has lost data ([`super::peer_service`]).

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use super::check_quorum::CheckQuorum;
use super::types::has_majority;

/// The number of a request to any other member. Numbers begin at one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestNumber(u64);

#[derive(Debug, Default)]
struct State {
    newest: RequestNumber,
    by_member: BTreeMap<u64, MemberAcks>,
}

/// What a member has acknowledged, for the latest term in which it responded.
#[derive(Debug, Clone, Copy, Default)]
struct MemberAcks {
    term: u64,
    newest: RequestNumber,
    /// The number of entries that the member has, counted from the beginning of this member's log.
    confirmed: u64,
}

/// Tracks which of this leader's appends and heartbeats each peer has acknowledged.
#[derive(Default)]
pub struct Confirmations {
    state: watch::Sender<State>,
    pub quorum: CheckQuorum,
}

impl Confirmations {
    /// The latest number assigned. Requests that are sent after this call get higher numbers.
    pub fn newest(&self) -> RequestNumber {
        self.state.borrow().newest
    }

    /// Assigns the number of a request that is about to be sent.
    pub(super) fn next(&self) -> RequestNumber {
        let mut next = RequestNumber::default();
        self.state.send_if_modified(|state| {
            state.newest.0 += 1;
            next = state.newest;
            false
        });
        next
    }

    /// Records that `member` has answered `request`: it follows this member as the leader of `term`, and has
    /// `confirmed` entries of this member's log.
    pub(super) fn record_ack(
        &self,
        member: u64,
        term: u64,
        request: RequestNumber,
        confirmed: u64,
    ) {
        self.state.send_modify(|state| {
            let acks = state.by_member.entry(member).or_default();
            if term > acks.term {
                *acks = MemberAcks { term, newest: request, confirmed };
            } else if term == acks.term {
                acks.newest = acks.newest.max(request);
                acks.confirmed = acks.confirmed.max(confirmed);
            }
        });
    }

    /// How many entries `member` has confirmed to this member as the leader of `term`.
    pub(super) fn confirmed(&self, member: u64, term: u64) -> u64 {
        let state = self.state.borrow();
        let acks = state.by_member.get(&member).filter(|acks| acks.term == term);
        acks.map_or(0, |acks| acks.confirmed)
    }

    /// The latest term in which `member` confirmed entries, and how many. Zeros if there is none.
    pub fn latest_confirmed(&self, member: u64) -> (u64, u64) {
        let acks = self.state.borrow().by_member.get(&member).copied().unwrap_or_default();
        (acks.term, acks.confirmed)
    }

    /// Waits until a majority of each set in `voters`, counting `me`, has acknowledged a request of `term`
    /// numbered after `since`. The caller must ensure that `me` was the leader at that point.
    pub async fn wait_for_majority(
        &self,
        me: u64,
        term: u64,
        since: RequestNumber,
        voters: &[BTreeSet<u64>],
    ) {
        let mut state = self.state.subscribe();
        let has_quorum = |state: &State| {
            let newer =
                state.by_member.iter().filter(|(_, acks)| acks.term == term && acks.newest > since);
            has_majority(voters, &newer.map(|(member, _)| *member).chain([me]).collect())
        };
        // Cannot fail: `self` owns the sender.
        let _ = state.wait_for(has_quorum).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_later_requests_of_the_same_term_count() {
        let confirmations = Confirmations::default();
        let voters = [BTreeSet::from([1, 2, 3])];
        let (early, since) = (confirmations.next(), confirmations.newest());
        let is_confirmed = |term| {
            confirmations.wait_for_majority(1, term, since, &voters).now_or_never().is_some()
        };
        confirmations.record_ack(2, 7, early, 0);
        assert!(!is_confirmed(7), "sent before");
        let (late, later) = (confirmations.next(), confirmations.next());
        confirmations.record_ack(4, 7, late, 0);
        assert!(!is_confirmed(7), "it has no vote");
        confirmations.record_ack(3, 7, late, 0);
        assert!(is_confirmed(7) && !is_confirmed(8));
        confirmations.record_ack(3, 8, later, 0);
        assert!(is_confirmed(8) && !is_confirmed(7));
        assert!(
            Confirmations::default()
                .wait_for_majority(1, 7, since, &[BTreeSet::from([1])])
                .now_or_never()
                .is_some()
        );
    }

    #[test]
    fn entries_are_confirmed_to_the_leader_of_one_term() {
        let confirmations = Confirmations::default();
        let request = confirmations.next();
        confirmations.record_ack(2, 7, request, 5);
        confirmations.record_ack(2, 7, request, 4);
        assert_eq!([6, 7, 8].map(|term| confirmations.confirmed(2, term)), [0, 5, 0]);
        confirmations.record_ack(2, 8, request, 3);
        confirmations.record_ack(2, 7, request, 6);
        assert_eq!([7, 8].map(|term| confirmations.confirmed(2, term)), [0, 3]);
        assert_eq!(confirmations.confirmed(3, 8), 0);
        assert_eq!([2, 3].map(|member| confirmations.latest_confirmed(member)), [(8, 3), (0, 0)]);
    }
}
