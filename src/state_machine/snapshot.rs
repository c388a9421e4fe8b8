//! The whole state at one revision: for members that are too far behind for the log, for backups, and for
//! the first state of a restored cluster.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use super::schema::Subject;
use super::state::Meta;
use super::tables::{CHUNK_BYTES, Pairs, Tables};
use super::{Fault, LockTtl, codec, incarnation, schema};
use holdfast_base::types::Revision;
use holdfast_mvcc::{History, HistoryPin, Record, stored};

/// Sorting this many rows of the tables takes a few milliseconds.
const MAX_SMALL_ROWS: usize = 10_000;
/// The size of a record without its key and value.
const RECORD_HEADER_BYTES: usize = 32;

/// An engine's key and value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// Yields the state in chunks of pairs. Written to an empty engine, they are a state that
/// [`super::Machine::load`] accepts and that has the same [`super::Machine::hash`].
///
/// The image is consistent while further entries are applied: it has copies of the tables, and the records up to its
/// revision never change. The tables are sorted at their first use, which may take a second. All pairs are encoded chunk by
/// chunk. A clone continues from the current position of the original.
#[derive(Clone)]
pub struct Image {
    history: Arc<History>,
    tables: Arc<Tables>,
    stored: Arc<OnceLock<Pairs>>,
    is_backup: bool,
    /// How many pairs of `tables` were yielded.
    tables_done: usize,
    next: Option<Revision>,
    last: Revision,
    has_history: bool,
    /// Prevents the removal of records that are not yielded yet.
    _pin: HistoryPin,
}

impl Image {
    pub(super) fn new(history: &Arc<History>, tables: Tables) -> Image {
        Image {
            _pin: history.pin(),
            tables: Arc::new(tables),
            stored: Arc::default(),
            is_backup: false,
            tables_done: 0,
            next: Some(Revision::default()),
            last: Revision::last_of(history.published()),
            has_history: true,
            history: history.clone(),
        }
    }

    /// Converts the image for a backup. It keeps the places of sessions, but not the sessions, the history of locks, their TTLs,
    /// the notes and the reserve. It names no version above the floor, so that the previous release restores it: the rest has no
    /// later forms. A restored cluster raises the version again.
    ///
    /// A second call changes nothing. Call it before cloning, or the tables are sorted twice.
    pub fn convert_for_backup(&mut self) {
        if !std::mem::replace(&mut self.is_backup, true) {
            self.tables = Arc::new(self.tables.for_backup());
            self.stored = Arc::default();
        }
    }

    /// Zero without any session, and so after [`Image::convert_for_backup`]. It visits all sessions.
    pub fn longest_session_ttl_seconds(&self) -> u64 {
        self.tables.longest_session_ttl_seconds().unsigned_abs()
    }

    /// See [`super::Machine::longest_recent_ttl`]. The pairs of a backup lack it, but this works after the conversion too.
    pub fn longest_recent_ttl(&self) -> Option<&LockTtl> {
        self.tables.longest_recent_ttl.as_ref()
    }

    /// The revision of the state.
    pub fn revision(&self) -> i64 {
        self.last.main
    }

    /// Whether the first use of the tables takes too long for the runtime.
    pub fn has_large_tables(&self) -> bool {
        self.tables.rows() > MAX_SMALL_ROWS
    }

    /// All pairs except the records: the meta record, then the leases, then the others.
    pub fn table_pairs(&self) -> &Pairs {
        self.stored.get_or_init(|| self.tables.stored())
    }

    /// The next records, in the order of their revisions; empty after the last. They are not yielded again.
    pub fn next_records(&mut self) -> Vec<Record> {
        self.take_records(CHUNK_BYTES)
    }

    fn take_records(&mut self, mut remaining_bytes: usize) -> Vec<Record> {
        let mut chunk = Vec::new();
        let records = self.next.take().map(|next| self.history.records(next, self.last));
        let is_kept =
            |record: &Record| self.has_history || self.history.survives(record, self.last.main);
        for record in records.into_iter().flatten().filter(is_kept) {
            if remaining_bytes == 0 {
                self.next = Some(record.mod_revision());
                break;
            }
            let bytes = record.key().len() + record.value().len() + RECORD_HEADER_BYTES;
            remaining_bytes = remaining_bytes.saturating_sub(bytes);
            chunk.push(record);
        }
        chunk
    }
}

