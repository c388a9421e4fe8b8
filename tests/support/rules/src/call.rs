//! The calls that clients record.
//!
//! No two calls write the same value to the same key, so the history shows which call made each change, even if
//! its response was lost.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// One call of one client.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Call {
    /// The index of the member that was called, if the client recorded it.
    pub member: Option<usize>,
    pub request: Request,
    pub response: Response,
    pub began: Duration,
    /// `Duration::MAX` if the call was still open at the end of the run.
    pub ended: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// `lease` is 0 for a key without a lease.
    Put { key: String, value: String, lease: i64 },
    /// Puts all keys and values if each key in `compares` has the given mod revision (0: is absent).
    Txn { compares: Vec<(String, i64)>, puts: Vec<(String, String)> },
    /// Reads one key.
    Get { key: String, serializable: bool },
    /// Reads all keys under a prefix.
    GetPrefix { prefix: String, serializable: bool },
    /// Compacts the history.
    Compact { revision: i64 },

    /// Requests the lock or leadership whose queue is `NAME/`.
    Acquire {
        name: String,
        /// The client's queue key; `None` if the server chooses the lease.
        key: Option<String>,
        /// A candidate's value, if it is to be checked as a write.
        value: Option<String>,
        wait: Wait,
    },
    /// Deletes a queue key by Unlock, Resign or DeleteRange.
    Release { key: String },
    /// Not an RPC: for the duration of this record, the client assumed that it held `key`.
    Work { key: String },
    /// A put that requires the queue key `holder` to have the create revision `token`.
    FencedPut { key: String, value: String, holder: String, token: i64 },
    /// Changes the leader's value.
    Proclaim { key: String, token: i64, value: String },
    /// Reads the leader.
    Leader { name: String },
    /// One message on one of an observer's streams, recorded in order. The call begins when the stream opens.
    Observe {
        name: String,
        observer: u64,
        /// Set if the observer may have resumed or been overtaken by compaction. Both resend the current leader.
        may_repeat: bool,
    },

    /// Requests one place in each of several queues, on a session with this TTL. All its keys have `value`, which no
    /// other request has. If the client has to enter it again, it gets other keys.
    Enter { wants: Vec<(String, Share)>, value: String, only_if_free: bool, ttl_seconds: i64 },
    /// Changes the share of a place. Each place is relaxed at most once.
    Relax { key: String, share: Share },
    /// Not an RPC: the program no longer wants the request with `value`, granted or not.
    Leave { value: String },
    /// Like `Leave`, in a process that may die before it has notified the cluster.
    Abandon { value: String },
    /// Not an RPC: for the duration of this record, the guard of `key` was valid, and the program used `share`.
    Valid { key: String, share: Share },
    /// A write of a present or former holder to the [`Database`](crate::Database): to the row of a slot, or to that of
    /// the whole lock. Such writes are recorded in the order of their effect.
    Store { key: String, slot: Option<u32> },

    /// Grants a lease. Leases without a recorded grant must outlast the run, unless they are revoked.
    Grant { ttl_seconds: i64 },
    /// Renews a lease once.
    KeepAlive { lease: i64 },
    /// Reads whether a lease exists.
    TimeToLive { lease: i64 },
    /// Ends a lease.
    Revoke { lease: i64 },

    /// `urls` are sorted; `taken` is set if another member has one of them.
    AddLearner { urls: Vec<String>, taken: bool },
    /// Changes a member's peer URLs.
    UpdateMember { id: u64, urls: Vec<String> },
    /// Makes a learner a voter.
    PromoteMember { id: u64 },
    /// Removes a learner or a voter.
    RemoveMember { id: u64 },
    /// Reads the membership.
    ListMembers { linearizable: bool },
    /// A serializable member list after all changes have settled.
    FinalMembers,
    /// Transfers Raft leadership.
    MoveLeader { to: u64 },
}

/// What a place takes of its lock, and how much all holders together may take while it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    pub weight: u32,
    pub limit: u32,
}

impl Share {
    pub const EXCLUSIVE: Share = Share { weight: 1, limit: 1 };
    pub const READER: Share = Share { weight: 1, limit: u32::MAX };

    /// Whether places with these shares may hold a lock together.
    pub(crate) fn fit(shares: impl IntoIterator<Item = Share>) -> bool {
        let (weight, limit) = shares.into_iter().fold((0, u32::MAX), |(weight, limit), share| {
            (weight + u64::from(share.weight), limit.min(share.limit))
        });
        weight <= u64::from(limit)
    }
}

/// One place of a granted [`Request::Enter`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub key: String,
    pub slot: u32,
    pub floor: i64,
}

