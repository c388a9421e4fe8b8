//! A watch receives exactly its part of the history.
//!
//! A [`Record`] holds all responses of one watch, across any number of streams and members. [`Record::check`]
//! compares it with the [`Witness`] and reports which of the nine [`Guarantee`]s is broken.
//!
//! A slow watch may be cancelled because its next revision is compacted. It resumes at the compaction revision,
//! and only earlier events may be missing.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Change, Environment, Rule, Violation, revisions};

/// A change, with the previous state of its key if the watch requested that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub change: Change,
    pub prev_kv: Option<Change>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Guarantee {
    /// Only keys of the range, and no kind of event that was filtered out.
    Filter,
    /// Revisions never go backward, and within a revision the order is the witness's.
    Ordered,
    /// No event is delivered twice.
    Unique,
    /// All events of a revision arrive in one response, or in marked fragments.
    Atomic,
    /// No event at or before a revision follows a progress notification for it.
    Bookmarkable,
    /// A watch can resume after its last revision on any member.
    Resumable,
    /// No event is missing or invented.
    Reliable,
    /// Create revision equals mod revision exactly when the put created the key.
    IsCreate,
    /// `prev_kv` is correct, and present unless it is compacted.
    PrevKv,
}

/// A guarantee that was not kept.
#[derive(Debug)]
pub struct WatchViolation {
    pub guarantee: Guarantee,
    pub details: String,
}

impl fmt::Display for WatchViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is broken: {}", self.guarantee, self.details)
    }
}

fn broken<T>(guarantee: Guarantee, details: String) -> Result<T, WatchViolation> {
    Err(WatchViolation { guarantee, details })
}

/// The key range and options of a watch.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct WatchSpec {
    pub key: String,
    /// Empty for one key; one zero byte for everything from the key on.
    pub range_end: String,
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
}

impl WatchSpec {
    /// All keys, with `prev_kv`.
    pub fn everything() -> WatchSpec {
        let zero = "\0".to_owned();
        WatchSpec { key: zero.clone(), range_end: zero, prev_kv: true, ..WatchSpec::default() }
    }

    pub fn wants(&self, event: &Event) -> bool {
        let Change { key, deleted, .. } = &event.change;
        let in_range = match self.range_end.as_str() {
            "" => *key == self.key,
            "\0" => *key >= self.key,
            _ => *key >= self.key && *key < self.range_end,
        };
        in_range && if *deleted { !self.no_delete } else { !self.no_put }
    }
}

/// The events of the whole key space since its first write.
#[derive(Debug)]
pub struct Witness {
    revisions: BTreeMap<i64, Vec<Event>>,
}

impl Witness {
    /// Takes the events of a watch of [`WatchSpec::everything`] from revision 1.
    ///
    /// # Errors
    ///
    /// Like [`Witness::from_changes`], and if an event has the wrong `prev_kv`.
    pub fn new(events: &[Event]) -> Result<Witness, Violation> {
        let changes: Vec<Change> = events.iter().map(|event| event.change.clone()).collect();
        let witness = Witness::from_changes(&changes)?;
        match events.iter().zip(witness.revisions.values().flatten()).find(|(a, b)| a != b) {
            Some((event, expected)) => {
                Err(Rule::Sequence.violated(format!("{event:?} should be {expected:?}")))
            }
            None => Ok(witness),
        }
    }

    /// Derives the events from all changes since revision 1.
    ///
    /// # Errors
    ///
    /// If a revision is missing or repeated, or a change does not follow from the previous state of its key.
    pub fn from_changes(changes: &[Change]) -> Result<Witness, Violation> {
        let groups = changes.chunk_by(|a, b| a.revision == b.revision);
        revisions::check_no_gaps(groups.map(|group| group[0].revision))?;
        revisions::check_sequence(changes)?;
        let mut revisions: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
        let mut latest: HashMap<&str, &Change> = HashMap::new();
        for change in changes {
            let prev_kv =
                latest.insert(&change.key, change).filter(|previous| !previous.deleted).cloned();
            revisions
                .entry(change.revision)
                .or_default()
                .push(Event { change: change.clone(), prev_kv });
        }
        Ok(Witness { revisions })
    }

    /// The newest revision that a stream must have delivered if it was read from `began` to `ended`.
    pub fn due(&self, environment: &dyn Environment, began: Duration, ended: Duration) -> i64 {
        let is_due = |revision: &i64| {
            let since = environment.committed_by(*revision).max(began);
            environment.wake_up_deadline(since) < ended.min(environment.end())
        };
        self.revisions.keys().copied().take_while(is_due).last().unwrap_or(0)
    }

