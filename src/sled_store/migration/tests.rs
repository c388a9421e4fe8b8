//! Converts states of format 1, also those with a leaf that sled has corrupted.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::home::tests::{copy_recorded, simulated};
use crate::sled_files::tests::{OVERWRITTEN, Pairs, leaf_sizes, pairs, raw_pairs};
use crate::{CURRENT, Engines, Memory, Packed, StateDir};
use holdfast_base::types::Revision;
use holdfast_base::vfs::{MemVfs, OsVfs, Survival, create_dir_durably};

type Db = ::sled::Db<32>;

const CURRENT_TEXT: &str = "state-1 afb86037\n";

/// Stores `pairs` as they are, with their seal if `is_sealed`.
fn store(db: &Db, pairs: &Pairs, is_sealed: bool) {
    let mut batch = Batch::default();
    pairs.iter().for_each(|(key, value)| batch.put(&key[..], &value[..]));
    if is_sealed {
        let hashes = pairs.iter().map(|(key, value)| sealed::hash(key, value));
        sealed::put_seal(&mut batch, hashes.fold(0, u64::wrapping_add));
    }
    batch.items().for_each(|(_, key, value)| _ = db.insert(key, value).unwrap());
    db.flush().unwrap();
}

/// A state of format 1 in a temporary directory.
struct Former {
    directory: tempfile::TempDir,
}

impl Former {
    fn new(is_sealed: bool) -> (Former, Db) {
        let former = Former { directory: tempfile::tempdir().unwrap() };
        let config = ::sled::Config::new().path(former.files()).zstd_compression_level(1);
        let db = config.open().unwrap();
        fs::write(former.root().join(CURRENT), CURRENT_TEXT).unwrap();
        if is_sealed {
            fs::create_dir(former.root().join("state-0")).unwrap();
        }
        (former, db)
    }

    fn with(pairs: &Pairs, is_sealed: bool) -> Former {
        let (former, db) = Former::new(is_sealed);
        store(&db, pairs, is_sealed);
        former
    }

    /// A history in blocks, from which some records were removed, and long keys. Also returns the pairs of its user.
    fn with_history() -> (Former, Pairs) {
        let disk = Memory::new().disk();
        let mut engine = Packed::new(Box::new(Memory::open(&disk)));
        let record = |main| [&b"r"[..], &Revision::new(main, 0).to_bytes()].concat();
        let mut batch = Batch::default();
        for main in 2..600 {
            batch.put(record(main), vec![main as u8; 200]);
            batch.put(format!("p{main}{}", "k".repeat(main as usize)), "a member");
        }
        engine.apply(batch).unwrap();
        let garbage = (2..600).step_by(7).map(record).collect();
        engine.apply(Batch { garbage, ..Batch::default() }).and_then(|()| engine.flush()).unwrap();
        let written = pairs(&engine, b"");
        (Former::with(&pairs(&Memory::open(&disk), b""), true), written)
    }

    /// One pair of random bytes below `alphabet`, in the leaf that sled corrupts.
    fn with_overwritten_leaf(alphabet: u16, is_sealed: bool) -> (Former, Pairs) {
        let mut random = StdRng::seed_from_u64(3);
        let bytes = Vec::from_iter((0..200_000).map(|_| random.random_range(0..alphabet) as u8));
        let ((former, db), mut length) = (Former::new(is_sealed), OVERWRITTEN.1);
        for attempt in 0..500 {
            let written = vec![(b"k".to_vec(), bytes[attempt..][..length].to_vec())];
            store(&db, &written, is_sealed);
            let [size] = leaf_sizes(&former.files())[..] else { panic!("one leaf") };
            if size == OVERWRITTEN.1 {
                return (former, written);
            }
            length = length + OVERWRITTEN.1 - size;
        }
        panic!("no value gives that leaf");
    }

    fn root(&self) -> PathBuf {
        self.directory.path().join("state")
    }

    fn files(&self) -> PathBuf {
        self.root().join("state-1")
    }

    fn home(&self) -> StateDir {
        StateDir::on_disk(self.root(), 1 << 20)
    }

    /// The pairs of a copy, of the first start, and of the next, which all must agree.
    fn converted(&self) -> Pairs {
        let copy = self.home().open_copy(&self.directory.path().join("copy")).unwrap();
        let found = pairs(copy.as_ref(), b"");
        assert!(self.is_unconverted());
        for _ in 0..2 {
            let engine = self.home().open().unwrap();
            assert!(pairs(engine.as_ref(), b"") == found);
            engine.verify().unwrap();
            assert_eq!(self.names(), ["CURRENT", "state-0", "state-2"]);
        }
        found
    }

