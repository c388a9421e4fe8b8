//! A running log: reads, limits, faults, and the writer's thread.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt};
use openraft::storage::IOFlushed;
use openraft::type_config::TypeConfigExt;

use super::*;
use holdfast_base::vfs::{Operation, OsVfs};

fn open_threaded(vfs: impl Vfs + 'static, dir: &Path, options: LogOptions) -> LogStore {
    LogStore::open(Arc::new(vfs), dir.to_owned(), options).unwrap()
}

/// Resolves when an append is durable.
type Done = tokio::sync::oneshot::Receiver<io::Result<()>>;

async fn append_later(log: &LogStore, entries: Vec<LogEntry>) -> io::Result<Done> {
    let (tx, rx) = Raft::oneshot();
    log.clone().append(entries, IOFlushed::signal(tx)).await?;
    Ok(rx)
}

#[tokio::test]
async fn entries_that_are_not_cached_are_read_from_their_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open_threaded(OsVfs, dir.path(), small(WriterMode::Thread));
    for index in 0..100 {
        append_later(&log, vec![entry(1, index)]).await.unwrap().await.unwrap().unwrap();
    }
    log.truncate_after(Some(log_id(1, 89))).await.unwrap();
    append_later(&log, entries(2, 90..=94)).await.unwrap().await.unwrap().unwrap();
    let expected = [entries(1, 0..=89), entries(2, 90..=94)].concat();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), expected);
    assert_eq!(log.try_get_log_entries(88..=91).await.unwrap(), expected[88..=91]);
    assert_eq!(log.try_get_log_entries(95..200).await.unwrap(), []);
    let stream: Vec<_> = log.entries_stream(3..900).await.try_collect().await.unwrap();
    assert_eq!(stream, expected[3..]);
}

#[tokio::test]
async fn a_limited_read_returns_about_a_mebibyte_but_at_least_one_entry() {
    for cache_bytes in [0, 64 << 20] {
        let vfs = MemVfs::default();
        let options =
            LogOptions { cache_bytes, segment_bytes: 8 << 20, ..small(WriterMode::Thread) };
        let mut log = open_threaded(vfs, Path::new(DIR), options);
        let big = 600 << 10;
        let all: Vec<_> = (0..10)
            .map(|index| entry_of(1, index, if index == 9 { 3 << 20 } else { big }))
            .collect();
        append_later(&log, all.clone()).await.unwrap().await.unwrap().unwrap();
        assert_eq!(log.limited_get_log_entries(0, 10).await.unwrap(), all[..1]);
        assert_eq!(log.limited_get_log_entries(9, 10).await.unwrap(), all[9..]);
        let stream: Vec<_> = log.entries_stream(0..10).await.try_collect().await.unwrap();
        assert_eq!(stream, all);
        assert_eq!(log.try_get_log_entries(0..10).await.unwrap(), all);
    }
}

#[tokio::test]
async fn an_entry_is_readable_when_append_returns_and_later_appends_wait_for_room() {
    let (release, held) = mpsc::channel::<()>();
    let (held, holding) = (Mutex::new(held), Arc::new(AtomicBool::new(false)));
    let hold = holding.clone();
    // Blocks the writer after each sync, until the test releases it.
    let observer = move |_| {
        if hold.load(Ordering::Relaxed) {
            let _ = held.lock().unwrap().recv();
        }
    };
    let options = LogOptions {
        queue_bytes: 4096,
        sync_observer: Some(Arc::new(observer)),
        ..LogOptions::default()
    };
    let log = open_threaded(MemVfs::default(), Path::new(DIR), options);
    holding.store(true, Ordering::Relaxed);
    let first = append_later(&log, vec![entry_of(1, 0, 3000)]).await.unwrap();
    assert_eq!(ids(&log.clone().try_get_log_entries(..).await.unwrap()), [(1, 0)]);

    let mut second = Box::pin(append_later(&log, vec![entry_of(1, 1, 9000)]));
    let early = tokio::time::timeout(Duration::from_millis(50), &mut second).await;
    assert!(early.is_err(), "the queue is full");
    drop(release);
    first.await.unwrap().unwrap();
    second.await.unwrap().await.unwrap().unwrap();
    assert_eq!(ids(&log.clone().try_get_log_entries(..).await.unwrap()), [(1, 0), (1, 1)]);
}

