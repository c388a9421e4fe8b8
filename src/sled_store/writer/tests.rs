//! Tests the guarantees of the writer: order, size limit, durability, the cure of a defect, and a stop at the first fault.

use std::assert_matches;

use super::*;
use crate::{Disk, Memory};

fn batch(pairs: &[(&str, &str)]) -> Batch {
    let mut batch = Batch::default();
    pairs.iter().for_each(|(key, value)| batch.put(*key, *value));
    batch
}

/// Writes two keys that must always be equal.
fn paired_keys(index: u64) -> Batch {
    let mut batch = Batch::default();
    batch.put("first", index.to_be_bytes());
    batch.put("second", index.to_be_bytes());
    batch
}

fn paired_keys_on(disk: &Disk) -> u64 {
    let engine = Memory::open(disk);
    let number = |key: &[u8]| {
        let value = engine.get(key).unwrap();
        value.map_or(0, |bytes| u64::from_be_bytes(bytes.try_into().unwrap()))
    };
    assert_eq!(number(b"first"), number(b"second"), "half a batch");
    number(b"first")
}

fn no_automatic_flush() -> WriterOptions {
    WriterOptions { flush_interval: Duration::from_secs(3600), ..WriterOptions::default() }
}

/// Reports each batch and can wait for permission to apply it. Fails as `after` requires.
struct Probe {
    memory: Memory,
    arrived: mpsc::Sender<usize>,
    leave: Option<mpsc::Receiver<()>>,
    applies: u32,
    checks: std::vec::IntoIter<io::Error>,
    after: Box<dyn FnMut(u32) -> io::Result<()> + Send>,
}

impl Engine for Probe {
    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        self.applies += 1;
        // The send fails if the test has dropped the receiver.
        let _ = self.arrived.send(batch.changes.len());
        if let Some(leave) = &self.leave {
            leave.recv().unwrap();
        }
        (self.after)(self.applies)?;
        self.memory.write_batch(batch)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.memory.flush()
    }
    fn check(&mut self, _: &mut dyn FnMut() -> bool) -> io::Result<bool> {
        self.checks.next().map_or(Ok(true), Err)
    }
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.memory.get(key)
    }
    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        self.memory.scan(prefix, visit)
    }
    fn size_bytes(&self) -> u64 {
        7
    }
}

struct Gate {
    arrived: mpsc::Receiver<usize>,
    leave: mpsc::Sender<()>,
}

fn gated() -> (Box<Probe>, Gate) {
    let (arrived, arrivals) = mpsc::channel();
    let (leave, leaves) = mpsc::channel();
    let probe = Probe {
        memory: Memory::new(),
        arrived,
        leave: Some(leaves),
        applies: 0,
        checks: Default::default(),
        after: Box::new(|_| Ok(())),
    };
    (Box::new(probe), Gate { arrived: arrivals, leave })
}

fn failing(disk: &Disk, after: impl FnMut(u32) -> io::Result<()> + Send + 'static) -> Box<Probe> {
    Box::new(Probe {
        memory: Memory::open(disk),
        arrived: mpsc::channel().0,
        leave: None,
        applies: 0,
        checks: Default::default(),
        after: Box::new(after),
    })
}

#[tokio::test]
async fn queued_batches_are_merged_in_order() {
    let (engine, gate) = gated();
    let writer = StateWriter::start(engine, 0, no_automatic_flush()).unwrap();
    writer.send(1, batch(&[("a", "1")])).await.unwrap();
    assert_eq!(gate.arrived.recv().unwrap(), 1);
    writer.send(2, batch(&[("a", "2"), ("b", "2")])).await.unwrap();
    writer.send(3, batch(&[("a", "3")])).await.unwrap();
    let mut remove = Batch::default();
    remove.remove("b");
    writer.send(4, remove).await.unwrap();
    gate.leave.send(()).unwrap();
    assert_eq!(gate.arrived.recv().unwrap(), 4);
    gate.leave.send(()).unwrap();
    assert_eq!(writer.flush().await.unwrap(), 4);
    let engine = writer.close().await.unwrap();
    assert_eq!(engine.get(b"a").unwrap().unwrap(), b"3");
    assert_eq!(engine.get(b"b").unwrap(), None);
}

