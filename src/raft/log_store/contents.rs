//! The log's contents: the position of each entry, and the recent entries themselves.
//!
//! ```text
//!            first                                  last
//!   purged |  slot slot slot slot slot slot slot slot
//!                              [ cached entries     ]
//! ```
//!
//! Each entry has a slot with the position of its record. The cache contains the newest entries up to a limit
//! in bytes. It exceeds the limit only for entries that are not written yet: an entry is readable as soon as
//! it is appended, so it leaves the cache only when it can be read from a file.
//!
//! This module performs no I/O. Appending, truncating and purging change the contents in the same way for new
//! operations and for records replayed from a file.

use std::collections::VecDeque;
use std::{fmt, io};

use openraft::EntryPayload;

use crate::fatal::entry_text;
use crate::types::{LogEntry, LogId, Payload, Vote};

/// The log's state apart from its entries.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LogMeta {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    /// The last entry, or `purged` if there is none.
    pub last: Option<LogId>,
}

impl fmt::Display for LogMeta {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [last, committed, purged] = [self.last, self.committed, self.purged]
            .map(|id| id.map_or("none".to_owned(), entry_text));
        write!(f, "last entry {last}, committed {committed}, purged {purged}")
    }
}

impl LogMeta {
    /// The index that the next entry must have. `None`: any, because the log never had an entry.
    pub fn next_index(&self) -> Option<u64> {
        self.last.map(|last| last.index + 1)
    }

    /// Makes `id` the last entry.
    ///
    /// # Errors
    ///
    /// `InvalidInput` if that would leave a gap or overwrite an entry.
    pub fn append(&mut self, id: LogId) -> io::Result<()> {
        match self.next_index() {
            Some(next) if next != id.index => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("entry {} does not follow the last one: expected index {next}", id.index),
            )),
            _ => {
                self.last = Some(id);
                Ok(())
            }
        }
    }

    /// Removes the entries after `after`, or all for `None`. Returns false if there were none.
    pub fn truncate_after(&mut self, after: Option<LogId>) -> bool {
        let Some(last) = self.last else { return false };
        if after.is_some_and(|after| after.index >= last.index) || self.last == self.purged {
            return false;
        }
        let purged_index = self.purged.map(|purged| purged.index);
        self.last = match after {
            Some(after) if Some(after.index) > purged_index => Some(after),
            _ => self.purged,
        };
        true
    }

    /// Removes the entries up to and including `upto`. Returns false if they were already purged.
    pub fn purge(&mut self, upto: LogId) -> bool {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return false;
        }
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = Some(upto);
        }
        true
    }
}

/// The term of each entry. Terms never decrease along the log, so each is stored once, with its first entry.
#[derive(Debug, Default)]
struct Terms(VecDeque<(u64, u64)>);

impl Terms {
    fn push(&mut self, id: LogId) {
        let term = id.leader_id.term;
        if self.0.back().is_none_or(|(_, last)| *last != term) {
            self.0.push_back((id.index, term));
        }
    }

    /// Removes the entries from `end` on.
    fn truncate(&mut self, end: u64) {
        while self.0.back().is_some_and(|(first, _)| *first >= end) {
            self.0.pop_back();
        }
    }

    /// Removes the entries before `begin`.
    fn purge(&mut self, begin: u64) {
        while self.0.get(1).is_some_and(|(first, _)| *first <= begin) {
            self.0.pop_front();
        }
    }

    /// The term of entry `index`, which must be in the log.
    fn term_at(&self, index: u64) -> Option<u64> {
        let after = self.0.partition_point(|(first, _)| *first <= index);
        self.0.get(after.checked_sub(1)?).map(|(_, term)| *term)
    }
}

/// The position of an entry's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    pub segment: u64,
    pub offset: u32,
    pub length: u32,
}

/// Identifies one append of one entry. If an entry is truncated and appended again, raft uses the same id,
/// but the ticket is a new one.
pub type Ticket = u64;

#[derive(Debug)]
enum Slot {
    /// Waiting for the writer.
    Queued(Ticket),
    At(Location),
}

#[derive(Debug)]
pub struct Contents {
    meta: LogMeta,
    /// The index of the first slot, or of the next entry if there is none.
    first: u64,
    slots: VecDeque<Slot>,
    terms: Terms,
    cache: VecDeque<LogEntry>,
    cached_bytes: usize,
    cache_limit_bytes: usize,
    next_ticket: Ticket,
    /// The segments before this one are retired, see [`super::check`].
    pub retired_before: u64,
}

/// The result of a read: records to fetch from files, and the cached entries that follow them.
#[derive(Debug, Default)]
pub struct Lookup {
    pub located: Vec<(u64, Location)>,
    pub cached: Vec<LogEntry>,
}

