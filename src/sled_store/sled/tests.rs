//! Compares the engine with the one in memory, damages its files, and kills its process.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::super::sled_files::metadata;
use super::super::sled_files::tests::{Pairs, collect, pairs, pairs_in_files};
use super::super::{Memory, StateDir};
use super::*;
use holdfast_base::vfs::OsVfs;

const CACHE_BYTES: usize = 1 << 20;

/// Changes a few thousand keys with three prefixes. Some keys are prefixes of others.
fn random_batch(random: &mut StdRng) -> Batch {
    let key = |random: &mut StdRng| {
        let mut key = vec![b"abc"[random.random_range(0..3)]];
        let number = random.random_range(0..4000_u32).to_be_bytes();
        key.extend(&number[random.random_range(0..4)..]);
        key
    };
    let mut batch = Batch::default();
    for _ in 0..random.random_range(0..400) {
        match random.random_range(0..10) {
            0..6 => batch.put(key(random), vec![7; random.random_range(0..80_usize).pow(2)]),
            6..9 => batch.remove(key(random)),
            _ => batch.garbage.push(key(random)),
        }
    }
    batch
}

#[test]
fn contents_match_the_memory_engine_also_after_reopening() {
    (1..=3).for_each(mirror);
}

#[test]
fn a_scan_stops_when_its_visitor_returns_false() {
    let directory = tempfile::tempdir().unwrap();
    let mut sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
    let pairs = 400_usize;
    let mut batch = Batch::default();
    (0..pairs).for_each(|n| batch.put(n.to_be_bytes(), [7]));
    sled.apply(batch).unwrap();
    for enough in [1, 3, 30, 31, 32, pairs] {
        let mut seen = 0;
        let mut visit = |_: &[u8], _: &[u8]| {
            seen += 1;
            seen < enough
        };
        sled.scan(&[], &mut visit).unwrap();
        assert_eq!(seen, enough);
    }
}

fn mirror(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let directory = tempfile::tempdir().unwrap();
    let mut memory = Memory::new();
    let mut sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
    for round in 0..40 {
        let batch = random_batch(&mut random);
        memory.apply(batch.clone()).unwrap();
        sled.apply(batch).unwrap();
        match random.random_range(0..6) {
            0 => sled.flush().unwrap(),
            1 => {
                drop(sled);
                let found = pairs_in_files(directory.path()).unwrap();
                assert!(found == pairs(&memory, b""), "seed {seed} round {round}");
                sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
            }
            2 => {}
            // A scan would flush, and some flushes must have several batches.
            _ => continue,
        }
        for prefix in [&b""[..], b"a", b"b\0\0", b"d"] {
            assert_eq!(pairs(&memory, prefix), pairs(&sled, prefix), "seed {seed} round {round}");
        }
    }
    for (key, value) in pairs(&memory, b"") {
        assert_eq!(sled.get(&key).unwrap(), Some(value));
    }
    assert_eq!(sled.get(b"absent").unwrap(), None);
    assert!(sled.size_bytes() > 0);
}

/// Keys with ascending names begin, and end in the next batch, as locks on order numbers do.
fn brief_keys() -> impl Iterator<Item = Batch> {
    (0..20_u32).flat_map(|round| {
        let keys = || (round * 500..(round + 1) * 500).map(|it| format!("h/order-{it:09}"));
        let (mut begin, mut end) = (Batch::default(), Batch::default());
        keys().for_each(|key| begin.put(key, "held"));
        keys().for_each(|key| end.remove(key));
        [begin, end]
    })
}

#[test]
fn removed_keys_leave_no_leaves() {
    let directory = tempfile::tempdir().unwrap();
    let mut sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
    brief_keys().for_each(|batch| sled.apply(batch).unwrap());
    drop(sled);
    assert_eq!(crate::low_keys(&OsVfs, directory.path()).expect("read").len(), 1);
}

