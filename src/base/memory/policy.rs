//! Decides about memory. [`decide`] is a pure function of one [`Sample`] and the member's limits.
//!
//! ```text
//! |------- base, data, history and sessions -------|-- for a delete --|-- spare --|
//!                        short -^   nearly -^      ^- full            ^- process limit
//! ```
//!
//! | mark | what happens above it |
//! | --- | --- |
//! | short | The oldest history goes, if that is enough to end the shortage, or large writes need its memory. |
//! | nearly full | History goes even if that is not enough, writes wait for its removal, and alarm NOSPACE stays. |
//! | full | The member raises NOSPACE. Locks then come from their reserve (`state_machine/reserve.rs`). |
//! | two thirds of the spare memory | Large messages are refused, and heavy connections are closed. |
//!
//! The marks refer to the measured memory of the process, because data take up to twice their size. What clients occupy does
//! not count for the first three, because they have a budget of their own (`budget/`). Sessions do count, so if the store
//! grows beside them, history goes or NOSPACE is raised, and no session is closed.
//!
//! Deleting keys takes memory, and the expiry of a lease cannot be refused. So one entry can always delete all keys.

use super::store_size::{StoreSize, percent};

/// Memory for everything except keys, history and leases: a tenth of the limit, but at least this, and at most half.
const MIN_RESERVE_BYTES: u64 = 128 << 20;
/// Memory for clients, and for data that arrive before writes are refused. It is bounded in the same way.
const MIN_SPARE_BYTES: u64 = 96 << 20;
/// What a member needs without data and clients.
pub const BASE_BYTES: u64 = 64 << 20;
/// The memory of a machine that reports none: more than any machine has.
const UNLIMITED_BYTES: u64 = u64::MAX / 8;

const SHORT_PERCENT: u64 = 75;
const NEARLY_FULL_PERCENT: u64 = 90;
/// Sessions fill the process up to this share of its limit. With more, they could keep NOSPACE from being cleared.
const SESSIONS_PERCENT: u64 = NEARLY_FULL_PERCENT - 3;
/// What the leader needs for each session of the cluster. Every member keeps it free, because it may be the next leader.
const LEADER_BYTES_PER_SESSION: u64 = 12 << 10;
/// The newest history stays for watchers, up to this share of the process limit.
const KEPT_HISTORY_PERCENT: u64 = 3;
/// While the engine writes a page, it has up to three copies of its 32 values. For large values that exceeds the spare
/// memory, so writes must stop earlier.
const ENGINE_VALUES: u64 = 96;
/// Under ceaseless large writes, the peak of the process shows the copies of about this many pages.
const ENGINE_PAGES: u64 = 3;
/// A delete that needs less than this is never refused, because small deletes are the cure for a full member.
pub const SMALL_DELETION_BYTES: u64 = 4 << 20;
/// A loaded snapshot needs at most this much memory, relative to the size of its data.
const SNAPSHOT_MEMORY_PERCENT: u64 = 150;

/// Data take up to this multiple of their size in the process.
const MAX_MEMORY_PER_BYTE: u64 = 2;

/// The maximum size of keys, history and leases if the process has `limit_bytes` of memory.
pub fn data_memory_limit(limit_bytes: u64) -> u64 {
    limit_bytes - (limit_bytes / 10).max(MIN_RESERVE_BYTES.min(limit_bytes / 2))
}

/// The maximum memory usage of the process before the cluster refuses more data, if its limit is `limit_bytes`.
pub fn process_memory_limit(limit_bytes: u64) -> u64 {
    limit_bytes - (limit_bytes / 10).max(MIN_SPARE_BYTES.min(limit_bytes / 2))
}

/// The limits of a member, as far as they concern memory.
#[derive(Debug, Clone, Copy, Default)]
pub struct Capacity {
    total_bytes: u64,
    process_bytes: u64,
    /// The smaller of the quota and the memory for data.
    pub store_bytes: Option<u64>,
}

impl Capacity {
    /// `None` stands for no limit.
    pub fn new(
        total_bytes: Option<u64>,
        process_bytes: Option<u64>,
        store_bytes: Option<u64>,
    ) -> Capacity {
        let total_bytes = total_bytes.unwrap_or(UNLIMITED_BYTES);
        let process_bytes = process_bytes.unwrap_or(total_bytes).min(total_bytes);
        Capacity { total_bytes, process_bytes, store_bytes }
    }

    fn spare_bytes(self) -> u64 {
        self.total_bytes - self.process_bytes
    }
}

