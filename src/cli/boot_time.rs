//! The clock for deadlines of a lease. Unlike the monotonic clock it advances while the machine is suspended, as the
//! cluster's time does, and all processes of the machine read the same value.

use std::ops::Add;
use std::time::Duration;

use rustix::time::{ClockId, Timespec, clock_gettime};
use serde::{Deserialize, Serialize};

/// How late [`BootTime::reached`] can return after a suspension, during which tokio's timers stop.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time since the machine has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BootTime(Duration);

impl BootTime {
    pub fn now() -> BootTime {
        let now = clock_gettime(ClockId::Boottime);
        BootTime(now.try_into().expect("the time since the start is not negative"))
    }

    /// The time from now until this time; zero if it has passed.
    pub fn remaining(self) -> Duration {
        self.0.saturating_sub(BootTime::now().0)
    }

    /// Waits until this time.
    pub async fn reached(self) {
        while !self.remaining().is_zero() {
            tokio::time::sleep(self.remaining().min(CHECK_INTERVAL)).await;
        }
    }

    pub fn timespec(self) -> Timespec {
        self.0.try_into().unwrap_or(Timespec { tv_sec: i64::MAX, tv_nsec: 0 })
    }
}

impl From<Duration> for BootTime {
    /// From a reading of `CLOCK_BOOTTIME`.
    fn from(since_start: Duration) -> BootTime {
        BootTime(since_start)
    }
}

impl Add<Duration> for BootTime {
    type Output = BootTime;

    /// Saturates, because durations come from the command line.
    fn add(self, duration: Duration) -> BootTime {
        BootTime(self.0.saturating_add(duration))
    }
}