#[tokio::test]
async fn completions_come_in_the_order_of_the_appends() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open_threaded(OsVfs, dir.path(), small(WriterMode::Thread));
    let mut flushed = Vec::new();
    for index in 0..500 {
        flushed.push(append_later(&log, vec![entry(1, index)]).await.unwrap());
    }
    // The vote is durable only if everything before it is.
    log.save_vote(&Vote::new(1, 1)).await.unwrap();
    for mut one in flushed {
        one.try_recv().expect("completed before the vote").unwrap();
    }
    log.close().unwrap();
    let mut again = open_threaded(OsVfs, dir.path(), small(WriterMode::Thread));
    assert_eq!(again.try_get_log_entries(..).await.unwrap(), entries(1, 0..=499));
}

#[tokio::test]
async fn the_first_error_stops_the_log_for_good() {
    let faults =
        [Operation::Write, Operation::Sync, Operation::Resize, Operation::Name, Operation::SyncDir];
    for (operation, writer_mode) in faults
        .into_iter()
        .flat_map(|fault| [(fault, WriterMode::Thread), (fault, WriterMode::Inline)])
    {
        let vfs = MemVfs::default();
        let mut log = open_threaded(vfs.clone(), Path::new(DIR), small(writer_mode));
        let mut fault = log.watch_fault();
        append_later(&log, vec![entry(1, 0)]).await.unwrap().await.unwrap().unwrap();
        assert!(fault.borrow().is_none());

        vfs.fail(operation, 0, io::ErrorKind::Other);
        // Enough for a new segment, whose creation needs every kind of operation.
        let message = match append_later(&log, entries(1, 1..=40)).await {
            Ok(doomed) => doomed.await.unwrap().unwrap_err().to_string(),
            // The first entry is acknowledged before its seal is written, which can meet the fault.
            Err(error) => error.to_string(),
        };
        assert!(message.contains("simulated fault"), "{operation:?}: {message}");
        let seen = fault.wait_for(Option::is_some).await.unwrap().clone().unwrap();
        assert!(seen.to_string().contains("simulated fault"));

        // The disk works again, but the log stays stopped.
        assert!(append_later(&log, vec![entry(1, 41)]).await.is_err());
        assert!(log.save_vote(&Vote::new(1, 1)).await.is_err());
        assert!(log.save_committed(None).await.is_err());
        assert!(log.truncate_after(None).await.is_err());
        assert!(log.purge(log_id(1, 0)).await.is_err());
        assert!(log.read_vote().await.is_err());
        assert!(log.get_log_state().await.is_err());
        assert!(log.try_get_log_entries(0..1).await.is_err());
        assert!(log.entries_stream(0..1).await.next().await.unwrap().is_err());
        assert!(log.close().is_err());

        // Entries that were acknowledged before are found after a restart.
        let again = vfs.after_power_cut(holdfast_base::vfs::Survival::Nothing);
        let found = ask(&open(&again).unwrap()).await.unwrap();
        assert_eq!(found.entries[0], entry(1, 0), "{operation:?}");
    }
}

/// Raft stops because of the error, and the member then reads the fault.
#[tokio::test]
async fn the_fault_is_set_before_a_caller_receives_the_error() {
    for _ in 0..200 {
        let vfs = MemVfs::default();
        let log = open_threaded(vfs.clone(), Path::new(DIR), small(WriterMode::Thread));
        let fault = log.watch_fault();
        vfs.fail(Operation::Sync, 0, io::ErrorKind::Other);
        let mut next = 0;
        while append_later(&log, vec![entry(1, next)]).await.is_ok() {
            next += 1;
        }
        assert!(fault.borrow().is_some());
    }
}