#[tokio::test]
async fn a_merged_batch_has_a_limit() {
    let (engine, gate) = gated();
    let options = WriterOptions { merge_bytes: 250, ..no_automatic_flush() };
    let writer = StateWriter::start(engine, 0, options).unwrap();
    for index in 1..=5 {
        writer.send(index, batch(&[("key", "value")])).await.unwrap();
        if index == 1 {
            gate.arrived.recv().unwrap();
        }
    }
    (0..3).for_each(|_| gate.leave.send(()).unwrap());
    writer.flush().await.unwrap();
    // Each batch has a weight of 136, so the second one exceeds the limit.
    assert_eq!(gate.arrived.try_iter().collect::<Vec<_>>(), [2, 2]);
}

#[tokio::test]
async fn a_key_written_after_it_was_garbage_stays() {
    let (engine, gate) = gated();
    let writer = StateWriter::start(engine, 0, no_automatic_flush()).unwrap();
    writer.send(1, batch(&[("key", "old")])).await.unwrap();
    gate.arrived.recv().unwrap();
    let garbage = Batch { garbage: vec![b"key".to_vec()], ..Batch::default() };
    writer.send(2, garbage).await.unwrap();
    writer.send(3, batch(&[("key", "new")])).await.unwrap();
    (0..3).for_each(|_| gate.leave.send(()).unwrap());
    let engine = writer.close().await.unwrap();
    assert_eq!(engine.get(b"key").unwrap().unwrap(), b"new");
}

#[tokio::test]
async fn the_durable_index_is_never_ahead_of_a_flush() {
    for flush_bytes in [1, 1000, 5000] {
        let memory = Memory::new();
        let disk = memory.disk();
        let options = WriterOptions { flush_bytes, merge_bytes: 400, ..no_automatic_flush() };
        let writer = StateWriter::start(Box::new(memory), 0, options).unwrap();
        for index in 1..=100 {
            writer.send(index, paired_keys(index)).await.unwrap();
        }
        let durable = *writer.durable().borrow();
        // Takes the disk away, like a power cut.
        assert!(paired_keys_on(&disk) >= durable);
    }
}

#[tokio::test]
async fn a_single_change_is_flushed_automatically() {
    let memory = Memory::new();
    let disk = memory.disk();
    let options =
        WriterOptions { flush_interval: Duration::from_millis(5), ..WriterOptions::default() };
    let writer = StateWriter::start(Box::new(memory), 41, options).unwrap();
    let mut durable = writer.durable();
    assert_eq!(*durable.borrow_and_update(), 41);
    writer.send(42, paired_keys(42)).await.unwrap();
    assert_eq!(*durable.wait_for(|index| *index > 41).await.unwrap(), 42);
    assert_eq!(paired_keys_on(&disk), 42);
}

#[tokio::test]
async fn sending_waits_until_an_applied_batch_frees_capacity() {
    let (engine, gate) = gated();
    let options = WriterOptions { queue_bytes: 300, merge_bytes: 1, ..no_automatic_flush() };
    let writer = StateWriter::start(engine, 0, options).unwrap();
    writer.send(1, batch(&[("key", "value")])).await.unwrap();
    writer.send(2, batch(&[("key", "value")])).await.unwrap();
    gate.arrived.recv().unwrap();
    let wait = Duration::from_millis(30);
    let full = tokio::time::timeout(wait, writer.send(3, batch(&[("key", "value")]))).await;
    assert!(full.is_err(), "the queue is full");
    gate.leave.send(()).unwrap();
    writer.send(3, batch(&[("key", "value")])).await.unwrap();
    (0..2).for_each(|_| gate.leave.send(()).unwrap());
    writer.flush().await.unwrap();
    // Larger than the whole queue, which is only possible for a single batch.
    gate.leave.send(()).unwrap();
    writer.send(4, batch(&[("key", &"v".repeat(1000))])).await.unwrap();
    assert_eq!(writer.flush().await.unwrap(), 4);
}

