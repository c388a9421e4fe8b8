//! Compares the packed engine with a plain one, and interrupts it at every write.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::sled_files::tests::{Pairs, pairs};
use crate::{Memory, PutVisitor};

fn key(main: i64) -> Vec<u8> {
    record_key(Revision::new(main, 0)).into()
}

/// A batch with the next few records and some other pairs. It removes some of `alive`, the oldest first.
fn random_batch(random: &mut StdRng, next: &mut i64, alive: &mut Vec<Vec<u8>>) -> Batch {
    let mut batch = Batch::default();
    for _ in 0..random.random_range(0..60) {
        match random.random_range(0..10) {
            0 => batch.put([b'l', random.random_range(0..9)], *b"lease"),
            1 => batch.remove([b'l', random.random_range(0..9)]),
            2 => batch.put([b'x', random.random_range(0..9)], *b"retired"),
            kind => {
                *next += random.random_range(1..4);
                let revision = Revision::new(*next, random.random_range(0..2) * 7);
                let record = record_key(revision).to_vec();
                let longest = if kind == 3 { 20_000 } else { 400 };
                batch.put(record.clone(), vec![*next as u8; random.random_range(0..longest)]);
                alive.push(record);
            }
        }
    }
    if random.random_bool(0.4) {
        let percent = random.random_range(0..100);
        alive.retain(|key| {
            let stays = random.random_range(0..100) >= percent || batch.garbage.len() > 500;
            if !stays {
                batch.garbage.push(key.clone());
            }
            stays
        });
    }
    batch
}

#[test]
fn contents_match_a_plain_engine_also_after_reopening() {
    for seed in 1..=6 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut plain, below) = (Memory::new(), Memory::new());
        let disk = below.disk();
        let mut packed = Packed::new(Box::new(below));
        let (mut next, mut alive) = (1, Vec::new());
        for round in 0..120 {
            let batch = random_batch(&mut random, &mut next, &mut alive);
            plain.apply(batch.clone()).unwrap();
            packed.apply(batch).unwrap();
            if random.random_bool(0.2) {
                packed.flush().unwrap();
                packed = Packed::new(Box::new(Memory::open(&disk)));
            }
            if round % 10 == 0 {
                for prefix in [&b""[..], b"l", b"r", b"r\0\0\0\0\0\0\x01", b"x", b"z"] {
                    assert_eq!(pairs(&packed, prefix), pairs(&plain, prefix), "seed {seed}");
                }
            }
            let some = key(random.random_range(1..=next));
            assert_eq!(packed.get(&some).unwrap(), plain.get(&some).unwrap(), "seed {seed}");
        }
    }
}

#[test]
fn a_scan_stops_when_its_visitor_returns_false() {
    let mut packed = Packed::new(Box::new(Memory::new()));
    let mut batch = Batch::default();
    (1..100).for_each(|main| batch.put(key(main), vec![0; 900]));
    batch.put(*b"x", *b"");
    packed.apply(batch).unwrap();
    for prefix in [&b""[..], b"r"] {
        let mut seen = 0;
        packed
            .scan(prefix, &mut |_, _| {
                seen += 1;
                seen < 20
            })
            .unwrap();
        assert_eq!(seen, 20);
    }
}

#[test]
fn records_share_blocks_and_removed_ones_free_their_space() {
    let below = Memory::new();
    let disk = below.disk();
    let mut packed = Packed::new(Box::new(below));
    for from in 0..100 {
        let mut batch = Batch::default();
        (0..30).for_each(|at| batch.put(key(1 + from * 30 + at), vec![at as u8; 280]));
        packed.apply(batch).unwrap();
    }
    let stored = |packed: &mut Packed| {
        packed.flush().unwrap();
        pairs(&Memory::open(&disk), b"")
    };
    let blocks = stored(&mut packed);
    assert!(blocks.len() <= 105, "{}", blocks.len());
    assert!(blocks.iter().all(|(_, value)| value.len() <= blocks::BLOCK_BYTES));

    let mut packed = Packed::new(Box::new(Memory::open(&disk)));
    let garbage = (1..=3_000).filter(|main| main % 10 != 0).map(key).collect();
    packed.apply(Batch { garbage, ..Batch::default() }).unwrap();
    let left = pairs(&packed, b"r");
    assert_eq!(left.len(), 300);
    let stored_bytes: usize = stored(&mut packed).iter().map(|(_, value)| value.len()).sum();
    assert!(stored_bytes < 300 * 290 + 3_000, "{stored_bytes}");

    let mut packed = Packed::new(Box::new(Memory::open(&disk)));
    let garbage = left.into_iter().map(|(key, _)| key).collect();
    packed.apply(Batch { garbage, ..Batch::default() }).unwrap();
    assert_eq!(stored(&mut packed), []);
}

