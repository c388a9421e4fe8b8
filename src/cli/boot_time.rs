//! The clock for deadlines of a lease. Unlike the monotonic clock it advances while the machine is suspended, as the
//! cluster's time does, and all processes of the machine read the same value.

use std::ops::Add;
use std::time::Duration;

use holdfast_client::internal::boot_time;
use serde::{Deserialize, Serialize};

/// How late [`BootTime::reached`] can return after a suspension, during which tokio's timers stop.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time since the machine has started, by the clock with which the client library dates its renewals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BootTime(Duration);

impl BootTime {
    pub fn now() -> BootTime {
        BootTime(boot_time())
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

    #[cfg(target_os = "linux")]
    pub fn timespec(self) -> rustix::time::Timespec {
        self.0.try_into().unwrap_or(rustix::time::Timespec { tv_sec: i64::MAX, tv_nsec: 0 })
    }
}

impl From<Duration> for BootTime {
    /// From a time of the client library.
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
