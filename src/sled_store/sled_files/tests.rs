//! Tests that do not need sled (see `../sled/tests.rs` for the others): large leaves, and content that sled never
//! writes.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

pub use super::leaf::OVERWRITTEN;
use super::leaf::slot_bytes;
use super::metadata::split_frame;
use super::*;
use crate::{Batch, Engine, Sled, pieces};
use holdfast_base::fuzz::mutations_in;
use holdfast_base::vfs::{OsVfs, ReadOnlyVfs};

pub type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// The pairs that `scan` visits.
pub fn collect(
    scan: impl FnOnce(&mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()>,
) -> io::Result<Pairs> {
    let mut found = Vec::new();
    scan(&mut |key, value| {
        found.push((key.to_vec(), value.to_vec()));
        true
    })?;
    Ok(found)
}

pub fn pairs(engine: &dyn Engine, prefix: &[u8]) -> Pairs {
    collect(|visit| engine.scan(prefix, visit)).unwrap()
}

/// Reads all pairs from the files without sled.
pub fn pairs_in_files(dir: &Path) -> io::Result<Pairs> {
    let mut reader = Reader::open(&ReadOnlyVfs, dir)?;
    collect(|visit| pieces::scan(b"", visit, |prefix, visit| reader.scan(prefix, visit)))
}

/// As [`pairs_in_files`], without joining pieces.
pub fn raw_pairs(dir: &Path) -> io::Result<Pairs> {
    collect(|visit| Reader::open(&ReadOnlyVfs, dir)?.scan(b"", visit))
}

/// The compressed size of each leaf.
pub fn leaf_sizes(dir: &Path) -> Vec<usize> {
    let size = |(_, location): (Bytes, Location)| {
        let mut slot = vec![0; location.slot_bytes as usize];
        let file = OsVfs.open(&location.file(dir)).expect("a slab");
        file.read_exact_at(location.offset(), &mut slot).expect("a slot");
        leaf::content(&slot).expect("a leaf").len()
    };
    metadata::locations(&OsVfs, dir).expect("read").into_iter().map(size).collect()
}

/// A database with incompressible values of these lengths.
fn database(lengths: &[usize]) -> (tempfile::TempDir, Pairs) {
    let mut random = StdRng::seed_from_u64(7);
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut sled = Sled::open(directory.path(), 1 << 20).expect("a new database");
    let (mut batch, mut written) = (Batch::default(), Vec::new());
    for (number, length) in (0_u32..).zip(lengths) {
        let mut value = vec![0; *length];
        random.fill_bytes(&mut value);
        written.push((number.to_be_bytes().to_vec(), value.clone()));
        batch.put(number.to_be_bytes(), value);
    }
    sled.apply(batch).expect("written");
    drop(sled);
    (directory, written)
}

#[test]
fn values_of_every_size_are_read() {
    for length in [0, 9, 150, 3_000, 70_000, 100_000, 140_000, 180_000, 400_000, 3_000_000] {
        let (directory, written) = database(&[length]);
        let found = pairs_in_files(directory.path()).expect("read");
        assert!(found == written, "a value of {length} bytes");
    }
}

/// A state written by the binary of release 0.1.0. Another program has computed the expected checksum.
#[test]
fn the_files_of_the_first_release_are_read() {
    let state =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/data/state-0.1.0/state-1");
    let found = raw_pairs(&state).expect("read");
    let mut checksum = crc32fast::Hasher::new();
    found.iter().flat_map(|(key, value)| [key, value]).for_each(|bytes| checksum.update(bytes));
    assert_eq!((found.len(), checksum.finalize()), (49, 0x1137_5812));
}

#[test]
fn each_sled_file_has_a_slot_size() {
    let (directory, _) = database(&[1]);
    let names = OsVfs.list(&directory.path().join("slabs")).expect("listed");
    let mut sizes: Vec<u64> = names.iter().filter_map(|name| name.parse().ok()).collect();
    sizes.sort_unstable();
    assert_eq!(sizes, (0..=u8::MAX).map_while(slot_bytes).collect::<Vec<_>>());
}

#[test]
fn a_database_without_a_flush_is_empty() {
    assert_eq!(pairs_in_files(tempfile::tempdir().expect("made").path()).expect("read"), []);
}

#[test]
fn a_leaf_that_is_missing_is_noticed() {
    let (directory, _) = database(&[50; 200]);
    let open = || Reader::open(&OsVfs, directory.path()).expect("read");
    assert!(open().leaves.len() > 5);
    for missing in 0..open().leaves.len() {
        let mut reader = open();
        let (low_key, _) = reader.leaves.remove(missing);
        let whole = reader.scan(b"", &mut |_, _| true);
        for error in [whole.expect_err("refused"), reader.get(&low_key).expect_err("refused")] {
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}

/// Checksums detect damage by the disk. Any other content may be rejected or read, but must not cause a panic.
#[test]
fn malformed_content_is_refused_without_a_panic() {
    let unpack = |packed: &[u8]| zstd::decode_all(packed).expect("what sled has packed");
    let (directory, _) = database(&[3, 40, 0, 7]);
    let files = metadata::Files::list(&OsVfs, directory.path()).expect("listed");
    let log = OsVfs.read(&files.log(*files.logs.last().expect("a log"))).expect("read");
    let (frame, _) = split_frame(&log).expect("a flush");
    let locations = metadata::locations(&OsVfs, directory.path()).expect("read");
    let (_, location) = locations[0];
    let slab = location.file(directory.path());
    let slot_bytes = slab.file_name().and_then(|name| name.to_str()?.parse().ok());
    let slots = OsVfs.read(&slab).expect("read");
    let slot = slots[location.offset() as usize..].chunks(slot_bytes.expect("a size")).next();
    let leaf = leaf::content(slot.expect("a slot")).expect("a leaf");
    let valid = [unpack(frame), unpack(leaf)];
    let mut refused = 0;
    mutations_in(2_000, &valid, |bytes, _| {
        let packed = zstd::encode_all(bytes, 1).expect("packed");
        refused += usize::from(Leaf::decode(&packed).is_err());
        refused += usize::from(metadata::Leaves::default().replay_frame(&packed).is_err());
        refused += usize::from(Leaf::decode(bytes).is_err());
    });
    assert!(refused > 0);
}
