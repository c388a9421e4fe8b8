//! Which member should lead.
//!
//! A leader hands over only to a member of strictly higher [`Rank`], so the leadership cannot go round. Each ping and each
//! answer has the rank of its sender. A release before 0.7.0 sends none and gets no leadership this way, because its own
//! rules might hand it back.

use std::cmp::Reverse;

use tonic::metadata::MetadataMap;

use crate::node::DiskSpace;
use holdfast_state::mutant;

const METADATA: &str = "holdfast-rank";

/// From the worst leader to the best. The numbers are sent to other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::node) enum Rank {
    /// Its disk is stalled or full, or it is stopping.
    Unfit = 0,
    LowAndReluctant = 1,
    Low = 2,
    Reluctant = 3,
    Best = 4,
}

impl Rank {
    const ALL: [Rank; 5] =
        [Rank::Unfit, Rank::LowAndReluctant, Rank::Low, Rank::Reluctant, Rank::Best];

    pub fn of(is_stalled: bool, room: DiskSpace, is_reluctant: bool) -> Rank {
        match (is_stalled, room, is_reluctant) {
            (true, ..) | (_, DiskSpace::Full, _) => Rank::Unfit,
            (_, DiskSpace::Low, true) => Rank::LowAndReluctant,
            (_, DiskSpace::Low, false) => Rank::Low,
            (_, DiskSpace::Enough, true) => Rank::Reluctant,
            (_, DiskSpace::Enough, false) => Rank::Best,
        }
    }

    pub fn has_room(self) -> bool {
        self >= Rank::Reluctant
    }

    pub fn is_low(self) -> bool {
        matches!(self, Rank::LowAndReluctant | Rank::Low)
    }

    pub fn announce(self, answer: &mut MetadataMap) {
        answer.insert(METADATA, (self as u32).into());
    }

    /// `None` if the rank is missing or unknown.
    pub fn announced_in(answer: &MetadataMap) -> Option<Rank> {
        let number: u32 = answer.get(METADATA)?.to_str().ok()?.parse().ok()?;
        Rank::ALL.into_iter().find(|rank| *rank as u32 == number)
    }
}

/// Another voter that is caught up.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    pub id: u64,
    pub rank: Option<Rank>,
    /// Decides between equal ranks. A longer election timeout alone is no reason to hand over.
    pub reluctance: u64,
}

/// The member that should take over from a leader of the rank `own`.
pub(super) fn successor(own: Rank, candidates: &[Candidate]) -> Option<u64> {
    let best = candidates.iter().max_by_key(|it| (it.rank, Reverse(it.reluctance)))?;
    if mutant::is("hand-over-to-any-rank") {
        return Some(best.id);
    }
    (best.rank? > own).then_some(best.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_counts_before_room_and_room_before_reluctance() {
        use DiskSpace::{Enough, Full, Low};
        assert!(Rank::of(true, Enough, false) < Rank::of(false, Low, true));
        assert!(Rank::of(false, Low, false) < Rank::of(false, Enough, true));
        assert!(Rank::of(false, Enough, true) < Rank::of(false, Enough, false));
        assert_eq!(Rank::of(false, Full, false), Rank::Unfit);
    }

    #[test]
    fn only_a_higher_rank_that_is_known_takes_over() {
        let member = |id, rank, reluctance| Candidate { id, rank, reluctance };
        let all = [
            member(1, None, 0),
            member(2, Some(Rank::Low), 5),
            member(3, Some(Rank::Low), 6),
            member(4, Some(Rank::LowAndReluctant), 1),
        ];
        assert_eq!(Rank::ALL.map(|own| successor(own, &all)), [Some(2), Some(2), None, None, None]);
        assert_eq!(successor(Rank::Unfit, &all[..1]), None);
    }

    #[test]
    fn ranks_keep_their_numbers_between_members() {
        let mut answer = MetadataMap::new();
        assert_eq!(Rank::announced_in(&answer), None);
        for (rank, text) in Rank::ALL.into_iter().zip(["0", "1", "2", "3", "4"]) {
            rank.announce(&mut answer);
            assert_eq!(answer.get("holdfast-rank").unwrap(), text);
            assert_eq!(Rank::announced_in(&answer), Some(rank));
        }
        answer.insert(METADATA, 5_u32.into());
        assert_eq!(Rank::announced_in(&answer), None);
    }
}