    fn events_at<'a>(&'a self, revision: i64, spec: &'a WatchSpec) -> Vec<&'a Event> {
        let events = self.revisions.get(&revision).into_iter().flatten();
        events.filter(|e| spec.wants(e)).collect()
    }

    /// The first matching event in a span of revisions, both ends included.
    fn first_event(&self, from: i64, to: i64, spec: &WatchSpec) -> Option<&Event> {
        if from > to {
            return None;
        }
        self.revisions.range(from..=to).flat_map(|(_, e)| e).find(|e| spec.wants(e))
    }
}

/// One step in the life of a watch.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Step {
    /// The watch was created or resumed at this revision.
    Began { from: i64 },
    /// A response with events. `compacted` is at least the highest compaction revision requested so far.
    Events { events: Vec<Event>, fragment: bool, compacted: i64 },
    /// All events up to this revision have been delivered.
    Progress { revision: i64 },
    /// The watch was cancelled because the history before this revision is compacted.
    Compacted { revision: i64 },
}

/// One watch and all its responses.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    pub spec: WatchSpec,
    pub steps: Vec<Step>,
}

/// Counts of what a correct record exercised.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    pub events: usize,
    pub begun: usize,
    pub progress: usize,
    pub compacted: usize,
}

impl std::ops::AddAssign for Summary {
    fn add_assign(&mut self, other: Summary) {
        self.events += other.events;
        self.begun += other.begun;
        self.progress += other.progress;
        self.compacted += other.compacted;
    }
}

impl Record {
    pub fn new(spec: WatchSpec) -> Record {
        Record { spec, steps: Vec::new() }
    }

    /// All received events, in order.
    pub fn events(&self) -> Vec<Event> {
        let mut all = Vec::new();
        for step in &self.steps {
            if let Step::Events { events, .. } = step {
                all.extend_from_slice(events);
            }
        }
        all
    }

    /// Checks the record of a watch that must have received all events up to revision `last`.
    ///
    /// # Errors
    ///
    /// The first guarantee that was not kept.
    ///
    /// # Panics
    ///
    /// If the client resumed at another revision than its next one.
    pub fn check(&self, witness: &Witness, last: i64) -> Result<Summary, WatchViolation> {
        let mut checker = Checker {
            witness,
            spec: &self.spec,
            next: None,
            from: 0,
            bookmark: 0,
            resumed: false,
            fragments: Vec::new(),
            summary: Summary::default(),
        };
        for (n, step) in self.steps.iter().enumerate() {
            checker.check_step(step, &self.steps[n + 1..])?;
        }
        checker.check_none_missing(last, &[])?;
        Ok(checker.summary)
    }
}

struct Checker<'a> {
    witness: &'a Witness,
    spec: &'a WatchSpec,
    /// The next expected revision; `None` before the watch is created.
    next: Option<i64>,
    /// The start revision of the current stream.
    from: i64,
    bookmark: i64,
    /// Whether no event has arrived since the watch resumed.
    resumed: bool,
    fragments: Vec<Event>,
    summary: Summary,
}

