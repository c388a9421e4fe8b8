//! Clocks and random numbers as parameters, so that simulations can control them.
//!
//! All code that needs the time or an unpredictable number takes a [`Clock`] or an [`Entropy`]. A simulation
//! passes its own and determines both.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

/// The clocks of this member. The clocks of two members never agree.
pub trait Clock: Send + Sync {
    /// The time since a fixed moment in this process. Never runs backward. It may stop while the machine is
    /// suspended, so it cannot prove that a leader lease is still valid.
    fn monotonic(&self) -> Duration;

    /// Milliseconds since the Unix epoch, zero for earlier times. May jump in both directions, so use it for
    /// log lines and certificates, never for deadlines.
    fn wall_ms(&self) -> u64;
}

/// The time until about the next multiple of `interval` on the wall clock. Periodic tasks sleep this long so that
/// they all wake together.
///
/// Waking an idle process costs more than most periodic tasks do. The wall clock also aligns members whose clocks
/// are synchronized, so that messages arrive while the receiver is awake. A clock jump cannot stall a task: the
/// result is always between 1/8 and 9/8 of `interval`.
pub fn time_to_aligned_tick(clock: &dyn Clock, interval: Duration) -> Duration {
    let interval_ms = whole_ms(interval).max(1);
    let rest_ms = interval_ms - clock.wall_ms() % interval_ms;
    // A timer may fire just before the wall clock reaches the tick. Do not run the same tick twice.
    let is_early = rest_ms < interval_ms / 8;
    Duration::from_millis(if is_early { rest_ms + interval_ms } else { rest_ms })
}

/// Milliseconds since the epoch, printed as RFC 3339 in UTC.
pub struct Rfc3339(pub u64);

impl fmt::Display for Rfc3339 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since_epoch = time::Duration::milliseconds(i64::try_from(self.0).unwrap_or(i64::MAX));
        let at = time::UtcDateTime::UNIX_EPOCH.saturating_add(since_epoch);
        // etcd always prints three decimals. The library's own RFC 3339 format omits zeros at the end.
        let (hour, minute, second, ms) = at.as_hms_milli();
        write!(f, "{}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z", at.date())
    }
}

/// A source of unpredictable numbers.
pub trait Entropy: Send + Sync {
    /// Returns any `u64`, including zero.
    fn random_u64(&self) -> u64;
}

/// The clocks of the machine.
#[derive(Debug, Clone, Copy)]
pub struct SystemClock {
    started: Instant,
}

impl SystemClock {
    /// Creates a clock whose monotonic time starts now.
    #[allow(clippy::disallowed_methods, reason = "the one place that reads the monotonic clock")]
    pub fn new() -> SystemClock {
        SystemClock { started: Instant::now() }
    }
}

impl Default for SystemClock {
    fn default() -> SystemClock {
        SystemClock::new()
    }
}

impl Clock for SystemClock {
    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }

    #[allow(clippy::disallowed_methods, reason = "the one place that reads the wall clock")]
    fn wall_ms(&self) -> u64 {
        match SystemTime::now().duration_since(SystemTime::UNIX_EPOCH) {
            Ok(since_epoch) => whole_ms(since_epoch),
            Err(_before_1970) => 0,
        }
    }
}

/// Random numbers of the operating system, suitable for tokens.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    #[allow(clippy::disallowed_methods, reason = "the one place that draws random numbers")]
    fn random_u64(&self) -> u64 {
        rand::random()
    }
}

/// A clock that only moves when a test calls it.
#[derive(Debug, Default)]
pub struct ManualClock {
    monotonic_ns: AtomicU64,
    wall_ms: AtomicU64,
}

impl ManualClock {
    /// Creates a clock with monotonic time zero and the wall time `wall_ms`.
    pub fn at_wall_ms(wall_ms: u64) -> ManualClock {
        ManualClock { monotonic_ns: AtomicU64::new(0), wall_ms: AtomicU64::new(wall_ms) }
    }