/// Otherwise a transfer that fills the disk would leave it full.
#[test]
fn a_discarded_state_frees_its_space_although_its_files_stay_open() {
    let directory = tempfile::tempdir().unwrap();
    let mut staged = StateDir::on_disk(directory.path().to_owned(), CACHE_BYTES).stage().unwrap();
    staged.engine().flush().unwrap();
    // As the handle that is leaked after a failed flush.
    let slabs = fs::read_dir(directory.path().join("state-1/slabs")).unwrap();
    let open = Vec::from_iter(slabs.map(|entry| File::open(entry.unwrap().path()).unwrap()));
    let bytes = || open.iter().map(|file| file.metadata().unwrap().len()).sum::<u64>();
    assert!(bytes() > 0);
    drop(staged);
    assert_eq!(bytes(), 0);
}

#[test]
fn a_batch_that_fails_halfway_is_never_stored() {
    let directory = tempfile::tempdir().unwrap();
    let sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
    let half = |db: &Db| db.insert("half", "of a batch").and(Err::<(), _>(io::Error::other("no")));
    sled.guarded(half).unwrap_err();
    sled.scan(b"", &mut |_, _| true).unwrap_err();
    drop(sled);
    assert_eq!(pairs_in_files(directory.path()).unwrap(), []);
}

/// sled itself would search forever for the keys of the leaf that it has lost.
#[test]
fn a_lost_leaf_is_refused_without_a_hang() {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    let mut sled = Sled::open(dir, CACHE_BYTES).unwrap();
    for keys in [0..10_u32, 10..200, 200..400] {
        let mut batch = Batch::default();
        keys.for_each(|key| batch.put(key.to_be_bytes(), "value"));
        sled.apply(batch).and_then(|()| sled.flush()).unwrap();
    }
    drop(sled);
    // The metadata lose the second flush.
    let log = metadata::Files::list(&OsVfs, dir).unwrap().log(1);
    let frames = fs::read(&log).unwrap();
    let (_, from_second) = metadata::split_frame(&frames).unwrap();
    let (_, from_third) = metadata::split_frame(from_second).unwrap();
    fs::write(log, [&frames[..frames.len() - from_second.len()], from_third].concat()).unwrap();
    flushed::record(&OsVfs, dir).unwrap();

    let sled = Sled::open(dir, CACHE_BYTES).unwrap();
    let refusal = sled.get(&100_u32.to_be_bytes()).unwrap_err();
    assert!(refusal.to_string().contains("does not fit between its neighbours"), "{refusal}");
}

#[test]
fn a_directory_is_opened_once_at_a_time() {
    let directory = tempfile::tempdir().unwrap();
    let first = Sled::open(directory.path(), CACHE_BYTES).unwrap();
    let second = Sled::open(directory.path(), CACHE_BYTES).err().unwrap();
    assert_eq!(second.kind(), io::ErrorKind::WouldBlock);
    drop(first);
    Sled::open(directory.path(), CACHE_BYTES).unwrap();
}

#[test]
fn after_an_error_everything_is_refused_and_dropping_does_not_hang() {
    let directory = tempfile::tempdir().unwrap();
    let mut sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
    sled.guarded(|_| Err::<(), _>(io::Error::other("disk on fire"))).unwrap_err();
    sled.apply(Batch::default()).unwrap_err();
    sled.flush().unwrap_err();
    sled.get(b"key").unwrap_err();
    sled.scan(b"", &mut |_, _| true).unwrap_err();
}

#[test]
fn neither_a_panic_nor_an_error_of_the_disk_is_called_damage() {
    let failure = |work: fn(&Db) -> io::Result<()>| {
        let directory = tempfile::tempdir().unwrap();
        let error = Sled::open(directory.path(), CACHE_BYTES).unwrap().guarded(work).unwrap_err();
        // As when the database is reopened.
        let error = add_context(directory.path(), error);
        (is_defect(&error), error.to_string().contains("damaged"))
    };
    assert_eq!(failure(|_| panic!("a channel is closed")), (true, false));
    assert_eq!(failure(|_| Err(io::ErrorKind::StorageFull.into())), (false, false));
    assert_eq!(failure(|_| Err(io::ErrorKind::InvalidData.into())), (true, true));
}

