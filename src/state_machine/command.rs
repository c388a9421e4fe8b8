//! Commands: what a client asks to replicate.
//!
//! A [`Command`] has passed every check that does not depend on the state, and contains everything that its
//! effect depends on: ids are chosen, and the time is in the [`CommandEntry`]. So applying it gives the same
//! answer on every member.
//!
//! There is one command for each meaning. Its forms in the log are private to `codec/stored_command.rs`. The types here
//! that derive `Serialize` are parts of those forms: append variants to them, and change nothing else.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    AlarmAction, AuthChange, Claim, ClusterVersion, GivenUpHold, Note, Principal, ReleaseHold,
    SessionCommand, WriteNumber,
};
use holdfast_base::encoding;
use holdfast_base::types::{LeaseId, MemberId, Timestamp};
use holdfast_mvcc::{DeleteRange, Put, Txn};

/// One command with its time and origin. An entry of the log holds one or several of these; its index and term are
/// passed to the machine separately.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandEntry {
    /// Cluster time, set by the leader that appended the entry. Always encoded in eight bytes, so that the
    /// leader can set it in an entry that another member has encoded.
    #[serde(with = "eight_bytes")]
    pub at: Timestamp,
    /// The call that waits for the outcome.
    pub origin: Origin,
    pub command: Command,
    /// The client that the entry is proposed for; `None` if it is not authenticated, which is allowed while
    /// authentication is off. Encoded after all other fields, and only if present.
    #[serde(skip)]
    pub principal: Option<Principal>,
}

impl CommandEntry {
    /// The authenticated user that the entry was proposed for; empty without one.
    pub fn user(&self) -> &str {
        match &self.principal {
            Some(Principal::User { name, .. }) => name,
            Some(Principal::Server) | None => "",
        }
    }

    /// A copy of an encoded entry with its time set to `at`. `None` if `encoded` is too short for an entry.
    pub fn stamp(encoded: &[u8], at: Timestamp) -> Option<Bytes> {
        // A format byte comes first.
        const AT: std::ops::Range<usize> = 1..9;
        let mut stamped = encoded.to_vec();
        stamped.get_mut(AT)?.copy_from_slice(&at.0.to_le_bytes());
        Some(stamped.into())
    }
}

mod eight_bytes {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use holdfast_base::types::Timestamp;

    pub fn serialize<S: Serializer>(at: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
        at.0.to_le_bytes().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        <[u8; 8]>::deserialize(deserializer).map(|bytes| Timestamp(u64::from_le_bytes(bytes)))
    }
}

/// The call that proposed an entry: the member that received it, and the number that this member gave it,
/// which is unique across restarts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Origin {
    pub member: MemberId,
    pub call: u64,
}

