//! Removes compacted history from memory and disk, in small batches between applied entries.
//!
//! Batches are small, so that clients' writes are not delayed. They grow only while the removal falls behind the
//! writes, or behind a further compaction. They have their full size while nothing is written, and while the member
//! is short of memory or disk.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::machine::Turnover;
use crate::metrics::request_memory_return;
use crate::node::{Node, until_true};
use crate::raft::applier::{Applier, ScrubProgress};

/// The number of compacted records in the smallest batches. The applier does nothing else during a batch.
const SCRUB_BATCH: usize = 200;
/// The pause after each batch, as a multiple of the batch's duration. Clients' writes use the state writer in
/// the meantime.
const SCRUB_PAUSE_FACTOR: u32 = 4;
/// The minimum and maximum pause. It is capped because a batch's duration may include time spent behind other
/// writes.
const SCRUB_PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(10));
/// The removal must scan this share of what is written meanwhile, so that it catches up with the writes.
const SCRUB_PERCENT_OF_WRITES: u64 = 125;
/// For each such amount that it is behind, the batches get larger and the pauses shorter, up to a factor of
/// [`SCRUB_MAX_SPEED_UP`].
const SCRUB_SPEED_UP_BYTES: u64 = 16 << 20;
const SCRUB_MAX_SPEED_UP: u32 = 10;
/// After this time without an applied entry, the removal runs at its highest speed.
const SCRUB_IDLE_AFTER: Duration = Duration::from_millis(100);
/// Nothing can be removed while a snapshot, a backup or a long read needs the history. This is the time
/// between two attempts.
const SCRUB_BLOCKED_PAUSE: Duration = Duration::from_millis(250);

/// Determines the size of the next batch, and the pause before it.
#[derive(Default)]
struct ScrubPace {
    /// After the last batch. `None` before the first.
    turnover: Option<Turnover>,
    /// What the removal must still scan to make up for writes and further compactions.
    behind_bytes: u64,
    /// When an entry was last applied.
    applied_at: Duration,
    is_short_of_room: bool,
}

