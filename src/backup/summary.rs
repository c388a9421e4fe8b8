//! Summarizes a state while it is copied, and checks that a member can start with it.
//!
//! The values and the history may be larger than memory. So keys are counted by their hashes, and only the data of
//! leases, locks and users is kept and loaded as a member would load it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::ops::Bound;

use holdfast_mvcc::{Record, RecordParts};
use holdfast_sled_store::{Batch, Change, Engine};
use holdfast_state_machine::{ClusterVersion, Fault, Machine, Pair, StatePart, schema};

/// The revisions and totals of a saved or restored state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateSummary {
    pub revision: i64,
    /// -1: all history can be read.
    pub compacted: i64,
    pub keys: usize,
    pub leases: usize,
    /// Locks and elections that a client holds.
    pub locks: usize,
    pub version: ClusterVersion,
}

impl StateSummary {
    pub fn from_machine(machine: &Machine) -> StateSummary {
        StateSummary {
            revision: machine.store().revision(),
            compacted: machine.store().compacted(),
            keys: machine.live_keys(),
            leases: machine.leases().len(),
            locks: machine.queue_names(b"", None, usize::MAX, usize::MAX).0.len(),
            version: machine.version(),
        }
    }
}

/// Builds a summary from the pairs of a state. The tables must come first.
#[derive(Default)]
pub struct Summarizer {
    tables: Pairs,
    /// The keys of the holders and waiters in lock and election queues.
    queue_keys: HashSet<Vec<u8>>,
    /// The newest record so far, without its value, of each key that is on a lease or in a queue.
    attached: HashMap<Vec<u8>, Record>,
    /// The hash of each key that exists after the records so far.
    live: HashSet<u64>,
    hasher: RandomState,
    last_revision: i64,
}

impl Summarizer {
    /// # Errors
    ///
    /// A record that cannot be read.
    pub fn add(&mut self, pair: &Pair) -> Result<(), Fault> {
        let (key, value) = pair;
        if key.first() != Some(&schema::RECORD_PREFIX) {
            if schema::subject(key) == Some(schema::Subject::Place) {
                self.queue_keys.insert(key[1..].to_vec());
            }
            self.tables.0.insert(key.clone(), value.clone());
            return Ok(());
        }
        let StatePart::Record(record) = StatePart::decode(pair)? else { return Ok(()) };
        self.last_revision = record.mod_revision().main;
        let hash = self.hasher.hash_one(record.key());
        match record.is_tombstone() {
            true => self.live.remove(&hash),
            false => self.live.insert(hash),
        };
        if !record.lease().is_none()
            || !record.is_tombstone() && self.queue_keys.contains(record.key())
        {
            let without_value = Record::new(RecordParts { value: &[], ..record.parts() });
            self.attached.insert(record.key().to_vec(), without_value);
        } else {
            self.attached.remove(record.key());
        }
        Ok(())
    }

    /// Also returns the state without its history, its values and its keys that have no lease.
    ///
    /// # Errors
    ///
    /// If a member could not start with the state.
    pub fn finish(mut self) -> Result<(StateSummary, Machine), Fault> {
        let records = self.attached.into_values().map(StatePart::Record);
        self.tables.0.extend(records.filter_map(|record| record.encode()));
        let machine = Machine::load(&self.tables)?;
        let summary = StateSummary::from_machine(&machine);
        if self.last_revision > summary.revision {
            return Err(Fault::Corrupt {
                what: format!("revision {}", self.last_revision),
                reason: format!("the state is at revision {}", summary.revision),
            });
        }
        Ok((StateSummary { keys: self.live.len(), ..summary }, machine))
    }
}

/// An in-memory storage engine from which a state machine can load the pairs of a file.
#[derive(Default)]
pub struct Pairs(pub BTreeMap<Vec<u8>, Vec<u8>>);

impl Engine for Pairs {
    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        for change in batch.changes.drain(..) {
            match change {
                Change::Put { key, value } => self.0.insert(key, value),
                Change::Remove { key } => self.0.remove(&key),
            };
        }
        batch.garbage.clear();
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        let from = (Bound::Included(prefix), Bound::Unbounded);
        for (key, value) in self.0.range::<[u8], _>(from) {
            if !key.starts_with(prefix) || !visit(key, value) {
                break;
            }
        }
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_state_machine::Command;
    use holdfast_state_machine::testing::{Member, delete, grant, one, put_on};

    #[test]
    fn the_history_of_locks_takes_no_memory() {
        let mut member = Member::new();
        member.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
        member.apply(grant(7, 60));
        for round in 0..50 {
            let released = format!("released-{round}/7");
            member.apply(Command::Put(put_on(&released, "", 7)));
            member.apply(Command::DeleteRange(delete(one(&released))));
            member.apply(Command::Put(put_on("held/7", "", 7)));
        }
        let mut summarizer = Summarizer::default();
        member.machine.image().flatten().for_each(|pair| summarizer.add(&pair).unwrap());
        assert_eq!(summarizer.attached.len(), 1);
        assert_eq!(summarizer.finish().unwrap().0, StateSummary::from_machine(&member.machine));
    }
}
