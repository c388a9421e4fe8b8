//! Checks the free space on this member's disk, and protects the member from running out of it.
//!
//! ```text
//! free space   enough          | low                             | full
//!                           256 MiB                           128 MiB
//! leadership   kept            | moved to a member with room     | given up
//! as leader    accepts all     | refuses growth, except locks    |
//! as follower  takes part      | the same, but counts as low     | answers no Raft call or ping
//! clients      served          | served                          | sent away
//! ```
//!
//! The member refuses writes before log or engine get an error from the disk, because the engine cannot be
//! used after one, and the member would have to stop. When there is room again, the member continues by
//! itself. The free space is checked per member, independently of the cluster's quota.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::thread;
use std::time::Duration;

use tokio::sync::watch;

use holdfast_base::types::CHANGE;
use holdfast_base::vfs::Vfs;

/// A leader refuses growth below this. The remaining space is for locks, for entries that were accepted before, and
/// for the removal of data.
pub const LOW_BYTES: u64 = 256 << 20;
/// No entries are accepted below this. The remaining space is for accepted entries: a log segment, the queue
/// of the state writer, and the engine's unflushed data.
pub const FULL_BYTES: u64 = 128 << 20;
/// Hysteresis: the extra space needed to leave the low or full state, so that the state does not flap.
const MARGIN_BYTES: u64 = 32 << 20;
/// Below this, a member that never compacts refuses new locks too, so that the present holders keep theirs.
pub const LAST_LOCK_BYTES: u64 = FULL_BYTES + MARGIN_BYTES;
/// Below this, history is compacted if that makes the room, before writes would be refused.
pub const COMPACT_BELOW_BYTES: u64 = LOW_BYTES + 2 * MARGIN_BYTES;

/// How often the free space is checked. In this time a member writes far less than the difference between the
/// limits.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval while [`AMPLE_BYTES`] are free: few disks can write that much in this time.
const AMPLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const AMPLE_BYTES: u64 = 4 << 30;

/// The level of free disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    Full,
    Low,
    Enough,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskState {
    pub room: DiskSpace,
    pub free_bytes: u64,
}

impl DiskState {
    fn after(before: DiskSpace, free_bytes: u64) -> DiskState {
        // The limit for leaving a condition is higher than the limit for entering it.
        let bound = |bytes, passed: bool| if passed { bytes + MARGIN_BYTES } else { bytes };
        let room = if free_bytes < bound(FULL_BYTES, before == DiskSpace::Full) {
            DiskSpace::Full
        } else if free_bytes < bound(LOW_BYTES, before != DiskSpace::Enough) {
            DiskSpace::Low
        } else {
            DiskSpace::Enough
        };
        DiskState { room, free_bytes }
    }
}

/// Checks the free space periodically until dropped.
#[derive(Debug)]
pub struct DiskMonitor {
    state: watch::Receiver<DiskState>,
    _stop: mpsc::Sender<()>,
}

impl DiskMonitor {
    /// Checks the fullest of the file systems of `dirs` once, and then periodically on a thread.
    ///
    /// # Errors
    ///
    /// If the free space cannot be determined, or the thread cannot be created.
    #[allow(
        clippy::disallowed_methods,
        reason = "reading the free space may block, and no result depends on its timing"
    )]
    pub fn watch(vfs: Arc<dyn Vfs>, dirs: Vec<PathBuf>) -> io::Result<DiskMonitor> {
        let simulated = vfs.simulated_time().is_some();
        let least_free = move || {
            dirs.iter()
                .try_fold(u64::MAX, |least, dir| vfs.free_bytes(dir).map(|free| least.min(free)))
        };
        let first = DiskState::after(DiskSpace::Enough, least_free()?);
        let (sender, state) = watch::channel(first);
        let (stop, stopped) = mpsc::channel();
        if first.room < DiskSpace::Enough {
            report(first);
        }
        let mut pause = pause_after(first);
        // Returns the time until the next check.
        let check = move || {
            // If this fails, writes fail too, and report the cause.
            let Ok(free_bytes) = least_free() else { return CHECK_INTERVAL };
            let before = sender.borrow().room;
            let now = DiskState::after(before, free_bytes);
            if now.room != before {
                report(now);
            }
            // Notify only when the level changes, not on every change of `free_bytes`.
            sender.send_if_modified(|state| {
                *state = now;
                now.room != before
            });
            pause_after(now)
        };
        if simulated {
            tokio::spawn(async move {
                while stopped.try_recv() == Err(TryRecvError::Empty) {
                    tokio::time::sleep(pause).await;
                    pause = check();
                }
            });
        } else {
            thread::Builder::new().name("disk-room".to_owned()).spawn(move || {
                while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                    pause = check();
                }
            })?;
        }
        Ok(DiskMonitor { state, _stop: stop })
    }

    pub fn state(&self) -> DiskState {
        *self.state.borrow()
    }

    pub fn subscribe(&self) -> watch::Receiver<DiskState> {
        self.state.clone()
    }
}

fn pause_after(found: DiskState) -> Duration {
    if found.free_bytes >= AMPLE_BYTES { AMPLE_CHECK_INTERVAL } else { CHECK_INTERVAL }
}

fn report(state: DiskState) {
    let free_bytes = state.free_bytes;
    match state.room {
        DiskSpace::Enough => {
            tracing::info!(target: CHANGE, free_bytes, "the disk has free space again")
        }
        DiskSpace::Low => tracing::warn!(target: CHANGE,
            free_bytes,
            low_bytes = LOW_BYTES,
            "the disk is nearly full: free up space; unless the leader and a majority have free space, writes other \
             than locks are refused"
        ),
        DiskSpace::Full => tracing::error!(target: CHANGE,
            free_bytes,
            full_bytes = FULL_BYTES,
            "the disk is full: free up space, and this member continues by itself; it may lack bytes or inodes, \
             which `df -h` and `df -i` show"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::vfs::MemVfs;

    #[test]
    fn disk_space_thresholds_have_hysteresis() {
        let mut room = DiskSpace::Enough;
        let mib = 1 << 20;
        for (free, expected) in [
            (256, DiskSpace::Enough),
            (255, DiskSpace::Low),
            (287, DiskSpace::Low),
            (288, DiskSpace::Enough),
            (127, DiskSpace::Full),
            (159, DiskSpace::Full),
            (160, DiskSpace::Low),
            (256, DiskSpace::Low),
            (0, DiskSpace::Full),
            (300, DiskSpace::Enough),
        ] {
            let state = DiskState::after(room, free * mib);
            assert_eq!(state.room, expected, "{free} MiB free after {room:?}");
            room = state.room;
        }
    }

    #[tokio::test]
    async fn changes_of_the_free_space_are_detected() {
        let vfs = MemVfs::default();
        vfs.set_capacity(LOW_BYTES + MARGIN_BYTES);
        let disk =
            DiskMonitor::watch(Arc::new(vfs.clone()), vec![PathBuf::from("/")]).expect("a disk");
        assert_eq!(disk.state().room, DiskSpace::Enough);
        let mut seen = disk.subscribe();
        for (capacity, expected) in
            [(LOW_BYTES - 1, DiskSpace::Low), (10, DiskSpace::Full), (1 << 30, DiskSpace::Enough)]
        {
            vfs.set_capacity(capacity);
            seen.wait_for(|state| state.room == expected).await.expect("a periodic check");
        }
    }
}
