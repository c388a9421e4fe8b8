//! The properties of the policy, on random samples and on a model of a member.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use holdfast_base::memory::policy::*;
use holdfast_base::memory::store_size::{StoreSize, percent};
use holdfast_fairness::budget::Budget;
use holdfast_raft::applier::SCANNED_PER_ADDED_BYTE;

const MIB: u64 = 1 << 20;
const SAMPLES: usize = 50_000;

fn capacity(total_bytes: u64) -> Capacity {
    let process_bytes = process_memory_limit(total_bytes);
    Capacity::new(Some(total_bytes), Some(process_bytes), Some(data_memory_limit(total_bytes)))
}

fn store(live_bytes: u64, used_bytes: u64) -> StoreSize {
    StoreSize { used_bytes, live_bytes, compacts: true }
}

/// Members from 128 MiB to 16 GiB, with their memory.
fn random_members() -> impl Iterator<Item = (Sample, u64)> {
    let mut rng = StdRng::seed_from_u64(1);
    let member = move || {
        let total_bytes = rng.random_range(128 * MIB..=256 * MIB) << rng.random_range(0..7);
        let (is_leader, is_pinned, compacts) =
            (rng.random(), rng.random_ratio(1, 8), rng.random_ratio(7, 8));
        let process_bytes = rng.random_range(0..=total_bytes);
        // Zero is as likely as any order of magnitude.
        let mut part_of = |bytes: u64| match rng.random_range(0..5) {
            0 => 0,
            shift => rng.random_range(0..=bytes) >> (shift - 1),
        };
        let used_bytes = part_of(total_bytes);
        let live_bytes = part_of(used_bytes);
        let sample = Sample {
            process_bytes,
            client_bytes: part_of(process_bytes),
            pooled_bytes: part_of(process_bytes),
            cluster_sessions: part_of(50_000),
            is_leader,
            store: StoreSize { used_bytes, live_bytes, compacts },
            garbage_bytes: part_of(process_bytes),
            is_pinned,
            is_settling: part_of(1) > 0,
            deletion_bytes: part_of(live_bytes),
            write_bytes: part_of(2 * MIB),
        };
        (sample, total_bytes)
    };
    std::iter::repeat_with(member).take(SAMPLES)
}

fn assert_refuses_no_more(larger: Decision, smaller: Decision, sample: Sample) {
    let amounts = |it: Decision| {
        [
            it.client_bytes,
            it.session_bytes,
            it.message_bytes,
            it.deletion_bytes,
            it.snapshot_bytes,
            it.batch_bytes,
        ]
    };
    let admits = amounts(larger).into_iter().zip(amounts(smaller)).all(|(more, less)| more >= less);
    let frees_less =
        larger.frees_first <= smaller.frees_first && larger.empties_cache <= smaller.empties_cache;
    assert!(
        admits && larger.room >= smaller.room && frees_less,
        "{sample:?}\n{larger:?}\n{smaller:?}"
    );
}

#[test]
fn more_memory_never_refuses_more() {
    let mut relieved = 0;
    for (sample, total_bytes) in random_members() {
        let smaller = decide(&sample, capacity(total_bytes));
        for more_bytes in [MIB, 30 * MIB, total_bytes] {
            let larger = decide(&sample, capacity(total_bytes + more_bytes));
            assert_refuses_no_more(larger, smaller, sample);
            relieved += usize::from(larger.room > smaller.room);
            // The same if the process has freed that much.
            let process_bytes = sample.process_bytes.saturating_sub(more_bytes);
            let emptier = decide(&Sample { process_bytes, ..sample }, capacity(total_bytes));
            assert_refuses_no_more(emptier, smaller, sample);
        }
    }
    assert!(relieved > SAMPLES / 20, "{relieved}");
}

