//! Removes compacted history from memory and disk, in small batches between applied entries.
//!
//! Batches are small, so that clients' writes are not delayed, and the scheduler pauses between them. If the removal falls behind
//! the writes or a further compaction, its [`Backlog`] grows, and so do the batches. They have their full size during alarm NOSPACE,
//! and while disk space is low. While memory is short, the applier removes records too.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::Compactor;
use holdfast_base::metrics::request_memory_return;
use holdfast_base::sync::until_true;
use holdfast_mvcc::Turnover;
use holdfast_raft::applier::{Applier, ScrubProgress};

/// The number of compacted records in the smallest batches. The applier does nothing else during a batch.
const SCRUB_BATCH: usize = 200;
/// The pause after a batch is proportional to the time that the batch took, clamped to these bounds. Without the upper one, a
/// batch that was merely interrupted by other work would cause a long pause.
const MIN_BATCH_TIME: Duration = Duration::from_millis(1);
const MAX_BATCH_TIME: Duration = Duration::from_millis(5);
/// The removal waits for the state writer after each this many bytes. More frequent waits would keep that from merging batches.
const SCRUB_UNSTORED_BYTES: u64 = 2 << 20;
/// The removal must scan this much for each 100 bytes that clients write meanwhile, so that it catches up.
const SCRUB_PERCENT_OF_WRITES: u64 = 125;
/// Each this many bytes of backlog add one to the factor by which batches grow and pauses shrink, up to [`SCRUB_MAX_SPEED_UP`].
const SCRUB_SPEED_UP_BYTES: u64 = 16 << 20;
const SCRUB_MAX_SPEED_UP: u32 = 10;
/// Nothing can be removed while a snapshot, a backup or a long read needs the history. This is the time
/// between two attempts.
const SCRUB_BLOCKED_PAUSE: Duration = Duration::from_millis(250);

/// How far the removal is behind.
#[derive(Default)]
struct Backlog {
    /// The store's totals after the last batch. `None` before the first.
    turnover: Option<Turnover>,
    /// What the removal must still scan to make up for writes and further compactions.
    bytes: u64,
}

impl Backlog {
    /// Records a batch, and returns the factor by which the removal must speed up. Writes during a blocked batch add no
    /// backlog until they are compacted. Otherwise each backup would be followed by a burst.
    fn speed_up_after(&mut self, step: ScrubProgress, turnover: Turnover) -> u32 {
        let before = self.turnover.replace(turnover).unwrap_or(turnover);
        // An installed snapshot has other totals. If they are larger, the removal is only faster than it need be.
        self.bytes += turnover.compacted_bytes.saturating_sub(before.compacted_bytes);
        if step == ScrubProgress::Blocked {
            return 1;
        }
        let added = turnover.added_bytes.saturating_sub(before.added_bytes);
        let scanned = turnover.scanned_bytes.saturating_sub(before.scanned_bytes);
        self.bytes = (self.bytes + added * SCRUB_PERCENT_OF_WRITES / 100).saturating_sub(scanned);
        (1 + self.bytes / SCRUB_SPEED_UP_BYTES).min(SCRUB_MAX_SPEED_UP.into()) as u32
    }
}

impl Compactor {
    /// Removes compacted history whenever `wanted` is notified. Runs as long as the member.
    pub(crate) async fn remove_compacted_history(self: Arc<Self>, wanted: Arc<Notify>) {
        let mut stopping = self.replica.stopping();
        loop {
            tokio::select! {
                () = wanted.notified() => {}
                () = until_true(&mut stopping) => return,
            }
            let _removing = self.replica.meters().removing_history.enter();
            let (mut backlog, mut speed_up, mut stored_bytes) = (Backlog::default(), 1, 0);
            loop {
                let (batch, clock) = (SCRUB_BATCH * speed_up as usize, self.replica.clock.clone());
                let step = self.replica.raft.with_state_machine(move |applier: &mut Applier| {
                    Box::pin(async move {
                        let started_at = clock.monotonic();
                        let step = applier.scrub(batch).await;
                        let took = clock.monotonic().saturating_sub(started_at);
                        step.map(|step| (step, applier.turnover(), took))
                    })
                });
                let (step, turnover, took) = match step.await {
                    Ok(Ok((ScrubProgress::All, ..))) => break,
                    Ok(Ok(step)) => step,
                    // The member stops. Its faults contain the reason.
                    Ok(Err(_)) | Err(_) => return,
                };
                speed_up = backlog.speed_up_after(step, turnover);
                if step == ScrubProgress::Blocked {
                    tokio::time::sleep(SCRUB_BLOCKED_PAUSE).await;
                    continue;
                }
                if self.is_short_of_room() {
                    speed_up = SCRUB_MAX_SPEED_UP;
                }
                if turnover.scanned_bytes.abs_diff(stored_bytes) >= SCRUB_UNSTORED_BYTES {
                    stored_bytes = turnover.scanned_bytes;
                    if self.replica.writer.written().await.is_err() {
                        return;
                    }
                }
                // The state writer takes about as long as the applier.
                let took = (2 * took).clamp(MIN_BATCH_TIME, MAX_BATCH_TIME) / speed_up;
                self.replica.scheduler().give_way(took, self.replica.store.revision()).await;
            }
            if self.replica.writer.written().await.is_err() {
                return;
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
        backlog: Backlog,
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
                let speed_up = self.backlog.speed_up_after(step, self.turnover);
                let (batch, pause) =
                    (SCRUB_BATCH * speed_up as usize, 2 * MAX_BATCH_TIME / speed_up);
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
    fn a_blocked_removal_continues_with_small_batches() {
        let mut removal = Removal::default();
        removal.run(ScrubProgress::Blocked, 3_600, 10_000);
        assert_eq!(removal.run(ScrubProgress::Some, 10, 10_000), SCRUB_BATCH);
    }
}
