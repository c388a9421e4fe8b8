//! Reads and writes the schema of etcd's backend file.
//!
//! ```text
//! bucket "key"        revision -> KeyValue: one pair a change. The key is main (u64, big-endian), '_', sub (u64),
//!                     and 't' where the change was a delete
//! bucket "lease"      id (i64, big-endian) -> Lease
//! bucket "meta"       "scheduledCompactRev", "finishedCompactRev": a revision. "consistent_index", "term": u64,
//!                     big-endian. "confState": the members, in JSON
//! bucket "auth"       "authEnabled": a byte. "authRevision": u64, big-endian
//! bucket "authUsers"  name -> User
//! bucket "authRoles"  name -> Role
//! bucket "holdfast", "holdfast2", "holdfast4"  specific to Holdfast: `writer.rs`
//! ```
//!
//! Bucket and field names are those of etcd 3.4 to 3.7.

mod reader;
mod writer;

use bytes::Bytes;
use prost::Message;

pub(super) use reader::{
    Change, Layer, Metadata, is_from_holdfast, read_changes, read_etcd_buckets,
    read_holdfast_buckets,
};
pub use reader::{EtcdError, EtcdFile};
pub use writer::{Encoder, file_bytes};

use holdfast_base::types::Revision;

const REVISION_BYTES: usize = 17;
const TOMBSTONE_MARK: u8 = b't';

const KEYS: &str = "key";
const LEASES: &str = "lease";
const META: &str = "meta";
const AUTH: &str = "auth";
const USERS: &str = "authUsers";
const ROLES: &str = "authRoles";
/// Buckets that are written empty, because etcd fills them itself.
const EMPTY_BUCKETS: [&str; 4] = ["alarm", "cluster", "members", "members_removed"];

const SCHEDULED_COMPACTION: &str = "scheduledCompactRev";
const FINISHED_COMPACTION: &str = "finishedCompactRev";
const CONSISTENT_INDEX: &str = "consistent_index";
const TERM: &str = "term";
const CONF_STATE: &str = "confState";
const AUTH_ENABLED: &str = "authEnabled";
const AUTH_REVISION: &str = "authRevision";

const HOLDFAST: &str = "holdfast";
const HOLDFAST_PLACES: &str = "holdfast2";
/// In files of releases up to 0.8.0, the pairs of these buckets replace those with the same keys, in this order.
const HOLDFAST_NEWER: [&str; 2] = [HOLDFAST_PLACES, "holdfast4"];

/// The transaction id of a new bbolt file. A higher id means that etcd has written to the file, so its bucket
/// "holdfast" is stale.
const INITIAL_TRANSACTION_ID: u64 = 1;

/// etcd's `mvccpb.KeyValue`.
#[derive(Clone, PartialEq, Message)]
struct StoredKeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(int64, tag = "2")]
    create_revision: i64,
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(int64, tag = "4")]
    version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
    #[prost(int64, tag = "6")]
    lease: i64,
}

/// etcd's `leasepb.Lease`.
#[derive(Clone, PartialEq, Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl_seconds: i64,
    /// Zero means the full TTL.
    #[prost(int64, tag = "3")]
    remaining_seconds: i64,
}

/// etcd's `authpb.User`.
#[derive(Clone, PartialEq, Message)]
struct StoredUser {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    password: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "3")]
    roles: Vec<Vec<u8>>,
    #[prost(message, optional, tag = "4")]
    options: Option<StoredUserOptions>,
}

#[derive(Clone, PartialEq, Message)]
struct StoredUserOptions {
    #[prost(bool, tag = "1")]
    no_password: bool,
}

/// etcd's `authpb.Role`.
#[derive(Clone, PartialEq, Message)]
struct StoredRole {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<StoredPermission>,
}

#[derive(Clone, PartialEq, Message)]
struct StoredPermission {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    range_end: Bytes,
}

/// The key of a change in the bucket "key".
fn revision_key(revision: Revision, is_tombstone: bool) -> Vec<u8> {
    let mut key = Vec::with_capacity(REVISION_BYTES + 1);
    key.extend((revision.main as u64).to_be_bytes());
    key.push(b'_');
    key.extend(u64::from(revision.sub).to_be_bytes());
    if is_tombstone {
        key.push(TOMBSTONE_MARK);
    }
    key
}

/// The inverse of [`revision_key`].
fn parse_revision(bytes: &[u8]) -> Option<(Revision, bool)> {
    let (revision, mark) = bytes.split_at_checked(REVISION_BYTES)?;
    let is_tombstone = match mark {
        [] => false,
        [TOMBSTONE_MARK] => true,
        _ => return None,
    };
    let (main, rest) = revision.split_first_chunk::<8>()?;
    let sub = rest.strip_prefix(b"_")?;
    let main = i64::try_from(u64::from_be_bytes(*main)).ok()?;
    let sub = u32::try_from(u64::from_be_bytes(sub.try_into().ok()?)).ok()?;
    Some((Revision::new(main, sub), is_tombstone))
}