impl Contents {
    /// `meta`: the state before the first record that will be replayed.
    pub fn new(meta: LogMeta, cache_limit_bytes: usize) -> Contents {
        Contents {
            first: meta.next_index().unwrap_or(0),
            meta,
            slots: VecDeque::new(),
            terms: Terms::default(),
            cache: VecDeque::new(),
            cached_bytes: 0,
            cache_limit_bytes,
            next_ticket: 0,
            retired_before: 0,
        }
    }

    pub fn meta(&self) -> &LogMeta {
        &self.meta
    }

    pub fn set_vote(&mut self, vote: Vote) {
        self.meta.vote = Some(vote);
    }

    pub fn set_committed(&mut self, committed: Option<LogId>) {
        self.meta.committed = committed;
    }

    /// Appends all `entries`, or none if they would leave a gap. Returns the ticket of the first. The others
    /// have the following numbers.
    pub fn append(&mut self, entries: &[LogEntry]) -> io::Result<Ticket> {
        let mut after = self.meta.clone();
        for entry in entries {
            after.append(entry.log_id)?;
        }
        let first_ticket = self.next_ticket;
        for entry in entries {
            self.push(entry.clone(), Slot::Queued(self.next_ticket));
            self.next_ticket += 1;
        }
        self.meta = after;
        self.evict();
        Ok(first_ticket)
    }

    /// Appends an entry that was read from a file.
    pub fn append_recovered(&mut self, entry: LogEntry, location: Location) -> io::Result<()> {
        self.meta.append(entry.log_id)?;
        self.push(entry, Slot::At(location));
        self.evict();
        Ok(())
    }

    /// See [`LogMeta::truncate_after`].
    pub fn truncate_after(&mut self, after: Option<LogId>) -> bool {
        let changed = self.meta.truncate_after(after);
        let end = self.meta.next_index().unwrap_or(0);
        if !changed {
            return false;
        }
        self.slots.truncate(usize::try_from(end.saturating_sub(self.first)).unwrap_or(usize::MAX));
        self.terms.truncate(end);
        if self.slots.is_empty() {
            self.first = end;
        }
        while let Some(entry) = self.cache.pop_back_if(|entry| entry.log_id.index >= end) {
            self.cached_bytes -= cost_bytes(&entry);
        }
        true
    }

    /// See [`LogMeta::purge`].
    pub fn purge(&mut self, upto: LogId) -> bool {
        if !self.meta.purge(upto) {
            return false;
        }
        let begin = upto.index + 1;
        while self.first < begin && self.slots.pop_front().is_some() {
            self.first += 1;
        }
        self.first = self.first.max(begin);
        self.terms.purge(begin);
        while self.cache.len() > self.slots.len() {
            self.pop_oldest_cached();
        }
        true
    }

    /// Records the position of entry `index`, if it is still the one that was appended with `ticket`.
    pub fn set_location(&mut self, index: u64, ticket: Ticket, location: Location) {
        let at = index.checked_sub(self.first).and_then(|at| usize::try_from(at).ok());
        // The entry may have been truncated or purged in the meantime.
        if let Some(slot) = at.and_then(|at| self.slots.get_mut(at))
            && matches!(slot, Slot::Queued(queued) if *queued == ticket)
        {
            *slot = Slot::At(location);
        }
    }

    /// Removes the oldest entries from the cache until it is within its limit, or the next entry is not
    /// written yet.
    pub fn evict(&mut self) {
        while self.cached_bytes > self.cache_limit_bytes {
            let oldest = self.slots.len() - self.cache.len();
            match self.slots.get(oldest) {
                Some(Slot::At(_)) => self.pop_oldest_cached(),
                _ => return,
            }
        }
    }

    /// The entries of `begin..end` that are in the log: as many as fit into `limit_bytes`, but at least one.
    pub fn find(&self, begin: u64, end: u64, limit_bytes: usize) -> Lookup {
        let end = end.min(self.first + self.slots.len() as u64);
        let begin = begin.max(self.first);
        let cached_from = self.first + (self.slots.len() - self.cache.len()) as u64;
        let mut found = Lookup::default();
        let mut bytes = 0;
        for index in begin..end {
            if index >= cached_from {
                let entry = &self.cache[(index - cached_from) as usize];
                bytes += cost_bytes(entry);
                if bytes > limit_bytes && index > begin {
                    break;
                }
                found.cached.push(entry.clone());
            } else {
                let Slot::At(location) = self.slots[(index - self.first) as usize] else {
                    unreachable!("entry {index} left the cache before it had a place");
                };
                bytes += location.length as usize;
                if bytes > limit_bytes && index > begin {
                    break;
                }
                found.located.push((index, location));
            }
        }
        found
    }