impl ScrubPace {
    /// The next batch size and pause, after a batch that ended at `now` and took `write_time`. What is written
    /// while the removal is blocked counts only once it is compacted, or each backup would be followed by a burst.
    fn after(
        &mut self,
        step: ScrubProgress,
        turnover: Turnover,
        now: Duration,
        write_time: Duration,
    ) -> (usize, Duration) {
        let before = self.turnover.replace(turnover).unwrap_or(turnover);
        // An installed snapshot has other sums. If they are larger, the removal is only faster than it need be.
        self.behind_bytes += turnover.compacted_bytes.saturating_sub(before.compacted_bytes);
        if step == ScrubProgress::Blocked {
            return (SCRUB_BATCH, SCRUB_BLOCKED_PAUSE);
        }
        let added = turnover.added_bytes.saturating_sub(before.added_bytes);
        let scanned = turnover.scanned_bytes.saturating_sub(before.scanned_bytes);
        self.behind_bytes =
            (self.behind_bytes + added * SCRUB_PERCENT_OF_WRITES / 100).saturating_sub(scanned);
        let is_idle = now.saturating_sub(self.applied_at) >= SCRUB_IDLE_AFTER;
        let speed_up = match is_idle || self.is_short_of_room {
            true => SCRUB_MAX_SPEED_UP,
            false => u32::try_from(1 + self.behind_bytes / SCRUB_SPEED_UP_BYTES)
                .map_or(SCRUB_MAX_SPEED_UP, |wanted| wanted.min(SCRUB_MAX_SPEED_UP)),
        };
        let pause = (write_time * SCRUB_PAUSE_FACTOR).clamp(SCRUB_PAUSES.0, SCRUB_PAUSES.1);
        (SCRUB_BATCH * speed_up as usize, pause / speed_up)
    }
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
            let _removing = self.meters().removing_history.enter();
            let (applied_at, mut applied) = (self.clock.monotonic(), self.applied_index());
            let mut pace = ScrubPace { applied_at, ..ScrubPace::default() };
            let (mut batch, mut pause) = (SCRUB_BATCH, Duration::ZERO);
            loop {
                tokio::time::sleep(pause).await;
                let step = self.raft.with_state_machine(move |applier: &mut Applier| {
                    Box::pin(async move {
                        applier.scrub(batch).await.map(|step| (step, applier.turnover()))
                    })
                });
                let (step, turnover) = match step.await {
                    Ok(Ok((ScrubProgress::All, _))) => break,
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
                pace.is_short_of_room = self.is_short_of_room();
                (batch, pause) = pace.after(step, turnover, now, now.saturating_sub(started_at));
            }
            request_memory_return();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD_BYTES: u64 = 512;
    const WRITE_TIME: Duration = Duration::from_millis(3);

    /// A removal beside clients that write all the time.
    #[derive(Default)]
    struct Removal {
        pace: ScrubPace,
        turnover: Turnover,
        now: Duration,
        batch: usize,
    }

    impl Removal {
        /// Returns the largest batch.
        fn run(&mut self, step: ScrubProgress, seconds: u64, writes_per_second: u64) -> usize {
            let (end, mut largest) = (self.now + Duration::from_secs(seconds), 0);
            while self.now < end {
                if step == ScrubProgress::Some {
                    self.turnover.scanned_bytes += self.batch as u64 * RECORD_BYTES;
                }
                self.pace.applied_at = self.now;
                let (batch, pause) = self.pace.after(step, self.turnover, self.now, WRITE_TIME);
                let took = pause + WRITE_TIME;
                self.turnover.added_bytes +=
                    writes_per_second * RECORD_BYTES * took.as_micros() as u64 / 1_000_000;
                (self.batch, self.now, largest) = (batch, self.now + took, largest.max(batch));
            }
            largest
        }
    }

    #[test]
    fn a_removal_that_keeps_up_has_small_batches_however_long_it_takes() {
        assert_eq!(Removal::default().run(ScrubProgress::Some, 3_600, 10_000), SCRUB_BATCH);
    }

    #[test]
    fn a_removal_outpaces_the_writes_with_no_larger_batches_than_that_needs() {
        for (writes_per_second, largest) in [(20_000, 400), (100_000, 800), (380_000, 2_000)] {
            let mut removal = Removal::default();
            assert_eq!(removal.run(ScrubProgress::Some, 60, writes_per_second), largest);
            assert!(removal.turnover.scanned_bytes > removal.turnover.added_bytes);
        }
    }

    #[test]
    fn a_further_compaction_hurries_the_removal_until_it_has_made_up_for_it() {
        for step in [ScrubProgress::Some, ScrubProgress::Blocked] {
            let mut removal = Removal::default();
            removal.run(step, 1, 1_000);
            removal.turnover.compacted_bytes += 1 << 30;
            removal.run(step, 1, 1_000);
            assert_eq!(removal.run(ScrubProgress::Some, 30, 1_000), 2_000);
            assert_eq!(removal.batch, SCRUB_BATCH);
        }
    }

    #[test]
    fn a_blocked_removal_waits_and_continues_with_small_batches() {
        let mut removal = Removal::default();
        removal.run(ScrubProgress::Blocked, 3_600, 10_000);
        let next =
            removal.pace.after(ScrubProgress::Blocked, removal.turnover, removal.now, WRITE_TIME);
        assert_eq!(next, (SCRUB_BATCH, SCRUB_BLOCKED_PAUSE));
        assert_eq!(removal.run(ScrubProgress::Some, 10, 10_000), SCRUB_BATCH);
    }

    #[test]
    fn removal_runs_at_its_highest_speed_while_nothing_is_written_or_room_is_short() {
        let (mut pace, ms) = (ScrubPace::default(), Duration::from_millis);
        let after = |pace: &mut ScrubPace, write_time| {
            pace.after(ScrubProgress::Some, Turnover::default(), SCRUB_IDLE_AFTER, write_time)
        };
        assert_eq!(after(&mut pace, ms(3_000)), (2_000, ms(1)));
        pace.applied_at = SCRUB_IDLE_AFTER;
        let paces = [0, 1, 3_000].map(|it| after(&mut pace, ms(it)));
        assert_eq!(paces, [(200, ms(2)), (200, ms(4)), (200, ms(10))]);
        pace.is_short_of_room = true;
        assert_eq!(after(&mut pace, ms(3_000)), (2_000, ms(1)));
    }
}