#[tokio::test]
async fn a_vote_that_could_not_be_synced_is_not_confirmed() {
    let vfs = MemVfs::default();
    let mut log = open_threaded(vfs.clone(), Path::new(DIR), small(WriterMode::Thread));
    vfs.fail(Operation::Sync, 0, io::ErrorKind::Other);
    assert!(log.save_vote(&Vote::new(1, 1)).await.is_err());
    assert!(log.watch_fault().borrow().is_some());
}

#[test]
fn a_full_disk_stops_the_log_and_loses_nothing_that_was_acknowledged() {
    let vfs = MemVfs::default();
    let log = open(&vfs).unwrap();
    vfs.set_capacity(4 * 1024);
    let mut acknowledged = 0;
    while try_append(&log, vec![entry(1, acknowledged)]).is_ok() {
        acknowledged += 1;
    }
    assert!(acknowledged > 10);
    let fault = log.watch_fault().borrow().clone().unwrap();
    assert_eq!(fault.kind(), io::ErrorKind::StorageFull);
    vfs.set_capacity(1 << 20);
    drop(log);
    let left = vfs.after_power_cut(holdfast_base::vfs::Survival::Nothing);
    let found = wait(ask(&open(&left).unwrap())).unwrap();
    assert_eq!(found.entries, entries(1, 0..=acknowledged - 1));
}

#[test]
fn damage_in_a_running_log_stops_it_when_the_entry_is_read() {
    let vfs = MemVfs::default();
    let log = open(&vfs).unwrap();
    append(&log, entries(1, 0..=3));
    let path = &segment_paths(&vfs)[0];
    let found = records(&vfs, path);
    let is_entry = |record: &Record| matches!(record, Record::Entry(_));
    let (last, _) = found.iter().rfind(|(_, (_, record))| is_entry(record)).unwrap();
    vfs.tamper(path, |bytes| bytes[last + 30] ^= 1);
    let error = wait(ask(&log)).unwrap_err();
    assert!(error.to_string().contains("entry 3"), "{error}");
    assert!(log.watch_fault().borrow().is_some());
}

#[tokio::test]
async fn the_writer_reports_how_long_the_current_batch_takes() {
    let (release, held) = mpsc::channel::<()>();
    let held = Mutex::new(held);
    let hold = Arc::new(AtomicBool::new(false));
    let holding = hold.clone();
    let observer = move |_| {
        if holding.load(Ordering::Relaxed) {
            let _ = held.lock().unwrap().recv();
        }
    };
    let options =
        LogOptions { sync_observer: Some(Arc::new(observer)), ..small(WriterMode::Thread) };
    let log = open_threaded(MemVfs::default(), Path::new(DIR), options);
    let work = log.work();
    hold.store(true, Ordering::Relaxed);
    let done = append_later(&log, vec![entry(1, 0)]).await.unwrap();
    let pause = Duration::from_millis(2);
    while work.elapsed().is_none_or(|time| time < 5 * pause) {
        tokio::time::sleep(pause).await;
    }
    hold.store(false, Ordering::Relaxed);
    drop(release);
    done.await.unwrap().unwrap();
    while work.elapsed().is_some() {
        tokio::time::sleep(pause).await;
    }
    log.close().unwrap();
}

#[tokio::test]
async fn a_slow_disk_gets_smaller_batches() {
    const ENTRY_BYTES: usize = 16 << 10;
    /// Returns the number of syncs for 96 entries in one append and 96 in 12 appends.
    async fn syncs(bytes_per_second: Option<u64>) -> u64 {
        let syncs = Arc::new(AtomicU64::new(0));
        let counter = syncs.clone();
        let options = LogOptions {
            batch_time: Duration::from_millis(20),
            batch_bytes: 512 << 10,
            sync_observer: Some(Arc::new(move |_| {
                counter.fetch_add(1, Ordering::Relaxed);
            })),
            ..LogOptions::default()
        };
        let vfs = MemVfs::default();
        let log = open_threaded(vfs.clone(), Path::new(DIR), options);
        vfs.limit_rate(bytes_per_second);
        let before = syncs.load(Ordering::Relaxed);
        let batch = |indices: std::ops::Range<u64>| -> Vec<_> {
            indices.map(|index| entry_of(1, index, ENTRY_BYTES)).collect()
        };
        let mut done = vec![append_later(&log, batch(0..96)).await.unwrap()];
        for first in (96..192).step_by(8) {
            done.push(append_later(&log, batch(first..first + 8)).await.unwrap());
        }
        for one in done {
            one.await.unwrap().unwrap();
            assert!(log.work().overdue(0) < Duration::from_secs(1), "it makes progress");
        }
        syncs.load(Ordering::Relaxed) - before
    }
    let fast = syncs(None).await;
    assert!(fast >= 6, "{fast} syncs for 3 MiB in batches of half of one");
    // The disk writes 160 KiB in 20 ms.
    let slow = syncs(Some(8 << 20)).await;
    assert!(slow >= 15, "{slow} syncs for 3 MiB");
}

