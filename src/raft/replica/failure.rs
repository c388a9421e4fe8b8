//! Why a call to a member has no result.

use holdfast_mvcc::RevisionError;
use holdfast_state_machine::Rejection;

/// Why a call has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("no leader")]
    NoLeader,
    /// The call's timeout expired. A write may still happen.
    #[error("timed out")]
    TimedOut,
    /// No leader was confirmed in time for a linearizable read.
    #[error("read not confirmed in time")]
    ReadTimedOut,
    /// A write may or may not have happened.
    #[error("outcome unknown")]
    Unknown,
    #[error("stopping")]
    Stopping,
    #[error("too many requests")]
    TooManyRequests,
    /// The command does not fit into a log entry.
    #[error("the request is too large")]
    RequestTooLarge,
    /// The token is unknown or has expired.
    #[error("unknown token")]
    InvalidToken,
    /// Some member may run a release that does not support the command.
    #[error("not every member of the cluster runs a release that supports this")]
    NotYetSupported,
    /// The disk of the leader, or those of a majority, have no room for the command.
    #[error("the disk is nearly full")]
    DiskFull,
    /// This member would run out of memory while it applies the command.
    #[error("too little memory to delete so many keys at once")]
    DeleteTooLarge,
    /// The write may take a lock, and the cluster grants none yet after a restore.
    #[error("no lock is granted yet after a restore")]
    RestorePause,
}

impl From<RevisionError> for Failure {
    fn from(error: RevisionError) -> Failure {
        Failure::Rejected(error.into())
    }
}