#[test]
fn a_cookie_emptied_by_a_power_cut_does_not_prevent_opening() {
    let directory = tempfile::tempdir().unwrap();
    let mut batch = Batch::default();
    batch.put("k", "kept");
    Sled::open(directory.path(), CACHE_BYTES).unwrap().apply(batch).unwrap();
    let cookie = directory.path().join("durability_cookie");
    let written = std::fs::read(&cookie).unwrap();
    for left in [vec![], vec![0_u8; written.len()]] {
        std::fs::write(&cookie, left).unwrap();
        let found = open_and_read(directory.path()).unwrap();
        assert_eq!(found, [(b"k".to_vec(), b"kept".to_vec())]);
        assert_eq!(std::fs::read(&cookie).unwrap(), written);
    }
}

/// Makes a database whose newest snapshot has the pair `k`, and whose only log is not recorded as flushed yet.
fn just_opened(dir: &Path) -> metadata::Files {
    let mut batch = Batch::default();
    batch.put("k", "kept");
    Sled::open(dir, CACHE_BYTES).unwrap().apply(batch).unwrap();
    drop(open_db(dir, CACHE_BYTES, Files::Flushed).unwrap());
    metadata::Files::list(&OsVfs, dir).unwrap()
}

#[test]
fn a_snapshot_without_a_later_log_opens_whole_and_earlier_snapshots_are_removed() {
    let directory = tempfile::tempdir().unwrap();
    let files = just_opened(directory.path());
    std::fs::remove_file(files.log(2)).unwrap();
    std::fs::copy(files.snapshot(1), files.snapshot(0)).unwrap();
    for _ in 0..2 {
        assert_eq!(open_and_read(directory.path()).unwrap(), [(b"k".to_vec(), b"kept".to_vec())]);
    }
    assert!(!files.snapshot(0).exists());
}

#[test]
fn a_lost_snapshot_or_flushed_log_is_refused_and_not_replaced() {
    for loses_log in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let files = just_opened(directory.path());
        if loses_log {
            flushed::record(&OsVfs, directory.path()).unwrap();
        }
        std::fs::remove_file(if loses_log { files.log(2) } else { files.snapshot(1) }).unwrap();
        for _ in 0..2 {
            let refusal = open_and_read(directory.path()).unwrap_err().to_string();
            assert!(refusal.contains("it is missing"), "{refusal}");
        }
    }
}

/// Returns the files below `dir` that are not empty.
pub fn files_below(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_dir() {
            files.extend(files_below(&entry.path()));
        } else if entry.metadata().unwrap().len() > 0 {
            files.push(entry.path());
        }
    }
    files.sort();
    files
}

/// Opens and reads everything, like a member that starts.
fn open_and_read(dir: &Path) -> io::Result<Pairs> {
    collect(|visit| Sled::open(dir, CACHE_BYTES)?.scan(b"", visit))
}