impl Checker<'_> {
    fn check_step(&mut self, step: &Step, later: &[Step]) -> Result<(), WatchViolation> {
        match step {
            Step::Began { from } => {
                assert!(self.next.is_none_or(|n| n == *from), "began at {from}: {:?}", self.next);
                self.resumed = self.next.is_some();
                (self.next, self.from) = (Some(*from), *from);
                // A partly delivered revision is delivered again.
                self.fragments.clear();
                self.summary.begun += 1;
                Ok(())
            }
            Step::Events { events, fragment, compacted } => {
                self.fragments.extend_from_slice(events);
                if *fragment {
                    return Ok(());
                }
                let reassembled = std::mem::take(&mut self.fragments);
                for revision in reassembled.chunk_by(|a, b| a.change.revision == b.change.revision)
                {
                    self.check_revision(revision, *compacted, later)?;
                }
                Ok(())
            }
            Step::Progress { revision } => {
                if !self.fragments.is_empty() {
                    let details = format!("progress at {revision} between fragments");
                    return broken(Guarantee::Bookmarkable, details);
                }
                let next = self.next_revision();
                if let Some(event) = self.witness.first_event(next, *revision, self.spec) {
                    let details = format!("progress at {revision}, but not yet: {event:?}");
                    return match arrives_later(event, later) {
                        true => broken(Guarantee::Bookmarkable, details),
                        false => broken(Guarantee::Reliable, details),
                    };
                }
                self.next = Some(next.max(revision + 1));
                self.bookmark = self.bookmark.max(*revision);
                self.summary.progress += 1;
                Ok(())
            }
            Step::Compacted { revision } => {
                let next = self.next_revision();
                if *revision <= next {
                    let details = format!("cancelled for {revision}, but it was at {next}");
                    return broken(Guarantee::Reliable, details);
                }
                self.next = Some(*revision);
                self.summary.compacted += 1;
                Ok(())
            }
        }
    }

    fn next_revision(&self) -> i64 {
        self.next.expect("a watch begins before its first response")
    }

    /// Checks the events of one revision from one response.
    fn check_revision(
        &mut self,
        events: &[Event],
        compacted: i64,
        later: &[Step],
    ) -> Result<(), WatchViolation> {
        let (revision, next) = (events[0].change.revision, self.next_revision());
        if let Some(event) = events.iter().find(|e| !self.spec.wants(e)) {
            return broken(Guarantee::Filter, format!("not asked for: {event:?}"));
        }
        if revision < next {
            let details = format!("{revision} came at {next}: {:?}", events[0]);
            return if revision < self.from {
                broken(Guarantee::Resumable, details)
            } else if revision <= self.bookmark {
                broken(Guarantee::Bookmarkable, details)
            } else if self.witness.events_at(revision, self.spec).contains(&&events[0]) {
                broken(Guarantee::Unique, details)
            } else {
                broken(Guarantee::Reliable, details)
            };
        }
        self.check_none_missing(revision - 1, later)?;
        let expected = self.witness.events_at(revision, self.spec);
        for (n, event) in events.iter().enumerate() {
            let key = &event.change.key;
            if events[..n].iter().any(|e| e.change.key == *key) {
                return broken(Guarantee::Unique, format!("twice in one answer: {event:?}"));
            }
            let Some(witnessed) = expected.iter().find(|e| e.change.key == *key) else {
                return broken(Guarantee::Reliable, format!("not in the history: {event:?}"));
            };
            self.check_event(event, witnessed, compacted)?;
        }
        let was_received =
            |e: &&&Event| events.iter().any(|actual| actual.change.key == e.change.key);
        if let Some(event) = expected.iter().find(|e| !was_received(e)) {
            let details = format!("a part of revision {revision} came without {event:?}");
            return match arrives_later(event, later) {
                true => broken(Guarantee::Atomic, details),
                false => broken(Guarantee::Reliable, details),
            };
        }
        if events.iter().zip(&expected).any(|(a, b)| a.change.key != b.change.key) {
            return broken(Guarantee::Ordered, format!("within {revision}: {events:?}"));
        }
        self.next = Some(revision + 1);
        self.resumed = false;
        self.summary.events += events.len();
        Ok(())
    }

    /// Checks that no event up to `to` is outstanding.
    fn check_none_missing(&self, to: i64, later: &[Step]) -> Result<(), WatchViolation> {
        let next = self.next_revision();
        let Some(event) = self.witness.first_event(next, to, self.spec) else { return Ok(()) };
        let details = format!("at {next}, before {}, missing event: {event:?}", to + 1);
        if arrives_later(event, later) {
            broken(Guarantee::Ordered, details)
        } else if self.resumed {
            broken(Guarantee::Resumable, details)
        } else {
            broken(Guarantee::Reliable, details)
        }
    }

    fn check_event(
        &self,
        actual: &Event,
        witnessed: &Event,
        compacted: i64,
    ) -> Result<(), WatchViolation> {
        let details = || format!("{actual:?} should be {witnessed:?}");
        let is_create = |e: &Event| e.change.create_revision == e.change.revision;
        if is_create(actual) != is_create(witnessed) {
            return broken(Guarantee::IsCreate, details());
        }
        if actual.change != witnessed.change {
            return broken(Guarantee::Reliable, details());
        }
        // `prev_kv` is read at the preceding revision, which may be compacted.
        let prev_kv_compacted = actual.prev_kv.is_none() && actual.change.revision <= compacted;
        let is_correct = match self.spec.prev_kv {
            true => actual.prev_kv == witnessed.prev_kv || prev_kv_compacted,
            false => actual.prev_kv.is_none(),
        };
        if is_correct { Ok(()) } else { broken(Guarantee::PrevKv, details()) }
    }
}

/// Whether this event arrives later on the same stream.
fn arrives_later(event: &Event, later: &[Step]) -> bool {
    let is_same_stream = |step: &&Step| !matches!(step, Step::Began { .. });
    let same = |e: &Event| {
        (e.change.revision, &e.change.key) == (event.change.revision, &event.change.key)
    };
    later.iter().take_while(is_same_stream).any(|step| match step {
        Step::Events { events, .. } => events.iter().any(same),
        _ => false,
    })
}
