//! The physical half of compaction: removes records that no reader can see any more.
//!
//! After a compaction at revision C, each key keeps its newest record at or before C, unless that is a
//! tombstone older than C. A pass scans the journal from the end of the previous pass to C. Each record
//! makes the previous record of the same key garbage. A tombstone is garbage itself once the records before
//! it are removed:
//!
//! ```text
//! put@2  put@5  delete@7  | C = 8       garbage, in this order: 2 5 7
//! put@2  put@5  delete@8  | C = 8       garbage: 2 5; the next pass begins at 8 and removes the rest
//! ```
//!
//! So the records of a key are removed oldest first, in memory and in storage. This makes an interrupted
//! removal harmless: no put ever outlives the tombstone that ended it.

use super::space::record_bytes;
use super::{History, Logged, NEVER_COMPACTED, Record, Space, stored};
use holdfast_base::mutant;
use holdfast_base::types::Revision;
use holdfast_sled_store::Batch;

pub struct Scrubber {
    /// The compacted revision up to which all garbage has been removed.
    scrubbed_to: i64,
    pass: Option<Pass>,
    scanned_bytes: u64,
    /// The size of the records that were removed since the state was loaded.
    removed_bytes: u64,
}

/// Sizes of records, summed since the state was loaded. They show whether the removal keeps up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Turnover {
    pub added_bytes: u64,
    pub compacted_bytes: u64,
    /// For each record that the removal has passed, its size or that of the garbage it made, whichever is larger.
    pub scanned_bytes: u64,
}

struct Pass {
    target: i64,
    next: Revision,
}

impl Default for Scrubber {
    /// Starts from the beginning of the history, because progress is not persisted.
    fn default() -> Scrubber {
        Scrubber { scrubbed_to: NEVER_COMPACTED, pass: None, scanned_bytes: 0, removed_bytes: 0 }
    }
}

impl Scrubber {
    pub fn turnover(&self, space: &Space) -> Turnover {
        Turnover {
            added_bytes: space.added_bytes,
            compacted_bytes: space.compacted_bytes,
            scanned_bytes: self.scanned_bytes,
        }
    }

    pub fn has_work(&self, history: &History) -> bool {
        self.scrubbed_to < history.compacted()
    }

    /// The size of the compacted records that are not removed yet.
    pub fn pending_bytes(&self, history: &History, space: &Space) -> u64 {
        if !self.has_work(history) {
            return 0;
        }
        space.compacted_bytes.saturating_sub(self.removed_bytes)
    }

    /// Scans up to `budget` records (at least one) and removes what they make garbage. The keys to remove
    /// from the engine are added to `batch`. Returns whether more records remain to be scanned. Does
    /// nothing while the history is pinned.
    pub fn run(&mut self, history: &History, budget: usize, batch: &mut Batch) -> bool {
        if history.is_pinned() {
            return self.has_work(history);
        }
        let mut remaining = budget.max(1);
        while self.has_work(history) {
            let pass = self.pass.get_or_insert_with(|| Pass {
                target: history.compacted(),
                next: Revision::first_of(self.scrubbed_to),
            });
            let mut records = history.journal.logged(pass.next, Revision::last_of(pass.target));
            let mut removed = Vec::new();
            for logged in records.by_ref().take(remaining) {
                remaining -= 1;
                let at = logged.revision();
                let record = match logged {
                    Logged::Record(record) => record,
                    Logged::End(put) => {
                        self.scanned_bytes += record_bytes(&put);
                        removed.push(put.mod_revision());
                        // The previous pass has counted the puts that ended at its target.
                        if at.main > self.scrubbed_to {
                            self.removed_bytes += record_bytes(&put);
                        }
                        if at.main < pass.target {
                            self.removed_bytes += record_bytes(&put) - put.value().len() as u64;
                            removed.push(at);
                        }
                        continue;
                    }
                };
                let garbage = take_garbage(history, &record, pass.target);
                let garbage_bytes: u64 = garbage.iter().map(record_bytes).sum();
                self.removed_bytes += garbage_bytes;
                self.scanned_bytes += garbage_bytes.max(record_bytes(&record));
                removed.extend(garbage.iter().rev().map(Record::mod_revision));
            }
            let removed = history.journal.remove(removed);
            batch.garbage.extend(removed.iter().map(|at| stored::record_key(*at).into()));
            if let Some(record) = records.next() {
                pass.next = record.revision();
                return true;
            }
            self.scrubbed_to = pass.target;
            self.pass = None;
        }
        false
    }
}

/// Removes from the index the garbage made by `record`, which is at or before the compacted revision `target`, and
/// returns it newest first.
fn take_garbage(history: &History, record: &Record, target: i64) -> Vec<Record> {
    let at = record.mod_revision();
    if mutant::is("compaction-takes-the-delete") && record.is_tombstone() {
        return history.index.remove_through(record.key(), at);
    }
    let last = if record.is_tombstone() && at.main < target {
        Some(at)
    } else if record.version() == 1 && at.main < target {
        // It created its key. The tombstone before it, if any, was removed when it was scanned.
        None
    } else {
        at.before()
    };
    last.map_or_else(Vec::new, |last| history.index.remove_through(record.key(), last))
}
