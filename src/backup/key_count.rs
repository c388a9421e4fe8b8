//! Counts the keys that exist at the end of a history, in bounded memory.
//!
//! A file may have records that are compacted already, and lack others of the same key. So the count does not follow from
//! versions and tombstones, and needs the set of keys, as 64-bit hashes. If those become too many, they and all later
//! changes are divided among temporary files by their hash, and each file is counted in the same way.

use std::collections::HashSet;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::mem;
use std::path::Path;

/// The hashes in memory. They take at most 18 MiB.
pub(super) const MAX_HASHES: usize = 900_000;
/// Enough for a store of the largest quota, without a second division.
const PARTS: u64 = 64;

pub(super) struct KeyCount<'a> {
    /// For the temporary files, which have no names.
    dir: &'a Path,
    max_hashes: usize,
    hasher: RandomState,
    /// The hashes of the keys that exist, unless there are `parts`.
    live: HashSet<u64, foldhash::fast::RandomState>,
    /// For each change, its hash and whether it is a tombstone.
    parts: Vec<BufWriter<File>>,
}

impl KeyCount<'_> {
    pub fn new(dir: &Path, max_hashes: usize) -> KeyCount<'_> {
        assert!(max_hashes > 0, "a single key cannot be divided");
        let (hasher, live, parts) = Default::default();
        KeyCount { dir, max_hashes, hasher, live, parts }
    }

    /// Adds the next record in the order of revisions, which has `key`.
    pub fn add(&mut self, key: &[u8], is_tombstone: bool) -> io::Result<()> {
        let hash = self.hasher.hash_one(key);
        if !self.parts.is_empty() {
            return self.write(hash, is_tombstone);
        }
        if is_tombstone {
            self.live.remove(&hash);
        } else if self.live.insert(hash) && self.live.len() > self.max_hashes {
            let parts = (0..PARTS).map(|_| tempfile::tempfile_in(self.dir).map(BufWriter::new));
            self.parts = parts.collect::<io::Result<_>>()?;
            mem::take(&mut self.live).into_iter().try_for_each(|hash| self.write(hash, false))?;
        }
        Ok(())
    }

    fn write(&mut self, hash: u64, is_tombstone: bool) -> io::Result<()> {
        let part = &mut self.parts[(hash % PARTS) as usize];
        part.write_all(&hash.to_le_bytes())?;
        part.write_all(&[is_tombstone.into()])
    }

    pub fn finish(self) -> io::Result<usize> {
        let mut keys = self.live.len();
        for part in self.parts {
            let mut part = BufReader::new(part.into_inner()?);
            part.rewind()?;
            let (mut count, mut change) = (KeyCount::new(self.dir, self.max_hashes), [0; 9]);
            while !part.fill_buf()?.is_empty() {
                part.read_exact(&mut change)?;
                count.add(&change[..8], change[8] == 1)?;
            }
            keys += count.finish()?;
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::random::Random;

    #[test]
    fn the_count_is_exact_with_and_without_divisions() {
        let dir = tempfile::tempdir().unwrap();
        for (seed, max_hashes) in [(1, 8), (2, 50), (3, 1_000)] {
            let (mut random, mut live) = (Random::new(seed), HashSet::new());
            let mut count = KeyCount::new(dir.path(), max_hashes);
            for _ in 0..3_000 {
                let (key, is_tombstone) = (random.below(800), random.one_in(3));
                _ = if is_tombstone { live.remove(&key) } else { live.insert(key) };
                count.add(&key.to_be_bytes(), is_tombstone).unwrap();
                assert!(count.live.len() <= max_hashes);
            }
            assert_eq!(count.parts.is_empty(), max_hashes == 1_000);
            assert_eq!(count.finish().unwrap(), live.len(), "{max_hashes} hashes");
        }
    }
}