    /// The term of entry `index`, if it is in the log or was the last purged one.
    pub fn term(&self, index: u64) -> Option<u64> {
        if let Some(purged) = self.meta.purged.filter(|purged| purged.index >= index) {
            return (purged.index == index).then_some(purged.leader_id.term);
        }
        let is_present = (self.first..self.first + self.slots.len() as u64).contains(&index);
        self.terms.term_at(index).filter(|_| is_present)
    }

    /// The last entry that is older than the newest segment and the `kept` segments before it, or is in a retired one.
    pub fn surplus(&self, kept: u64) -> Option<u64> {
        let newest = self.slots.iter().rev().find_map(|slot| match slot {
            Slot::At(location) => Some(location.segment),
            Slot::Queued(_) => None,
        })?;
        let first_kept = newest.saturating_sub(kept).max(self.retired_before);
        let is_surplus =
            |slot: &Slot| matches!(slot, Slot::At(location) if location.segment < first_kept);
        let surplus = self.slots.partition_point(is_surplus) as u64;
        (surplus > 0).then(|| self.first + surplus - 1)
    }

    /// The first index that should be in the log according to `meta`, but for which no record was found.
    pub fn first_missing(&self) -> Option<u64> {
        let needed = self.meta.purged.map_or(0, |purged| purged.index + 1);
        (self.meta.last.is_some() && self.first > needed).then_some(needed)
    }

    /// The index of the first entry, or of the next one if the log is empty.
    pub fn first_index(&self) -> u64 {
        self.first
    }

    fn push(&mut self, entry: LogEntry, slot: Slot) {
        if self.slots.is_empty() {
            self.first = entry.log_id.index;
        }
        self.slots.push_back(slot);
        self.terms.push(entry.log_id);
        self.cached_bytes += cost_bytes(&entry);
        self.cache.push_back(entry);
    }

    fn pop_oldest_cached(&mut self) {
        if let Some(entry) = self.cache.pop_front() {
            self.cached_bytes -= cost_bytes(&entry);
        }
    }
}