#[tokio::test]
async fn the_first_error_is_reported_by_every_call_and_nothing_more_is_written() {
    let panics = |applies| if applies == 3 { panic!("not today") } else { Ok(()) };
    let fails =
        |applies| if applies == 3 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) };
    for (kind, panicking) in [(io::ErrorKind::Other, true), (io::ErrorKind::StorageFull, false)] {
        let disk = Disk::default();
        let engine = if panicking { failing(&disk, panics) } else { failing(&disk, fails) };
        let writer = StateWriter::start(engine, 0, no_automatic_flush()).unwrap();
        let mut fault = writer.fault();
        for index in 1..=2 {
            writer.send(index, paired_keys(index)).await.unwrap();
            writer.flush().await.unwrap();
        }
        writer.send(3, paired_keys(3)).await.unwrap();
        assert_eq!(writer.flush().await.unwrap_err().kind(), kind);
        let reported = fault.wait_for(Option::is_some).await.unwrap().clone().unwrap();
        assert_eq!(reported.kind, kind);
        assert!(!panicking || reported.message.contains("not today"));
        assert_eq!(writer.send(4, paired_keys(4)).await.unwrap_err().kind(), kind);
        assert_eq!(writer.written().await.unwrap_err().kind(), kind);
        let other = Box::new(Memory::new());
        assert_eq!(writer.replace(other, 9).await.err().unwrap().kind(), kind);
        assert_eq!(*writer.durable().borrow(), 2);
        assert_eq!(writer.close().await.err().unwrap().kind(), kind);
        assert_eq!(paired_keys_on(&disk), 2);
    }
}

#[tokio::test]
async fn a_blocked_sender_receives_the_fault() {
    let (mut engine, gate) = gated();
    engine.after = Box::new(|_| Err(io::ErrorKind::StorageFull.into()));
    let options = WriterOptions { queue_bytes: 100, ..no_automatic_flush() };
    let writer = StateWriter::start(engine, 0, options).unwrap();
    writer.send(1, paired_keys(1)).await.unwrap();
    let release = async { gate.leave.send(()).unwrap() };
    let (waited, ()) = tokio::join!(writer.send(2, paired_keys(2)), release);
    assert_eq!(waited.unwrap_err().kind(), io::ErrorKind::StorageFull);
}

#[tokio::test]
async fn a_decreasing_index_is_a_fault() {
    let writer = StateWriter::start(Box::new(Memory::new()), 7, no_automatic_flush()).unwrap();
    writer.send(7, paired_keys(7)).await.unwrap();
    writer.send(6, paired_keys(6)).await.unwrap();
    assert_eq!(writer.flush().await.unwrap_err().kind(), io::ErrorKind::InvalidInput);
}

#[tokio::test]
async fn later_batches_go_to_the_replacement_engine() {
    let writer = StateWriter::start(Box::new(Memory::new()), 0, no_automatic_flush()).unwrap();
    writer.send(1, batch(&[("before", "1")])).await.unwrap();
    let mut snapshot = Memory::new();
    let disk = snapshot.disk();
    snapshot.apply(paired_keys(50)).unwrap();
    let old = writer.replace(Box::new(snapshot), 50).await.unwrap().unwrap();
    assert!(old.get(b"before").unwrap().is_some());
    assert_eq!(*writer.durable().borrow(), 50);
    writer.send(51, paired_keys(51)).await.unwrap();
    let new = writer.close().await.unwrap();
    assert_eq!(new.get(b"before").unwrap(), None);
    assert_eq!(paired_keys_on(&disk), 51);
}