/// An engine that accepts a limited number of batches.
struct Stops {
    memory: Memory,
    batches: usize,
}

impl Engine for Stops {
    fn lacks_memory_for(&self, _: usize) -> bool {
        true
    }

    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        if self.batches == 0 {
            return Err(io::Error::other("the power is gone"));
        }
        self.batches -= 1;
        self.memory.write_batch(batch)?;
        self.memory.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        self.memory.flush()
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
fn records_are_removed_in_order_wherever_a_crash_occurs() {
    for seed in 1..=3 {
        for batches in 1..60 {
            let mut random = StdRng::seed_from_u64(seed);
            let memory = Memory::new();
            let disk = memory.disk();
            let mut packed = Packed::new(Box::new(Stops { memory, batches }));
            let (mut next, mut alive) = (1, Vec::new());
            let (mut before, mut garbage) = (Pairs::new(), Vec::new());
            for _ in 0..40 {
                let batch = random_batch(&mut random, &mut next, &mut alive);
                let was_present = |key: &Vec<u8>| before.iter().any(|(found, _)| found == key);
                garbage = batch.garbage.iter().filter(|key| was_present(key)).cloned().collect();
                if packed.apply(batch).is_err() {
                    break;
                }
                before = pairs(&packed, b"r");
            }
            let found = pairs(&Packed::new(Box::new(Memory::open(&disk))), b"r");
            let is_present = |key: &Vec<u8>| found.iter().any(|(found, _)| found == key);
            // The last batch was applied completely or not at all, and a first part of its garbage was removed.
            let first_left = garbage.iter().position(is_present).unwrap_or(garbage.len());
            assert!(garbage[first_left..].iter().all(is_present), "seed {seed}, {batches}");
            let lost = before.iter().find(|(key, _)| !garbage.contains(key) && !is_present(key));
            assert_eq!(lost, None, "seed {seed}, {batches}");
        }
    }
}

#[test]
fn large_blocks_are_removed_one_at_a_time_and_a_crash_between_them_restores_no_record() {
    let memory = Memory::new();
    let disk = memory.disk();
    // One batch each for the records and for the lists of removed ones, and then one for each block.
    let mut packed = Packed::new(Box::new(Stops { memory, batches: 4 }));
    let mut batch = Batch::default();
    (1..=6).for_each(|main| batch.put(key(main), vec![0; REWRITE_BYTES]));
    packed.apply(batch).unwrap();
    packed.apply(Batch { garbage: (1..=5).map(key).collect(), ..Batch::default() }).unwrap_err();
    assert_eq!(pairs(&Memory::open(&disk), &[BLOCK_PREFIX]).len(), 4);
    let left = pairs(&Packed::new(Box::new(Memory::open(&disk))), b"r");
    assert_eq!(Vec::from_iter(left.into_iter().map(|(key, _)| key)), [key(6)]);
}

/// The records 3 to 8, which take three steps.
#[derive(Debug)]
struct LargePuts;

impl DeferredPuts for LargePuts {
    fn size(&self) -> (usize, usize) {
        (6, 3 * staging::MIN_STEP_BYTES)
    }

