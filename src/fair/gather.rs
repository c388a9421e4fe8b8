//! Gathers the writes of several turns for one entry of the log.
//!
//! Consensus runs after every turn. If each turn made an entry of its few writes, a busy member would spend more time on
//! replication than on its clients.

use std::ops::Range;

use super::{Resource, Scheduler, TURN_NANOS};

/// Fewer writes in a turn show that the waiting clients do something else. More are worth an entry.
const WRITES: Range<usize> = 3..128;
/// Writes wait for at most this many turns, and for no further one after this time.
const MAX_TURNS: usize = 8;
const MAX_NANOS: u64 = 24 * TURN_NANOS;

impl Scheduler {
    /// Lets waiting clients add to the `writes` that are ready. Returns at once if none waits, or turns are slow.
    pub async fn gather(&self, writes: impl Fn() -> usize) {
        let until = self.now() + MAX_NANOS;
        let is_busy = || self.waiting(Resource::Runtime) + self.waiting(Resource::Keeping) > 0;
        for _ in 0..MAX_TURNS {
            if !(WRITES.contains(&writes()) && is_busy())
                || self.was_stopped()
                || self.now() > until
            {
                break;
            }
            tokio::task::yield_now().await;
        }
    }
}
