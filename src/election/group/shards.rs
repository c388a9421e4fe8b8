//! Divides shards evenly among the workers of a group, and moves few of them when the group changes.
//!
//! The result depends only on the workers' *slots*. Those are replicated, a worker keeps its slot, and a newcomer gets the lowest
//! free one. So all members agree without any further state:
//!
//! 1. Imagine that all slots up to the highest were taken one after the other, and that each newcomer took its share from the
//!    fullest. That moves no more than it must.
//! 2. The shards of the slots that are free now are *orphans*. Each pair of an orphan and a worker has a score, and the best
//!    pairs are matched first, while the worker has room.
//!
//! A join, a leave or a restart in a group without free slots therefore moves only the shards of that worker. With free slots, some
//! orphans change their workers too. In the tests' random changes, that adds about a fifth to the moves among 16 workers, and
//! doubles them among 100.
//!
//! Members of different releases must agree as well, or a shard could have no worker. So the result must never change.

use std::collections::{BinaryHeap, VecDeque};

/// The shards of each of `slots`, in order. Those must be distinct. The lengths differ by at most one.
pub fn assign(count: u32, slots: &[u32]) -> Vec<Vec<u32>> {
    let Some(highest) = slots.iter().max() else { return Vec::new() };
    let mut by_slot = without_free_slots(count, *highest as usize + 1);
    let take = |slot: &u32| std::mem::take(&mut by_slot[*slot as usize]);
    let mut owned = Vec::from_iter(slots.iter().map(take));
    adopt(by_slot.into_iter().flatten(), count as usize, slots, &mut owned);
    owned.iter_mut().for_each(|shards| shards.sort_unstable());
    owned
}

fn without_free_slots(count: u32, slots: usize) -> Vec<Vec<u32>> {
    let mut by_slot = vec![Vec::from_iter(0..count)];
    let mut fullest_first = VecDeque::from([0]);
    for newcomer in 1..slots {
        let take = |_| {
            let fullest = fullest_first[0];
            fullest_first.rotate_left(1);
            by_slot[fullest].pop().expect("the fullest has more than the newcomer's share")
        };
        let share = Vec::from_iter((0..count as usize / (newcomer + 1)).map(take));
        by_slot.push(share);
        fullest_first.push_back(newcomer);
    }
    by_slot
}

/// Adds `orphans` to `owned`, which then has all `count` shards.
fn adopt(orphans: impl Iterator<Item = u32>, count: usize, slots: &[u32], owned: &mut [Vec<u32>]) {
    let share = count / slots.len();
    // So many more workers get one shard above the share.
    let mut extras = count % slots.len() - owned.iter().filter(|it| it.len() > share).count();
    let has_room = |load: usize, extras: usize| load < share + usize::from(extras > 0);
    let best_pair = |shard: u32, owned: &[Vec<u32>], extras: usize| {
        let workers = (0..slots.len()).filter(|worker| has_room(owned[*worker].len(), extras));
        let pairs = workers.map(|worker| (score(shard, slots[worker]), shard, worker));
        pairs.max().expect("there is room for all shards")
    };
    let mut pairs = BinaryHeap::from_iter(orphans.map(|shard| best_pair(shard, owned, extras)));
    while let Some((_, shard, worker)) = pairs.pop() {
        if has_room(owned[worker].len(), extras) {
            extras -= usize::from(owned[worker].len() == share);
            owned[worker].push(shard);
        } else {
            pairs.push(best_pair(shard, owned, extras));
        }
    }
}

