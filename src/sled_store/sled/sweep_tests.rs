//! Shows that sled is sound for all sizes of leaf that the engine can produce.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, RngExt, SeedableRng};

use super::super::pieces::{LEAF_FANOUT, MAX_PAIR_BYTES, MAX_SLOT_BYTES};
use super::super::sled_files::tests::{Pairs, leaf_sizes, pairs, raw_pairs};
use super::*;

const CACHE_BYTES: usize = 1 << 20;
/// The length and the checksum of a slot.
const TRAILER_BYTES: usize = 6;
/// A smaller leaf has no room for a pair and its neighbours' keys. All such fit into the smallest slot, of 64 bytes.
const MIN_LEAF_BYTES: usize = 59;

/// sled itself, with one pair in each leaf.
struct Leaves {
    directory: tempfile::TempDir,
    keys: Vec<[u8; 2]>,
    random: StdRng,
    /// Each value is a part of it.
    noise: Vec<u8>,
}

impl Leaves {
    fn new(count: usize) -> Leaves {
        let directory = tempfile::tempdir().unwrap();
        let db = open_db(directory.path(), CACHE_BYTES, Files::Flushed).unwrap();
        // The first leaf keeps one of the ascending keys, and each other all but two.
        let step = LEAF_FANOUT - 2;
        let all = (0..=(count * step - step + 2) as u16).map(u16::to_be_bytes);
        all.clone().for_each(|key| _ = db.insert(key, []).unwrap());
        let keys = Vec::from_iter(
            all.clone().take(1).chain(all.clone().skip(1).step_by(step)).take(count),
        );
        all.filter(|key| keys.binary_search(key).is_err())
            .for_each(|key| _ = db.remove(key).unwrap());
        let (mut random, mut noise) = (StdRng::seed_from_u64(1), vec![0; 2 * MAX_SLOT_BYTES]);
        random.fill_bytes(&mut noise);
        Leaves { directory, keys, random, noise }
    }

    /// Gives the first leaves incompressible values of these lengths. Reads all back from the files, with sled and with
    /// our reader. Returns the sizes of those leaves.
    fn write_and_read(&mut self, lengths: impl Iterator<Item = usize>) -> Vec<usize> {
        let dir = self.directory.path();
        let written = Pairs::from_iter(self.keys.iter().zip(lengths).map(|(key, length)| {
            (key.to_vec(), self.noise[self.random.random_range(0..1_000)..][..length].to_vec())
        }));
        let db = open_db(dir, CACHE_BYTES, Files::Flushed).unwrap();
        written.iter().for_each(|(key, value)| _ = db.insert(key, &value[..]).unwrap());
        db.flush().unwrap();
        drop(db);
        let db = open_db(dir, CACHE_BYTES, Files::Flushed).unwrap();
        for (key, value) in &written {
            assert!(db.get(key).unwrap().unwrap() == value, "sled, {} bytes", value.len());
        }
        let found = raw_pairs(dir).unwrap();
        assert!(found.starts_with(&written), "our reader");
        let sizes = leaf_sizes(dir);
        assert_eq!(sizes.len(), self.keys.len());
        sizes[..written.len()].to_vec()
    }
}

/// Writes and reads a leaf of each of these sizes. zstd's overhead varies, so a value is corrected until its leaf fits.
fn sweep(sizes: impl Iterator<Item = usize>) {
    let mut missing = Vec::from_iter(sizes.map(|size| (size, size.saturating_sub(86))));
    let mut leaves = Leaves::new(missing.len().min(1_000));
    let (wanted, mut attempts) = (missing.len(), 0);
    while !missing.is_empty() {
        let mut tried = missing.split_off(missing.len().saturating_sub(leaves.keys.len()));
        // The keys of a leaf change its size too.
        tried.shuffle(&mut leaves.random);
        attempts += tried.len();
        assert!(attempts < 3 * wanted + 1_000, "sizes that no value gives: {tried:?}");
        let sizes = leaves.write_and_read(tried.iter().map(|(_, length)| *length));
        for ((size, length), found) in tried.into_iter().zip(sizes) {
            missing
                .extend((size != found).then_some((size, (length + size).saturating_sub(found))));
        }
    }
}

#[test]
#[ignore = "long"]
fn a_leaf_of_each_size_is_read_back() {
    sweep(MIN_LEAF_BYTES..=MAX_SLOT_BYTES - TRAILER_BYTES);
}

#[test]
fn no_pairs_give_a_leaf_above_the_swept_sizes() {
    let mut random = StdRng::seed_from_u64(2);
    let mut bytes = |length: usize| Vec::from_iter((0..length).map(|_| random.random::<u8>()));
    // Keys with the longest stored form, and full pieces. Leaves are fullest if the keys come in no order.
    let extreme =
        (0..600).map(|_| ([vec![0; 128], bytes(900)].concat(), bytes(3 * MAX_PAIR_BYTES)));
    let mut databases = vec![Pairs::from_iter(extreme)];
    // In one piece, this value gives the leaf that sled corrupts.
    databases.insert(0, vec![(b"k".to_vec(), bytes(65_529 - 73))]);
    for mut written in databases {
        let directory = tempfile::tempdir().unwrap();
        let mut batch = Batch::default();
        written.iter().for_each(|(key, value)| batch.put(&key[..], &value[..]));
        Sled::open(directory.path(), CACHE_BYTES).unwrap().apply(batch).unwrap();
        let sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
        let mut found = pairs(&sled, b"");
        found.sort();
        written.sort();
        assert!(found == written, "our reader");
        sled.verify().unwrap();
        assert!(written.iter().all(|(key, value)| sled.get(key).unwrap().as_ref() == Some(value)));
        let largest = leaf_sizes(directory.path()).into_iter().max().unwrap();
        assert!((35_000..=MAX_SLOT_BYTES - TRAILER_BYTES).contains(&largest), "{largest}");
    }
}
