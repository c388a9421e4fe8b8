//! The order of the queues of locks and elections.
//!
//! The queue of NAME has direct children of NAME, ordered by create revision, then by key for keys that one
//! transaction created. NAME may contain slashes and may be empty. Recipe clients create their keys with
//! plain transactions and are in the same queue. [`super::registration`] decides which keys are places in a
//! queue.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use super::queue_name;
use holdfast_base::mutant;
use holdfast_mvcc::SharedKey;

/// A place in a queue: the create revision of its key, and the key.
pub type Place = (i64, SharedKey);

#[derive(Debug, Default)]
pub struct Queues {
    by_name: BTreeMap<Name, Queue>,
}

/// The name of a queue, as the beginning of one of its present or former keys.
#[derive(Debug, Clone)]
pub struct Name {
    key: SharedKey,
    bytes: usize,
}

impl Name {
    fn of(key: &SharedKey) -> Option<Name> {
        Some(Name { bytes: queue_name(key)?.len(), key: key.clone() })
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.key[..self.bytes]
    }
}

impl Borrow<[u8]> for Name {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl Ord for Name {
    fn cmp(&self, other: &Name) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Name) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Name) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Name {}

/// A place to search for, which need not exist.
type Sought<'a> = (i64, &'a [u8]);

fn sought((create_revision, key): &Place) -> Sought<'_> {
    (*create_revision, key)
}

impl Queues {
    /// The first place of the queue. For who holds the lock, see [`super::holders`].
    pub(super) fn first(&self, name: &[u8]) -> Option<&Place> {
        let queue = self.by_name.get(name)?;
        if mutant::is("queue-by-lease") {
            return queue.iter().min_by_key(|(_, key)| key);
        }
        queue.nth(0)
    }

    /// The name of the queue and its first place.
    pub(super) fn head(&self, name: &[u8]) -> Option<(Name, Place)> {
        let first = self.first(name)?;
        Some((Name::of(&first.1)?, first.clone()))
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<&Queue> {
        self.by_name.get(name)
    }

    /// All places of the queue, in order.
    pub fn places(&self, name: &[u8]) -> impl Iterator<Item = &Place> {
        self.by_name.get(name).into_iter().flat_map(Queue::iter)
    }

    /// The place with `ahead` others before it.
    pub(super) fn nth(&self, name: &[u8], ahead: usize) -> Option<&Place> {
        self.by_name.get(name)?.nth(ahead)
    }

    pub fn length(&self, name: &[u8]) -> usize {
        self.by_name.get(name).map_or(0, Queue::len)
    }

    /// The place with this create revision; the first one if a transaction created several.
    pub fn at(&self, name: &[u8], create_revision: i64) -> Option<&Place> {
        let queue = self.by_name.get(name)?;
        let place = queue.nth(queue.rank((create_revision, &[])))?;
        (place.0 == create_revision).then_some(place)
    }

    /// The number of places with a lower create revision.
    pub fn ahead(&self, name: &[u8], create_revision: i64) -> usize {
        self.by_name.get(name).map_or(0, |queue| queue.rank((create_revision, &[])))
    }

    /// All queues from `start` on, in the order of their names.
    pub(super) fn starting_at<'q>(
        &'q self,
        start: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'q [u8], &'q Queue)> + use<'q> {
        let queues = self.by_name.range::<[u8], _>((start, Bound::Unbounded));
        queues.map(|(name, queue)| (name.as_bytes(), queue))
    }

    pub fn contains(&self, name: &[u8], place: &Place) -> bool {
        self.by_name
            .get(name)
            .is_some_and(|queue| queue.nth(queue.rank(sought(place))) == Some(place))
    }

    /// All places with the names of their queues, in order.
    pub fn all(&self) -> impl Iterator<Item = (&[u8], &Place)> {
        self.starting_at(Bound::Unbounded)
            .flat_map(|(name, queue)| queue.iter().map(move |place| (name, place)))
    }

    /// Adds a new place to the queue that its key names. Returns whether that was empty.
    pub fn add(&mut self, key: SharedKey, create_revision: i64) -> bool {
        let Some(name) = Name::of(&key) else { return false };
        let place = (create_revision, key);
        let queue = match self.by_name.entry(name) {
            Entry::Occupied(queue) => queue.into_mut(),
            Entry::Vacant(none) => {
                none.insert(Queue::One(place));
                return true;
            }
        };
        match queue {
            Queue::Many(blocks) => blocks.insert(place),
            Queue::One(only) => {
                let mut blocks = Box::<Blocks>::default();
                [only.clone(), place].into_iter().for_each(|place| blocks.insert(place));
                *queue = Queue::Many(blocks);
            }
        }
        false
    }

    /// Removes a place from its queue. Returns the name of the queue and the place that was first before;
    /// `None` if it was in no queue.
    pub fn remove(&mut self, place: &Place) -> Option<(Name, Place)> {
        let name = Name::of(&place.1)?;
        let Entry::Occupied(mut queue) = self.by_name.entry(name.clone()) else { return None };
        let first = queue.get().nth(0)?.clone();
        let (was_queued, is_empty) = match queue.get_mut() {
            Queue::One(only) => (only == place, only == place),
            Queue::Many(blocks) => (blocks.remove(place), blocks.len() == 0),
        };
        if is_empty {
            queue.remove();
        }
        was_queued.then_some((name, first))
    }
}