/// The output function of SplitMix64. It is a bijection, so no two pairs tie.
fn score(shard: u32, slot: u32) -> u64 {
    let mut bits = (u64::from(shard) << 32 | u64::from(slot)).wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use holdfast_base::random::Random;

    /// Shards and workers.
    const SIZES: [(u32, u32); 7] =
        [(1, 3), (8, 4), (12, 5), (64, 8), (256, 16), (100, 40), (1_000, 100)];

    /// A group that counts how many shards its changes move, and how many they must.
    struct Group {
        count: u32,
        slots: BTreeSet<u32>,
        owners: Vec<u32>,
        moved: usize,
        necessary: usize,
        /// The moves from one worker that stays to another.
        needless: usize,
        changes: usize,
    }

    impl Group {
        fn new(count: u32, workers: u32) -> Group {
            let slots = (0..workers).collect();
            let owners = owners(count, &slots);
            Group { count, slots, owners, moved: 0, necessary: 0, needless: 0, changes: 0 }
        }

        fn join(&mut self) {
            let slot = (0..u32::MAX).find(|slot| !self.slots.contains(slot)).unwrap();
            self.slots.insert(slot);
            self.note_change(slot, self.count as usize / self.slots.len());
        }

        fn leave(&mut self, slot: u32) {
            self.slots.remove(&slot);
            self.note_change(slot, self.owners.iter().filter(|owner| **owner == slot).count());
        }

        fn any_slot(&self, random: &mut Random) -> u32 {
            random.pick(&Vec::from_iter(self.slots.iter().copied()))
        }

        fn note_change(&mut self, slot: u32, necessary: usize) {
            let owners = owners(self.count, &self.slots);
            for (new, old) in owners.iter().zip(&self.owners).filter(|(new, old)| new != old) {
                self.moved += 1;
                self.needless += usize::from(*new != slot && *old != slot);
            }
            self.owners = owners;
            self.necessary += necessary;
            self.changes += 1;
        }

        /// Also allows one for every second change, because a newcomer's share may be rounded up. Prints the figures for
        /// `--no-capture`.
        fn assert_few_moves(&self, workers: u32, what: &str) {
            let Group { count, moved, necessary, changes, .. } = self;
            let text = format!(
                "{count} shards, {what}: {changes} changes move {moved}, and must move {necessary}"
            );
            println!("{text}");
            let percent = if workers <= 16 { 125 } else { 200 };
            assert!(*moved <= necessary * percent / 100 + changes / 2, "{text}");
        }
    }

    /// The slot of each shard. Asserts that each has one, and that the loads are even.
    fn owners(count: u32, slots: &BTreeSet<u32>) -> Vec<u32> {
        let slots = Vec::from_iter(slots.iter().copied());
        let owned = assign(count, &slots);
        let loads = owned.iter().map(Vec::len);
        assert!(loads.clone().max().unwrap() - loads.min().unwrap() <= 1, "{count} {slots:?}");
        let mut owners = vec![None; count as usize];
        for (slot, shards) in slots.iter().zip(owned) {
            shards.iter().for_each(|it| assert_eq!(owners[*it as usize].replace(*slot), None));
        }
        owners.into_iter().map(Option::unwrap).collect()
    }

    #[test]
    fn growth_and_rolling_restarts_move_only_the_shards_of_that_worker() {
        for (count, workers) in SIZES {
            let mut group = Group::new(count, 1);
            (1..workers).for_each(|_| group.join());
            for starts_first in [false, true] {
                for slot in 0..workers {
                    if starts_first {
                        group.join();
                    }
                    group.leave(slot);
                    if !starts_first {
                        group.join();
                    }
                }
            }
            assert_eq!(group.needless, 0, "{count} shards, {workers} workers");
        }
    }

    #[test]
    fn random_joins_and_leaves_move_few_more_than_they_must() {
        for (count, workers) in SIZES {
            let (mut group, mut random) = (Group::new(count, workers), Random::new(count.into()));
            for _ in 0..300 {
                // The group stays near its size.
                match random.below(2 * u64::from(workers) - 1) + 1 < group.slots.len() as u64 {
                    true => group.leave(group.any_slot(&mut random)),
                    false => group.join(),
                }
            }
            group.assert_few_moves(workers, &format!("about {workers} workers"));
        }
    }

    #[test]
    fn a_group_that_shrinks_in_any_order_stays_even() {
        for (count, workers) in SIZES {
            let (mut group, mut random) = (Group::new(count, workers), Random::new(count.into()));
            (1..workers).for_each(|_| group.leave(group.any_slot(&mut random)));
            group.assert_few_moves(workers, &format!("{workers} workers to one"));
        }
    }

    #[test]
    fn the_result_is_that_of_every_release_in_any_order_of_the_workers() {
        assert_eq!(assign(7, &[0, 1, 2]), [vec![0, 1, 2], vec![5, 6], vec![3, 4]]);
        let mut reversed = assign(1_000, &[40, 17, 9, 4, 3, 1]);
        reversed.reverse();
        assert_eq!(assign(1_000, &[1, 3, 4, 9, 17, 40]), reversed);
        let fold = |digest: u64, shard: &u32| digest.wrapping_mul(31).wrapping_add((*shard).into());
        assert_eq!(reversed.iter().flatten().fold(0, fold), 2_073_391_257_506_573_494);
    }
}