#[test]
fn history_goes_only_when_memory_or_quota_is_really_short() {
    let mut reasons = Vec::new();
    for (sample, total_bytes) in random_members() {
        let decision = decide(&sample, capacity(total_bytes));
        let Some(Compaction { target_bytes, nearly_full }) = decision.compaction else { continue };
        let store = sample.store;
        assert!(store.compacts, "{sample:?}");
        assert!((store.live_bytes..store.used_bytes).contains(&target_bytes), "{sample:?}");
        let needed_bytes = sample.process_bytes + sample.deletion_bytes;
        let needed_bytes = needed_bytes.saturating_sub(sample.client_bytes + sample.garbage_bytes);
        let is_short = match nearly_full {
            "memory" => needed_bytes >= percent(process_memory_limit(total_bytes), 75),
            _ => store.used_bytes >= percent(data_memory_limit(total_bytes), 80),
        };
        assert!(is_short, "{sample:?} with {total_bytes}: {decision:?}");
        reasons.push(nearly_full);
    }
    for reason in ["memory", "store"] {
        assert!(reasons.iter().filter(|it| **it == reason).count() > SAMPLES / 200, "{reason}");
    }
}

#[test]
fn one_large_delete_costs_no_history() {
    let sample = Sample {
        process_bytes: 94 * MIB,
        store: store(MIB, 50 * MIB),
        write_bytes: 23 * MIB,
        is_leader: true,
        ..Sample::default()
    };
    let decision = decide(&sample, capacity(768 * MIB));
    assert_eq!((decision.compaction, decision.room), (None, Room::Enough));
}

#[test]
fn a_compaction_is_not_repeated_before_it_has_shown_its_effect() {
    let target_mib =
        |sample| decide(&sample, capacity(512 * MIB)).compaction.map(|it| it.target_bytes / MIB);
    let short =
        Sample { process_bytes: 360 * MIB, store: store(20 * MIB, 150 * MIB), ..Sample::default() };
    assert_eq!(target_mib(short), Some(130));
    let compacted = Sample { store: store(20 * MIB, 130 * MIB), ..short };
    for is_pinned in [false, true] {
        assert_eq!(target_mib(Sample { garbage_bytes: 20 * MIB, is_pinned, ..compacted }), None);
    }
    let removed = Sample { is_settling: true, ..compacted };
    assert_eq!(target_mib(removed), None);
    assert!(
        target_mib(Sample { process_bytes: 380 * MIB, ..removed }).is_some(),
        "it is nearly full"
    );
}

#[test]
fn in_a_shortage_history_makes_room_for_the_copies_of_large_values() {
    for (process, write_bytes, target) in
        [(320, MIB, Some(64)), (320, 1_000, None), (300, MIB, None)]
    {
        let sample = Sample {
            process_bytes: process * MIB,
            store: store(MIB, 200 * MIB),
            write_bytes,
            is_settling: true,
            ..Sample::default()
        };
        let compaction = decide(&sample, capacity(512 * MIB)).compaction;
        assert_eq!(compaction.map(|it| it.target_bytes / MIB), target);
    }
}

#[test]
fn even_the_newest_history_goes_if_that_ends_the_alarm() {
    let process_bytes = percent(process_memory_limit(6 << 30), 91);
    let sample =
        Sample { process_bytes, store: store(3_000 * MIB, 3_150 * MIB), ..Sample::default() };
    let decision = decide(&sample, capacity(6 << 30));
    assert_eq!(decision.room, Room::Little);
    assert!(decision.compaction.is_some());
}

/// Locks need a connection, and room in the store or in its reserve. Only a closed connection can end a lock.
#[test]
fn a_store_that_fills_gradually_is_nearly_full_well_before_it_is_refused() {
    for (total_mib, tenths) in
        [512, 1_024, 8_192].into_iter().flat_map(|it| [10, 15, 20, 30].map(|cost| (it, cost)))
    {
        let capacity = capacity(total_mib * MIB);
        let decision = |size_bytes: u64| {
            let process_bytes = BASE_BYTES + size_bytes * tenths / 10;
            decide(
                &Sample {
                    process_bytes,
                    store: store(size_bytes, size_bytes),
                    ..Sample::default()
                },
                capacity,
            )
        };
        let mut sizes = (1..).map(|mib| mib * MIB);
        let warned_at = sizes.find(|it| *it >= percent(decision(*it).expected_store_bytes, 80));
        let refused_at = sizes.find(|it| decision(*it).room == Room::None);
        let share = 100 * warned_at.unwrap() / refused_at.unwrap();
        assert!((78..=87).contains(&share), "{share} % of {total_mib} MiB at a cost of {tenths}");
    }
}

