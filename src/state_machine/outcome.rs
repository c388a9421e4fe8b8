//! The outcome of applying an entry.

use bytes::Bytes;

use super::{Alarm, AuthRejection, ClusterVersion, NumberRejection, Receipt, SessionRejection};
use holdfast_base::types::{LeaseId, Release, Timestamp};
use holdfast_mvcc::{DeleteReply, Event, PutReply, RevisionError, TxnReply};

/// The result of one entry, equal on all members.
#[derive(Debug)]
pub struct Outcome {
    /// The store's revision after the entry.
    pub revision: i64,
    pub reply: Result<Reply, Rejection>,
    /// In the order of the changes; all of one main revision.
    pub events: Vec<Event>,
    pub effects: Vec<Effect>,
}

/// The result of a successful command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Put(PutReply),
    DeleteRange(DeleteReply),
    Txn(TxnReply),
    Compacted,
    LeaseGranted {
        id: LeaseId,
        ttl_seconds: i64,
    },
    LeaseRevoked,
    /// For each lease of the command, in order: its granted TTL, or `None` if it does not exist.
    LeaseRenewed(Vec<Option<i64>>),
    /// How many leases of the command ended. The others were renewed or had ended before.
    LeaseExpired(usize),
    Enqueued(Enqueued),
    /// Whether the place existed. Its key is deleted.
    Left(bool),
    /// Whether the key leads and has the new value.
    Proclaimed(bool),
    /// The lock is not free, and the call does not want to wait. Or a transaction had no effect, because the writes
    /// before it have made it too large (`txn_limit.rs`).
    Busy,
    /// The key and create revision of the holder that was asked to release; `None` if no place with the
    /// token holds the lock.
    ReleaseRequested(Option<(Bytes, i64)>),
    /// The alarm that was raised or cleared; `None` if there was none to clear.
    Alarm(Option<Alarm>),
    /// The revision of users and roles after the entry.
    AuthChanged {
        auth_revision: u64,
    },
    /// For commands that return no data.
    Done,
    /// A claim or hold was ended, and the key stays because it has others.
    StillClaimed,
    /// The place was released by a client that does not own it. The release was recorded.
    ReleasedByOther,
    /// The numbered write was applied before.
    Repeated(Receipt),
}

impl Reply {
    /// False if a transaction has not taken its first branch, or a try has not got its lock.
    pub fn is_success(&self) -> bool {
        !matches!(self, Reply::Busy | Reply::Txn(TxnReply { succeeded: false, .. }))
    }
}

/// A place in the queue of a lock or an election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enqueued {
    pub key: Bytes,
    /// The create revision of the key. It determines the position in the queue and is the fencing token.
    pub create_revision: i64,
    /// Whether this entry created the key.
    pub created: bool,
    /// Whether the key is first in its queue.
    pub first: bool,
    /// The granted TTL.
    pub lease_ttl_seconds: i64,
}

/// Changes that concern the member's own services, in addition to the events for watchers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// The lease was granted or renewed. It may end at `deadline` unless it is renewed again.
    LeaseHeld {
        id: LeaseId,
        deadline: Timestamp,
        renewed_at_index: u64,
    },
    LeaseEnded {
        id: LeaseId,
    },
    /// `key` has got its turn: because an earlier place left, or as a new place of a session. `lease_alive`: whether
    /// the key is attached to the lease that it names.
    QueueHead {
        key: Bytes,
        create_revision: i64,
        lease_alive: bool,
    },
    /// The data of the place `key` or its lease attachment have changed.
    PlaceChanged {
        key: Bytes,
    },
    /// The place of `key` was released by a call, not by the end of its lease.
    Released {
        key: Bytes,
        create_revision: i64,
    },
    /// `key` has left its queue.
    QueueLeft {
        key: Bytes,
        create_revision: i64,
    },
    /// A place of request `id` of a session has changed. With id zero, the session was attached or has ended.
    RequestChanged {
        lease: LeaseId,
        id: u64,
    },
}

/// Why the state machine refused a command. All members refuse it for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("revision {requested} is compacted, the oldest readable is {oldest}")]
    Compacted { requested: i64, oldest: i64 },
    #[error("revision {requested} is in the future, the current one is {current}")]
    FutureRevision { requested: i64, current: i64 },
    /// `ignore_value` or `ignore_lease` for a key that does not exist.
    #[error("the key does not exist")]
    KeyNotFound,
    #[error("lease {0} does not exist")]
    LeaseNotFound(LeaseId),
    #[error("lease {0} already exists")]
    LeaseExists(LeaseId),
    /// The queue key exists, but is not attached to the lease that it names.
    #[error("the queue key of lease {0} is not attached to it")]
    Detached(LeaseId),
    /// The place already has the maximum number of holds.
    #[error("the lock has {0} holds")]
    TooManyHolds(usize),
    /// A fenced write with a token that does not hold the lock, or no longer.
    #[error("token {token} does not hold the lock")]
    StaleFence { token: i64 },
    /// [`KvWrite::DeleteData`](super::KvWrite) would free a lock, or let a finished job run again.
    #[error("the range has queue entries or job records")]
    NotOnlyData,
    /// The alarm NOSPACE is raised, and the command would make the store larger.
    #[error("the store is full: it has reached its quota, or the memory of a member")]
    NoSpace,
    #[error("there are {0} alarms")]
    TooManyAlarms(usize),
    /// The alarm CORRUPT is raised.
    #[error("the members' states differ")]
    Corrupt,
    #[error(transparent)]
    Auth(#[from] AuthRejection),
    #[error(transparent)]
    Session(#[from] SessionRejection),
    #[error(transparent)]
    Number(#[from] NumberRejection),
}

impl From<RevisionError> for Rejection {
    fn from(error: RevisionError) -> Rejection {
        match error {
            RevisionError::Compacted { requested, oldest } => {
                Rejection::Compacted { requested, oldest }
            }
            RevisionError::Future { requested, current } => {
                Rejection::FutureRevision { requested, current }
            }
        }
    }
}

/// Why this member must stop: it cannot compute the same state as the others.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    #[error("stored record {what} cannot be read: {reason}")]
    Corrupt { what: String, reason: String },
    #[error("entry {index} cannot be decoded: {reason}")]
    Undecodable { index: u64, reason: String },
    #[error("entry {index} was written by a later release of Holdfast: start that one ({reason})")]
    LaterEntry { index: u64, reason: String },
    #[error(
        "the cluster is at version {}, and this release, {}, supports up to {}: start release {} or later",
        .0, Release::CURRENT, ClusterVersion::SUPPORTED, .0.release
    )]
    LaterVersion(ClusterVersion),
    #[error("storage: {0}")]
    Storage(#[from] std::io::Error),
}

impl Fault {
    pub fn corrupt(what: impl ToString, reason: impl ToString) -> Fault {
        Fault::Corrupt { what: what.to_string(), reason: reason.to_string() }
    }
}