#[test]
fn damage_to_any_file_never_yields_a_wrong_state() {
    let original = tempfile::tempdir().unwrap();
    let mut sled = Sled::open(original.path(), CACHE_BYTES).unwrap();
    for round in 0..30_u64 {
        let mut batch = Batch::default();
        // Overwrites keys repeatedly, so that sled reuses places on the disk.
        for slot in 0..400_u64 {
            batch.put((slot * 7919 % 6000).to_be_bytes(), (round * 1000 + slot).to_be_bytes());
        }
        for slot in 0..200_u64 {
            batch.put((10_000 + round * 200 + slot).to_be_bytes(), vec![round as u8; 100]);
        }
        sled.apply(batch).unwrap();
        sled.flush().unwrap();
        if round == 14 {
            drop(sled);
            sled = Sled::open(original.path(), CACHE_BYTES).unwrap();
        }
    }
    let expected = pairs(&sled, b"");
    drop(sled);
    let files = files_below(original.path());
    let mut random = StdRng::seed_from_u64(1);
    let mut refused = [0, 0];
    for file in &files {
        let name = file.strip_prefix(original.path()).unwrap();
        let bytes = std::fs::read(file).unwrap();
        for turn in 0..6 {
            let mut damaged = bytes.clone();
            let at = random.random_range(0..bytes.len());
            match turn {
                0 => damaged.truncate(at),
                1 => damaged.clear(),
                _ => damaged[at] ^= 1 << random.random_range(0..8),
            }
            let copy = tempfile::tempdir().unwrap();
            for from in &files {
                let to = copy.path().join(from.strip_prefix(original.path()).unwrap());
                std::fs::create_dir_all(to.parent().unwrap()).unwrap();
                std::fs::copy(from, to).unwrap();
            }
            std::fs::write(copy.path().join(name), &damaged).unwrap();
            // The reader without sled comes first, because it changes nothing.
            let readers = [pairs_in_files, open_and_read];
            for (reader, refused) in readers.into_iter().zip(&mut refused) {
                match reader(copy.path()) {
                    Ok(found) => {
                        assert!(found == expected, "{name:?}, turn {turn}: wrong pairs");
                    }
                    Err(error) => {
                        *refused += 1;
                        println!("{name:?} at {at}, turn {turn}: {error}");
                        let path = copy.path().to_str().unwrap();
                        assert!(error.to_string().contains(path), "{name:?}: {error}");
                        assert!(error.to_string().contains("member replace"), "{name:?}: {error}");
                    }
                }
            }
        }
    }
    assert!(refused.iter().all(|refused| *refused > 20), "{refused:?}");
}

const VICTIM_DIRECTORY: &str = "HOLDFAST_TEST_SLED_VICTIM";

/// Not a test itself, but the process that the next test kills.
#[test]
fn victim_of_the_kill_test() {
    let Some(directory) = std::env::var_os(VICTIM_DIRECTORY) else { return };
    let mut sled = Sled::open(Path::new(&directory), CACHE_BYTES).unwrap();
    for round in 0..u64::MAX {
        let mut batch = Batch::default();
        (0..300_u64).for_each(|slot| {
            batch.put((slot * 7919 % 3000).to_be_bytes(), round.to_be_bytes());
        });
        sled.apply(batch).unwrap();
        if round % 3 == 0 {
            sled.flush().unwrap();
            println!("flushed {round}");
        }
    }
}

#[test]
fn a_killed_process_leaves_whole_batches_and_all_that_it_flushed() {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    for lines in [1, 5, 30, 90] {
        let directory = tempfile::tempdir().unwrap();
        let mut victim = Command::new(std::env::current_exe().unwrap())
            .args(["victim_of_the_kill_test", "--nocapture", "--test-threads=1"])
            .env(VICTIM_DIRECTORY, directory.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(victim.stdout.take().unwrap());
        let flushed: Vec<u64> = output
            .lines()
            .filter_map(|line| Some(line.unwrap().split_once("flushed ")?.1.parse().unwrap()))
            .take(lines)
            .collect();
        victim.kill().unwrap();
        victim.wait().unwrap();

        let found_in_files = pairs_in_files(directory.path()).unwrap();
        let sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
        let found = pairs(&sled, b"");
        assert_eq!(found, found_in_files);
        assert_eq!(found.len(), 300);
        assert!(found.iter().all(|pair| pair.1 == found[0].1), "half a batch");
        let round = u64::from_be_bytes(found[0].1.as_slice().try_into().unwrap());
        assert!(round >= *flushed.last().unwrap());
    }
}