#[test]
fn locks_are_refused_last() {
    let mut closings = 0;
    for (sample, total_bytes) in random_members() {
        let sample = Sample { client_bytes: 0, ..sample };
        let decision = decide(&sample, capacity(total_bytes));
        assert!(decision.client_bytes >= 40 * MIB, "{sample:?}");
        assert!(decision.client_bytes_beside_sessions >= 40 * MIB, "{sample:?}");
        assert!(decision.deletion_bytes >= SMALL_DELETION_BYTES, "{sample:?}");
        if decision.message_bytes == 0 {
            closings += 1;
            assert!(decision.frees_first && decision.room < Room::Enough, "{sample:?}");
            let can_free = sample.store.history_bytes() + sample.garbage_bytes > 0;
            assert!(decision.room == Room::None || can_free, "{sample:?}");
        }
    }
    assert!(closings > SAMPLES / 50, "{closings}");
}

#[test]
fn what_clients_occupy_costs_neither_history_nor_data() {
    for (sample, total_bytes) in random_members() {
        let process_bytes = sample.process_bytes + 50 * MIB;
        let busier =
            Sample { process_bytes, client_bytes: sample.client_bytes + 50 * MIB, ..sample };
        let [calm, busy] = [sample, busier].map(|it| decide(&it, capacity(total_bytes)));
        assert_eq!((calm.room, calm.compaction), (busy.room, busy.compaction));
    }
}

#[test]
fn the_engine_needs_to_know_only_the_memory_of_the_process() {
    let for_engine = |it: Decision| (it.batch_bytes, it.empties_cache);
    for (sample, total_bytes) in random_members() {
        let known = Sample { process_bytes: sample.process_bytes, ..Sample::default() };
        let alone = decide(&known, Capacity::new(Some(total_bytes), None, None));
        assert_eq!(for_engine(alone), for_engine(decide(&sample, capacity(total_bytes))));
    }
}

#[derive(Clone, Copy)]
enum Entry {
    Put,
    DeleteAll,
    Compact,
}

/// A member whose records take `percent` of their size in memory. A tombstone is as large as its key.
#[derive(Default)]
struct Model {
    percent: u64,
    live_bytes: u64,
    history_bytes: u64,
    garbage_bytes: u64,
    peak_bytes: u64,
}

impl Model {
    fn sample(&self) -> Sample {
        let used_bytes = self.live_bytes + self.history_bytes;
        Sample {
            process_bytes: BASE_BYTES + percent(used_bytes + self.garbage_bytes, self.percent),
            store: store(self.live_bytes, used_bytes),
            garbage_bytes: self.garbage_bytes,
            deletion_bytes: percent(self.live_bytes, self.percent),
            ..Sample::default()
        }
    }

    fn apply(&mut self, entry: Entry) {
        match entry {
            Entry::Put => self.live_bytes += MIB,
            Entry::DeleteAll => self.history_bytes += 2 * std::mem::take(&mut self.live_bytes),
            Entry::Compact => self.garbage_bytes += std::mem::take(&mut self.history_bytes),
        }
        self.peak_bytes = self.peak_bytes.max(self.sample().process_bytes);
    }
}

/// What a member accepts of a leak that is deleted whenever it is full. It has time to remove compacted records.
fn accepted_log(percent: u64, capacity: Capacity) -> Vec<Entry> {
    let (mut member, mut log) = (Model { percent, ..Model::default() }, Vec::new());
    for _ in 0..5_000 {
        let decision = decide(&member.sample(), capacity);
        let entry = match (decision.compaction, decision.room) {
            (Some(_), _) => Entry::Compact,
            (None, Room::None) => Entry::DeleteAll,
            (None, _) => Entry::Put,
        };
        member.apply(entry);
        member.garbage_bytes = 0;
        log.push(entry);
    }
    log
}

