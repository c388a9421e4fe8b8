//! What the cluster remembers only for people: the time of day, its last backup, and how jobs have ended.
//!
//! Cluster time stops during an outage, so the leader notes its distance to the wall clock whenever that has changed.
//! No rule of `apply` depends on a note.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::apply::Edit;
use super::{Machine, Pair, Reply, schema};
use holdfast_base::encoding;
use holdfast_base::types::Timestamp;

/// The first cluster version with notes.
pub const NOTES_SINCE: u32 = 3;
/// The outages that are kept. Times before them have no time of day.
const MAX_OFFSETS: usize = 256;

/// The order of the variants is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// After the cluster time `since`, the Unix time is greater by `offset_ms`.
    Clock {
        since: Timestamp,
        offset_ms: i64,
    },
    Backup {
        unix_seconds: u64,
    },
    /// The job of a past holder has ended with `code`. Only the first note of that holder's user counts.
    Exit {
        name: Bytes,
        token: i64,
        code: u8,
    },
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Notes {
    /// Ascending by time.
    offsets: Vec<(Timestamp, i64)>,
    last_backup: Option<u64>,
}

impl Notes {
    /// `None` before the first note, as in earlier cluster versions.
    pub fn pair(&self) -> Option<Pair> {
        (*self != Notes::default()).then(|| (schema::NOTES_KEY.into(), encoding::encode(self, 64)))
    }
}

impl Edit<'_> {
    pub(super) fn note(&mut self, note: &Note) -> Reply {
        let Notes { offsets, last_backup } = self.notes;
        match note {
            Note::Clock { since, offset_ms } => {
                offsets.retain(|(earlier, _)| earlier < since);
                offsets.push((*since, *offset_ms));
                offsets.drain(..offsets.len().saturating_sub(MAX_OFFSETS));
            }
            Note::Backup { unix_seconds } => *last_backup = Some(*unix_seconds),
            Note::Exit { name, token, code } => {
                self.places.history.note_exit(name, *token, self.user, *code);
                return Reply::Done;
            }
        }
        let (key, value) = self.notes.pair().expect("there is a note");
        self.writer.batch().put(key, value);
        Reply::Done
    }
}

impl Machine {
    /// The milliseconds since the Unix epoch at the cluster time `at`, to about a second.
    pub fn unix_ms(&self, at: Timestamp) -> Option<i64> {
        let (_, offset_ms) = self.notes.offsets.iter().rfind(|(since, _)| *since < at)?;
        offset_ms.checked_add(at.since(Timestamp(0)).as_millis().try_into().ok()?)
    }

    /// In seconds since the Unix epoch.
    pub fn last_backup(&self) -> Option<u64> {
        self.notes.last_backup
    }
}
