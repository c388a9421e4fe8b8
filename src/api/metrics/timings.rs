//! The durations of reads and of maintenance operations on this member, for `/metrics`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Clock;
use crate::metrics::{
    APPLY_BOUNDS_US, Attempts, DEFRAG_BOUNDS_US, Gauge, HASH_BOUNDS_US, Histogram, Kind, Page,
    SNAPSHOT_BOUNDS_US,
};

pub struct Timings {
    clock: Arc<dyn Clock>,
    /// Range reads, excluding the wait for the read barrier.
    pub ranges: Attempts,
    pub hashes: Histogram,
    pub hashes_by_revision: Histogram,
    /// Snapshots that clients have received completely.
    snapshots: Histogram,
    /// When the last snapshot finished, in seconds since the Unix epoch. Zero if none has since this member
    /// started.
    last_snapshot: AtomicU64,
    pub defragmentations: Histogram,
    pub defragmenting: Gauge,
}

impl Timings {
    pub fn new(clock: Arc<dyn Clock>) -> Timings {
        Timings {
            clock,
            ranges: Attempts::new(APPLY_BOUNDS_US),
            hashes: Histogram::new(HASH_BOUNDS_US),
            hashes_by_revision: Histogram::new(HASH_BOUNDS_US),
            snapshots: Histogram::new(SNAPSHOT_BOUNDS_US),
            last_snapshot: AtomicU64::new(0),
            defragmentations: Histogram::new(DEFRAG_BOUNDS_US),
            defragmenting: Gauge::default(),
        }
    }

    pub fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub fn since(&self, started_at: Duration) -> Duration {
        self.now().saturating_sub(started_at)
    }

    /// Records a snapshot that a client has received completely.
    pub fn record_snapshot(&self, started_at: Duration) {
        self.snapshots.observe(self.since(started_at));
        self.last_snapshot.store(self.clock.wall_ms() / 1_000, Ordering::Relaxed);
    }

    pub fn write(&self, page: &mut Page) {
        let name = "etcd_server_range_duration_seconds";
        let mut family =
            page.family(name, Kind::Histogram, "Time to read a range from this member's state.");
        family.attempts(&[], &self.ranges);
        let histograms = [
            ("etcd_mvcc_hash_duration_seconds", "Duration of Hash calls.", &self.hashes),
            (
                "etcd_mvcc_hash_rev_duration_seconds",
                "Duration of HashKV calls.",
                &self.hashes_by_revision,
            ),
            (
                "etcd_disk_backend_snapshot_duration_seconds",
                "Time to send a snapshot.",
                &self.snapshots,
            ),
            (
                "etcd_disk_backend_defrag_duration_seconds",
                "Duration of Defragment calls.",
                &self.defragmentations,
            ),
        ];
        for (name, help, histogram) in histograms {
            page.histogram(name, help, histogram);
        }
        let last_snapshot = self.last_snapshot.load(Ordering::Relaxed);
        if last_snapshot > 0 {
            let help = "When a client last received a whole snapshot from this member.";
            page.gauge("holdfast_last_snapshot_timestamp_seconds", help, last_snapshot);
        }
        let help = "Defragment calls in progress.";
        page.gauge("etcd_disk_defrag_inflight", help, self.defragmenting.get());
    }
}
