//! Makes a newly opened log consistent with the stored state.
//!
//! An entry is applied once a majority has it, and this member's own disk need not be part of that majority.
//! So the state can become durable before the log. A power cut can then leave a log that ends before the
//! applied entries, or that has entries of an old leader in their place. Applied entries are committed, so
//! anything that contradicts them is invalid, and the log starts after them.
//!
//! Nothing else needs repair. All entries and votes that this member acknowledged were synced first, in log
//! order. The committed index is only written after the entries that it covers.

use std::io;

use super::{LogStore, Operation};
use crate::types::LogId;
use holdfast_base::mutant;
use holdfast_base::vfs::REPLACE_MEMBER;

impl LogStore {
    /// Whether the log contains anything: a vote, an entry, or a starting point.
    pub fn has_raft_state(&self) -> io::Result<bool> {
        self.inner.shared.read(|state| {
            let meta = state.contents.meta();
            Ok(meta.vote.is_some() || meta.last.is_some())
        })
    }

    /// Removes everything that contradicts a state which is durable up to `applied`. Call this before
    /// openraft reads the log. After a crash, the next start repeats it.
    ///
    /// # Errors
    ///
    /// `InvalidData` if entries after `applied` have been purged, which means that the state is an outdated
    /// copy.
    pub async fn reconcile(&self, applied: Option<LogId>) -> io::Result<()> {
        let meta = self.inner.shared.read(|state| Ok(state.contents.meta().clone()))?;
        let purged = meta.purged.map(|purged| purged.index);
        if purged > applied.map(|applied| applied.index) {
            let applied = applied
                .map_or("the start of the log".to_owned(), |id| format!("entry {}", id.index));
            let text = format!(
                "it begins after entry {}, but the stored state is at {applied}, so the state is an \
                 outdated copy; {REPLACE_MEMBER}",
                purged.unwrap_or(0)
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let Some(applied) = applied.filter(|applied| purged < Some(applied.index)) else {
            return Ok(());
        };
        let found = self.read(applied.index, applied.index + 1, 1).await?;
        let agrees = found.first().is_some_and(|entry| entry.log_id == applied);
        if mutant::is("log-unreconciled") {
            return Ok(());
        }
        if agrees {
            return Ok(());
        }
        if let Some(last) = meta.last {
            tracing::warn!(
                applied = applied.index,
                last = last.index,
                "the log was behind the stored state; it restarts after the state"
            );
        }
        self.submit(|contents| {
            Ok(contents.truncate_after(None).then_some(Operation::Truncate(None)))
        })?;
        self.remove_up_to(applied)
    }
}
