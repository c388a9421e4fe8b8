//! The measurement window and the statistics of operations.
//!
//! With a fixed duration, the throughput counts the operations that *ended* inside the window, because those
//! that started before it and those that ended after it cancel out. The latencies also include the operations
//! that were running when the window closed. Without them a stall at the end would be hidden. With a fixed
//! number, exactly the operations that started after the warm-up count.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tonic::Status;

use holdfast_base::sync::locked;

/// Further kinds of errors are counted together.
const ERROR_KINDS_MAX: usize = 20;

/// The time in which operations count.
pub struct Window {
    pub opens_at: Instant,
    end: End,
}

enum End {
    /// The planned time, and an earlier one.
    At(Instant, OnceLock<Instant>),
    /// The number of operations that may still start.
    After(AtomicU64),
}

impl Window {
    /// Opens after `warmup` and closes `duration` later, or after `total` operations if given.
    pub fn new(warmup: Duration, duration: Duration, total: Option<u64>) -> Window {
        let opens_at = Instant::now() + warmup;
        let end = match total {
            Some(total) => End::After(AtomicU64::new(total)),
            None => End::At(opens_at + duration, OnceLock::new()),
        };
        Window { opens_at, end }
    }

    /// When the window closes, if this is known in advance.
    pub fn closes_at(&self) -> Option<Instant> {
        match &self.end {
            End::At(planned, earlier) => Some(*earlier.get().unwrap_or(planned)),
            End::After(_) => None,
        }
    }

    /// Closes a window that has a duration.
    pub fn close_now(&self) {
        if let End::At(_, earlier) = &self.end {
            earlier.get_or_init(Instant::now);
        }
    }

    /// Whether an operation may start at `now`. Counts it if the number of operations is limited.
    pub fn admits(&self, now: Instant) -> bool {
        match &self.end {
            End::At(..) => Some(now) < self.closes_at(),
            End::After(_) if now < self.opens_at => true,
            End::After(left) => left
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
                .is_ok(),
        }
    }
}

/// Statistics of operations.
#[derive(Debug)]
pub struct Tally {
    /// Successful operations that count for the throughput.
    pub operations: u64,
    /// The duration of each successful operation, in microseconds.
    pub latencies: Histogram<u64>,
    pub errors: Errors,
    /// When the last operation ended.
    pub last: Option<Instant>,
}

impl Tally {
    pub fn new() -> Tally {
        let latencies = Histogram::new_with_max(3_600_000_000, 3)
            .expect("an hour in microseconds and three digits are within the bounds");
        Tally { operations: 0, latencies, errors: Errors::default(), last: None }
    }

    /// Records an operation if it belongs to `window`, by the rules at the top of this file.
    pub fn record(
        &mut self,
        window: &Window,
        started_at: Instant,
        ended: Instant,
        result: Result<(), &Status>,
    ) {
        let (is_measured, counts_for_throughput) = match window.closes_at() {
            Some(closes_at) => (ended >= window.opens_at, ended <= closes_at),
            None => (started_at >= window.opens_at, true),
        };
        if !is_measured {
            return;
        }
        self.last = self.last.max(Some(ended));
        match result {
            Ok(()) => {
                self.operations += u64::from(counts_for_throughput);
                let microseconds = ended.saturating_duration_since(started_at).as_micros();
                self.latencies.saturating_record(u64::try_from(microseconds).unwrap_or(u64::MAX));
            }
            Err(status) => self.errors.add(status),
        }
    }

    pub fn sum(shards: &[Arc<Mutex<Tally>>]) -> Tally {
        let mut sum = Tally::new();
        for shard in shards.iter().map(|shard| locked(shard)) {
            sum.operations += shard.operations;
            sum.latencies.add(&shard.latencies).expect("the histograms have the same bounds");
            sum.errors.merge(&shard.errors);
            sum.last = sum.last.max(shard.last);
        }
        sum
    }

    pub fn latency_ms(&self, quantile: f64) -> f64 {
        self.latencies.value_at_quantile(quantile) as f64 / 1_000.0
    }
}

/// The number of errors of each kind.
#[derive(Debug, Default, Clone)]
pub struct Errors {
    pub kinds: BTreeMap<String, u64>,
}

impl Errors {
    pub fn add(&mut self, status: &Status) {
        self.add_kind(format!("{:?}: {}", status.code(), status.message()), 1);
    }

    pub fn add_kind(&mut self, kind: String, count: u64) {
        let has_capacity = self.kinds.len() < ERROR_KINDS_MAX || self.kinds.contains_key(&kind);
        let kind = if has_capacity { kind } else { "other".to_owned() };
        *self.kinds.entry(kind).or_default() += count;
    }

    pub fn merge(&mut self, other: &Errors) {
        for (kind, count) in &other.kinds {
            self.add_kind(kind.clone(), *count);
        }
    }

    pub fn total(&self) -> u64 {
        self.kinds.values().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_warmup_does_not_count() {
        let window = Window::new(SECOND, SECOND, None);
        let mut tally = Tally::new();
        tally.record(&window, window.opens_at - SECOND, window.opens_at - SECOND / 2, Ok(()));
        assert_eq!((tally.operations, tally.latencies.len()), (0, 0));
        tally.record(&window, window.opens_at - SECOND / 2, window.opens_at + SECOND / 2, Ok(()));
        assert_eq!((tally.operations, tally.latencies.len()), (1, 1));
    }

    #[test]
    fn an_operation_that_outlasts_the_window_shows_in_the_latencies_only() {
        let window = Window::new(SECOND, SECOND, None);
        let mut tally = Tally::new();
        tally.record(&window, window.opens_at, window.opens_at + 5 * SECOND, Ok(()));
        assert_eq!(tally.operations, 0);
        assert!(tally.latencies.max() >= 4_990_000);
    }

    #[test]
    fn a_total_admits_exactly_that_many_after_the_warmup() {
        let window = Window::new(SECOND, SECOND, Some(2));
        let admitted = |at| window.admits(at);
        assert!(admitted(window.opens_at - SECOND / 2));
        assert!(admitted(window.opens_at));
        assert!(admitted(window.opens_at));
        assert!(!admitted(window.opens_at));
    }

    #[test]
    fn kinds_of_errors_are_bounded() {
        let mut errors = Errors::default();
        for number in 0..100 {
            errors.add(&Status::unknown(format!("number {number}")));
        }
        assert_eq!(errors.total(), 100);
        assert_eq!(errors.kinds.len(), ERROR_KINDS_MAX + 1);
    }
}
