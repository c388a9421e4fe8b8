//! Removes compacted history from memory and disk, in small batches between applied entries.
//!
//! Batches are small at first, so that clients' writes are not delayed. They grow the longer the removal
//! takes, so that it finishes under any write load. While nothing is written they have their full size.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::metrics::request_memory_return;
use crate::node::{Node, until_true};
use crate::raft::applier::{Applier, ScrubProgress};

/// The number of compacted records in the first batches. The applier does nothing else during a batch.
const SCRUB_BATCH: usize = 200;
/// The pause after each batch, as a multiple of the batch's duration. Clients' writes use the state writer in
/// the meantime.
const SCRUB_PAUSE_FACTOR: u32 = 4;
/// The minimum and maximum pause. It is capped because a batch's duration may include time spent behind other
/// writes.
const SCRUB_PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(10));
/// After each such period the batches get larger and the pauses shorter, up to a factor of [`SCRUB_MAX_SPEED_UP`].
const SCRUB_SPEED_UP_INTERVAL: Duration = Duration::from_secs(10);
const SCRUB_MAX_SPEED_UP: u32 = 10;
/// After this time without an applied entry, the removal runs at its highest speed.
const SCRUB_IDLE_AFTER: Duration = Duration::from_millis(100);
/// Nothing can be removed while a snapshot, a backup or a long read needs the history. This is the time
/// between two attempts.
const SCRUB_BLOCKED_PAUSE: Duration = Duration::from_millis(250);

/// Determines the size of the next batch, and the pause before it.
struct ScrubPace {
    /// When the present removal started, or was last blocked.
    since: Duration,
    /// When an entry was last applied.
    applied_at: Duration,
}

impl ScrubPace {
    /// The next batch size and pause, after a batch that ended at `now` and took `write_time`. A blocked batch
    /// resets the speed-up, because time spent blocked does not mean that the removal is too slow.
    fn after(
        &mut self,
        step: ScrubProgress,
        now: Duration,
        write_time: Duration,
    ) -> (usize, Duration) {
        if step == ScrubProgress::Blocked {
            self.since = now + SCRUB_BLOCKED_PAUSE;
            return (SCRUB_BATCH, SCRUB_BLOCKED_PAUSE);
        }
        let is_idle = now.saturating_sub(self.applied_at) >= SCRUB_IDLE_AFTER;
        scrub_pace(if is_idle { Duration::MAX } else { now.saturating_sub(self.since) }, write_time)
    }
}

/// The next batch size and pause, given the `elapsed` time of the whole removal and the `write_time` of the last
/// batch.
fn scrub_pace(elapsed: Duration, write_time: Duration) -> (usize, Duration) {
    let periods = elapsed.as_secs() / SCRUB_SPEED_UP_INTERVAL.as_secs();
    let speed_up = u32::try_from(periods + 1).unwrap_or(SCRUB_MAX_SPEED_UP).min(SCRUB_MAX_SPEED_UP);
    let (min, max) = SCRUB_PAUSES;
    (SCRUB_BATCH * speed_up as usize, (write_time * SCRUB_PAUSE_FACTOR).clamp(min, max) / speed_up)
}

impl Node {
    /// Removes compacted history whenever `wanted` is notified. Runs as long as the member.
    pub(in crate::node) async fn remove_compacted_history(self: Arc<Self>, wanted: Arc<Notify>) {
        let mut stopping = self.stopping.subscribe();
        loop {
            tokio::select! {
                () = wanted.notified() => {}
                () = until_true(&mut stopping) => return,
            }
            let (since, mut applied) = (self.clock.monotonic(), self.applied_index());
            let mut pace = ScrubPace { since, applied_at: since };
            let (mut batch, mut pause) = (SCRUB_BATCH, Duration::ZERO);
            loop {
                tokio::time::sleep(pause).await;
                let step = self
                    .raft
                    .with_state_machine(move |applier: &mut Applier| Box::pin(applier.scrub(batch)))
                    .await;
                let step = match step {
                    Ok(Ok(ScrubProgress::All)) => break,
                    Ok(Ok(step)) => step,
                    // The member stops. Its faults contain the reason.
                    Ok(Err(_)) | Err(_) => return,
                };
                let started_at = self.clock.monotonic();
                if step == ScrubProgress::Some && self.writer.inspect(|_| ()).await.is_err() {
                    return;
                }
                let now = self.clock.monotonic();
                if applied != self.applied_index() {
                    (applied, pace.applied_at) = (self.applied_index(), now);
                }
                (batch, pause) = pace.after(step, now, now.saturating_sub(started_at));
            }
            request_memory_return();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grow_and_pauses_shrink_the_longer_removal_takes() {
        let (seconds, ms) = (Duration::from_secs, Duration::from_millis);
        assert_eq!(scrub_pace(seconds(0), ms(1)), (200, ms(4)));
        assert_eq!(scrub_pace(seconds(9), Duration::ZERO), (200, ms(2)));
        assert_eq!(scrub_pace(seconds(9), seconds(3)), (200, ms(10)));
        assert_eq!(scrub_pace(seconds(10), ms(1)), (400, ms(2)));
        assert_eq!(scrub_pace(seconds(1_000_000), seconds(3)), (2_000, ms(1)));
    }

    #[test]
    fn a_blocked_removal_waits_and_restarts_with_small_batches() {
        let (seconds, ms) = (Duration::from_secs, Duration::from_millis);
        let mut pace = ScrubPace { since: seconds(100), applied_at: Duration::MAX };
        assert_eq!(pace.after(ScrubProgress::Some, seconds(115), ms(1)), (400, ms(2)));
        for held in 115..4_000 {
            let next = pace.after(ScrubProgress::Blocked, seconds(held), Duration::ZERO);
            assert_eq!(next, (200, SCRUB_BLOCKED_PAUSE));
        }
        assert_eq!(pace.after(ScrubProgress::Some, seconds(4_000), ms(1)), (200, ms(4)));
        assert_eq!(pace.after(ScrubProgress::Some, seconds(4_015), ms(1)), (400, ms(2)));
    }

    #[test]
    fn removal_runs_at_its_highest_speed_only_while_nothing_is_written() {
        let mut pace = ScrubPace { since: Duration::ZERO, applied_at: Duration::ZERO };
        let (batch, _) = pace.after(ScrubProgress::Some, SCRUB_IDLE_AFTER, Duration::ZERO);
        assert_eq!(batch, SCRUB_BATCH * SCRUB_MAX_SPEED_UP as usize);
        pace.applied_at = SCRUB_IDLE_AFTER;
        assert_eq!(
            pace.after(ScrubProgress::Some, SCRUB_IDLE_AFTER, Duration::ZERO).0,
            SCRUB_BATCH
        );
    }
}
