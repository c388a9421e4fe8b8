//! Counters and histograms of a running member.
//!
//! Each layer owns its counters as plain values, so a request touches no names, labels or locks. Names and labels are added when
//! the metrics are queried ([`page`]). Values that can be determined at that time are not counted at all.

mod memory;
mod page;
mod process;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus::{HistogramOpts, exponential_buckets};

pub use memory::{
    anonymous_memory_bytes, memory_limit_bytes, request_memory_return, return_expired_memory,
    return_unused_memory, use_huge_pages,
};
pub use page::{CONTENT_TYPE, Kind, Page};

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
    #[must_use]
    pub fn enter(&self) -> impl Send {
        self.0.fetch_add(1, Ordering::Relaxed);
        std::mem::DropGuard::new(&self.0, |count| _ = count.fetch_sub(1, Ordering::Relaxed))
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The upper bounds of a histogram's buckets, in seconds.
#[derive(Debug, Clone, Copy)]
pub enum Buckets {
    /// The first bound, the factor between two, and their number.
    Exponential(f64, f64, usize),
    /// Those of Prometheus, which Go's gRPC servers use for calls.
    Default,
}

/// All but the last are etcd's.
impl Buckets {
    /// For disk operations of the log and the state, and for requests.
    pub const DISK: Buckets = Buckets::Exponential(0.001, 2.0, 14);
    /// For round trips to other members.
    pub const ROUND_TRIP: Buckets = Buckets::Exponential(0.0001, 2.0, 16);
    /// For applying entries and reading ranges.
    pub const APPLY: Buckets = Buckets::Exponential(0.0001, 2.0, 20);
    /// For hashing the whole state.
    pub const HASH: Buckets = Buckets::Exponential(0.01, 2.0, 15);
    pub const SNAPSHOT: Buckets = Buckets::Exponential(0.01, 2.0, 17);
    pub const DEFRAG: Buckets = Buckets::Exponential(0.1, 2.0, 13);
    /// For waiting for a lock and for holding it: from a millisecond to hours.
    pub const LOCK: Buckets = Buckets::Exponential(0.001, 4.0, 13);
}

/// A histogram of durations.
#[derive(Debug)]
pub struct Histogram(prometheus::Histogram);

impl Default for Histogram {
    /// Has the buckets [`Buckets::DISK`].
    fn default() -> Histogram {
        Histogram::new(Buckets::DISK)
    }
}

impl Histogram {
    pub fn new(buckets: Buckets) -> Histogram {
        let mut options = HistogramOpts::new("unnamed", "The page has the name and the help.");
        if let Buckets::Exponential(first, factor, count) = buckets {
            options.buckets = exponential_buckets(first, factor, count).expect("the bounds ascend");
        }
        Histogram(prometheus::Histogram::with_opts(options).expect("the options are valid"))
    }

    pub fn observe(&self, took: Duration) {
        self.0.observe(took.as_secs_f64());
    }
}

/// Histograms of the durations of successful and of failed attempts.
#[derive(Debug)]
pub struct Attempts {
    succeeded: Histogram,
    failed: Histogram,
}

impl Attempts {
    pub fn new(buckets: Buckets) -> Attempts {
        Attempts { succeeded: Histogram::new(buckets), failed: Histogram::new(buckets) }
    }

    pub fn observe(&self, took: Duration, has_succeeded: bool) {
        if has_succeeded { &self.succeeded } else { &self.failed }.observe(took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