#[tokio::test]
async fn a_closed_log_refuses_calls_and_can_be_closed_again() {
    let mut log = open_threaded(MemVfs::default(), Path::new(DIR), LogOptions::default());
    append_later(&log, vec![entry(1, 0)]).await.unwrap().await.unwrap().unwrap();
    log.close().unwrap();
    log.close().unwrap();
    assert!(append_later(&log, vec![entry(1, 1)]).await.is_err());
    assert!(log.save_vote(&Vote::new(1, 1)).await.is_err());
}

/// Prints the performance of the disk with the temporary directory. Run it in a release build.
#[tokio::test(flavor = "current_thread")]
#[ignore = "by hand: a measurement, not a check"]
#[allow(clippy::disallowed_methods, reason = "measures real time")]
async fn durable_entries_per_second() {
    let dir = tempfile::tempdir().unwrap();
    let syncs = Arc::new(AtomicU64::new(0));
    let counter = syncs.clone();
    let options = LogOptions {
        sync_observer: Some(Arc::new(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
        })),
        ..LogOptions::default()
    };
    let log = open_threaded(OsVfs, dir.path(), options);
    let mut next = 0;
    for in_flight in [1, 64] {
        let mut waiting = std::collections::VecDeque::new();
        let mut latencies = Vec::new();
        let count = 300 * in_flight * if in_flight == 1 { 10 } else { 5 };
        let before = syncs.load(Ordering::Relaxed);
        let started = Instant::now();
        for _ in 0..count {
            if waiting.len() == in_flight {
                let (sent, done): (Instant, Done) = waiting.pop_front().unwrap();
                done.await.unwrap().unwrap();
                latencies.push(sent.elapsed());
            }
            let done = append_later(&log, vec![entry_of(1, next, 256)]).await.unwrap();
            waiting.push_back((Instant::now(), done));
            next += 1;
        }
        for (_, done) in waiting {
            done.await.unwrap().unwrap();
        }
        let elapsed = started.elapsed();
        latencies.sort();
        println!(
            "{in_flight} in flight: {:.0} entries/s, median {:?}, p99 {:?}, {} syncs",
            count as f64 / elapsed.as_secs_f64(),
            latencies[latencies.len() / 2],
            latencies[latencies.len() * 99 / 100],
            syncs.load(Ordering::Relaxed) - before,
        );
    }
}

#[tokio::test]
async fn large_entries_are_streamed_as_stubs_and_read_when_they_are_needed() {
    let mut log = open(&MemVfs::default()).unwrap().with_stubs();
    let (small, large) = (entry(1, 0), entry_of(1, 1, 100_000));
    log.blocking_append([small.clone(), large.clone()]).await.unwrap();
    let streamed: Vec<_> = log.entries_stream(..).await.try_collect().await.unwrap();
    assert_eq!(streamed, [small, entry_of(1, 1, 0)]);
    assert_eq!(log.whole(entry_of(1, 1, 0)).await.unwrap(), large);
    assert_eq!(log.limited_get_log_entries(1, 2).await.unwrap(), [large], "peers get no stubs");
    log.whole(entry_of(2, 1, 0)).await.expect_err("the log has another entry there");
}
