//! Counts the keys that exist at the end of a history, in bounded memory.
//!
//! A file may have records that are compacted already, and lack others of the same key. So the count does not follow from
//! versions and tombstones, and needs the set of keys. One pass over the records holds the 64-bit hashes within a range,
//! and lowers the end of that range whenever they become too many. The next pass begins at that end:
//!
//! ```text
//! 0                                                    2^64
//! [-- first pass --)[-- second pass --)[-- last pass --]
//! ```

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

/// The hashes that a pass holds. They take about 16 MiB.
pub(super) const MAX_HASHES: usize = 1 << 20;

/// One pass over all records.
pub(super) struct Pass {
    hasher: RandomState,
    max_hashes: usize,
    start: u64,
    /// The first hash that is left to a later pass.
    end: Option<u64>,
    /// The hashes in the range whose keys exist after the records so far.
    live: BTreeSet<u64>,
}

impl Pass {
    /// Adds the next record, which has `key`.
    pub fn add(&mut self, key: &[u8], is_tombstone: bool) {
        let hash = self.hasher.hash_one(key);
        if hash < self.start || self.end.is_some_and(|end| hash >= end) {
            return;
        }
        if is_tombstone {
            self.live.remove(&hash);
        } else if self.live.insert(hash) && self.live.len() > self.max_hashes {
            self.end = self.live.pop_last();
        }
    }
}

/// Returns the number of keys. Each call of `read` must add all records, in the order of their revisions. There is about
/// one call for each `max_hashes` keys that exist at the same time.
pub(super) fn count<E>(
    max_hashes: usize,
    mut read: impl FnMut(&mut Pass) -> Result<(), E>,
) -> Result<usize, E> {
    assert!(max_hashes > 0, "each pass must advance");
    let (hasher, live) = (RandomState::new(), BTreeSet::new());
    let (mut pass, mut keys) = (Pass { hasher, max_hashes, start: 0, end: None, live }, 0);
    loop {
        read(&mut pass)?;
        keys += std::mem::take(&mut pass.live).len();
        let Some(end) = pass.end.take() else { return Ok(keys) };
        pass.start = end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_state::machine::testing::Random;

    #[test]
    fn the_count_is_exact_and_within_the_bound_for_any_number_of_passes() {
        for (seed, max_hashes) in [1, 2, 7, 50, 200].into_iter().enumerate() {
            let mut random = Random::new(seed as u64);
            let records = Vec::from_iter((0..600).map(|_| (random.below(200), random.one_in(3))));
            let mut live = BTreeSet::new();
            for (key, is_tombstone) in &records {
                _ = if *is_tombstone { live.remove(key) } else { live.insert(*key) };
            }
            let mut passes = 0;
            let counted = count(max_hashes, |pass| {
                passes += 1;
                for (key, is_tombstone) in &records {
                    pass.add(&key.to_be_bytes(), *is_tombstone);
                    assert!(pass.live.len() <= max_hashes);
                }
                Ok::<(), ()>(())
            });
            assert_eq!(counted, Ok(live.len()), "{max_hashes} hashes");
            assert!(passes <= 200_usize.div_ceil(max_hashes), "{passes} passes for {max_hashes}");
        }
    }
}
