//! Which member should lead.
//!
//! A leader hands over only to a member of strictly higher [`Rank`], so the leadership cannot go round. Each ping and each
//! answer has the rank of its sender.

use std::cmp::Reverse;

use tonic::metadata::MetadataMap;

use holdfast_base::mutant;
use holdfast_raft::replica::disk_space::DiskSpace;

const METADATA: &str = "holdfast-rank";

/// From the worst leader to the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// Its disk is stalled or full, or it is stopping.
    Unfit,
    /// It has an old [backlog](super::backlog). A member announces this only if its disk has room.
    Behind,
    LowAndReluctant,
    Low,
    Reluctant,
    Best,
}

impl Rank {
    /// Each rank is sent to other members as its position here.
    const BY_NUMBER: [Rank; 6] =
        [Rank::Unfit, Rank::LowAndReluctant, Rank::Low, Rank::Reluctant, Rank::Best, Rank::Behind];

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
        matches!(self, Rank::Behind | Rank::Reluctant | Rank::Best)
    }

    pub fn is_low(self) -> bool {
        matches!(self, Rank::LowAndReluctant | Rank::Low)
    }

    pub fn announce(self, answer: &mut MetadataMap) {
        let number = Rank::BY_NUMBER.iter().position(|rank| *rank == self);
        answer.insert(METADATA, number.expect("each rank has a number").into());
    }

    /// `None` if the rank is missing or unknown.
    pub fn announced_in(answer: &MetadataMap) -> Option<Rank> {
        let number: usize = answer.get(METADATA)?.to_str().ok()?.parse().ok()?;
        Rank::BY_NUMBER.get(number).copied()
    }
}

/// Another voter that answers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    pub id: u64,
    pub rank: Option<Rank>,
    /// Decides between equal ranks. A longer election timeout alone is no reason to hand over.
    pub reluctance: u64,
}

impl Candidate {
    /// Whether it may take over from a leader of the rank `own`, once it is caught up.
    pub fn outranks(&self, own: Rank) -> bool {
        if mutant::is("hand-over-to-any-rank") {
            return true;
        }
        self.rank > Some(own)
    }
}

/// The best of `candidates`, and the first among equals. An unknown rank counts as having room.
pub(super) fn best(candidates: &[Candidate]) -> Option<u64> {
    let order = |it: &&Candidate| (it.rank.unwrap_or(Rank::Best), Reverse(it.reluctance));
    candidates.iter().rev().max_by_key(order).map(|it| it.id)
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
            member(5, Some(Rank::Behind), 1),
        ];
        let successor = |own, among: &[Candidate]| {
            best(&Vec::from_iter(among.iter().copied().filter(|it| it.outranks(own))))
        };
        let successors = Rank::BY_NUMBER.map(|own| successor(own, &all));
        assert_eq!(successors, [Some(2), Some(2), None, None, None, Some(2)]);
        assert_eq!(successor(Rank::Unfit, &all[..1]), None);
        assert_eq!(successor(Rank::Behind, &all[4..]), None);
    }

    #[test]
    fn ranks_keep_their_numbers_between_members() {
        let mut answer = MetadataMap::new();
        assert_eq!(Rank::announced_in(&answer), None);
        use Rank::{Behind, Best, Low, LowAndReluctant, Reluctant, Unfit};
        let ranks = [Unfit, LowAndReluctant, Low, Reluctant, Best, Behind];
        for (rank, text) in ranks.into_iter().zip(["0", "1", "2", "3", "4", "5"]) {
            rank.announce(&mut answer);
            assert_eq!(answer.get("holdfast-rank").unwrap(), text);
            assert_eq!(Rank::announced_in(&answer), Some(rank));
        }
        answer.insert(METADATA, 6_u32.into());
        assert_eq!(Rank::announced_in(&answer), None);
    }
}
