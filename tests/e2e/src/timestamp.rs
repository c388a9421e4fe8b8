//! Recorded times, relative to an origin that all records of one process share.
//!
//! An `Instant` is meaningless outside its process. `#[serde(with = "crate::timestamp")]` writes it as microseconds
//! since the origin, so that another process reads back the same intervals.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use serde::{Deserialize, Deserializer, Serializer};

/// The origin of recorded times. The first call fixes it, and must precede all recorded events.
pub fn origin() -> Instant {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    *ORIGIN.get_or_init(Instant::now)
}

/// The time since the origin, as the rules count it.
pub fn now() -> Duration {
    origin().elapsed()
}

/// The time from the origin to `at`; zero if `at` is earlier.
pub fn since_origin(at: Instant) -> Duration {
    at.saturating_duration_since(origin())
}

/// Microseconds since the origin; 0 for an earlier time.
pub fn micros(at: Instant) -> u64 {
    u64::try_from(since_origin(at).as_micros()).expect("a process does not run for 500,000 years")
}

/// The inverse of [`micros`].
pub fn at(micros: u64) -> Instant {
    origin() + Duration::from_micros(micros)
}

pub fn serialize<S: Serializer>(at: &Instant, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(micros(*at))
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Instant, D::Error> {
    Ok(at(u64::deserialize(deserializer)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_that_is_read_back_is_the_time_that_was_written() {
        let now = origin() + Duration::from_micros(1_234_567);
        assert_eq!(at(micros(now)), now);
    }
}
