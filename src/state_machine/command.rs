//! Commands: what a client asks to replicate.
//!
//! A [`Command`] has passed every check that does not depend on the state, and contains everything that its
//! effect depends on: ids are chosen, and the time is in the [`CommandEntry`]. So applying it gives the same
//! answer on every member.
//!
//! The order of enum variants is part of the stored format (`src/state_machine/README.md`): append variants, never
//! reorder them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    AlarmAction, AuthChange, Claim, ClusterVersion, JoinWithClaim, Principal, ReleaseHold,
    SessionCommand,
};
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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    Put(Put),
    DeleteRange(DeleteRange),
    Txn(Txn),
    /// Makes the history before `revision` unreadable, and lets members remove it.
    Compact {
        revision: i64,
    },
    /// `ttl_seconds` is already raised to the minimum TTL of the cluster.
    LeaseGrant {
        id: LeaseId,
        ttl_seconds: i64,
    },
    LeaseRevoke {
        id: LeaseId,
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
    /// Has no effect but to replicate cluster time, so that a new leader continues from it.
    Tick,
    Enqueue(Enqueue),
    /// Deletes `key` if its create revision is still `create_revision`.
    Leave {
        key: Bytes,
        create_revision: i64,
    },
    /// Deletes `key`, but only if it is a place in a queue.
    Unlock {
        key: Bytes,
    },
    /// Publishes the name and client URLs of a member.
    PublishMember {
        id: MemberId,
        name: String,
        client_urls: Vec<String>,
    },
    /// Changes the value of a key, if that is the leader of its election.
    Proclaim(Proclaim),
    /// A write that is applied only if some locks are held.
    Fenced(Fenced),
    Join(Join),
    /// Releases the place with this token in the queue of a lock.
    Release(Release),
    /// Asks the holder of a lock to release it.
    RequestRelease(RequestRelease),
    /// The holder has received the request to release its lock.
    AckReleaseRequest {
        key: Bytes,
        create_revision: i64,
    },
    Alarm(AlarmAction),
    /// Changes users and roles.
    Auth(AuthChange),
    /// Joins a queue with a claim, which the call can withdraw.
    JoinWithClaim(JoinWithClaim),
    /// Withdraws the claim of a call on a key. The key is deleted with its last claim.
    Withdraw {
        key: Bytes,
        create_revision: i64,
        claim: Claim,
    },
    /// Releases one named hold on a place. The key is deleted with its last claim.
    ReleaseHold(ReleaseHold),
    /// Raises the cluster version. Takes effect from the next entry on.
    RaiseVersion(ClusterVersion),
    /// A write that may create a place in a queue, as client-side lock recipes do, or end one.
    WriteFrom(WriteFrom),
    /// [`Release`] with the identity of the client.
    ReleaseFrom(ReleaseFrom),
    /// If the newest revision deleted keys and is compacted, advances to a revision without changes and compacts
    /// there. A compaction keeps the tombstones of its own revision, and a full store accepts no put that would make
    /// another one.
    DropTombstones,
    Session(SessionCommand),
    /// A write with fences that any holder passes, also a shared one, beside its other fences.
    FencedShared {
        shared: Vec<Fence>,
        write: WriteFrom,
    },
    /// Deletes the places of these requests, if [`Command::LeaseExpire`] would end their sessions. The leases stay.
    ExpireRequests(Vec<(ExpiredLease, u64)>),
    Note(super::Note),
    /// [`Command::LeaseGrant`] for a lock call without a lease of its own. It may use the reserve of a full store.
    LeaseGrantForLock {
        id: LeaseId,
        ttl_seconds: i64,
    },
    Ending(super::Ending),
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

/// Joins the queue of `name` with the key `NAME/LEASE`, attached to `lease`. An existing key keeps its
/// place. Calls propose it within [`JoinWithClaim`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enqueue {
    pub name: Bytes,
    pub lease: LeaseId,
    pub value: Bytes,
    /// Whether an existing key gets the new value: true for campaigns, false for locks.
    pub rewrite: bool,
}

impl Enqueue {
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

/// [`Enqueue`] with an owner, or with a lease that the server has created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    pub enqueue: Enqueue,
    pub owner: String,
    pub client: String,
    /// Whether the lease was created for this place.
    pub session: bool,
    /// Try-lock: returns `Busy` instead of waiting behind another key.
    pub only_if_free: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub name: Bytes,
    /// The create revision of the key.
    pub token: i64,
    /// Set if an operator or another client releases the place by force.
    pub forced: Option<Force>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Force {
    pub by: String,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseFrom {
    pub release: Release,
    /// The lease of the caller's place; [`LeaseId::NONE`] if it names none.
    pub lease: LeaseId,
    /// The caller's address.
    pub client: String,
}

impl ReleaseFrom {
    pub const SINCE: u32 = 1;
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRelease {
    pub name: Bytes,
    /// Zero: all current holders, whatever their tokens.
    pub token: i64,
    pub by: String,
    pub reason: String,
}

/// A write that is refused unless every fence holds. The check and the write are atomic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fenced {
    pub fences: Vec<Fence>,
    pub write: KvWrite,
}

/// A write with the address of its client, which is stored if the write creates or ends a place in a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteFrom {
    pub client: String,
    /// Its list of fences may be empty.
    pub write: Fenced,
}

impl WriteFrom {
    pub const SINCE: u32 = 1;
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
    /// The first cluster version in which it may be proposed.
    pub fn since(&self) -> u32 {
        match self {
            KvWrite::Put(_) | KvWrite::DeleteRange(_) | KvWrite::Txn(_) => 0,
            KvWrite::DeleteData(_) => 6,
        }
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
