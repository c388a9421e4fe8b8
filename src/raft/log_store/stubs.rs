//! Keeps large entries out of openraft's queue for the applier.
//!
//! openraft reads a thousand entries ahead, whatever their size. A member that applies large values more slowly than it
//! receives them would run out of memory. So openraft gets a *stub* for each large entry, whose payload is empty, and the
//! applier reads the entry when its turn has come. No command is empty, so a stub cannot be applied by mistake.

use std::io;

use bytes::Bytes;
use openraft::EntryPayload;

use super::LogStore;
use crate::types::{LogEntry, Payload};

/// With this size, the entries that openraft reads ahead take 8 MiB, and so do those that are being applied.
const MAX_WHOLE_BYTES: usize = 8 << 10;

impl LogStore {
    /// The same log, whose streams of entries have stubs.
    pub fn with_stubs(self) -> LogStore {
        LogStore { streams_stubs: true, ..self }
    }

    /// The entry for which `entry` stands, which may be a stub.
    pub(crate) async fn whole(&self, entry: LogEntry) -> io::Result<LogEntry> {
        if payload_bytes(&entry) != Some(0) {
            return Ok(entry);
        }
        let index = entry.log_id.index;
        let found = self.read(index, index + 1, usize::MAX).await?.pop();
        found.filter(|it| it.log_id == entry.log_id).ok_or_else(|| {
            io::Error::other(format!(
                "entry {index} was removed from the log before it was applied"
            ))
        })
    }
}

pub(super) fn stub_if_large(entry: &mut LogEntry) {
    if payload_bytes(entry) > Some(MAX_WHOLE_BYTES) {
        entry.payload = EntryPayload::Normal(Payload(Bytes::new()));
    }
}

/// `None` for the entries that openraft makes for itself.
fn payload_bytes(entry: &LogEntry) -> Option<usize> {
    match &entry.payload {
        EntryPayload::Normal(payload) => Some(payload.0.len()),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}
