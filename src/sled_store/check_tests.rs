//! Checks and damages the files of an engine that is in use.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use super::sled::tests::files_below;
use super::sled_files::tests::{Pairs, pairs};
use super::*;

/// So small that the engine is reopened often.
const CACHE_BYTES: usize = 64 << 10;

fn open(root: &Path) -> io::Result<Box<dyn Engine>> {
    let engine = StateDir::on_disk(root.to_owned(), CACHE_BYTES).open()?;
    engine.verify().map(|()| engine)
}

fn check(engine: &mut dyn Engine) -> io::Result<()> {
    engine.check(&mut || true).map(|is_done| assert!(is_done))
}

/// Changes keys on both sides of the seal. A third of them differ only after the bytes that determine their order.
fn random_batch(random: &mut StdRng, changes: usize) -> Batch {
    let mut batch = Batch::default();
    for _ in 0..changes {
        let prefix = [&b"A"[..], b"k\0", &[b'l'; 200]][random.random_range(0..3)];
        let key = [prefix, &random.random_range(0..300_u16).to_be_bytes()].concat();
        let mut value = vec![0; random.random_range(0..70_usize).pow(2)];
        random.fill_bytes(&mut value);
        if random.random_ratio(2, 3) { batch.put(key, value) } else { batch.remove(key) }
    }
    batch
}

#[test]
fn writes_between_the_steps_of_a_check_are_never_taken_for_damage() {
    let (root, mut random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(1));
    let mut engine = open(root.path()).unwrap();
    engine.apply(random_batch(&mut random, 600)).unwrap();
    let mut checks = 0;
    for step in 0..60 {
        engine.apply(random_batch(&mut random, 40)).and_then(|()| engine.flush()).unwrap();
        let found = engine.check(&mut || !random.random_ratio(1, 50));
        checks += u32::from(found.unwrap_or_else(|error| panic!("step {step}: {error}")));
    }
    assert!((2..20).contains(&checks), "{checks}");
}

/// The pairs that a start would find if the process were killed now.
fn after_a_kill(root: &Path) -> io::Result<Pairs> {
    let copy = tempfile::tempdir().unwrap();
    for from in files_below(root) {
        let to = copy.path().join(from.strip_prefix(root).unwrap());
        fs::create_dir_all(to.parent().unwrap()).and_then(|()| fs::copy(from, to)).unwrap();
    }
    let mut found = pairs(open(copy.path())?.as_ref(), b"");
    found.sort();
    Ok(found)
}

fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    files_below(dir).into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

#[test]
#[ignore = "long"]
fn a_check_passes_exactly_if_a_start_would_find_everything() {
    let (root, mut random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(2));
    let (dir, mut model) = (root.path().join("state-1"), Memory::new());
    let mut engine = open(root.path()).unwrap();
    let mut earlier = Vec::new();
    for changes in [300, 30, 30, 30, 30] {
        earlier = contents(&dir);
        let batch = random_batch(&mut random, changes);
        model.apply(batch.clone()).unwrap();
        engine.apply(batch).and_then(|()| engine.flush()).unwrap();
    }
    let (expected, mut failures) = (pairs(&model, b""), [0; 4]);
    for (path, intact) in contents(&dir) {
        let slot =
            path.file_name().unwrap().to_str().unwrap().parse().unwrap_or(intact.len().div_ceil(2));
        for (way, failures) in failures.iter_mut().enumerate() {
            let (mut bytes, at) = (intact.clone(), random.random_range(0..intact.len()));
            match way {
                0 => bytes[at] ^= 1 << random.random_range(0..8),
                1 => {
                    bytes = earlier
                        .iter()
                        .find(|it| it.0 == path)
                        .map_or(vec![0; at], |it| it.1.clone())
                }
                2 => bytes.copy_within(..slot, intact.len() - slot),
                _ => bytes.truncate(at),
            }
            fs::write(&path, bytes).unwrap();
            let starts = after_a_kill(root.path()).is_ok_and(|found| found == expected);
            let checked = check(engine.as_mut());
            assert_eq!(checked.is_ok(), starts, "{path:?}, way {way}: {checked:?}");
            assert!(checked.as_ref().err().is_none_or(is_damage), "{checked:?}");
            *failures += u32::from(!starts);
        }
        fs::write(&path, intact).unwrap();
    }
    assert!(failures.iter().all(|failures| *failures > 2), "{failures:?}");
    check(engine.as_mut()).unwrap();
}