    fn encode(&self, visit: &mut PutVisitor<'_>) -> io::Result<()> {
        (3..=8).try_for_each(|main| visit(&key(main), &vec![0; staging::MIN_STEP_BYTES / 2]))
    }
}

#[test]
fn a_batch_in_steps_is_atomic_wherever_it_or_its_repair_is_interrupted() {
    let small = |main| {
        let mut batch = Batch::default();
        batch.put(key(main), "small");
        batch
    };
    let mut large = [FlatBatch::default()];
    large[0].append(&mut small(2));
    large[0].defer(Box::new(LargePuts));
    let mut outcomes = BTreeSet::new();
    for (batches, repairs) in (2..8).flat_map(|it| (1..4).map(move |repairs| (it, repairs))) {
        let disk = Memory::new().disk();
        let open = |batches| Packed::new(Box::new(Stops { memory: Memory::open(&disk), batches }));
        let keys = || Vec::from_iter(pairs(&open(99), b"").into_iter().map(|(key, _)| key));
        let has_marker = || Memory::open(&disk).get(&MARKER_KEY).unwrap().is_some();
        let mut packed = open(batches);
        packed.apply(small(1)).unwrap();
        let is_written = packed.write_flat(&large).is_ok();
        let mut found = keys();
        assert!(found == Vec::from_iter((1..=8).map(key)) || !is_written && found == [key(1)]);
        outcomes.insert((found.len(), has_marker()));

        _ = open(repairs).apply(Batch::default());
        assert_eq!(keys(), found, "{batches}, {repairs}");
        let (mut packed, next) = (open(99), found.len() as i64 + 1);
        packed.apply(small(next)).and_then(|()| packed.flush()).unwrap();
        found.push(key(next));
        assert_eq!((keys(), has_marker()), (found, false), "{batches}, {repairs}");
    }
    assert_eq!(Vec::from_iter(outcomes), [(1, true), (8, false)]);
}

#[test]
fn scattered_removals_fill_the_cache_and_consecutive_ones_do_not() {
    for (first, step, expected) in [(1, 1, 0), (33, 1, 0), (13, 7, 3)] {
        let mut directory = Directory::default();
        for main in 1..=10_000 {
            let block =
                BlockInfo { records: 1, bytes: blocks::BLOCK_BYTES, removed: BTreeSet::new() };
            directory.blocks.insert(Revision::first_of(main), block);
        }
        let mut reliefs = 0;
        for removed in (first..=10_000).step_by(step).map(Revision::first_of) {
            directory.blocks.remove(&removed);
            reliefs += usize::from(directory.count_loaded(removed));
        }
        assert_eq!(reliefs, expected, "every {step} from {first}");
    }
}

#[test]
fn out_of_order_records_and_reserved_keys_are_refused() {
    let mut packed = Packed::new(Box::new(Memory::new()));
    let mut put = |key: Vec<u8>| {
        let mut batch = Batch::default();
        batch.put(key, *b"");
        packed.apply(batch).map_err(|error| error.kind())
    };
    put(key(5)).unwrap();
    for wrong in [key(5), key(4), b"r".to_vec(), b"z1".to_vec(), b"y".to_vec()] {
        assert_eq!(put(wrong), Err(io::ErrorKind::InvalidInput));
    }
    put(key(6)).unwrap();
}

#[test]
fn only_a_key_that_did_not_exist_before_its_batch_needs_no_removal() {
    let mut batch = Batch::default();
    batch.remove("old");
    for key in ["old", "brief", "kept"] {
        batch.create(key, "1");
        batch.put(key, "2");
    }
    batch.remove("old");
    batch.remove("brief");
    let (mut flat, mut latest) = (FlatBatch::default(), LatestChanges::default());
    flat.append(&mut batch);
    flat.parts()
        .map(|part| match part {
            Part::Item(item) => item,
            Part::Deferred(_) => unreachable!("nothing was deferred"),
        })
        .for_each(|item| latest.add(item));
    let expected: [Item<'_>; 2] = [(Kind::Remove, b"old", b""), (Kind::Put, b"kept", b"2")];
    assert_eq!(Vec::from_iter(latest.finish()), expected);
}
