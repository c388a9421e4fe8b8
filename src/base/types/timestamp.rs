//! The time in entries.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Cluster time in milliseconds since the cluster's first entry.
///
/// Cluster time is not wall-clock time. The leader stamps each entry with the time of the newest entry that
/// it had when it became leader, plus the time since then on its monotonic clock. So cluster time never runs
/// backward, and it stops while there is no leader.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Timestamp(pub u64);

impl Timestamp {
    pub fn plus(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
    }

    /// The time from `earlier` to `self`, zero when `earlier` is later.
    pub fn since(self, earlier: Timestamp) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}