/// A field `client` is the caller's address, for the history of locks. It is empty if that is unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    // Keys.
    Write(Write),
    /// Makes the history before `revision` unreadable, and lets members remove it.
    Compact {
        revision: i64,
    },
    /// If the newest revision deleted keys and is compacted, advances to a revision without changes and compacts
    /// there. A compaction keeps the tombstones of its own revision, and a full store accepts no put that would make
    /// another one.
    DropTombstones,

    // Leases.
    LeaseGrant {
        id: LeaseId,
        /// Already raised to the minimum TTL of the cluster.
        ttl_seconds: i64,
        /// Whether it is for a lock call that passed no lease. It may then use the reserve of a full store.
        is_for_lock: bool,
    },
    LeaseRevoke {
        id: LeaseId,
        client: String,
        /// Whether the process that had the lease has provably ended. The history then records a crash.
        is_crash: bool,
    },
    /// Renews each lease for its full TTL, ignoring unknown ids.
    LeaseRenew {
        ids: Vec<LeaseId>,
    },
    /// Ends leases that have expired according to the leader of `term`.
    LeaseExpire {
        term: u64,
        leases: Vec<ExpiredLease>,
    },

    // Locks and elections.
    Join(Join),
    /// Withdraws the claim of a call on a key. The key is deleted with its last claim.
    Withdraw {
        key: Bytes,
        create_revision: i64,
        claim: Claim,
    },
    /// Deletes `key`, but only if it is a place in a queue.
    Unlock {
        key: Bytes,
        client: String,
    },
    /// Deletes `key` if its create revision is still `create_revision`.
    Leave {
        key: Bytes,
        create_revision: i64,
        client: String,
    },
    /// Releases the place with this token in the queue of a lock.
    Release(Release),
    /// Releases one named hold on a place. The key is deleted with its last claim.
    ReleaseHold(ReleaseHold),
    /// Changes the value of a key, if that is the leader of its election.
    Proclaim(Proclaim),
    /// Asks the holder of a lock to release it.
    RequestRelease(RequestRelease),
    /// The holder has received the request to release its lock.
    AckReleaseRequest {
        key: Bytes,
        create_revision: i64,
    },
    /// Records that the entry's user had lost these holds before it released them.
    ReportLosses(Vec<GivenUpHold>),
    Session(SessionCommand),
    /// Deletes the places of these requests, if [`Command::LeaseExpire`] would end their sessions. The leases stay.
    ExpireRequests(Vec<(ExpiredLease, u64)>),

    // The cluster.
    /// Changes users and roles.
    Auth(AuthChange),
    Alarm(AlarmAction),
    /// Publishes the name and client URLs of a member.
    PublishMember {
        id: MemberId,
        name: String,
        client_urls: Vec<String>,
    },
    /// Raises the cluster version. Takes effect from the next entry on.
    RaiseVersion(ClusterVersion),
    Note(Note),
    /// Has no effect but to replicate cluster time, so that a new leader continues from it.
    Tick,
}

/// Commands without fences and without a client's address.
impl Command {
    pub fn put(put: Put) -> Command {
        Command::Write(Write::new(KvWrite::Put(put)))
    }

    pub fn delete(delete: DeleteRange) -> Command {
        Command::Write(Write::new(KvWrite::DeleteRange(delete)))
    }

    pub fn txn(txn: Txn) -> Command {
        Command::Write(Write::new(KvWrite::Txn(txn)))
    }

    pub fn grant(id: LeaseId, ttl_seconds: i64) -> Command {
        Command::LeaseGrant { id, ttl_seconds, is_for_lock: false }
    }

    pub const fn revoke(id: LeaseId) -> Command {
        Command::LeaseRevoke { id, client: String::new(), is_crash: false }
    }
}

/// The cluster version of [`Command::DropTombstones`].
pub const DROP_TOMBSTONES_SINCE: u32 = 2;

/// A lease that has expired according to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiredLease {
    pub id: LeaseId,
    /// The log index of the last grant or renewal that the leader had applied. The lease does not end if it
    /// was renewed later.
    pub renewed_at_index: u64,
}

/// Joins the queue of `name` with the key `NAME/LEASE`, attached to `lease`. An existing key keeps its position.
///
/// The log has no form for a join that lacks a field which another one requires below, so encoding it panics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    pub name: Bytes,
    pub lease: LeaseId,
    pub value: Bytes,
    /// Whether an existing key gets the new value: true for campaigns, false for locks. So it is also the kind of a new key.
    pub rewrite: bool,
    /// The call's reference to the key, which it withdraws if it fails. Every call sets it. A full store refuses any
    /// join without one.
    pub claim: Option<Claim>,
    /// The caller's address. Every call sets it. `None` keeps the address of an existing key. Requires `claim` or `owner`.
    pub client: Option<String>,
    /// The name that the caller chose, which may be empty. If it is set, the join has [`super::Effect::PlaceChanged`].
    /// `None`, for etcd's callers, keeps the owner of an existing key.
    pub owner: Option<String>,
    /// Whether the server created the lease for this key. Requires `owner`.
    pub owns_lease: bool,
    /// Try-lock: returns `Busy` instead of waiting behind another key. Requires `owner`.
    pub only_if_free: bool,
    /// The label of a new key. Only from [`crate::ANNOTATIONS_SINCE`] on.
    pub label: String,
}