/// The places of one queue, in order. Never empty. Most locks have no waiter, and need no allocation.
#[derive(Debug)]
pub(super) enum Queue {
    One(Place),
    Many(Box<Blocks>),
}

impl Queue {
    pub fn iter(&self) -> impl Iterator<Item = &Place> {
        let (one, many) = match self {
            Queue::One(only) => (Some(only), None),
            Queue::Many(blocks) => (None, Some(blocks.iter())),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }

    pub fn nth(&self, ahead: usize) -> Option<&Place> {
        match self {
            Queue::One(only) => (ahead == 0).then_some(only),
            Queue::Many(blocks) => blocks.nth(ahead),
        }
    }

    pub fn len(&self) -> usize {
        match self {
            Queue::One(_) => 1,
            Queue::Many(blocks) => blocks.len(),
        }
    }

    /// The number of places before `place`, which need not be in the queue.
    fn rank(&self, place: Sought<'_>) -> usize {
        match self {
            Queue::One(only) => usize::from(sought(only) < place),
            Queue::Many(blocks) => blocks.rank(blocks.find(place)),
        }
    }
}

/// A block with more places than this is split.
const MAX_BLOCK_PLACES: usize = 512;

/// Places in order, in blocks, each with the number of places before it. This makes a waiter's position cheap
/// to look up, while adding or removing a place updates only one counter per block.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    /// Never contains an empty block.
    blocks: Vec<Block>,
}

#[derive(Debug)]
struct Block {
    before: usize,
    places: VecDeque<Place>,
}

impl Block {
    fn end(&self) -> usize {
        self.before + self.places.len()
    }
}

/// The index of a block, and of a place in it.
type BlockPosition = (usize, usize);

impl Blocks {
    fn iter(&self) -> impl Iterator<Item = &Place> {
        self.blocks.iter().flat_map(|block| &block.places)
    }

    fn nth(&self, ahead: usize) -> Option<&Place> {
        let block = self.blocks.get(self.blocks.partition_point(|block| block.end() <= ahead))?;
        block.places.get(ahead - block.before)
    }

    fn len(&self) -> usize {
        self.blocks.last().map_or(0, Block::end)
    }

    /// The position of `place`, or where it would be inserted.
    fn find(&self, place: Sought<'_>) -> BlockPosition {
        let is_before = |other: &Place| sought(other) < place;
        let at = self.blocks.partition_point(|block| block.places.back().is_some_and(is_before));
        let offset = self.blocks.get(at).map_or(0, |it| it.places.partition_point(is_before));
        (at, offset)
    }

    fn get(&self, (at, offset): BlockPosition) -> Option<&Place> {
        self.blocks.get(at)?.places.get(offset)
    }

    fn rank(&self, (at, offset): BlockPosition) -> usize {
        self.blocks.get(at).map_or(self.len(), |block| block.before + offset)
    }

    /// Adds a new place.
    fn insert(&mut self, place: Place) {
        let (mut at, mut offset) = self.find(sought(&place));
        if at == self.blocks.len() {
            // The common case: append at the end of the queue.
            match self.blocks.last() {
                Some(last) => (at, offset) = (at - 1, last.places.len()),
                None => self.blocks.push(Block { before: 0, places: VecDeque::new() }),
            }
        }
        let places = &mut self.blocks[at].places;
        places.insert(offset, place);
        let length = places.len();
        let upper_half = (length > MAX_BLOCK_PLACES).then(|| {
            // A block in the middle of the queue gets no more places, so it is left full.
            places.split_off(if offset + 1 == length { offset } else { length / 2 })
        });
        self.blocks[at + 1..].iter_mut().for_each(|block| block.before += 1);
        if let Some(places) = upper_half {
            let before = self.blocks[at].end();
            self.blocks.insert(at + 1, Block { before, places });
        }
    }

