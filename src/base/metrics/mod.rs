//! Counters and histograms of a running member, and their text format.
//!
//! Each layer owns its counters as plain values and updates them with one relaxed atomic operation, so a
//! request touches no names, labels or locks. Names and labels are added when the metrics are queried
//! ([`page`]). Values that can be determined at that time are not counted at all.
//!
//! The text format is written here because metrics libraries want to own the counters. The lower layers would
//! then depend on a library and its registry.

mod memory;
mod page;
mod process;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use memory::{
    anonymous_memory_bytes, memory_limit_bytes, request_memory_return, return_expired_memory,
    return_unused_memory, use_huge_pages,
};
pub use page::{CONTENT_TYPE, Kind, Page};
pub use process::Process;

/// Lines that an output of this process's log has not received.
pub static DROPPED_LOG_LINES: Counter = Counter(AtomicU64::new(0));

/// A counter that only increases.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn increment(&self) {
        self.add(1);
    }

    pub fn add(&self, by: u64) {
        self.0.fetch_add(by, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A gauge: the current number of something.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    /// Increases the gauge until the result is dropped.
    pub fn enter(&self) -> GaugeGuard<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        GaugeGuard(self)
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[must_use]
pub struct GaugeGuard<'a>(&'a Gauge);

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

// The buckets of etcd. Each bound is twice the previous one.

/// For disk operations of the log and the state, and for requests.
pub const DISK_BOUNDS_US: &[u64] = &exponential_bounds::<14>(1_000);
/// For round trips to other members.
pub const ROUND_TRIP_BOUNDS_US: &[u64] = &exponential_bounds::<16>(100);
/// For applying entries and reading ranges.
pub const APPLY_BOUNDS_US: &[u64] = &exponential_bounds::<20>(100);
/// For hashing the whole state.
pub const HASH_BOUNDS_US: &[u64] = &exponential_bounds::<15>(10_000);
pub const SNAPSHOT_BOUNDS_US: &[u64] = &exponential_bounds::<17>(10_000);
pub const DEFRAG_BOUNDS_US: &[u64] = &exponential_bounds::<13>(100_000);

/// For waiting for a lock and for holding it: from a millisecond to hours, each bound four times the previous one.
pub const LOCK_BOUNDS_US: &[u64] = &[
    1_000,
    4_000,
    16_000,
    64_000,
    256_000,
    1_024_000,
    4_096_000,
    16_384_000,
    65_536_000,
    262_144_000,
    1_048_576_000,
    4_194_304_000,
    16_777_216_000,
];

const fn exponential_bounds<const N: usize>(first: u64) -> [u64; N] {
    let mut bounds = [first; N];
    let mut at = 1;
    while at < N {
        bounds[at] = 2 * bounds[at - 1];
        at += 1;
    }
    bounds
}

/// The default buckets of Prometheus, which Go's gRPC servers use for calls.
pub const CALL_BOUNDS_US: &[u64] = &[
    5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000,
    10_000_000,
];

/// A histogram of durations.
#[derive(Debug)]
pub struct Histogram {
    /// The upper bounds of all buckets but the last, in microseconds, ascending.
    bounds_us: &'static [u64],
    /// One more bucket than bounds.
    buckets: Box<[Counter]>,
    sum_ns: Counter,
}

impl Histogram {
    pub fn new(bounds_us: &'static [u64]) -> Histogram {
        let buckets = (0..=bounds_us.len()).map(|_| Counter::default()).collect();
        Histogram { bounds_us, buckets, sum_ns: Counter::default() }
    }

    pub fn observe(&self, took: Duration) {
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        // A bucket includes its upper bound.
        let bucket = self.bounds_us.partition_point(|bound_us| bound_us.saturating_mul(1_000) < ns);
        self.buckets[bucket].increment();
        self.sum_ns.add(ns);
    }

    /// Returns for each bound, in seconds, how many durations were at most that long; then the sum in seconds
    /// and the total count.
    fn cumulative(&self) -> (Vec<(f64, u64)>, f64, u64) {
        let mut below = 0;
        let bounded = self.bounds_us.iter().zip(&self.buckets).map(|(bound_us, bucket)| {
            below += bucket.get();
            (*bound_us as f64 / 1e6, below)
        });
        let bounded = bounded.collect();
        let all = below + self.buckets.last().map_or(0, Counter::get);
        (bounded, self.sum_ns.get() as f64 / 1e9, all)
    }
}

/// Histograms of the durations of successful and of failed attempts.
#[derive(Debug)]
pub struct Attempts {
    succeeded: Histogram,
    failed: Histogram,
}

impl Attempts {
    pub fn new(bounds_us: &'static [u64]) -> Attempts {
        Attempts { succeeded: Histogram::new(bounds_us), failed: Histogram::new(bounds_us) }
    }

    pub fn observe(&self, took: Duration, has_succeeded: bool) {
        if has_succeeded { &self.succeeded } else { &self.failed }.observe(took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_counts_in_the_first_bucket_that_holds_it() {
        let histogram = Histogram::new(&[1_000, 2_000]);
        for us in [0, 1_000, 1_001, 2_000, 2_001, 60_000_000] {
            histogram.observe(Duration::from_micros(us));
        }
        let (bounded, sum, all) = histogram.cumulative();
        assert_eq!(bounded, [(0.001, 2), (0.002, 4)]);
        assert_eq!(all, 6);
        assert!((sum - 60.006002).abs() < 1e-9, "{sum}");
    }

    #[test]
    fn bounds_ascend() {
        for bounds in [DISK_BOUNDS_US, ROUND_TRIP_BOUNDS_US, CALL_BOUNDS_US] {
            assert!(bounds.is_sorted_by(|a, b| a < b));
        }
        assert_eq!(exponential_bounds::<4>(100), [100, 200, 400, 800]);
    }

    #[test]
    fn a_gauge_counts_operations_in_flight() {
        let gauge = Gauge::default();
        let (first, second) = (gauge.enter(), gauge.enter());
        assert_eq!(gauge.get(), 2);
        drop(first);
        drop(second);
        assert_eq!(gauge.get(), 0);
    }
}
