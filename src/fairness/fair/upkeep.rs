//! Lets listings, backups and the removal of history give way to writes.
//!
//! Even on another thread, work that runs without a pause takes a processor from the log and the runtime. So while
//! entries are applied, it pauses after each step. An idle member does it at full speed.

use std::time::Duration;

use super::Scheduler;
use holdfast_base::sync::locked;

/// The pause after a step, as a multiple of its duration. Long work then leaves two thirds of a processor to writes.
const PAUSE_FACTOR: u32 = 2;
/// A step may seem long only because its thread was stopped. That must not stall the work further.
const MAX_PAUSE: Duration = Duration::from_millis(20);
/// A member is busy for this long after a step has noticed a write. It bridges the gaps between commits.
const BUSY_FOR: Duration = Duration::from_millis(10);

/// The runtime's timers last at least this long, so shorter pauses are added up.
const MIN_PAUSE: Duration = Duration::from_millis(1);

/// Shared by all long work of a member.
#[derive(Default)]
pub(super) struct Pace {
    revision: i64,
    /// When a step noticed that revision.
    noticed_at: Duration,
    owed: Duration,
}

impl Pace {
    /// The pause after a step that `took` this long, and ended `now` at `revision`.
    fn after(&mut self, took: Duration, now: Duration, revision: i64) -> Option<Duration> {
        if self.revision != revision {
            self.revision = revision;
            self.noticed_at = now;
        }
        if now.saturating_sub(self.noticed_at) < BUSY_FOR {
            self.owed += took * PAUSE_FACTOR;
        }
        (self.owed >= MIN_PAUSE).then(|| std::mem::take(&mut self.owed).min(MAX_PAUSE))
    }
}

impl Scheduler {
    /// Ends a step that `took` this long. `revision` is that of the store.
    pub async fn give_way(&self, took: Duration, revision: i64) {
        let pause = locked(&self.pace).after(took, self.clock.monotonic(), revision);
        match pause {
            Some(pause) => tokio::time::sleep(pause).await,
            None => tokio::task::yield_now().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_pauses_in_proportion_and_only_beside_writes() {
        let mut pace = Pace::default();
        let us = Duration::from_micros;
        assert_eq!(pace.after(us(300), us(300), 1), None);
        assert_eq!(pace.after(us(300), us(600), 2), Some(us(1_200)));
        assert_eq!(pace.after(us(900_000), us(900_600), 2), None);
        assert_eq!(pace.after(us(900_000), us(2_000_000), 3), Some(MAX_PAUSE));
    }
}
