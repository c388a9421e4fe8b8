//! Proof that this member was still the leader after a linearizable read began.
//!
//! openraft records when each peer last acknowledged this leader, but it can attribute an answer to a later
//! request: the answer to an entry also counts for a commit index that was sent alone after that entry and
//! has not arrived yet. Between the two, the peer may have voted for another leader, which has committed
//! writes since.
//!
//! Here each request has its own number, assigned before it is sent. If a peer answers request n of a term, it
//! had not voted for a later leader when n was assigned. If a majority has answered requests that were
//! numbered after a read began, there was no later leader at that moment, and no other member had committed
//! anything. This needs no extra messages. A separate round of confirmations for each read would double them.
//!
//! Each append also carries how many entries the receiver has confirmed to this leader. A receiver that lacks
//! any of them can so detect that it has lost data ([`super::peer_service`]).

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use super::types::has_majority;

/// The number of a request to any other member. Numbers begin at one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestNumber(u64);

#[derive(Debug, Default)]
struct State {
    newest: RequestNumber,
    by_member: BTreeMap<u64, MemberAnswers>,
}

/// A member's answers in the latest term in which it answered.
#[derive(Debug, Clone, Copy, Default)]
struct MemberAnswers {
    term: u64,
    newest: RequestNumber,
    /// The number of entries that the member has, counted from the beginning of this member's log.
    confirmed: u64,
}

/// The entries and heartbeats of this member that other members have answered.
#[derive(Default)]
pub struct Confirmations {
    state: watch::Sender<State>,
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
    pub(super) fn answered(&self, member: u64, term: u64, request: RequestNumber, confirmed: u64) {
        self.state.send_modify(|state| {
            let answered = state.by_member.entry(member).or_default();
            if term > answered.term {
                *answered = MemberAnswers { term, newest: request, confirmed };
            } else if term == answered.term {
                answered.newest = answered.newest.max(request);
                answered.confirmed = answered.confirmed.max(confirmed);
            }
        });
    }

    /// How many entries `member` has confirmed to this member as the leader of `term`.
    pub(super) fn confirmed(&self, member: u64, term: u64) -> u64 {
        let state = self.state.borrow();
        let answered = state.by_member.get(&member).filter(|answered| answered.term == term);
        answered.map_or(0, |answered| answered.confirmed)
    }

    /// The latest term in which `member` confirmed entries, and how many. Zeros if there is none.
    pub fn newest_of(&self, member: u64) -> (u64, u64) {
        let answered = self.state.borrow().by_member.get(&member).copied().unwrap_or_default();
        (answered.term, answered.confirmed)
    }

    /// Returns once a majority of each set in `voters`, including `me`, has followed `me` as the leader of
    /// `term` since request `since` was sent. The caller must know that `me` was the leader then.
    pub async fn majority(
        &self,
        me: u64,
        term: u64,
        since: RequestNumber,
        voters: &[BTreeSet<u64>],
    ) {
        let mut state = self.state.subscribe();
        let followed = |state: &State| {
            let newer = state
                .by_member
                .iter()
                .filter(|(_, answered)| answered.term == term && answered.newest > since);
            has_majority(voters, &newer.map(|(member, _)| *member).chain([me]).collect())
        };
        // Cannot fail: `self` owns the sender.
        let _ = state.wait_for(followed).await;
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
        let is_confirmed =
            |term| confirmations.majority(1, term, since, &voters).now_or_never().is_some();
        confirmations.answered(2, 7, early, 0);
        assert!(!is_confirmed(7), "sent before");
        let (late, later) = (confirmations.next(), confirmations.next());
        confirmations.answered(4, 7, late, 0);
        assert!(!is_confirmed(7), "it has no vote");
        confirmations.answered(3, 7, late, 0);
        assert!(is_confirmed(7) && !is_confirmed(8));
        confirmations.answered(3, 8, later, 0);
        assert!(is_confirmed(8) && !is_confirmed(7));
        assert!(
            Confirmations::default()
                .majority(1, 7, since, &[BTreeSet::from([1])])
                .now_or_never()
                .is_some()
        );
    }

    #[test]
    fn entries_are_confirmed_to_the_leader_of_one_term() {
        let confirmations = Confirmations::default();
        let request = confirmations.next();
        confirmations.answered(2, 7, request, 5);
        confirmations.answered(2, 7, request, 4);
        assert_eq!([6, 7, 8].map(|term| confirmations.confirmed(2, term)), [0, 5, 0]);
        confirmations.answered(2, 8, request, 3);
        confirmations.answered(2, 7, request, 6);
        assert_eq!([7, 8].map(|term| confirmations.confirmed(2, term)), [0, 3]);
        assert_eq!(confirmations.confirmed(3, 8), 0);
        assert_eq!([2, 3].map(|member| confirmations.newest_of(member)), [(8, 3), (0, 0)]);
    }
}
