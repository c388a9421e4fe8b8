//! Finds the prefixes whose keys take most of the store.
//!
//! Keys are read in order and in pages, without the machine's lock. The keys of a folder follow each other, so only the
//! current folder and the largest ones so far are kept, however many there are.

use crate::Node;
use holdfast_base::types::KeyRange;
use holdfast_mvcc::RECORD_OVERHEAD_BYTES;
use holdfast_mvcc::Record;
use holdfast_raft::replica::Failure;

/// They fit on one screen.
const MAX_GROUPS: usize = 20;
/// Only this much of a key after the prefix counts for its group, which bounds the work for a key.
const MAX_NAME_BYTES: usize = 256;

/// The keys below one prefix.
#[derive(Debug, Default)]
pub struct PrefixSizes {
    /// Largest first.
    pub largest: Vec<KeyGroup>,
    pub keys: u64,
    pub size_bytes: u64,
}

/// The keys of one folder, or all that are in none.
#[derive(Debug)]
pub struct KeyGroup {
    /// What they have in common after the prefix. That of a folder ends with a slash.
    pub name: Vec<u8>,
    pub keys: u64,
    pub size_bytes: u64,
    pub is_flat: bool,
}

impl Node {
    pub async fn prefix_sizes(&self, prefix: &[u8]) -> Result<PrefixSizes, Failure> {
        let mut tally = Tally::default();
        let add = |records: Vec<Record>| {
            for record in records {
                let own_bytes = (record.key().len() + record.value().len()) as u64;
                tally.add(&record.key()[prefix.len()..], own_bytes + RECORD_OVERHEAD_BYTES);
            }
        };
        self.walk_keys(KeyRange::prefix(prefix), add).await?;
        Ok(tally.finish())
    }
}

#[derive(Default)]
struct Tally {
    sizes: PrefixSizes,
    folder: Option<KeyGroup>,
    flat: Option<KeyGroup>,
}

impl Tally {
    /// Names must ascend.
    fn add(&mut self, name: &[u8], size_bytes: u64) {
        let name = &name[..name.len().min(MAX_NAME_BYTES)];
        let folder = first_folder(name);
        if let Some(folder) = folder
            && let Some(previous) = self.folder.take_if(|it| !it.name.starts_with(folder))
        {
            self.sizes.add(previous);
        }
        let is_flat = folder.is_none();
        let group = if is_flat { &mut self.flat } else { &mut self.folder };
        let empty = || KeyGroup { name: name.to_vec(), keys: 0, size_bytes: 0, is_flat };
        let group = group.get_or_insert_with(empty);
        let common = group.name.iter().zip(name).take_while(|(one, other)| one == other).count();
        group.name.truncate(common);
        group.keys += 1;
        group.size_bytes += size_bytes;
    }

    fn finish(mut self) -> PrefixSizes {
        for group in [self.folder, self.flat].into_iter().flatten() {
            self.sizes.add(group);
        }
        self.sizes
    }
}

impl PrefixSizes {
    fn add(&mut self, mut group: KeyGroup) {
        self.keys += group.keys;
        self.size_bytes += group.size_bytes;
        if !group.is_flat {
            let slash = group.name.iter().rposition(|byte| *byte == b'/');
            group.name.truncate(slash.expect("its keys have their folder in common") + 1);
        }
        let rank = self.largest.partition_point(|it| it.size_bytes >= group.size_bytes);
        self.largest.insert(rank, group);
        self.largest.truncate(MAX_GROUPS);
    }
}

/// A leading slash ends no folder, because many applications begin all their keys with one.
fn first_folder(name: &[u8]) -> Option<&[u8]> {
    let slash = 1 + name.iter().skip(1).position(|byte| *byte == b'/')?;
    Some(&name[..=slash])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_groups_are_named_by_what_their_keys_share() {
        let mut tally = Tally::default();
        for (name, size_bytes) in [("/a/1", 70), ("/b/1", 60), ("leak-1", 40), ("leak-1/x", 50)] {
            tally.add(name.as_bytes(), size_bytes);
        }
        tally.add(b"leak-2", 40);
        (100..200).for_each(|number| tally.add(format!("many{number}/k").as_bytes(), 1));
        (10..20).for_each(|number| tally.add(format!("red/cache/{number}").as_bytes(), 10));
        let sizes = tally.finish();
        assert_eq!((sizes.keys, sizes.size_bytes, sizes.largest.len()), (115, 460, MAX_GROUPS));
        let first = sizes.largest[..5].iter();
        let first = first.map(|it| (str::from_utf8(&it.name).unwrap(), it.keys, it.is_flat));
        let expected = [
            ("red/cache/", 10, false),
            ("leak-", 2, true),
            ("/a/", 1, false),
            ("/b/", 1, false),
            ("leak-1/", 1, false),
        ];
        assert_eq!(Vec::from_iter(first), expected);
    }
}