/// Such a state matches its own seal, but the log may have been purged beyond it.
#[test]
fn a_state_that_has_lost_its_whole_last_flush_fails_the_check() {
    let (root, mut random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(3));
    let mut engine = open(root.path()).unwrap();
    engine.apply(random_batch(&mut random, 30)).and_then(|()| engine.flush()).unwrap();
    let earlier = contents(root.path());
    engine.apply(random_batch(&mut random, 30)).and_then(|()| engine.flush()).unwrap();
    check(engine.as_mut()).unwrap();
    earlier.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
    after_a_kill(root.path()).unwrap();
    assert!(is_damage(&check(engine.as_mut()).unwrap_err()));
}

const KEYS: u32 = 1_200;

/// Gives each key a value that does not compress, so that most leaves are in one file.
fn fill() -> Batch {
    let (mut batch, mut random) = (Batch::default(), StdRng::seed_from_u64(4));
    (0..KEYS).for_each(|key| batch.put(key.to_be_bytes(), random.random::<[u8; 32]>()));
    batch
}

/// Changes the largest file of leaves. `change` also gets the size of its slots.
fn change_leaves(dir: &Path, change: impl FnOnce(&mut Vec<u8>, usize)) {
    let slabs = contents(&dir.join("slabs")).into_iter();
    let (path, mut bytes) = slabs.max_by_key(|(_, bytes)| bytes.len()).unwrap();
    change(&mut bytes, path.file_name().unwrap().to_str().unwrap().parse().unwrap());
    fs::write(path, bytes).unwrap();
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_misplaced_leaf_on_which_sled_spins_is_a_defect() {
    let root = tempfile::tempdir().unwrap();
    open(root.path()).unwrap().apply(fill()).unwrap();
    let (mut engine, dir) = (open(root.path()).unwrap(), root.path().join("state-1"));
    // The first write ends the load, which does not use sled.
    engine.apply(Batch::default()).unwrap();
    change_leaves(&dir, |bytes, slot| bytes.copy_within(9 * slot..10 * slot, 20 * slot));
    let options = WriterOptions { spin_limit: Duration::from_millis(200), ..Default::default() };
    let writer = StateWriter::start(engine, 0, options).unwrap();
    let mut defects = writer.defects();
    writer.send(1, fill()).await.unwrap();
    let defect = defects.wait_for(Option::is_some).await.unwrap().clone().unwrap();
    assert!(defect.message.contains("makes no progress"), "{defect}");
    writer.rewrite(1, |_| Ok(Box::new(Memory::new()))).unwrap();
    assert_eq!(writer.flush().await.unwrap(), 1);
    // As the removal of a replaced state does, which ends this kind of loop.
    change_leaves(&dir, |bytes, _| bytes.clear());
}

/// Otherwise this process is aborted.
#[test]
fn closing_survives_a_damaged_leaf_that_sled_has_yet_to_move() {
    for seed in 0..9 {
        let (dir, mut random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(seed));
        Sled::open(dir.path(), 1 << 20).unwrap().apply(fill()).unwrap();
        let (mut sled, mut removal) = (Sled::open(dir.path(), 1 << 20).unwrap(), Batch::default());
        (0..KEYS / 2).for_each(|key| removal.remove(key.to_be_bytes()));
        sled.apply(removal).unwrap();
        (0..seed % 3).for_each(|_| sled.flush().unwrap());
        // sled moves the leaves at the end of the file. It aborts if it has read another one before the damaged one.
        change_leaves(dir.path(), |bytes, slot| {
            let at = bytes.len() - 1 - slot * random.random_range(2..12);
            bytes[at] ^= 1;
        });
        drop(sled);
    }
}
