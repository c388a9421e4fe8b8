//! Group commit: gathers the writes of several turns for one entry of the log.
//!
//! Consensus runs after every turn. If each turn made an entry of its few writes, a busy member would spend more time on
//! replication than on its clients.

use std::ops::Range;

use super::units::Nanos;
use super::{QUANTUM, Resource, Scheduler};

/// Fewer writes in a turn show that the waiting clients do something else. More are worth an entry.
const WRITES: Range<usize> = 3..128;
/// Each turn adds to the latency of the writes that are ready, and saves less than the one before.
const MAX_TURNS: usize = 8;
/// Writes wait for no further turn after this time, because renewals may be among them. It is two full turns of keeping locks.
const MAX_DELAY: Nanos = Nanos(24 * QUANTUM.0);

impl Scheduler {
    /// Lets waiting clients add to the `writes` that are ready. Returns at once if none waits.
    pub async fn gather(&self, writes: impl Fn() -> usize) {
        let until = self.now() + MAX_DELAY;
        let is_busy = || self.waiting(Resource::Runtime) + self.waiting(Resource::Keeping) > 0;
        for _ in 0..MAX_TURNS {
            if !(WRITES.contains(&writes()) && is_busy()) || self.now() > until {
                break;
            }
            tokio::task::yield_now().await;
        }
    }
}
