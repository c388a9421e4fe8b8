//! Counts endangered holders, waiters and records of `--once`, and describes them in a few lines.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::cli::locks::owner_text;
use holdfast_base::types::text::{escaped, shortened};
use holdfast_messages::pb::holdfastpb::Place;

/// These limits keep a warning on one screen. The rest is counted.
const MAX_SHOWN_LOCKS: usize = 10;
const MAX_SHOWN_PLACES: usize = 3;
const MAX_NAME_CHARS: usize = 100;

#[derive(Default)]
pub(super) struct Findings {
    locks: BTreeMap<Bytes, Endangered>,
    /// Holders and waiters whose user the cluster does not report.
    pub unknown: usize,
    /// The number of all records, and of those of the first jobs.
    records: usize,
    shown_jobs: BTreeMap<Bytes, usize>,
}

#[derive(Default)]
struct Endangered {
    places: usize,
    described: Vec<String>,
}

impl Findings {
    /// Counts one holder or waiter of the lock `name`.
    pub fn count(&mut self, name: &[u8]) {
        self.locks.entry(Bytes::copy_from_slice(name)).or_default().places += 1;
    }

    /// Counts one record of `job`.
    pub fn count_record(&mut self, job: &[u8]) {
        self.records += 1;
        if self.shown_jobs.len() < MAX_SHOWN_LOCKS || self.shown_jobs.contains_key(job) {
            *self.shown_jobs.entry(Bytes::copy_from_slice(job)).or_default() += 1;
        }
    }

    /// Says who a counted holder or waiter is, if there is room.
    pub fn describe(&mut self, name: &[u8], place: &Place, holds: bool) {
        let lock = self.locks.get_mut(name);
        let Some(lock) = lock.filter(|it| it.described.len() < it.places.min(MAX_SHOWN_PLACES))
        else {
            return;
        };
        let role = if holds { "holder" } else { "waiter" };
        lock.described.push(format!("{role} {}", shortened(&owner_text(place), MAX_NAME_CHARS)));
    }

    pub fn shown_names(&self) -> Vec<Bytes> {
        self.locks.keys().take(MAX_SHOWN_LOCKS).cloned().collect()
    }

    pub fn places(&self) -> usize {
        self.locks.values().map(|lock| lock.places).sum()
    }

    pub fn lines(&self, is_complete: bool, consequence: Option<&str>) -> Vec<String> {
        let mut lines = Vec::new();
        let bound = if is_complete { "" } else { "at least " };
        if !self.locks.is_empty() {
            let (places, locks) = (places_text(self.places()), self.locks.len());
            let noun = if locks == 1 { "lock" } else { "locks" };
            lines.push(format!("warning: this endangers {bound}{places} of {locks} {noun}:"));
        }
        for (name, lock) in self.locks.iter().take(MAX_SHOWN_LOCKS) {
            lines.push(format!("  {}: {}", shortened(&escaped(name), MAX_NAME_CHARS), lock.text()));
        }
        if self.locks.len() > MAX_SHOWN_LOCKS {
            lines.push(format!(
                "  and {} more; see `holdfast locks`",
                self.locks.len() - MAX_SHOWN_LOCKS
            ));
        }
        if self.unknown > 0 {
            let places = places_text(self.unknown);
            lines.push(format!(
                "warning: this may endanger {places} whose user the cluster does not report"
            ));
        }
        if !lines.is_empty() {
            lines.extend(consequence.map(str::to_owned));
        }
        if self.records > 0 {
            lines.extend(self.record_lines(bound));
        }
        lines
    }

    fn record_lines(&self, bound: &str) -> Vec<String> {
        let (records, noun) = (self.records, if self.records == 1 { "record" } else { "records" });
        let mut lines = vec![format!(
            "warning: this removes {bound}{records} {noun} of --once, so finished jobs can run again:"
        )];
        for (job, count) in &self.shown_jobs {
            lines.push(format!("  {}: {count}", shortened(&escaped(job), MAX_NAME_CHARS)));
        }
        let rest = records - self.shown_jobs.values().sum::<usize>();
        if rest > 0 {
            lines.push(format!("  other jobs: {rest}"));
        }
        lines
    }
}

impl Endangered {
    fn text(&self) -> String {
        match self.places - self.described.len() {
            0 => self.described.join(", "),
            all if self.described.is_empty() => places_text(all),
            rest => format!("{} and {rest} more", self.described.join(", ")),
        }
    }
}

fn places_text(count: usize) -> String {
    if count == 1 {
        "1 holder or waiter".to_owned()
    } else {
        format!("{count} holders and waiters")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_short_and_printable_whatever_it_covers() {
        let mut findings = Findings::default();
        (1..100_000).for_each(|number| findings.count(format!("job/{number}").as_bytes()));
        (0..500).for_each(|number| findings.count_record(format!("bill/{number}").as_bytes()));
        let hostile = "\x1b".repeat(5_000);
        let place = Place { owner: hostile.clone(), ..Place::default() };
        for _ in 0..50 {
            findings.count(hostile.as_bytes());
            findings.describe(hostile.as_bytes(), &place, false);
        }
        let text = findings.lines(false, None).join("\n");
        assert!(text.len() < 1_300 && !text.contains('\x1b'), "{text}");
        for part in [
            "at least 100049 holders and waiters of 100000 locks",
            "and 47 more",
            "and 99990 more",
            "at least 500 records",
            "other jobs: 490",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