/// A member at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    /// The measured memory of the process.
    pub process_bytes: u64,
    /// How much of that may be due to clients, now or a moment ago.
    pub client_bytes: u64,
    /// What sessions take from their pool. It is no part of `client_bytes`.
    pub pooled_bytes: u64,
    pub cluster_sessions: u64,
    pub is_leader: bool,
    pub store: StoreSize,
    /// The size of the compacted records that are not removed yet.
    pub garbage_bytes: u64,
    /// Whether a snapshot, a backup or a long read prevents their removal.
    pub is_pinned: bool,
    /// Whether records were removed so recently that the process may not have returned their memory.
    pub is_settling: bool,
    /// The further memory that deleting all keys would take.
    pub deletion_bytes: u64,
    /// By how much the latest writes have each enlarged the store. Tombstones do not count.
    pub write_bytes: u64,
}

/// Whether the process has room for more data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    /// A store that grows now must be stopped with NOSPACE.
    None,
    /// Too little to clear that alarm, which would return at once.
    Little,
    Enough,
}

/// History that must go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compaction {
    /// The size of the store afterwards.
    pub target_bytes: u64,
    /// What is short, for the log.
    pub nearly_full: &'static str,
}

/// What a member may admit, and what it must give up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision {
    pub room: Room,
    /// The memory of the process at which `room` ends.
    pub full_bytes: u64,
    /// The needed size of the store at which that is expected. It approaches the present size as the room runs out.
    pub expected_store_bytes: u64,
    pub compaction: Option<Compaction>,
    /// Whether the applier must remove compacted records before it takes further writes.
    pub frees_first: bool,
    /// The limit of the client budget.
    pub client_bytes: u64,
    /// The size of the pool of sessions, and the limit of the client budget once they fill it.
    pub session_bytes: u64,
    pub client_bytes_beside_sessions: u64,
    /// The memory that a large message may take. With zero, heavy connections must be closed.
    pub message_bytes: u64,
    /// The memory that one may take before the allocator must return what it does not use.
    pub ample_bytes: u64,
    /// The memory that a client's delete may take.
    pub deletion_bytes: u64,
    /// The data of a snapshot that can be loaded beside the present state.
    pub snapshot_bytes: u64,
    /// The memory that the engine may take for one batch. It writes a larger one in steps.
    pub batch_bytes: u64,
    /// Whether the engine must empty its cache after such a step.
    pub empties_cache: bool,
}

pub fn decide(sample: &Sample, capacity: Capacity) -> Decision {
    let Sample { process_bytes, store, .. } = *sample;
    let free_below = |limit_bytes: u64| limit_bytes.saturating_sub(process_bytes);
    // The third of the spare memory that is not for clients. A delete may use it.
    let last_bytes = capacity.spare_bytes() / 3;
    let reserved_bytes = sample.deletion_bytes.saturating_sub(last_bytes);
    let limit_bytes = capacity.process_bytes.saturating_sub(reserved_bytes);
    let full_bytes = limit_bytes.min(limit_for_large_writes(sample, capacity));
    let nearly_full_bytes = percent(limit_bytes, NEARLY_FULL_PERCENT);
    let own_bytes = process_bytes.saturating_sub(sample.client_bytes);
    let removable_bytes = if sample.is_pinned { 0 } else { sample.garbage_bytes };
    let last_own_bytes = full_bytes + store.history_bytes() + removable_bytes;
    let room = if own_bytes > last_own_bytes {
        Room::None
    } else if own_bytes > nearly_full_bytes {
        Room::Little
    } else {
        Room::Enough
    };

    // Garbage counts as freed even while it is pinned, because a further compaction would free nothing sooner.
    let staying_bytes = own_bytes.saturating_sub(sample.garbage_bytes);
    let missing_below = |mark_bytes: u64| staying_bytes.saturating_sub(mark_bytes);
    let kept_bytes = percent(capacity.process_bytes, KEPT_HISTORY_PERCENT);
    // A mere shortage can wait until the previous compaction has shown its effect.
    let can_wait = sample.is_settling || sample.garbage_bytes > 0;
    let shortage_bytes = missing_below(percent(limit_bytes, SHORT_PERCENT));
    let for_process = store
        .relieving(shortage_bytes, staying_bytes)
        .filter(|_| !can_wait)
        .or_else(|| store.relieving(missing_below(nearly_full_bytes), staying_bytes))
        .or_else(|| store.easing(missing_below(nearly_full_bytes.min(full_bytes)), kept_bytes));
    // The engine's copies come and go between two samples, so the measured shortage is too small for large writes.
    let peak_bytes =
        BASE_BYTES + store.used_bytes + ENGINE_PAGES * ENGINE_VALUES * sample.write_bytes;
    let excess_bytes = peak_bytes.saturating_sub(capacity.process_bytes);
    let for_engine = store.easing(excess_bytes, kept_bytes).filter(|_| shortage_bytes > 0);
    let for_memory = for_process.into_iter().chain(for_engine).min();
    let for_memory =
        for_memory.map(|target_bytes| Compaction { target_bytes, nearly_full: "memory" });
    let for_store = capacity.store_bytes.filter(|_| sample.is_leader).and_then(|it| store.due(it));
    let for_store = for_store.map(|target_bytes| Compaction { target_bytes, nearly_full: "store" });

    let session_bytes = session_bytes(sample, capacity);
    Decision {
        room,
        full_bytes,
        expected_store_bytes: store.needed_bytes()
            + growth_within(last_own_bytes, own_bytes, store),
        compaction: for_store.into_iter().chain(for_memory).min_by_key(|it| it.target_bytes),
        frees_first: own_bytes > nearly_full_bytes,
        client_bytes: client_bytes(store, sample.pooled_bytes, capacity),
        session_bytes,
        client_bytes_beside_sessions: client_bytes(store, session_bytes, capacity),
        message_bytes: free_below(capacity.total_bytes - last_bytes),
        // A burst of large writes needs a quarter of the limit at once.
        ample_bytes: free_below(percent(capacity.process_bytes, SHORT_PERCENT)),
        deletion_bytes: free_below(capacity.total_bytes).max(SMALL_DELETION_BYTES),
        snapshot_bytes: free_below(capacity.process_bytes) / SNAPSHOT_MEMORY_PERCENT * 100,
        // The rest is for clients, and for the entries that are applied meanwhile.
        batch_bytes: free_below(percent(capacity.total_bytes, SHORT_PERCENT)),
        // That takes time. Below half of the limit, even a copy of the whole state would fit.
        empties_cache: process_bytes > capacity.total_bytes / 2,
    }
}