/// A writer whose engine has a defect in its second batch. That is sent.
async fn with_defect(
    disk: &Disk,
    panics: bool,
) -> (StateWriter, watch::Receiver<Option<StorageFault>>) {
    let engine = failing(disk, move |applies| match applies {
        1 => Ok(()),
        _ if panics => panic!("not today"),
        _ => Err(io::ErrorKind::InvalidData.into()),
    });
    let options = WriterOptions {
        queue_bytes: 300,
        flush_interval: Duration::from_millis(5),
        linger: Duration::ZERO,
        ..WriterOptions::default()
    };
    let writer = StateWriter::start(engine, 0, options).unwrap();
    let mut defects = writer.defects();
    writer.send(1, paired_keys(1)).await.unwrap();
    writer.flush().await.unwrap();
    writer.send(2, paired_keys(2)).await.unwrap();
    defects.wait_for(Option::is_some).await.unwrap();
    (writer, defects)
}

#[tokio::test]
async fn after_a_defect_only_flushes_wait_for_the_new_state() {
    for panics in [false, true] {
        let (old_disk, new_disk) = (Disk::default(), Disk::default());
        let (writer, _defects) = with_defect(&old_disk, panics).await;
        let mut flush = Box::pin(writer.flush());
        // More than the queue holds.
        let applier = async {
            for index in 3..=9 {
                writer.send(index, paired_keys(index)).await.unwrap();
            }
            writer.drain().await.unwrap();
        };
        tokio::select! {
            biased;
            _ = &mut flush => panic!("nothing is durable"),
            () = applier => assert_eq!(*writer.durable().borrow(), 1),
        }
        let mut rewritten = Memory::open(&new_disk);
        let write = move |_: &DiskActivity| {
            rewritten.apply(paired_keys(9))?;
            Ok(Box::new(rewritten) as Box<dyn Engine>)
        };
        writer.rewrite(9, write).unwrap();
        assert_eq!((flush.await.unwrap(), writer.has_defect()), (9, false));
        writer.send(10, paired_keys(10)).await.unwrap();
        writer.close().await.unwrap();
        assert_eq!([&old_disk, &new_disk].map(paired_keys_on), [1, 10]);
    }
}

#[tokio::test]
async fn a_failed_cure_can_be_repeated() {
    let (writer, _defects) = with_defect(&Disk::default(), false).await;
    writer.rewrite(2, |_| Err(io::ErrorKind::StorageFull.into())).unwrap();
    writer.send(3, paired_keys(3)).await.unwrap();
    writer.written().await.unwrap();
    assert!(writer.has_defect() && *writer.durable().borrow() == 1);
    writer.rewrite(3, |_| Ok(Box::new(Memory::new()))).unwrap();
    assert_eq!(writer.flush().await.unwrap(), 3);
}

/// A writer at index 1, whose checks end with `errors`, and then pass.
async fn with_checks(errors: Vec<io::Error>) -> StateWriter {
    let mut engine = failing(&Disk::default(), |_| Ok(()));
    engine.checks = errors.into_iter();
    let writer = StateWriter::start(engine, 0, no_automatic_flush()).unwrap();
    writer.send(1, paired_keys(1)).await.unwrap();
    writer
}

#[tokio::test]
async fn the_durable_index_stays_until_a_suspicion_is_settled() {
    let writer = with_checks(vec![io::ErrorKind::InvalidData.into()]).await;
    let _defects = writer.defects();
    assert_matches!(writer.check().await, Ok(CheckStep::Failed(_)));
    writer.send(2, paired_keys(2)).await.unwrap();
    writer.flush().await.unwrap();
    assert_eq!(*writer.durable().borrow(), 1);
    assert_matches!(writer.check().await, Ok(CheckStep::Passed));
    assert_eq!(*writer.durable().borrow(), 2);
    writer.condemn().await.unwrap();
    assert!(!writer.has_defect());
}

