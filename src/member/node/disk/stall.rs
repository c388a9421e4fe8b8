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
//! | log | hands over leadership; if no member takes over in time, stops its heartbeats | starts no elections |
//! | state, with a full queue | the same | the same; reads return the applied state |
//!
//! No acknowledged data is at risk in either case. When the disk makes progress again, so does the member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::DiskGuard;
use crate::node::until_true;
use holdfast_state::clock::time_to_aligned_tick;
use holdfast_state::types::CHANGE;
use holdfast_state::vfs::DiskActivity;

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

/// The applier's current wait for the state writer, and when it was first seen.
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

impl DiskGuard {
    /// Monitors the disk, and moves leadership to another member while it is stalled. Runs as long as the
    /// member.
    pub(in crate::node) async fn run_disk_stall_check(self: Arc<Self>) {
        let limit = self.replica.limits.election_timeout;
        let mut stopping = self.replica.stopping();
        let mut waits = WaitTimer::default();
        let mut heartbeats_stopped = false;
        let mut checks = CHECKS_PER_LIMIT;
        loop {
            let pause = time_to_aligned_tick(self.replica.clock.as_ref(), limit / checks);
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = until_true(&mut stopping) => return,
            }
            let wait = self.replica.writer.waits();
            let is_idle = wait.is_none()
                && [&*self.replica.stall.log, self.replica.writer.work()]
                    .iter()
                    .all(|it| it.elapsed().is_none());
            checks = if is_idle && !heartbeats_stopped {
                IDLE_CHECKS_PER_LIMIT
            } else {
                CHECKS_PER_LIMIT
            };
            let waited = waits.time(wait, self.replica.clock.monotonic());
            let stalled =
                find_stall(&self.replica.stall.log, self.replica.writer.work(), waited, limit);
            self.report_stall(stalled);
            if stalled.is_none() {
                heartbeats_stopped = false;
                continue;
            }
            let leads = self.replica.role().leader == Some(self.replica.identity.member_id);
            if !leads || self.replica.raft.voter_ids().count() == 1 {
                continue;
            }
            tokio::select! {
                () = self.leadership.hand_over() => {}
                () = until_true(&mut stopping) => return,
            }
            if self.replica.role().leader == Some(self.replica.identity.member_id)
                && !heartbeats_stopped
            {
                // After the start of a transfer, openraft accepts no proposals and sends no heartbeats in this term.
                // The other members have to elect a leader.
                tracing::warn!(target: CHANGE,
                    "disk is stalled and no other member took over leadership; stopping heartbeats to \
                     force an election"
                );
                heartbeats_stopped = true;
            }
        }
    }

    fn report_stall(&self, stalled: Option<StallKind>) {
        if self.replica.stall.stalled.swap(stalled.is_some(), Ordering::Relaxed)
            == stalled.is_some()
        {
            return;
        }
        self.replica.stall.changed.notify_one();
        match stalled {
            Some(stalled) => {
                self.replica.meters().disk_stalls.increment();
                let limit_ms = self.replica.limits.election_timeout.as_millis();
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
