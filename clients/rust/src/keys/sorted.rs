//! An immutable sorted map whose versions share most of their memory.
//!
//! The keys are divided into chunks. A change copies its chunk and the list of chunks, which beside 100,000 keys are a
//! few hundred references each. No chunk is empty, and only the last can be small.

use std::collections::BTreeMap;
use std::sync::Arc;

const MIN_CHUNK_KEYS: usize = 64;
const MAX_CHUNK_KEYS: usize = 256;

type Pair = Arc<(Vec<u8>, Vec<u8>)>;
/// `None` deletes its key.
pub(super) type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

#[derive(Clone, Default)]
pub(super) struct SortedMap {
    chunks: Vec<Arc<[Pair]>>,
    len: usize,
}

impl SortedMap {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let chunk = self.chunks.get(self.index(key))?;
        search(chunk, key).ok().map(|at| &chunk[at].1[..])
    }

    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.chunks.iter().flat_map(|chunk| chunk.iter()).map(|pair| (&pair.0[..], &pair.1[..]))
    }

    /// The number of keys in the chunks that no other version has.
    pub fn unshared_keys(&self) -> usize {
        self.chunks.iter().filter(|it| Arc::strong_count(it) == 1).map(|it| it.len()).sum()
    }

    pub fn changed(&self, changes: Changes) -> SortedMap {
        let mut new = self.clone();
        let mut changes = changes.into_iter().peekable();
        while let Some((first, _)) = changes.peek() {
            let index = new.index(first);
            let next = new.chunks.get(index + 1).map(|chunk| chunk[0].clone());
            let is_inside = |key: &Vec<u8>| next.as_ref().is_none_or(|next| *key < next.0);
            new.rewrite(index, std::iter::from_fn(|| changes.next_if(|(key, _)| is_inside(key))));
        }
        new
    }

    fn index(&self, key: &[u8]) -> usize {
        self.chunks.partition_point(|chunk| chunk[0].0.as_slice() <= key).saturating_sub(1)
    }

    /// The changes are in order, so each moves at most the keys of the old chunk.
    fn rewrite(&mut self, index: usize, changes: impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)>) {
        let mut chunk = self.chunks.get(index).map_or_else(Vec::new, |old| old.to_vec());
        self.len -= chunk.len();
        for (key, value) in changes {
            match (search(&chunk, &key), value) {
                (Ok(at), Some(value)) => chunk[at] = Arc::new((key, value)),
                (Err(at), Some(value)) => chunk.insert(at, Arc::new((key, value))),
                (Ok(at), None) => drop(chunk.remove(at)),
                (Err(_), None) => {}
            }
        }
        self.len += chunk.len();
        let mut end = self.chunks.len().min(index + 1);
        if chunk.len() < MIN_CHUNK_KEYS && end < self.chunks.len() {
            chunk.extend_from_slice(&self.chunks[end]);
            end += 1;
        }
        self.chunks.splice(index..end, split(chunk));
    }
}

/// Divides pairs evenly.
fn split(pairs: Vec<Pair>) -> impl Iterator<Item = Arc<[Pair]>> {
    let parts = pairs.len().div_ceil(MAX_CHUNK_KEYS);
    let mut pairs = pairs.into_iter();
    (0..parts).map(move |part| {
        let count = pairs.len() / (parts - part);
        pairs.by_ref().take(count).collect()
    })
}

fn search(chunk: &[Pair], key: &[u8]) -> Result<usize, usize> {
    chunk.binary_search_by(|pair| pair.0.as_slice().cmp(key))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn key(number: u32) -> Vec<u8> {
        number.to_string().into_bytes()
    }

    #[test]
    fn every_version_keeps_its_keys_in_order() {
        let mut chance = StdRng::seed_from_u64(1);
        let mut versions = vec![(SortedMap::default(), Changes::new())];
        for step in 0..150 {
            let start = chance.random_range(0..1000);
            let count = [1, 30, 1000][chance.random_range(0..3)];
            let writing = [0.0, 0.05, 0.5, 1.0][chance.random_range(0..4)];
            let change = |number| (key(number), chance.random_bool(writing).then(|| key(step)));
            let changes: Changes = (start..start + count).map(change).collect();
            let (map, mut model) = versions.last().unwrap().clone();
            model.extend(changes.clone());
            versions.push((map.changed(changes), model));
        }
        for (map, model) in versions {
            let present = model.iter().filter_map(|(key, it)| Some((&key[..], it.as_deref()?)));
            assert!(map.iter().eq(present));
            assert_eq!(map.len(), map.iter().count());
            assert!(model.iter().all(|(key, value)| map.get(key) == value.as_deref()));
        }
    }

    #[test]
    fn a_change_copies_one_chunk() {
        let all = (0..10_000).map(|number| (key(number), Some(Vec::new()))).collect();
        let before = SortedMap::default().changed(all);
        let after = before.changed([(key(5000), None)].into());
        assert!((1..=MAX_CHUNK_KEYS).contains(&after.unshared_keys()));
    }
}