/// The state of `image` as a compaction at its revision would leave it. The machine keeps its history.
///
/// A chunk of the result can take seconds, because it passes over all records that are left out.
///
/// # Panics
///
/// If `image` has been read or converted.
pub fn without_history(mut image: Image) -> Image {
    let is_unused = image.stored.get().is_none() && !image.is_backup;
    assert!(is_unused && image.next == Some(Revision::default()), "the image is new");
    Arc::make_mut(&mut image.tables).meta.compacted = image.last.main;
    // A clone must not fill it from the other tables.
    Image { has_history: false, stored: Arc::default(), ..image }
}

impl Iterator for Image {
    type Item = Vec<Pair>;

    fn next(&mut self) -> Option<Vec<Pair>> {
        let mut chunk = Vec::new();
        let mut remaining_bytes = CHUNK_BYTES;
        for pair in self.table_pairs().after(self.tables_done) {
            remaining_bytes = remaining_bytes.saturating_sub(size_bytes(&pair));
            chunk.push(pair);
            if remaining_bytes == 0 {
                break;
            }
        }
        self.tables_done += chunk.len();
        chunk.extend(self.take_records(remaining_bytes).iter().map(|record| {
            let key = stored::record_key(record.mod_revision()).into();
            (key, stored::encode_record(record))
        }));
        (!chunk.is_empty()).then_some(chunk)
    }
}

fn size_bytes((key, value): &Pair) -> usize {
    key.len() + value.len()
}

/// How a restore changes the revisions and leases of the saved state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoreRebase {
    /// How many revisions to skip, so that the new cluster does not repeat any that the old one used after
    /// the state was saved. Not negative.
    pub bump_revision: i64,
    /// Whether all history up to the first revision of the new cluster counts as compacted, so that watches
    /// from an earlier revision are refused.
    pub mark_compacted: bool,
    /// Whether to leave out leases and the keys attached to them, which includes locks.
    pub forget_leases: bool,
}

/// The keys of a state that are attached to a lease, collected from its records in order.
#[derive(Debug, Default)]
pub struct LeasedKeys(BTreeSet<Vec<u8>>);

impl LeasedKeys {
    /// Adds the next pair of the state.
    ///
    /// # Errors
    ///
    /// A record that cannot be read.
    pub fn add(&mut self, pair: &Pair) -> Result<(), Fault> {
        let Some(record) = decode_record_pair(pair)? else { return Ok(()) };
        if record.lease().is_none() {
            self.0.remove(record.key());
        } else {
            self.0.insert(record.key().to_vec());
        }
        Ok(())
    }

    /// The keys in their order.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(Vec::as_slice)
    }

    /// Whether a pair belongs to a lease or to one of these keys.
    ///
    /// # Errors
    ///
    /// A record that cannot be read.
    pub fn covers(&self, pair: &Pair) -> Result<bool, Fault> {
        let record = decode_record_pair(pair)?;
        Ok(matches!(schema::subject(&pair.0), Some(Subject::Leases | Subject::Place))
            || record.is_some_and(|record| self.0.contains(record.key())))
    }
}

fn decode_record_pair((key, value): &Pair) -> Result<Option<Record>, Fault> {
    let revision = stored::record_revision(key);
    revision.map(|revision| codec::decode_record(revision, value)).transpose()
}

impl RestoreRebase {
    /// Converts a pair of the saved state for the new one; `None` for pairs about members of the old
    /// cluster, which are left out. Cluster time continues, so each lease keeps its remaining time.
    ///
    /// # Errors
    ///
    /// A pair of an unknown kind, and a revision that would be too large.
    pub fn convert(&self, (key, value): Pair) -> Result<Option<Pair>, Fault> {
        match schema::subject(&key) {
            _ if key == schema::META_KEY => {
                let meta = self.rebase_meta(codec::decode_meta(&value)?)?;
                Ok(Some((key, codec::encode_meta(&meta))))
            }
            Some(Subject::Members) => Ok(incarnation::inherited_mark(&key, &value)),
            Some(Subject::Leases | Subject::Place | Subject::Auth | Subject::History) => {
                Ok(Some((key, value)))
            }
            Some(Subject::Raft) | None => {
                let what = format!("pair at {}", key.escape_ascii());
                Err(Fault::corrupt(what, "this release does not know its kind"))
            }
        }
    }

    fn rebase_meta(&self, meta: Meta) -> Result<Meta, Fault> {
        // Leave at least half of the revision range for the new cluster.
        let revision = meta.revision.checked_add(self.bump_revision);
        let revision = revision.filter(|revision| *revision <= i64::MAX / 2).ok_or_else(|| {
            let reason = format!("adding {} would exceed the maximum revision", self.bump_revision);
            Fault::corrupt(format!("revision {}", meta.revision), reason)
        })?;
        let compacted = if self.mark_compacted { revision } else { meta.compacted };
        Ok(Meta { revision, compacted, ..meta })
    }
}