impl Join {
    /// A join that waits, with an empty value and no optional field.
    pub fn new(name: Bytes, lease: LeaseId) -> Join {
        Join {
            name,
            lease,
            value: Bytes::new(),
            rewrite: false,
            claim: None,
            label: String::new(),
            client: None,
            owner: None,
            owns_lease: false,
            only_if_free: false,
        }
    }

    /// The queue key, `NAME/LEASE`.
    pub fn key(&self) -> Bytes {
        super::queue_key(&self.name, self.lease)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proclaim {
    pub key: Bytes,
    pub create_revision: i64,
    pub value: Bytes,
    /// The lease of the caller's place; [`LeaseId::NONE`] if it names none.
    pub lease: LeaseId,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Release {
    pub name: Bytes,
    /// The create revision of the key.
    pub token: i64,
    /// Set if an operator or another client releases the place by force.
    pub forced: Option<Force>,
    /// The lease of the caller's place; [`LeaseId::NONE`] if it names none.
    pub lease: LeaseId,
    /// The caller's address, which may be empty. Every call sets it. With `None`, the caller counts as the place's own
    /// client, and a forced release is recorded without a [`super::Releaser`].
    pub client: Option<String>,
}

impl Release {
    /// A release by the place's own client.
    pub fn new(name: Bytes, token: i64) -> Release {
        Release { name, token, forced: None, lease: LeaseId::NONE, client: None }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Force {
    pub by: String,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRelease {
    pub name: Bytes,
    /// Zero: all current holders, whatever their tokens.
    pub token: i64,
    pub by: String,
    pub reason: String,
}

/// A put, delete or transaction. It is refused unless every fence holds. The check and the write are atomic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    pub op: KvWrite,
    /// Fences that only an exclusive holder passes.
    pub fences: Vec<Fence>,
    /// Fences that any holder passes, also a shared one.
    pub shared_fences: Vec<Fence>,
    /// The caller's address, which is stored if the write creates or ends a place in a queue. It may be empty.
    pub client: String,
    /// Set if the client may repeat the write.
    pub number: Option<WriteNumber>,
}

impl Write {
    /// A write without fences, an address or a number.
    pub fn new(op: KvWrite) -> Write {
        let (fences, shared_fences) = (Vec::new(), Vec::new());
        Write { op, fences, shared_fences, client: String::new(), number: None }
    }

    /// The fences of both kinds.
    pub fn all_fences(&self) -> impl Iterator<Item = &Fence> {
        self.shared_fences.iter().chain(&self.fences)
    }
}

/// Holds while `token` is the create revision of the key that holds lock `name`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    pub name: Bytes,
    pub token: i64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvWrite {
    Put(Put),
    DeleteRange(DeleteRange),
    Txn(Txn),
    /// A delete that is refused if its range has a place in a queue, or a record of `once`.
    DeleteData(DeleteRange),
}

impl KvWrite {
    /// The CRC-32 of its stored form, so every release computes the same.
    pub fn checksum(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        encoding::encode_in_pieces(self, |piece| hasher.update(piece));
        hasher.finalize()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_changes_the_time_of_an_encoded_entry_and_nothing_else() {
        let origin = Origin { member: MemberId(7), call: u64::MAX };
        let command = Command::Compact { revision: 300 };
        let entry = CommandEntry { at: Timestamp(0), origin, command, principal: None };
        for at in [0, 1, 251, 70_000, u64::MAX].map(Timestamp) {
            let stamped = CommandEntry::stamp(&entry.encode(), at).expect("long enough");
            let decoded = CommandEntry::decode(1, &stamped).expect("still an entry");
            assert_eq!(decoded, CommandEntry { at, ..entry.clone() });
        }
        assert_eq!(CommandEntry::stamp(&[1; 8], Timestamp(1)), None);
    }
}