/// The memory that an entry takes, for the limits of cache and queue. Membership entries are few and small,
/// so an estimate is enough.
pub fn cost_bytes(entry: &LogEntry) -> usize {
    size_of::<LogEntry>()
        + match &entry.payload {
            EntryPayload::Blank => 0,
            EntryPayload::Normal(Payload(bytes)) => bytes.len(),
            EntryPayload::Membership(_) => 1024,
        }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use openraft::alias::CommittedLeaderIdOf;

    use super::*;
    use crate::types::Raft;

    fn log_id(term: u64, index: u64) -> LogId {
        LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(term), index }
    }

    fn entry(term: u64, index: u64) -> LogEntry {
        let payload = EntryPayload::Normal(Payload(Bytes::from(vec![0; 100])));
        LogEntry { log_id: log_id(term, index), payload }
    }

    fn entries(term: u64, indices: std::ops::RangeInclusive<u64>) -> Vec<LogEntry> {
        indices.map(|index| entry(term, index)).collect()
    }

    fn location(offset: u32) -> Location {
        Location { segment: 1, offset, length: 133 }
    }

    fn ids(found: &Lookup) -> Vec<LogId> {
        found.cached.iter().map(|entry| entry.log_id).collect()
    }

    #[test]
    fn an_entry_leaves_the_cache_only_when_it_is_written() {
        let mut contents = Contents::new(LogMeta::default(), 0);
        let ticket = contents.append(&entries(1, 1..=3)).unwrap();
        assert_eq!(contents.find(1, 9, usize::MAX).cached.len(), 3);
        contents.set_location(1, ticket, location(10));
        contents.set_location(3, ticket + 2, location(30));
        contents.evict();
        let found = contents.find(1, 9, usize::MAX);
        assert_eq!(found.located, [(1, location(10))]);
        assert_eq!(ids(&found), [log_id(1, 2), log_id(1, 3)]);
    }

    #[test]
    fn the_position_of_a_truncated_entry_is_not_used_for_its_successor() {
        let mut contents = Contents::new(LogMeta::default(), 0);
        let old = contents.append(&entries(1, 1..=3)).unwrap();
        assert!(contents.truncate_after(Some(log_id(1, 1))));
        let new = contents.append(&entries(1, 2..=2)).unwrap();
        contents.set_location(1, old, location(10));
        contents.set_location(2, old + 1, location(20));
        contents.set_location(3, old + 2, location(30));
        contents.evict();
        assert_eq!(ids(&contents.find(2, 3, usize::MAX)), [log_id(1, 2)]);
        contents.set_location(2, new, location(40));
        contents.evict();
        assert_eq!(contents.find(2, 3, usize::MAX).located, [(2, location(40))]);
    }

    #[test]
    fn a_gap_is_refused_and_changes_nothing() {
        let mut contents = Contents::new(LogMeta::default(), usize::MAX);
        contents.append(&entries(1, 5..=6)).unwrap();
        for wrong in [vec![entry(1, 8)], vec![entry(1, 6)], vec![entry(1, 7), entry(1, 9)]] {
            let error = contents.append(&wrong).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        }
        assert_eq!(contents.meta().last, Some(log_id(1, 6)));
        assert_eq!(ids(&contents.find(0, 99, usize::MAX)), [log_id(1, 5), log_id(1, 6)]);
    }

    #[test]
    fn purging_beyond_the_end_leaves_an_empty_log_that_continues_after_it() {
        let mut contents = Contents::new(LogMeta::default(), usize::MAX);
        contents.append(&entries(1, 1..=3)).unwrap();
        assert!(contents.purge(log_id(2, 9)));
        assert_eq!(contents.meta().last, Some(log_id(2, 9)));
        assert_eq!(contents.cached_bytes, 0);
        assert!(contents.append(&[entry(2, 4)]).is_err());
        contents.append(&[entry(2, 10)]).unwrap();
        assert!(!contents.purge(log_id(1, 2)), "an older purge changes nothing");
        assert_eq!(ids(&contents.find(0, 99, usize::MAX)), [log_id(2, 10)]);
    }

    #[test]
    fn truncation_never_removes_the_purged_position() {
        let mut contents = Contents::new(LogMeta::default(), usize::MAX);
        contents.append(&entries(1, 1..=5)).unwrap();
        contents.purge(log_id(1, 3));
        assert!(!contents.truncate_after(Some(log_id(1, 5))));
        assert!(contents.truncate_after(None));
        assert_eq!(contents.meta().last, Some(log_id(1, 3)));
        assert!(!contents.truncate_after(None));
        contents.append(&[entry(2, 4)]).unwrap();
        assert_eq!(ids(&contents.find(0, 99, usize::MAX)), [log_id(2, 4)]);
    }

    #[test]
    fn the_term_of_each_entry_is_available() {
        let mut contents = Contents::new(LogMeta::default(), 0);
        let terms = |contents: &Contents| -> Vec<_> {
            (0..=8).map(|index| contents.term(index).unwrap_or(0)).collect()
        };
        contents
            .append(&[entries(1, 1..=3), entries(2, 4..=5), entries(4, 6..=7)].concat())
            .unwrap();
        assert_eq!(terms(&contents), [0, 1, 1, 1, 2, 2, 4, 4, 0]);
        contents.truncate_after(Some(log_id(2, 4)));
        assert_eq!(terms(&contents), [0, 1, 1, 1, 2, 0, 0, 0, 0]);
        contents.append(&entries(5, 5..=7)).unwrap();
        contents.purge(log_id(1, 3));
        assert_eq!(terms(&contents), [0, 0, 0, 1, 2, 5, 5, 5, 0]);
        contents.purge(log_id(5, 6));
        assert_eq!(terms(&contents), [0, 0, 0, 0, 0, 0, 5, 5, 0]);
        contents.purge(log_id(6, 8));
        assert_eq!(terms(&contents), [0, 0, 0, 0, 0, 0, 0, 0, 6]);
        contents.append(&entries(5, 9..=9)).unwrap();
        assert_eq!(contents.term(9), Some(5));
    }

    #[test]
    fn entries_in_old_segments_are_surplus() {
        let mut contents = Contents::new(LogMeta::default(), 0);
        for index in 1..=9 {
            let location = Location { segment: 5 + index / 3, ..location(10) };
            contents.append_recovered(entry(1, index), location).unwrap();
        }
        contents.append(&entries(1, 10..=12)).unwrap();
        assert_eq!(contents.surplus(0), Some(8));
        assert_eq!(contents.surplus(1), Some(5));
        assert_eq!(contents.surplus(2), Some(2));
        assert_eq!(contents.surplus(3), None);
        contents.purge(log_id(1, 4));
        assert_eq!(contents.surplus(1), Some(5));
        assert_eq!(contents.surplus(2), None);
        assert_eq!(Contents::new(LogMeta::default(), 0).surplus(0), None);
    }

    #[test]
    fn a_read_stops_at_its_limit_but_returns_at_least_one_entry() {
        let mut contents = Contents::new(LogMeta::default(), usize::MAX);
        contents.append(&entries(1, 1..=9)).unwrap();
        let one = cost_bytes(&entry(1, 1));
        assert_eq!(contents.find(1, 10, 3 * one).cached.len(), 3);
        assert_eq!(contents.find(1, 10, 0).cached.len(), 1);
        assert_eq!(contents.find(4, 4, 0).cached.len(), 0);
    }
}