#[tokio::test]
async fn only_the_engine_that_a_check_has_found_damaged_is_condemned() {
    use io::ErrorKind::{InvalidData, OutOfMemory};
    for (kind, is_replaced) in [(InvalidData, false), (InvalidData, true), (OutOfMemory, false)] {
        let writer = with_checks(vec![kind.into()]).await;
        let _defects = writer.defects();
        assert_matches!(writer.check().await, Ok(CheckStep::Failed(_)));
        if is_replaced {
            writer.replace(Box::new(Memory::new()), 9).await.unwrap();
        }
        writer.condemn().await.unwrap();
        assert_eq!(writer.has_defect(), kind == InvalidData && !is_replaced);
    }
}

#[tokio::test]
async fn a_check_yields_to_a_backlog() {
    let (mut engine, gate) = gated();
    engine.checks = vec![io::ErrorKind::InvalidData.into()].into_iter();
    let options = WriterOptions { queue_bytes: 400, ..no_automatic_flush() };
    let writer = StateWriter::start(engine, 0, options).unwrap();
    writer.send(1, paired_keys(1)).await.unwrap();
    let queue_more = async {
        writer.send(2, batch(&[("key", "value")])).await.unwrap();
        (0..2).for_each(|_| gate.leave.send(()).unwrap());
    };
    let (step, ()) = tokio::join!(biased; writer.check(), queue_more);
    assert_matches!(step, Ok(CheckStep::Unfinished));
}

#[tokio::test]
async fn a_defect_is_a_fault_if_its_cure_can_no_longer_come() {
    let (writer, defects) = with_defect(&Disk::default(), false).await;
    let abandon = async { writer.written().await.map(|()| drop(defects)) };
    let (flushed, _) = tokio::join!(biased; writer.flush(), abandon);
    assert_eq!(flushed.unwrap_err().kind(), io::ErrorKind::InvalidData);
}

#[tokio::test]
async fn a_received_state_cures_a_defect_too() {
    let (writer, _defects) = with_defect(&Disk::default(), true).await;
    assert!(writer.replace(Box::new(Memory::new()), 50).await.unwrap().is_none());
    assert_eq!((writer.flush().await.unwrap(), writer.has_defect()), (50, false));
}

#[tokio::test]
async fn an_error_of_the_disk_is_a_fault_although_defects_are_cured() {
    let engine = failing(&Disk::default(), |_| Err(io::ErrorKind::StorageFull.into()));
    let writer = StateWriter::start(engine, 0, no_automatic_flush()).unwrap();
    let _defects = writer.defects();
    writer.send(1, paired_keys(1)).await.unwrap();
    assert_eq!(writer.flush().await.unwrap_err().kind(), io::ErrorKind::StorageFull);
}

#[tokio::test]
async fn a_dropped_handle_leaves_nothing_unwritten() {
    let (engine, gate) = gated();
    let disk = engine.memory.disk();
    let writer = StateWriter::start(engine, 0, no_automatic_flush()).unwrap();
    let mut durable = writer.durable();
    for index in 1..=3 {
        writer.send(index, paired_keys(index)).await.unwrap();
    }
    drop(writer);
    (0..3).for_each(|_| gate.leave.send(()).unwrap());
    // The sender of the index is dropped when the thread ends.
    while durable.changed().await.is_ok() {}
    assert_eq!(paired_keys_on(&disk), 3);
}

#[tokio::test]
async fn an_inline_writer_finishes_before_the_call_returns() {
    let memory = Memory::new();
    let disk = memory.disk();
    let options = WriterOptions { flush_bytes: 500, ..WriterOptions::default() };
    let writer = StateWriter::start_inline(Box::new(memory), 0, options);
    let mut durable = Vec::new();
    for index in 1..=6 {
        writer.send(index, paired_keys(index)).await.unwrap();
        durable.push(*writer.durable().borrow());
    }
    assert_eq!(durable, [0, 0, 3, 3, 3, 6]);
    writer.send(7, paired_keys(7)).await.unwrap();
    writer.close().await.unwrap();
    assert_eq!(paired_keys_on(&disk), 7);
}