#[test]
fn a_member_can_replay_whatever_an_equal_member_has_accepted() {
    for total_bytes in [256 * MIB, 512 * MIB, 2_048 * MIB] {
        for percent in [100, 150, 200] {
            let capacity = capacity(total_bytes);
            let log = accepted_log(percent, capacity);
            // Only the applier removes records, because a replay outruns the background.
            let peak_bytes = |obeys: bool| {
                let mut member = Model { percent, ..Model::default() };
                for entry in &log {
                    member.apply(*entry);
                    let is_write = matches!(entry, Entry::Put);
                    if obeys && is_write && decide(&member.sample(), capacity).frees_first {
                        // Half of a scan frees nothing.
                        let freed_bytes = SCANNED_PER_ADDED_BYTE * MIB / 2;
                        member.garbage_bytes = member.garbage_bytes.saturating_sub(freed_bytes);
                    }
                }
                member.peak_bytes
            };
            assert!(peak_bytes(true) <= total_bytes, "{total_bytes}, {percent}");
            assert!(peak_bytes(false) > total_bytes, "{total_bytes}, {percent}");
        }
    }
}

#[test]
fn some_memory_is_reserved_for_other_uses_than_data() {
    for (limit, data, process) in
        [(0, 0, 0), (64, 32, 32), (256, 128, 160), (512, 384, 416), (10_000, 9_000, 9_000)]
    {
        assert_eq!(data_memory_limit(limit * MIB), data * MIB, "{limit} MiB");
        assert_eq!(process_memory_limit(limit * MIB), process * MIB, "{limit} MiB");
    }
}

#[test]
fn clients_have_most_of_the_spare_memory_and_more_while_the_store_is_small() {
    for (limit, used, budget) in
        [(512, 0, 181), (512, 100, 114), (512, 384, 64), (8_192, 0, 2_982), (8_192, 2_048, 1_617)]
    {
        let sample = Sample { store: store(0, used * MIB), ..Sample::default() };
        assert_eq!(decide(&sample, capacity(limit * MIB)).client_bytes / MIB, budget);
    }
}

#[test]
fn a_delete_is_reserved_for_once_it_exceeds_a_third_of_the_spare_memory() {
    for (deletion, full) in [(32, 416), (132, 316)] {
        let sample = Sample { deletion_bytes: deletion * MIB, ..Sample::default() };
        assert_eq!(decide(&sample, capacity(512 * MIB)).full_bytes, full * MIB);
    }
}

#[test]
fn large_writes_stop_early_once_the_store_confirms_the_danger() {
    for (used, full) in [(100, 416), (250, 320)] {
        let store = store(used * MIB, used * MIB);
        let sample = Sample { store, write_bytes: MIB, ..Sample::default() };
        assert_eq!(decide(&sample, capacity(512 * MIB)).full_bytes, full * MIB);
    }
}

/// A follower with 6 GiB in a cluster with 50,000 sessions, whose history has filled the default quota.
fn large_fleet() -> Sample {
    Sample { store: store(50 * MIB, 1_640 * MIB), cluster_sessions: 50_000, ..Sample::default() }
}

#[test]
fn two_members_with_the_shipped_memory_take_fifty_thousand_sessions() {
    let budget = Budget::fixed(0);
    budget.set_session_pool(decide(&large_fleet(), capacity(6 << 30)).session_bytes as usize, 0);
    assert!(budget.room_for_sessions() >= 25_000, "{}", budget.room_for_sessions());
}

#[test]
fn sessions_get_no_memory_that_the_process_really_uses_or_needs_for_leading() {
    for (process, is_leader, pool) in
        [(4_000, true, 1_810), (4_000, false, 1_224), (6_000, true, 0)]
    {
        let (process_bytes, pooled_bytes) = (process * MIB, 1_000 * MIB);
        let sample = Sample { process_bytes, pooled_bytes, is_leader, ..large_fleet() };
        assert_eq!(decide(&sample, capacity(6 << 30)).session_bytes / MIB, pool);
    }
}
