//! Keeps old log entries that other members still need.
//!
//! A leader keeps its log for members that are behind: the entries that a follower has not read yet, and the
//! entries after a snapshot that is being sent. The log's size is limited. Above the limit it is purged even
//! if a member needs the entries ([`LogRetention::release`]):
//!
//! ```text
//! purged | entries kept for others        | newest segments
//!         ^ follower      ^ snapshot       ^ release
//! ```
//!
//! Releasing aborts the transfer of any older snapshot, and closes the append stream of any follower behind the
//! release point. The stream must be closed because openraft never purges entries that it may still read,
//! however slow the follower is. openraft then purges them and sends the follower a new snapshot.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_base::sync::locked;
use tokio::time::Instant;

/// How long the entries after an installed snapshot are retained for its receiver. By then replication has
/// resumed, and the follower's match index protects them.
const CATCH_UP_GRACE: Duration = Duration::from_secs(5);

/// Shared by the tasks that need entries and the task that purges them.
#[derive(Debug, Default)]
pub struct LogRetention {
    snapshots: Mutex<Snapshots>,
    /// Entries up to this one are no longer kept for other members.
    released: AtomicU64,
}

#[derive(Debug, Default)]
struct Snapshots {
    /// Snapshots begun since the member started.
    started: u64,
    needed: BTreeMap<u64, Snapshot>,
}

#[derive(Debug)]
struct Snapshot {
    /// The last entry that the snapshot covers.
    index: u64,
    delivered: Option<Instant>,
}

/// Keeps the entries after a snapshot while the snapshot is sent and installed. Without them the receiver
/// would need another snapshot immediately.
#[derive(Debug)]
pub struct OutgoingSnapshot {
    retention: Arc<LogRetention>,
    number: u64,
    delivered: bool,
}

impl LogRetention {
    /// Keeps the entries after a snapshot whose last entry is `index`.
    pub fn begin_snapshot(self: &Arc<Self>, index: u64) -> OutgoingSnapshot {
        let mut snapshots = locked(&self.snapshots);
        snapshots.started += 1;
        let number = snapshots.started;
        snapshots.needed.insert(number, Snapshot { index, delivered: None });
        OutgoingSnapshot { retention: self.clone(), number, delivered: false }
    }

    /// The last entry of the oldest snapshot whose receiver needs the entries after it.
    pub fn oldest_snapshot(&self) -> Option<u64> {
        let mut snapshots = locked(&self.snapshots);
        let is_needed = |snapshot: &Snapshot| {
            snapshot.delivered.is_none_or(|delivered| delivered.elapsed() < CATCH_UP_GRACE)
        };
        snapshots.needed.retain(|_, snapshot| is_needed(snapshot));
        snapshots.needed.values().map(|snapshot| snapshot.index).min()
    }

    /// Stops keeping the entries up to `index` for other members.
    pub fn release(&self, index: u64) {
        locked(&self.snapshots).needed.retain(|_, snapshot| snapshot.index >= index);
        self.released.fetch_max(index, Ordering::Relaxed);
    }

    /// Whether a follower whose last entry is `index` needs entries that are no longer kept.
    pub fn lacks_released_entries(&self, index: u64) -> bool {
        index < self.released.load(Ordering::Relaxed)
    }
}

impl OutgoingSnapshot {
    /// Unique within this process.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether the entries after the snapshot are no longer kept.
    pub fn is_released(&self) -> bool {
        !locked(&self.retention.snapshots).needed.contains_key(&self.number)
    }

    /// The receiver has installed the snapshot, and will ask for the entries after it.
    pub fn delivered(mut self) {
        self.delivered = true;
    }
}

impl Drop for OutgoingSnapshot {
    fn drop(&mut self) {
        let mut snapshots = locked(&self.retention.snapshots);
        // openraft tries again and again to send a snapshot to a member that is down. The log must not grow
        // all that time.
        if !self.delivered {
            snapshots.needed.remove(&self.number);
        } else if let Some(snapshot) = snapshots.needed.get_mut(&self.number) {
            snapshot.delivered = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn entries_after_a_snapshot_are_kept_during_the_transfer_and_for_a_while_after() {
        let retention = Arc::<LogRetention>::default();
        assert_eq!(retention.oldest_snapshot(), None);
        let (first, second) = (retention.begin_snapshot(70), retention.begin_snapshot(90));
        assert_ne!(first.number(), second.number());
        assert_eq!(retention.oldest_snapshot(), Some(70));
        drop(first);
        assert_eq!(retention.oldest_snapshot(), Some(90), "a failed transfer keeps nothing");
        second.delivered();
        assert_eq!(retention.oldest_snapshot(), Some(90), "its receiver asks for what follows");
        tokio::time::sleep(CATCH_UP_GRACE).await;
        assert_eq!(retention.oldest_snapshot(), None);
    }

    #[test]
    fn released_entries_are_no_longer_kept() {
        let retention = Arc::<LogRetention>::default();
        assert!(!retention.lacks_released_entries(0));
        let (early, late) = (retention.begin_snapshot(70), retention.begin_snapshot(90));
        retention.release(80);
        assert!(early.is_released() && !late.is_released());
        assert_eq!(retention.oldest_snapshot(), Some(90));
        assert!(retention.lacks_released_entries(79) && !retention.lacks_released_entries(80));
        retention.release(10);
        assert!(retention.lacks_released_entries(79), "a release cannot be undone");
    }
}