    /// Returns whether the place was in the queue.
    fn remove(&mut self, place: &Place) -> bool {
        let (at, offset) = self.find(sought(place));
        if self.get((at, offset)) != Some(place) {
            return false;
        }
        self.blocks[at].places.remove(offset);
        self.blocks[at + 1..].iter_mut().for_each(|block| block.before -= 1);
        if self.blocks[at].places.is_empty() {
            self.blocks.remove(at);
        } else {
            self.merge_with_next(at);
        }
        if at > 0 {
            self.merge_with_next(at - 1);
        }
        true
    }

    /// Merges a block with the next one if both are small.
    fn merge_with_next(&mut self, at: usize) {
        let [block, next, ..] = &mut self.blocks[at..] else { return };
        if block.places.len() + next.places.len() <= MAX_BLOCK_PLACES / 2 {
            block.places.append(&mut next.places);
            self.blocks.remove(at + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use holdfast_base::random::Random;

    fn key(text: &'static str) -> SharedKey {
        SharedKey::new(text.as_bytes())
    }

    #[test]
    fn a_long_queue_has_the_position_of_each_place() {
        let mut random = Random::new(5);
        let (mut queue, mut model) = (Blocks::default(), BTreeSet::new());
        let place = |revision: u64, random: &mut Random| {
            (revision as i64, key(random.pick(&["n/1", "n/2", "n/3"])))
        };
        let mut newest = 0;
        // The queue grows to many blocks, shrinks to nothing, and grows again.
        for (rounds, joins_of_ten) in [(8_000, 8), (12_000, 2), (12_000, 0), (3_000, 6)] {
            for round in 0..rounds {
                if random.below(10) < joins_of_ten {
                    newest += 1;
                    // After a restart, places are added in key order.
                    let late = random.one_in(5);
                    let revision = if late { random.below(newest) } else { newest };
                    let place = place(revision, &mut random);
                    if model.insert(place.clone()) {
                        queue.insert(place);
                    }
                } else {
                    let from = place(random.below(newest + 1), &mut random);
                    let leaves = if random.one_in(3) { model.first() } else { None };
                    let leaves = leaves.or(model.range(from.clone()..).next()).cloned();
                    assert_eq!(queue.remove(&from), model.remove(&from));
                    if let Some(leaves) = leaves.filter(|it| *it != from) {
                        assert!(queue.remove(&leaves) && model.remove(&leaves));
                    }
                }
                assert_eq!((queue.nth(0), queue.len()), (model.first(), model.len()));
                if round % 250 == 0 {
                    assert!(queue.iter().eq(&model));
                    assert!(model.iter().enumerate().all(|(rank, place)| {
                        queue.nth(rank) == Some(place)
                            && queue.rank(queue.find(sought(place))) == rank
                    }));
                    let sizes: Vec<usize> =
                        queue.blocks.iter().map(|block| block.places.len()).collect();
                    assert!(sizes.iter().all(|size| (1..=MAX_BLOCK_PLACES).contains(size)));
                    let is_sparse = |pair: &[usize]| pair[0] + pair[1] <= MAX_BLOCK_PLACES / 2;
                    assert!(!sizes.windows(2).any(is_sparse), "{sizes:?}");
                }
            }
        }
    }

    #[test]
    fn the_oldest_key_is_first() {
        let mut queues = Queues::default();
        queues.add(key("n/2"), 5);
        queues.add(key("n/1"), 6);
        queues.add(key("n/9"), 4);
        queues.add(key("n/x/1"), 1);
        queues.add(key("no"), 1);
        assert_eq!(queues.first(b"n"), Some(&(4, key("n/9"))));
        assert_eq!(queues.first(b"n/x"), Some(&(1, key("n/x/1"))));

        let name = Name::of(&key("n/")).unwrap();
        assert_eq!(queues.remove(&(6, key("n/1"))), Some((name.clone(), (4, key("n/9")))));
        assert_eq!(queues.remove(&(6, key("n/1"))), None);
        assert_eq!(queues.remove(&(4, key("n/9"))), Some((name.clone(), (4, key("n/9")))));
        assert_eq!(queues.first(b"n"), Some(&(5, key("n/2"))));
        queues.remove(&(5, key("n/2"))).unwrap();
        assert_eq!(queues.first(b"n"), None);
    }
}
