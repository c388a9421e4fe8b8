//! The durations of reads and of maintenance operations on this member, for `/metrics`.

use std::sync::Arc;
use std::time::Duration;

use holdfast_base::clock::Clock;
use holdfast_base::metrics::{Attempts, Buckets, Gauge, Histogram, Kind, Page};

pub struct Timings {
    clock: Arc<dyn Clock>,
    /// Range reads, excluding the wait for the read barrier.
    pub ranges: Attempts,
    pub hashes: Histogram,
    pub hashes_by_revision: Histogram,
    /// Snapshots that clients have received completely.
    pub snapshots: Histogram,
    pub defragmentations: Histogram,
    pub defragmenting: Gauge,
}

impl Timings {
    pub fn new(clock: Arc<dyn Clock>) -> Timings {
        Timings {
            clock,
            ranges: Attempts::new(Buckets::APPLY),
            hashes: Histogram::new(Buckets::HASH),
            hashes_by_revision: Histogram::new(Buckets::HASH),
            snapshots: Histogram::new(Buckets::SNAPSHOT),
            defragmentations: Histogram::new(Buckets::DEFRAG),
            defragmenting: Gauge::default(),
        }
    }

    pub fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub fn since(&self, started_at: Duration) -> Duration {
        self.now().saturating_sub(started_at)
    }

    pub fn write(&self, page: &mut Page) {
        let name = "etcd_server_range_duration_seconds";
        let mut family =
            page.family(name, Kind::HISTOGRAM, "Time to read a range from this member's state.");
        family.attempts(&[], &self.ranges);
        let name = "etcd_mvcc_hash_duration_seconds";
        page.histogram(name, "Duration of Hash calls.", &self.hashes);
        let name = "etcd_mvcc_hash_rev_duration_seconds";
        page.histogram(name, "Duration of HashKV calls.", &self.hashes_by_revision);
        let name = "etcd_disk_backend_snapshot_duration_seconds";
        page.histogram(name, "Time to send a snapshot.", &self.snapshots);
        let name = "etcd_disk_backend_defrag_duration_seconds";
        page.histogram(name, "Duration of Defragment calls.", &self.defragmentations);
        let help = "Defragment calls in progress.";
        page.gauge("etcd_disk_defrag_inflight", help, self.defragmenting.get());
    }
}
