//! Detects whether a disk is slow or has stalled.
//!
//! A disk that writes 10 MB per second is slow. A disk that writes nothing has stalled, and its member must
//! give up leadership. Both delay a writer, so only the duration of an operation *relative to its size and to
//! the previous ones* distinguishes them.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;

/// An operation may always take as long as it would at 5 MiB per second, however fast the disk was before,
/// because a cloud volume may use up its burst credit at any moment.
const ALWAYS_ALLOWED_US_PER_MIB: u64 = 200_000;

/// A sync that takes longer counts as taking this long, so that one stall does not hide the next.
const MAX_LATENCY: Duration = Duration::from_secs(2);

/// The current operation of one writer. The writer reports each operation, and other threads read it without a
/// lock.
#[derive(Debug, Default)]
pub struct DiskActivity {
    /// The origin of `since_us`. Not set in a simulation, whose writers have no clock.
    started: OnceLock<Instant>,
    /// When the current operation began. Zero if there is none.
    since_us: AtomicU64,
    /// The size of the current operation.
    bytes: AtomicU64,
    /// The time per MiB of recent large operations. Zero before the first one.
    us_per_mib: AtomicU64,
    /// The time of recent syncs.
    latency_us: AtomicU64,
}

impl DiskActivity {
    pub fn start_clock(&self) {
        self.started.get_or_init(now);
    }

    /// Reports that an operation on `bytes` begins, and that the previous one has ended.
    pub fn begin(&self, bytes: u64) {
        if let Some(started) = self.started.get() {
            self.bytes.store(bytes, Ordering::Relaxed);
            self.since_us.store(to_us(started.elapsed()).max(1), Ordering::Relaxed);
        }
    }

    /// Reports that the writer is idle.
    pub fn end(&self) {
        self.since_us.store(0, Ordering::Relaxed);
        self.bytes.store(0, Ordering::Relaxed);
    }

    /// Records that writing `bytes` took this long. Adapts to a slower disk at once, and to a faster one
    /// gradually.
    ///
    /// For large operations only: small ones measure the latency of the disk, not its throughput.
    pub fn record_throughput(&self, bytes: u64, took: Duration) {
        adapt(&self.us_per_mib, to_us(took).saturating_mul(MIB) / bytes.max(1));
    }

    /// Records the time of a sync of any size. Adapts like [`DiskActivity::record_throughput`].
    pub fn record_latency(&self, took: Duration) {
        adapt(&self.latency_us, to_us(took.min(MAX_LATENCY)));
    }

    /// The time of recent syncs, at most [`MAX_LATENCY`].
    pub fn latency(&self) -> Duration {
        Duration::from_micros(self.latency_us.load(Ordering::Relaxed))
    }

    /// How many bytes the disk writes in `time`. `None` before the first measurement.
    pub fn bytes_in(&self, time: Duration) -> Option<u64> {
        let us_per_mib = self.us_per_mib.load(Ordering::Relaxed);
        (us_per_mib > 0).then(|| to_us(time).saturating_mul(MIB) / us_per_mib)
    }

    /// How long the current operation has taken so far. `None` if there is none.
    pub fn elapsed(&self) -> Option<Duration> {
        let since_us = self.since_us.load(Ordering::Relaxed);
        let started = self.started.get().filter(|_| since_us > 0)?;
        Some(now().saturating_duration_since(*started + Duration::from_micros(since_us)))
    }

    /// The size of the current operation. Zero if there is none.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// How far the current operation has exceeded the time allowed for its size plus `concurrent_bytes`,
    /// which another writer is writing to the same disk.
    pub fn overdue(&self, concurrent_bytes: u64) -> Duration {
        let time = self.elapsed().unwrap_or_default();
        time.saturating_sub(self.allowed(self.bytes().saturating_add(concurrent_bytes)))
    }

    /// The time allowed for `bytes`: twice what recent operations took for as many, and at least
    /// [`ALWAYS_ALLOWED_US_PER_MIB`] or the time of recent syncs.
    fn allowed(&self, bytes: u64) -> Duration {
        let doubled_estimate = self.us_per_mib.load(Ordering::Relaxed).saturating_mul(2);
        let us_per_mib = doubled_estimate.max(ALWAYS_ALLOWED_US_PER_MIB);
        let writing_us = us_per_mib.saturating_mul(bytes) / MIB;
        Duration::from_micros(writing_us).max(self.latency())
    }
}

/// Raises `estimate` to `sample`, or lowers it by a quarter of the difference.
fn adapt(estimate: &AtomicU64, sample: u64) {
    let before = estimate.load(Ordering::Relaxed);
    let next = if sample >= before { sample } else { before - (before - sample).div_ceil(4) };
    estimate.store(next.max(1), Ordering::Relaxed);
}

fn to_us(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[allow(clippy::disallowed_methods, reason = "for the writers' threads; a simulation has none")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_estimate_follows_a_slower_disk_at_once_and_a_faster_one_gradually() {
        let work = DiskActivity::default();
        assert_eq!(work.bytes_in(SECOND), None);
        work.record_throughput(100 * MIB, SECOND);
        assert_eq!(work.bytes_in(SECOND), Some(100 * MIB));
        work.record_throughput(10 * MIB, SECOND);
        assert_eq!(work.bytes_in(SECOND), Some(10 * MIB));
        work.record_throughput(100 * MIB, SECOND);
        let after_one = work.bytes_in(SECOND).expect("it is known");
        assert!((11 * MIB..20 * MIB).contains(&after_one), "{after_one}");
        (0..40).for_each(|_| work.record_throughput(100 * MIB, SECOND));
        assert!(work.bytes_in(SECOND) > Some(95 * MIB));
    }

    #[test]
    fn a_sync_may_take_as_long_as_recent_ones_but_not_as_long_as_a_stall() {
        let work = DiskActivity::default();
        work.record_latency(SECOND);
        assert_eq!(work.allowed(0), SECOND);
        work.record_latency(60 * SECOND);
        assert_eq!(work.allowed(0), MAX_LATENCY);
        (0..20).for_each(|_| work.record_latency(Duration::ZERO));
        assert!(work.allowed(0) < SECOND / 100);
    }

    #[test]
    fn the_allowed_time_grows_with_the_size_of_the_operation() {
        let work = DiskActivity::default();
        assert_eq!(work.allowed(0), Duration::ZERO);
        assert_eq!(work.allowed(5 * MIB), SECOND, "also before anything was measured");
        work.record_throughput(MIB, SECOND);
        assert_eq!(work.allowed(5 * MIB), 10 * SECOND);
        work.begin(MIB);
        assert_eq!((work.elapsed(), work.overdue(0)), (None, Duration::ZERO), "without a clock");
        work.start_clock();
        work.begin(0);
        assert!(work.elapsed().is_some());
        work.end();
        assert_eq!((work.elapsed(), work.bytes()), (None, 0));
    }
}
