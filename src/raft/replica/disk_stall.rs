//! Detects a disk that makes no progress for longer than an election takes. While it is stalled, other
//! members lead.
//!
//! A leader can commit without its own disk. With a stalled disk it would continue to lead, and hang when its
//! queues are full. Two operations are monitored: the log's current write or sync, and the applier's wait for
//! the state writer. As long as the applier need not wait for that, a stall of the engine has no effect.
//!
//! A slow disk is not a stalled disk. An operation counts as stalled only once it has overrun the time expected
//! from its size and from recent syncs by an election timeout ([`DiskActivity::overdue`]). Otherwise leadership would
//! move from one slow disk to the next.
//!
//! | stalled | leader | follower |
//! | --- | --- | --- |
//! | log | hands over leadership, or resigns | starts no elections |
//! | state, with a full queue | the same | the same; reads return the applied state |
//!
//! No acknowledged data is at risk in either case. When the disk makes progress again, so does the member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use crate::replica::Replica;
use holdfast_base::types::CHANGE;
use holdfast_base::vfs::DiskActivity;

/// The number of checks per election timeout, which is the stall limit.
const CHECKS_PER_LIMIT: u32 = 8;
/// While the disk is idle, one check is enough: a write that starts after a check cannot exceed the limit
/// before the next.
const IDLE_CHECKS_PER_LIMIT: u32 = 1;

/// The stalled part of the disk's work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StallKind {
    Log,
    State,
}

/// Whether this member's disk is stalled. Written by one task.
pub struct StallMonitor {
    log: Arc<DiskActivity>,
    stalled: AtomicBool,
    changed: Notify,
}

impl StallMonitor {
    pub fn new(log: Arc<DiskActivity>) -> StallMonitor {
        StallMonitor { log, stalled: AtomicBool::new(false), changed: Notify::new() }
    }

    pub fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Waits until the disk stalls or recovers. Supports only one waiting task.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

/// Determines what is stalled. `waited`: how long the applier has been waiting for the state writer.
///
/// Log and state are usually on the same disk, and a sync of one waits for the writes of the other.
fn find_stall(
    log: &DiskActivity,
    state: &DiskActivity,
    waited: Duration,
    limit: Duration,
) -> Option<StallKind> {
    if log.overdue(state.bytes()) >= limit {
        Some(StallKind::Log)
    } else if waited >= limit && state.overdue(log.bytes()) >= limit {
        Some(StallKind::State)
    } else {
        None
    }
}

/// The number of the current wait, and when it was first seen.
#[derive(Default)]
struct WaitTimer(Option<(u64, Duration)>);

impl WaitTimer {
    /// How long the current wait has lasted since it was first seen.
    fn time(&mut self, wait: Option<u64>, now: Duration) -> Duration {
        match (wait, self.0) {
            (Some(wait), Some((seen, since))) if wait == seen => now.saturating_sub(since),
            (wait, _) => {
                self.0 = wait.map(|wait| (wait, now));
                Duration::ZERO
            }
        }
    }
}

/// Keeps the [`StallMonitor`] up to date.
#[derive(Default)]
pub struct StallCheck {
    /// The applier's waits for the state writer.
    waits: WaitTimer,
}

impl StallCheck {
    /// Checks the disk once, and returns the interval until the next check.
    pub fn run(&mut self, replica: &Replica) -> Duration {
        let limit = replica.limits.election_timeout;
        let (log, state) = (&*replica.stall.log, replica.writer.work());
        let wait = replica.writer.waits();
        let is_idle = wait.is_none() && log.elapsed().is_none() && state.elapsed().is_none();
        let waited = self.waits.time(wait, replica.clock.monotonic());
        report(replica, find_stall(log, state, waited, limit));
        limit / if is_idle { IDLE_CHECKS_PER_LIMIT } else { CHECKS_PER_LIMIT }
    }
}

fn report(replica: &Replica, stalled: Option<StallKind>) {
    if replica.stall.stalled.swap(stalled.is_some(), Ordering::Relaxed) == stalled.is_some() {
        return;
    }
    replica.stall.changed.notify_one();
    match stalled {
        Some(stalled) => {
            replica.meters().disk_stalls.increment();
            let limit_ms = replica.limits.election_timeout.as_millis();
            tracing::warn!(target: CHANGE,
                ?stalled,
                limit_ms,
                "disk is stalled: it has made no progress for longer than an election takes; letting \
                 another member lead"
            );
        }
        None => tracing::info!(target: CHANGE, "disk makes progress again"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_continuous_wait_for_room_counts() {
        let at = Duration::from_millis;
        let mut seen = WaitTimer::default();
        assert_eq!(seen.time(Some(0), at(100)), Duration::ZERO);
        assert_eq!(seen.time(Some(0), at(400)), at(300));
        assert_eq!(seen.time(Some(1), at(500)), Duration::ZERO, "another wait");
        assert_eq!(seen.time(None, at(600)), Duration::ZERO);
        assert_eq!(seen.time(Some(1), at(700)), Duration::ZERO, "not seen in between");
        assert_eq!(seen.time(Some(1), at(900)), at(200));
    }
}
