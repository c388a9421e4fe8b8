//! Checks and repairs a running log.

use super::*;
use holdfast_base::vfs::{OsVfs, Survival};

fn check(log: &LogStore) -> io::Result<()> {
    let mut check = log.begin_check()?;
    while !check.step()? {}
    Ok(())
}

/// The files as a start would find them, while the log keeps running.
fn copy_of(vfs: &MemVfs) -> MemVfs {
    let copy = MemVfs::default();
    copy.create_dir_all(Path::new(DIR)).unwrap();
    for path in segment_paths(vfs) {
        copy.create(&path).unwrap().write_at(0, &vfs.read(&path).unwrap()).unwrap();
    }
    copy
}

/// A log of several segments with votes, a truncation and a purge. Its last entry is 30.
fn filled(vfs: &MemVfs) -> LogStore {
    let mut log = open(vfs).unwrap();
    wait(log.save_vote(&Vote::new(1, 7))).unwrap();
    append(&log, entries(1, 0..=40));
    wait(log.truncate_after(Some(log_id(1, 25)))).unwrap();
    wait(log.purge(log_id(1, 14))).unwrap();
    append(&log, entries(2, 26..=30));
    wait(log.save_vote(&Vote::new(3, 8))).unwrap();
    log
}

#[test]
fn a_check_finds_all_damage_that_a_start_would_refuse_or_lose_data_to() {
    let vfs = MemVfs::default();
    let log = filled(&vfs);
    let expected = wait(ask(&log)).unwrap();
    let ways: [fn(&mut Vec<u8>, usize); 4] = [
        |bytes, at| bytes[at] ^= 1 << (at % 8),
        |bytes, at| bytes[at..].iter_mut().take(128).for_each(|byte| *byte = 0),
        |bytes, at| bytes.copy_within(100..164, at.min(900)),
        |bytes, at| bytes.truncate(at),
    ];
    let mut found = [0; 4];
    for path in segment_paths(&vfs) {
        let intact = vfs.read(&path).unwrap();
        for at in (0..intact.len()).step_by(13) {
            for (way, damage) in ways.iter().enumerate() {
                vfs.tamper(&path, |bytes| damage(bytes, at));
                match check(&log) {
                    Err(error) => {
                        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
                        assert!(vfs.read(&path).unwrap() != intact, "{error}");
                        found[way] += 1;
                    }
                    Ok(()) => {
                        let started = open(&copy_of(&vfs)).and_then(|log| wait(ask(&log)));
                        assert_eq!(started.unwrap(), expected, "{path:?} at {at}, way {way}");
                    }
                }
                vfs.tamper(&path, |bytes| bytes.clone_from(&intact));
            }
        }
    }
    assert!(found.iter().all(|found| *found > 100), "{found:?}");
}

#[test]
fn a_repair_keeps_the_vote_and_removes_a_segment_only_with_its_entries() {
    let vfs = MemVfs::default();
    let mut log = filled(&vfs);
    let paths = segment_paths(&vfs);
    vfs.remove_file(&paths[0]).unwrap();
    vfs.tamper(paths.last().unwrap(), Vec::clear);
    check(&log).unwrap_err();

    wait(log.retire_segments()).unwrap();
    append(&log, entries(3, 31..=32));
    assert_eq!(log.surplus(9).unwrap(), Some(30));
    wait(log.purge(log_id(2, 29))).unwrap();
    assert!(log.has_retired_segments().unwrap());
    // A retired segment once had entry 40.
    wait(log.purge(log_id(2, 30))).unwrap();
    assert!(!log.has_retired_segments().unwrap());
    check(&log).unwrap();

    let started = wait(ask(&open(&vfs.after_power_cut(Survival::Nothing)).unwrap())).unwrap();
    assert_eq!((started.vote, started.entries), (Some(Vote::new(3, 8)), entries(3, 31..=32)));
}

#[test]
fn a_power_cut_during_a_needless_repair_loses_nothing() {
    let repair = |mut log: LogStore| {
        wait(log.retire_segments())?;
        wait(log.truncate_after(Some(log_id(2, 28))))?;
        try_append(&log, entries(3, 29..=29))?;
        wait(log.purge(log_id(2, 28)))?;
        log.has_retired_segments().map(|remain| assert!(!remain))
    };
    for cut in 0.. {
        let vfs = MemVfs::default();
        let log = filled(&vfs);
        vfs.cut_power_after(cut);
        let is_complete = repair(log).is_ok();
        for survival in [Survival::Nothing, Survival::Everything, Survival::Some(cut)] {
            let found = wait(ask(&open(&vfs.after_power_cut(survival)).unwrap())).unwrap();
            assert_eq!(found.vote, Some(Vote::new(3, 8)), "cut {cut}");
            let first = found.purged.unwrap().index + 1;
            let indexes = found.entries.iter().map(|entry| entry.log_id.index);
            assert!(indexes.eq(first..=found.last.unwrap().index), "cut {cut}");
            assert!([15, 29].contains(&first) && found.last.unwrap().index >= 28, "cut {cut}");
        }
        if is_complete {
            return assert!(cut > 10, "{cut}");
        }
    }
}

#[test]
fn a_log_with_only_a_vote_is_repaired_at_once() {
    let vfs = MemVfs::default();
    let mut log = open(&vfs).unwrap();
    wait(log.save_vote(&Vote::new(1, 7))).unwrap();
    vfs.tamper(&segment_paths(&vfs)[0], Vec::clear);
    wait(log.retire_segments()).unwrap();
    let started = wait(ask(&open(&vfs.after_kill()).unwrap())).unwrap();
    assert_eq!(started.vote, Some(Vote::new(1, 7)));
}

#[test]
fn a_purge_between_any_two_steps_is_not_taken_for_damage() {
    for steps in 0..6 {
        let vfs = MemVfs::default();
        let mut log = filled(&vfs);
        let mut check = log.begin_check().unwrap();
        (0..steps).for_each(|_| _ = check.step().unwrap());
        append(&log, entries(3, 31..=60));
        wait(log.purge(log_id(2, 26 + steps % 2 * 4))).unwrap();
        while !check.step().unwrap() {}
    }
}

#[tokio::test]
async fn a_check_beside_the_writer_of_real_files_finds_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let options = LogOptions { segment_bytes: 16 << 10, ..LogOptions::default() };
    let mut log = LogStore::open(Arc::new(OsVfs), dir.path().to_owned(), options).unwrap();
    let checked = log.clone();
    let checks =
        holdfast_base::blocking::blocking(false, move || (0..40).try_for_each(|_| check(&checked)));
    let writes = async {
        for index in 0..u64::MAX {
            log.blocking_append([entry_of(1, index, 3_000)]).await.unwrap();
            log.purge(log_id(1, index.saturating_sub(20))).await.unwrap();
        }
    };
    tokio::select! {
        found = checks => found.unwrap(),
        () = writes => {}
    }
}
