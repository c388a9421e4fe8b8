//! Reads the history for a watcher that is behind, one chunk at a time.

use super::watcher::{Watcher, event_bytes};
use holdfast_base::mutant;
use holdfast_base::types::Revision;
use holdfast_mvcc::{Event, RevisionError, Store};

/// The maximum number of records that one chunk scans. More would block the other tasks of the runtime for
/// too long.
const MAX_RECORDS: usize = 1024;
const MIN_RECORDS: usize = 16;

/// The target size of a chunk. A stream keeps at most one chunk in memory, however slow its client is.
const CHUNK_BYTES: usize = 512 << 10;

/// How many records the next chunk of a stream scans. Adapts to the size of the values.
pub struct ChunkSize(usize);

impl Default for ChunkSize {
    fn default() -> ChunkSize {
        ChunkSize(256)
    }
}

impl ChunkSize {
    fn adapt(&mut self, chunk_bytes: usize) {
        if chunk_bytes > CHUNK_BYTES {
            self.0 = (self.0 / 2).max(MIN_RECORDS);
        } else if chunk_bytes < CHUNK_BYTES / 2 {
            self.0 = (self.0 * 2).min(MAX_RECORDS);
        }
    }
}

/// The next revision that the watcher needs was compacted.
#[derive(Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The oldest revision at which a watch can start.
    pub revision: i64,
}

/// A revision that was read partially. Its events must reach the watcher together.
pub struct PartialRevision {
    /// The serial number of the watcher.
    watcher: u64,
    next: Revision,
    events: Vec<Event>,
}

impl PartialRevision {
    /// The memory of its list of events. The records belong to the store.
    pub fn list_bytes(&self) -> usize {
        self.events.capacity() * size_of::<Event>()
    }

    pub fn is_for(&self, watcher: &Watcher) -> bool {
        self.watcher == watcher.serial()
    }
}

/// The result of reading the history for a watcher.
pub enum Chunk {
    /// Events of complete revisions. Possibly empty if the watcher wants none of them.
    Complete(Vec<Event>),
    /// The first part of a revision that is too large for one chunk.
    Partial(PartialRevision),
}

/// Reads the next events for a watcher that is behind and has no queued events. `partial` is the partial revision
/// that the previous call for this watcher returned, if any.
pub fn read_chunk(
    store: &Store,
    watcher: &Watcher,
    partial: Option<PartialRevision>,
    size: &mut ChunkSize,
) -> Result<Chunk, Compacted> {
    let (next, mut events) = match partial {
        Some(partial) => (partial.next, partial.events),
        None => (Revision::first_of(watcher.state().next), Vec::new()),
    };
    let view = store.view();
    if next.main > view.revision() {
        return Ok(Chunk::Complete(events));
    }
    let changes = match view.changes(next, watcher.range(), size.0) {
        Ok(changes) => changes,
        Err(RevisionError::Compacted { oldest, .. }) => return Err(Compacted { revision: oldest }),
        Err(other) => unreachable!("revision {} is not in the future, yet: {other}", next.main),
    };
    assert!(changes.next > next, "a chunk from {next:?} ends at {:?}", changes.next);
    let (filter, previous_len) = (&watcher.filter, events.len());
    events.extend(changes.events.iter().filter_map(|event| filter.apply(event)));
    size.adapt(events[previous_len..].iter().map(event_bytes).sum());
    let next = cut(&mut events, previous_len).unwrap_or(changes.next);
    if next.sub > 0 {
        return Ok(Chunk::Partial(PartialRevision { watcher: watcher.serial(), next, events }));
    }
    let mut state = watcher.state();
    state.next = next.main;
    if mutant::is("watch-joins-late") {
        state.next += 1;
    }
    if !events.is_empty() {
        state.quiet = false;
    }
    Ok(Chunk::Complete(events))
}

/// Removes the revisions that begin after [`CHUNK_BYTES`] of `events[from..]`. Returns the first of them.
fn cut(events: &mut Vec<Event>, from: usize) -> Option<Revision> {
    let main = |event: &Event| event.record.mod_revision().main;
    let mut bytes = 0;
    let last = events[from..].windows(2).position(|pair| {
        bytes += event_bytes(&pair[0]);
        bytes > CHUNK_BYTES && main(&pair[0]) != main(&pair[1])
    })?;
    let next = Revision::first_of(main(&events[from + last + 1]));
    events.truncate(from + last + 1);
    Some(next)
}