    /// Moves both clocks forward. The wall clock moves by whole milliseconds.
    pub fn advance(&self, by: Duration) {
        let nanoseconds = u64::try_from(by.as_nanos()).unwrap_or(u64::MAX);
        self.monotonic_ns.fetch_add(nanoseconds, Ordering::SeqCst);
        self.wall_ms.fetch_add(whole_ms(by), Ordering::SeqCst);
    }

    /// Sets the wall clock, also backward, like an operator or a time server.
    pub fn set_wall_ms(&self, wall_ms: u64) {
        self.wall_ms.store(wall_ms, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn monotonic(&self) -> Duration {
        Duration::from_nanos(self.monotonic_ns.load(Ordering::SeqCst))
    }

    fn wall_ms(&self) -> u64 {
        self.wall_ms.load(Ordering::SeqCst)
    }
}

/// Returns the same numbers for the same seed (splitmix64). They are predictable, so only for tests and
/// simulations.
#[derive(Debug)]
pub struct SeededEntropy {
    state: AtomicU64,
}

impl SeededEntropy {
    pub fn new(seed: u64) -> SeededEntropy {
        SeededEntropy { state: AtomicU64::new(seed) }
    }
}

impl Entropy for SeededEntropy {
    fn random_u64(&self) -> u64 {
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        let mut z = self.state.fetch_add(STEP, Ordering::SeqCst).wrapping_add(STEP);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_printed_as_rfc_3339() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_709_251_200_000, "2024-03-01T00:00:00.000Z"),
            (1_767_225_599_999, "2025-12-31T23:59:59.999Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (u64::MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(Rfc3339(ms).to_string(), text);
        }
    }

    #[test]
    fn a_manual_clock_moves_only_when_advanced() {
        let clock = ManualClock::at_wall_ms(5_000);
        assert_eq!((clock.monotonic(), clock.wall_ms()), (Duration::ZERO, 5_000));
        clock.advance(Duration::from_millis(1_500));
        assert_eq!((clock.monotonic(), clock.wall_ms()), (Duration::from_millis(1_500), 6_500));
    }

    #[test]
    fn setting_the_wall_clock_leaves_monotonic_time_alone() {
        let clock = ManualClock::at_wall_ms(5_000);
        clock.advance(Duration::from_secs(1));
        clock.set_wall_ms(1);
        assert_eq!((clock.monotonic(), clock.wall_ms()), (Duration::from_secs(1), 1));
    }

    #[test]
    fn tasks_with_different_intervals_run_together() {
        let at = |wall_ms, interval_ms| {
            let clock = ManualClock::at_wall_ms(wall_ms);
            time_to_aligned_tick(&clock, Duration::from_millis(interval_ms)).as_millis()
        };
        assert_eq!([at(5_300, 100), at(5_300, 500), at(5_300, 1_000)], [100, 200, 700]);
        assert_eq!([at(5_999, 100), at(5_999, 1_000)], [101, 1_001], "they have just run");
        assert_eq!(at(5_999, 0), 1);
    }

    #[test]
    fn the_system_clock_never_runs_backward() {
        let clock = SystemClock::new();
        let earlier = clock.monotonic();
        assert!(clock.monotonic() >= earlier);
        let in_2020_ms = 1_577_836_800_000;
        assert!(clock.wall_ms() > in_2020_ms);
    }

    #[test]
    fn a_seed_alone_replays_the_numbers() {
        let first = SeededEntropy::new(7);
        let second = SeededEntropy::new(7);
        let drawn: Vec<u64> = (0..4).map(|_| first.random_u64()).collect();
        assert_eq!(drawn, (0..4).map(|_| second.random_u64()).collect::<Vec<_>>());
        assert_eq!(SeededEntropy::new(0).random_u64(), 0xe220_a839_7b1d_cdaf);
    }
}