/// How an [`Request::Acquire`] waits for its turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    /// In a Lock or Campaign call.
    OnServer,
    /// In a recipe that watches only the preceding key, and so does not notice the loss of its own.
    OnClient,
    /// The call only reads whether the key is first.
    Never,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The call succeeded at `revision`.
    Done { revision: i64 },
    /// The call's condition was false at `revision`.
    Refused { revision: i64 },
    /// Like `Refused`, with the pairs that the failure branch read.
    Conflict { revision: i64, pairs: Vec<Pair> },
    /// The result of a read, in key order.
    Found { revision: i64, pairs: Vec<Pair> },
    /// `token` is set if the grant carried it; `revision`, if known, is one at which the client holds the lock.
    Granted { key: String, token: Option<i64>, revision: Option<i64> },
    /// All places of a request hold at `revision`.
    Entered { token: i64, revision: i64, places: Vec<Held> },
    /// A request that was not to wait has found one of its locks taken.
    Busy,
    /// The guard became invalid while the program still wanted it, or its fenced write was refused as stale.
    Lost,
    /// Whether the database has accepted the write.
    Stored { accepted: bool },
    /// The leader's key at `revision`.
    Leader { revision: i64, key: String, create_revision: i64, mod_revision: i64, value: String },
    /// The lease exists.
    Lease { id: i64, ttl_seconds: i64 },
    /// The lease has ended or never existed.
    LeaseNotFound,
    /// The new member, and the list after the change.
    Added { id: u64, list: Vec<Member> },
    /// The requested list, or the list after the requested change.
    Members { list: Vec<Member> },
    /// The call had no effect and returned this gRPC status.
    Rejected { code: i32, text: String },
    /// The client cancelled the call or closed its connection.
    Cancelled,
    /// An error or a timeout: the call may or may not have taken effect.
    Unknown,
}

/// A key as a read returns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    pub key: String,
    pub mod_revision: i64,
    pub value: String,
}

/// An entry of a member list.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: u64,
    /// The peer URLs, sorted.
    pub urls: Vec<String>,
    pub learner: bool,
    /// Whether the member has published its name.
    pub started: bool,
}

/// The class of a [`Response`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    Done,
    Refused,
    Unknown,
}

impl Call {
    pub fn outcome(&self) -> Outcome {
        match self.response {
            Response::Unknown => Outcome::Unknown,
            Response::Refused { .. }
            | Response::Conflict { .. }
            | Response::LeaseNotFound
            | Response::Busy
            | Response::Lost
            | Response::Stored { accepted: false }
            | Response::Rejected { .. }
            | Response::Cancelled => Outcome::Refused,
            _ => Outcome::Done,
        }
    }

    /// Whether the call may return an outdated state.
    pub fn is_serializable(&self) -> bool {
        match self.request {
            Request::Get { serializable, .. } | Request::GetPrefix { serializable, .. } => {
                serializable
            }
            Request::ListMembers { linearizable } => !linearizable,
            Request::FinalMembers => true,
            _ => false,
        }
    }

    /// The member list in the response.
    pub fn list(&self) -> Option<&[Member]> {
        match &self.response {
            Response::Added { list, .. } | Response::Members { list } => Some(list),
            _ => None,
        }
    }
}

impl Request {
    /// A put that requires `key` to have `mod_revision`.
    pub fn swap(key: &str, value: &str, mod_revision: i64) -> Request {
        let puts = vec![(key.to_owned(), value.to_owned())];
        Request::Txn { compares: vec![(key.to_owned(), mod_revision)], puts }
    }

    /// Whether the request is sent to a member. The others record what a client did by itself.
    pub fn is_sent(&self) -> bool {
        !matches!(
            self,
            Request::Work { .. }
                | Request::Leave { .. }
                | Request::Abandon { .. }
                | Request::Valid { .. }
                | Request::Store { .. }
        )
    }

    /// The keys and values that the request writes if it is applied.
    pub(crate) fn puts(&self) -> Vec<(&str, &str)> {
        match self {
            Request::Put { key, value, .. }
            | Request::FencedPut { key, value, .. }
            | Request::Proclaim { key, value, .. }
            | Request::Acquire { key: Some(key), value: Some(value), .. } => vec![(key, value)],
            Request::Txn { puts, .. } => {
                puts.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl Response {
    /// The response of a transaction without reads.
    pub fn of_txn(succeeded: bool, revision: i64) -> Response {
        if succeeded { Response::Done { revision } } else { Response::Refused { revision } }
    }

    /// The revision that the response describes.
    pub fn revision(&self) -> Option<i64> {
        match self {
            Response::Done { revision }
            | Response::Refused { revision }
            | Response::Conflict { revision, .. }
            | Response::Found { revision, .. }
            | Response::Entered { revision, .. }
            | Response::Leader { revision, .. } => Some(*revision),
            Response::Granted { revision, .. } => *revision,
            _ => None,
        }
    }
}

/// How many of these calls have succeeded at a member.
pub fn acknowledged(calls: &[Call]) -> usize {
    calls.iter().filter(|call| call.request.is_sent() && call.outcome() == Outcome::Done).count()
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Member { id, urls, learner, started } = self;
        let role = if *learner { "learner" } else { "voter" };
        let started = if *started { "" } else { ", not started" };
        write!(f, "{role} {id:x} at {}{started}", urls.join(" and "))
    }
}
