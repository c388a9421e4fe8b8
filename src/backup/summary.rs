//! Summarizes a state while it is copied, and checks that a member can start with it.
//!
//! The values and the history may be larger than memory, and a member builds its indexes at each start anyway. So only the
//! tables without keys, such as leases and users, are loaded as a member would load them. Keys are counted by their hashes.
//! Of those with a lease or a place, only the names are kept, to check that what they refer to exists.

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use foldhash::quality::RandomState;
use foldhash::{HashMap, HashSet};

use super::longest_ttl::LongestTtl;
use holdfast_base::types::LeaseId;
use holdfast_sled_store::Memory;
use holdfast_state_machine::{
    ClusterVersion, Fault, Machine, Pair, StatePart, names_lease, queue_key, queue_name,
    rw_mutex_of, schema,
};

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

/// What a restore needs to know about the saved state.
pub struct Outline {
    /// The state without its keys, places and history.
    pub machine: Machine,
    /// The leases that hold a lock or wait for one, in order.
    pub lock_leases: Vec<LeaseId>,
    /// That of those leases. Zero without any.
    pub longest_ttl: LongestTtl,
}

/// Builds a summary from the pairs of a state. The tables must come first.
#[derive(Default)]
pub struct Summarizer {
    tables: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Each key that is on a lease or in a queue, after the records so far.
    attached: HashMap<Box<[u8]>, Attached>,
    /// The hash of each key that exists after the records so far.
    live: HashSet<u64>,
    hasher: RandomState,
    last_revision: i64,
}

#[derive(Default)]
struct Attached {
    exists: bool,
    is_place: bool,
    lease: LeaseId,
    /// That of its registration as a place.
    named_lease: LeaseId,
}

impl Summarizer {
    /// # Errors
    ///
    /// A record or a place that cannot be read.
    pub fn add(&mut self, pair: &Pair) -> Result<(), Fault> {
        let (key, value) = pair;
        if schema::subject(key) == Some(schema::Subject::Place) {
            let (key, named_lease) = StatePart::decode_place(pair)?;
            let attached = self.attached.entry(key.into()).or_default();
            attached.is_place = true;
            attached.named_lease = named_lease.unwrap_or(attached.named_lease);
            return Ok(());
        }
        if key.first() != Some(&schema::RECORD_PREFIX) {
            self.tables.insert(key.clone(), value.clone());
            return Ok(());
        }
        let StatePart::Record(record) = StatePart::decode(pair)? else { return Ok(()) };
        self.last_revision = record.mod_revision().main;
        let (key, lease, exists) = (record.key(), record.lease(), !record.is_tombstone());
        let hash = self.hasher.hash_one(key);
        match exists {
            true => self.live.insert(hash),
            false => self.live.remove(&hash),
        };
        match self.attached.get_mut(key) {
            Some(it) if it.is_place || !lease.is_none() => (it.exists, it.lease) = (exists, lease),
            Some(_) => _ = self.attached.remove(key),
            None if lease.is_none() => {}
            None => {
                _ = self
                    .attached
                    .insert(key.into(), Attached { exists, lease, ..Attached::default() })
            }
        }
        Ok(())
    }

    /// # Errors
    ///
    /// If a member could not start with the state.
    pub fn finish(self) -> Result<(StateSummary, Outline), Fault> {
        let machine = Machine::load(&Memory::with_pairs(self.tables))?;
        let summary = StateSummary::from_machine(&machine);
        if self.last_revision > summary.revision {
            let reason = format!("the state is at revision {}", summary.revision);
            return Err(Fault::corrupt(format!("revision {}", self.last_revision), reason));
        }
        let (mut locks, mut lock_leases) = (HashSet::default(), HashSet::default());
        let mut longest = None;
        for (key, &Attached { exists, is_place, lease, named_lease }) in &self.attached {
            let corrupt =
                |kind, reason| Fault::corrupt(format!("{kind} {}", key.escape_ascii()), reason);
            locks.extend(queue_name(key).filter(|name| match summary.version.number {
                0 => !lease.is_none() && queue_key(name, lease) == key[..],
                _ => !named_lease.is_none(),
            }));
            if !exists {
                return Err(corrupt("place", "the key is missing".to_owned()));
            } else if lease.is_none() {
                continue;
            } else if !machine.leases().contains(lease) {
                return Err(corrupt("key", format!("its lease {lease} is missing")));
            }
            // In cluster version 0, a key that names its lease in decimal is no place yet.
            let queue = queue_name(key).filter(|_| is_place || names_lease(key, lease));
            if let Some(name) = queue.or_else(|| rw_mutex_of(key, lease)) {
                lock_leases.insert(lease);
                longest = longest.max(machine.leases().get(lease).map(|it| (it.ttl_seconds, name)));
            }
        }
        let mut lock_leases = Vec::from_iter(lock_leases);
        lock_leases.sort_unstable();
        let summary = StateSummary { keys: self.live.len(), locks: locks.len(), ..summary };
        let longest_ttl =
            longest.map(|(ttl, name)| LongestTtl::of_lock(name, ttl)).unwrap_or_default();
        Ok((summary, Outline { machine, lock_leases, longest_ttl }))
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
            member.apply(Command::put(put_on(&released, "", 7)));
            member.apply(Command::delete(delete(one(&released))));
            member.apply(Command::put(put_on("held/7", "", 7)));
        }
        let mut summarizer = Summarizer::default();
        member.machine.image().flatten().for_each(|pair| summarizer.add(&pair).unwrap());
        assert_eq!(summarizer.attached.len(), 1);
        assert_eq!(summarizer.finish().unwrap().0, StateSummary::from_machine(&member.machine));
    }

    /// The summarizer must find what [`Machine::load`] finds.
    #[test]
    fn a_state_that_lacks_any_one_pair_is_judged_as_a_member_judges_it() {
        for version in [ClusterVersion::FIRST, ClusterVersion::SUPPORTED] {
            let mut member = Member::new();
            member.apply(Command::RaiseVersion(version));
            for lease in [7, 26] {
                member.apply(grant(lease, 60));
            }
            for (key, lease) in
                [("a/7", 7), ("a/1a", 26), ("b/26", 26), ("c/7", 7), ("c/7", 0), ("data", 7)]
            {
                member.apply(Command::put(put_on(key, "", lease)));
            }
            let (all, mut refused) = (Vec::from_iter(member.machine.image().flatten()), 0);
            for missing in 0..=all.len() {
                let pairs =
                    all.iter().enumerate().filter(|(at, _)| *at != missing).map(|(_, it)| it);
                let mut summarizer = Summarizer::default();
                pairs.clone().for_each(|pair| summarizer.add(pair).unwrap());
                let loaded = Machine::load(&Memory::with_pairs(pairs.cloned().collect()));
                refused += usize::from(loaded.is_err());
                assert_eq!(
                    summarizer.finish().ok().map(|(summary, _)| summary),
                    loaded.ok().as_ref().map(StateSummary::from_machine),
                    "version {version}, without {:?}",
                    all.get(missing)
                );
            }
            assert!((3..all.len()).contains(&refused));
        }
    }
}
