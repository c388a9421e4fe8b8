//! Keeps clusters apart that were started with the same flags.
//!
//! Founders (the initial members) that have lost their data can bootstrap a new cluster under their old ids. If
//! a founder with the old data then returns, openraft would treat the two logs as one. So each bootstrap
//! chooses a unique *incarnation*, which every peer call carries. A member with incarnation A responds as
//! follows:
//!
//! | the caller has | this member |
//! | --- | --- |
//! | A | answers |
//! | another one | refuses |
//! | none yet | refuses votes and entries, because a leader or candidate of this cluster has the entry that names A in its log; answers all other calls, because the caller may be a member that is behind |
//!
//! A member without an incarnation answers every caller, because it has no data or is behind.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::TryStreamExt;
use openraft::EntryPayload;
use openraft::storage::RaftLogReader;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

use super::log_store::LogStore;
use super::types::LogEntry;
use holdfast_base::mutant;
use holdfast_base::types::Incarnation;
use holdfast_state_machine::CommandEntry;

/// Metadata of each call between members, and of its refusal: the sender's incarnation, or zero.
pub const INCARNATION_KEY: &str = "holdfast-incarnation";

const OTHER_INCARNATION: &str =
    "this member has the data of another cluster that was bootstrapped with the same flags";

/// The incarnation of a member that refused a call with `status`, because the caller has a different one.
pub fn other_incarnation(status: &Status) -> Option<Incarnation> {
    if status.code() != Code::FailedPrecondition || status.message() != OTHER_INCARNATION {
        return None;
    }
    let sent = status.metadata().get(INCARNATION_KEY)?.to_str().ok()?;
    sent.parse().ok().map(Incarnation)
}

/// The purpose of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// To follow the caller, or to vote for it.
    Leadership,
    Other,
}

/// The cluster's incarnation, as far as this member has it. Zero: none.
#[derive(Debug, Default)]
pub struct IncarnationCheck {
    /// As of the newest entry applied here.
    applied: AtomicU64,
    /// From the last log entry that sets an incarnation, which may not be committed.
    logged: AtomicU64,
}

impl IncarnationCheck {
    pub fn new(applied: Option<Incarnation>) -> IncarnationCheck {
        let check = IncarnationCheck::default();
        check.set_applied(applied);
        check
    }

    pub fn applied(&self) -> Option<Incarnation> {
        let applied = self.applied.load(Ordering::Relaxed);
        (applied != 0).then_some(Incarnation(applied))
    }

    /// The applied incarnation, or else one that may not be committed yet.
    pub fn logged(&self) -> Option<Incarnation> {
        let logged = self.logged.load(Ordering::Relaxed);
        (logged != 0).then_some(Incarnation(logged))
    }

    /// Records the applied state's incarnation. `None` is ignored, because an unapplied entry may already set
    /// one.
    pub fn set_applied(&self, applied: Option<Incarnation>) {
        if let Some(incarnation) = applied {
            self.applied.store(incarnation.0, Ordering::Relaxed);
            self.logged.store(incarnation.0, Ordering::Relaxed);
        }
    }

    /// Records the incarnation in entries that this member is about to append.
    pub fn record_entries<'a>(&self, entries: impl IntoIterator<Item = &'a LogEntry>) {
        if self.applied().is_some() {
            return;
        }
        for entry in entries {
            if let EntryPayload::Normal(payload) = &entry.payload
                && let Some(incarnation) = CommandEntry::incarnation_in(&payload.0)
            {
                self.record_logged(incarnation);
            }
        }
    }

    /// Records that an entry that names `incarnation` is in the log, or is about to be.
    pub fn record_logged(&self, incarnation: Incarnation) {
        self.logged.store(incarnation.0, Ordering::Relaxed);
    }

    /// Records the incarnation in the entries from index `from` on, which may not be committed.
    pub async fn read_log(&self, log: &LogStore, from: u64) -> io::Result<()> {
        let mut log = log.clone();
        let mut entries = pin!(log.entries_stream(from..).await);
        while let Some(entry) = entries.try_next().await? {
            self.record_entries([&entry]);
        }
        Ok(())
    }

    /// The metadata of this member's calls.
    pub fn to_metadata(&self) -> AsciiMetadataValue {
        AsciiMetadataValue::from(self.logged.load(Ordering::Relaxed))
    }

    /// # Errors
    ///
    /// If the caller, which has sent `theirs`, belongs to another cluster.
    pub fn check(&self, theirs: u64, purpose: Purpose) -> Result<(), Status> {
        let Some(own) = self.applied() else { return Ok(()) };
        let is_behind = theirs == 0 && purpose == Purpose::Other;
        if mutant::is("incarnation-unchecked") {
            return Ok(());
        }
        if theirs == own.0 || is_behind {
            return Ok(());
        }
        let mut refusal = Status::failed_precondition(OTHER_INCARNATION);
        refusal.metadata_mut().insert(INCARNATION_KEY, AsciiMetadataValue::from(own.0));
        Err(refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_answers_its_own_cluster_and_follows_no_caller_without_an_incarnation() {
        let check = IncarnationCheck::new(Some(Incarnation(7)));
        let answers = |theirs, purpose| check.check(theirs, purpose).is_ok();
        for (theirs, leadership, other) in [(7, true, true), (8, false, false), (0, false, true)] {
            assert_eq!(answers(theirs, Purpose::Leadership), leadership, "{theirs:?}");
            assert_eq!(answers(theirs, Purpose::Other), other, "{theirs:?}");
        }
        let refusal = check.check(8, Purpose::Other).expect_err("another cluster");
        assert_eq!(other_incarnation(&refusal), Some(Incarnation(7)));

        let empty = IncarnationCheck::default();
        for theirs in [0, 8] {
            empty.check(theirs, Purpose::Leadership).expect("it has no data");
        }
    }
}