    fn names(&self) -> Vec<String> {
        let mut names = OsVfs.list(&self.root()).unwrap();
        names.sort();
        names
    }

    fn is_unconverted(&self) -> bool {
        fs::read(self.root().join(CURRENT)).unwrap().starts_with(b"state-1 ")
            && self.names().last().unwrap() == "state-1"
    }

    fn refusal(&self) -> String {
        let error = self.home().open().err().expect("refused");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(self.is_unconverted());
        error.to_string()
    }
}

#[test]
fn a_state_is_converted_whole_and_once() {
    let (former, written) = Former::with_history();
    assert!(written.len() > 1_000 && former.converted() == written);
}

#[test]
fn large_leaves_are_read() {
    let mut random = StdRng::seed_from_u64(7);
    for length in [0, 70_000, 100_000, 140_000, 180_000, 400_000] {
        let written =
            vec![(b"k".to_vec(), Vec::from_iter((0..length).map(|_| random.random::<u8>())))];
        assert!(raw_pairs(&Former::with(&written, false).files()).unwrap() == written, "{length}");
    }
}

#[test]
fn a_state_that_the_first_release_wrote_is_converted_whole() {
    let former = Former { directory: tempfile::tempdir().unwrap() };
    copy_recorded("state-0.1.0", &former.root());
    let mut engine = Memory::new();
    let mut batch = Batch::default();
    raw_pairs(&former.files()).unwrap().into_iter().for_each(|(key, value)| batch.put(key, value));
    engine.apply(batch).unwrap();
    let expected = pairs(&Packed::new(Box::new(engine)), b"");
    assert!(expected.len() > 100 && former.converted() == expected);
}

#[test]
fn a_leaf_that_has_lost_its_last_byte_is_converted_whole() {
    for (alphabet, is_sealed) in [(256, true), (16, true), (64, false)] {
        let (former, written) = Former::with_overwritten_leaf(alphabet, is_sealed);
        assert!(former.converted() == written, "{alphabet}, {is_sealed}");
    }
}

/// sled never writes such a frame, in which each value of the lost byte gives another valid leaf.
#[test]
fn the_seal_decides_between_readings_of_the_lost_byte() {
    for is_sealed in [true, false] {
        let (_, mut written) = Former::with_overwritten_leaf(256, is_sealed);
        written[0].1.last_chunk_mut::<3>().unwrap().fill(2);
        let former = Former::with(&written, is_sealed);
        let slab = former.files().join("slabs/65536");
        let mut slot = fs::read(&slab).unwrap();
        let leaf = zstd::decode_all(&slot[..OVERWRITTEN.1]).unwrap();
        // RFC 8878: a raw block, five empty ones, and a last one that repeats its byte over the end of the value and the
        // two unused numbers.
        let kept = &leaf[..leaf.len() - 19];
        let block = |kind: usize, bytes: usize| (bytes << 3 | kind).to_le_bytes()[..3].to_vec();
        let head = [0x28, 0xb5, 0x2f, 0xfd, 0, 0x48];
        let frame = [&head[..], &block(0, kept.len()), kept, &[0; 15], &block(3, 19)].concat();
        assert_eq!(frame.len() + 1, OVERWRITTEN.1);
        slot[..frame.len()].copy_from_slice(&frame);
        let (summed, sum) = slot.split_last_chunk_mut::<4>().unwrap();
        *sum = (crc32fast::hash(summed) ^ 0xaf).to_le_bytes();
        fs::write(slab, slot).unwrap();
        match is_sealed {
            true => assert!(former.converted() == written),
            false => assert!(former.refusal().contains("no checksum confirms")),
        }
    }
}

#[test]
fn a_damaged_state_is_not_converted() {
    let (former, _) = Former::with_history();
    let slabs = former.files().join("slabs");
    let files = OsVfs.list(&slabs).unwrap().into_iter().map(|name| slabs.join(name));
    let largest = files.max_by_key(|file| fs::metadata(file).unwrap().len()).unwrap();
    let mut bytes = fs::read(&largest).unwrap();
    bytes[20] ^= 1;
    fs::write(&largest, bytes).unwrap();
    assert!(former.refusal().contains(largest.to_str().unwrap()));
}