/// How much the store can grow until the process takes `last_bytes`, if further data cost what the present ones do.
fn growth_within(last_bytes: u64, own_bytes: u64, store: StoreSize) -> u64 {
    let size_bytes = store.used_bytes.max(1);
    let cost_bytes =
        own_bytes.saturating_sub(BASE_BYTES).clamp(size_bytes, MAX_MEMORY_PER_BYTE * size_bytes);
    let free_bytes = last_bytes.saturating_sub(own_bytes);
    (u128::from(free_bytes) * u128::from(size_bytes) / u128::from(cost_bytes)) as u64
}

/// The process limit, lowered by up to a quarter for the engine's copies of large values.
fn limit_for_large_writes(sample: &Sample, capacity: Capacity) -> u64 {
    let engine_bytes = sample.write_bytes * ENGINE_VALUES;
    // The measurement may include these copies already, so the size of the store must confirm the danger.
    let peak_bytes = BASE_BYTES + sample.store.used_bytes + 2 * engine_bytes;
    if peak_bytes <= capacity.process_bytes.midpoint(capacity.total_bytes) {
        return capacity.process_bytes;
    }
    capacity.process_bytes - engine_bytes.min(capacity.process_bytes / 4)
}

/// Clients always have two thirds of the spare memory. They get only a third of the unused memory, because the allocator
/// needs more than it hands out, and the store may grow.
fn client_bytes(store: StoreSize, pooled_bytes: u64, capacity: Capacity) -> u64 {
    let taken_bytes = BASE_BYTES + 2 * store.used_bytes + pooled_bytes;
    (2 * capacity.spare_bytes() + capacity.process_bytes.saturating_sub(taken_bytes)) / 3
}

/// Sessions get what the rest leaves. That is estimated from the store, and checked against the measurement.
fn session_bytes(sample: &Sample, capacity: Capacity) -> u64 {
    let leader_bytes = sample.cluster_sessions * LEADER_BYTES_PER_SESSION;
    let store_bytes = sample.store.used_bytes + sample.store.needed_bytes();
    let estimated_bytes = BASE_BYTES + store_bytes + leader_bytes;
    let unclaimed_bytes = if sample.is_leader { 0 } else { leader_bytes };
    let measured_bytes = sample.process_bytes + unclaimed_bytes;
    let other_bytes = estimated_bytes.max(measured_bytes.saturating_sub(sample.pooled_bytes));
    percent(capacity.process_bytes, SESSIONS_PERCENT).saturating_sub(other_bytes)
}