#[test]
fn a_state_that_differs_from_its_seal_is_converted_only_if_the_operator_accepts_it() {
    let (key, seal) = (b"k".to_vec(), [&[1][..], &[7; 8]].concat());
    let former =
        Former::with(&vec![(sealed::SEAL_KEY.to_vec(), seal), (key.clone(), vec![1])], false);
    fs::create_dir(former.root().join("state-0")).unwrap();
    assert!(former.refusal().contains("#damaged-state"));
    fs::remove_dir(former.root().join("state-0")).unwrap();
    assert_eq!(former.converted(), [(key, vec![1])]);
}

/// Engines that lose the pair `p2kk`, or find the disk full.
struct Failing(Option<io::ErrorKind>);

#[derive(Default)]
struct FailingEngine {
    memory: Memory,
    flush_error: Option<io::ErrorKind>,
    /// What it has written since it was last relieved.
    cached_bytes: usize,
}

impl Engines for Failing {
    fn open(&self, _: &Path) -> io::Result<Box<dyn Engine>> {
        Ok(Box::new(FailingEngine { flush_error: self.0, ..FailingEngine::default() }))
    }
}

impl Engine for FailingEngine {
    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        batch.remove("p2kk");
        self.cached_bytes += batch.len_bytes();
        self.memory.write_batch(batch)
    }

    fn relieve_memory(&mut self) -> io::Result<()> {
        self.cached_bytes = 0;
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.flush_error.map_or(Ok(()), |kind| Err(kind.into()))
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.memory.get(key)
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        self.memory.scan(prefix, visit)
    }

    fn size_bytes(&self) -> u64 {
        0
    }
}

#[test]
fn the_old_state_stays_unless_the_new_one_is_written_read_back_and_loaded() {
    let (former, written) = Former::with_history();
    for (kind, text) in
        [(None, "cannot be read back"), (Some(io::ErrorKind::StorageFull), "needs disk space")]
    {
        let home = StateDir::new(former.root(), Arc::new(OsVfs), Arc::new(Failing(kind)));
        let error = home.open().err().expect("refused").to_string();
        assert!(error.contains(text) && former.is_unconverted(), "{error}");
    }
    assert!(former.home().load(|_| Err::<(), ()>(())).unwrap().is_err() && former.is_unconverted());
    assert!(former.converted() == written);
}

/// Copies `from`, a directory on the real disk, to `to` on a simulated disk, durably.
fn load(vfs: &MemVfs, from: &Path, to: &Path) {
    create_dir_durably(vfs, to).unwrap();
    for name in OsVfs.list(from).unwrap() {
        let (from, to) = (from.join(&name), to.join(&name));
        if from.is_dir() {
            load(vfs, &from, &to);
        } else {
            let file = vfs.create(&to).unwrap();
            file.write_at(0, &fs::read(from).unwrap()).and_then(|()| file.sync()).unwrap();
        }
    }
    vfs.sync_dir(to).unwrap();
}

#[test]
#[ignore = "long"]
fn a_power_cut_at_any_operation_of_a_conversion_loses_nothing() {
    let (former, written) = Former::with_history();
    let disk = || {
        let vfs = MemVfs::default();
        load(&vfs, &former.root(), Path::new("/data/state"));
        vfs
    };
    let whole = disk();
    let before = whole.operations();
    simulated(&whole).open().expect("nothing is in the way");
    let operations = whole.operations() - before;
    assert!(operations > 10, "{operations}");
    for cut in 0..operations {
        let seeds = (0..2).map(|seed| Survival::Some(cut * 2 + seed));
        for survival in [Survival::Nothing, Survival::Everything].into_iter().chain(seeds) {
            let vfs = disk();
            vfs.cut_power_after(cut);
            simulated(&vfs).open().err().expect("the power was cut");
            let left = vfs.after_power_cut(survival);
            // Cuts the power again during the recovery.
            left.cut_power_after(cut % 7);
            drop(simulated(&left).open());
            let left = left.after_power_cut(survival);
            let engine = simulated(&left).open();
            let engine = engine.unwrap_or_else(|error| panic!("{cut}, {survival:?}: {error}"));
            assert!(pairs(engine.as_ref(), b"") == written, "cut at {cut}, {survival:?}");
            assert_eq!(left.list(Path::new("/data/state")).unwrap().len(), 3);
        }
    }
}

#[test]
fn a_copy_lets_the_engine_empty_its_cache_between_batches() {
    let written = vec![(b"first".to_vec(), vec![0; BATCH_BYTES]), (b"last".to_vec(), vec![0])];
    let (former, mut to) = (Former::with(&written, false), FailingEngine::default());
    FormerState::read(&OsVfs, &former.files(), false).unwrap().copy(&mut to).unwrap();
    assert!((1..100).contains(&to.cached_bytes), "{}", to.cached_bytes);
}
