//! Reads a file of etcd as the pairs of a state. A file that Holdfast has written in this format gives back exactly
//! the state that was saved.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use super::super::bolt::{Bolt, BoltError};
use super::super::format::{Header, split_pairs};
use super::{
    AUTH, AUTH_ENABLED, AUTH_REVISION, CONSISTENT_INDEX, FINISHED_COMPACTION, HOLDFAST,
    HOLDFAST_NEWER, HOLDFAST_PLACES, INITIAL_TRANSACTION_ID, KEYS, LEASES, META, ROLES,
    SCHEDULED_COMPACTION, StoredKeyValue, StoredLease, StoredPermission, StoredRole, StoredUser,
    TERM, USERS, parse_revision,
};
use holdfast_base::types::text::escaped;
use holdfast_base::types::{KeyRange, LeaseId, Revision, Timestamp};
use holdfast_mvcc::{NEVER_COMPACTED, Record, RecordParts};
use holdfast_state_machine::{
    ClusterVersion, Pair, PasswordHash, Permission, PermissionKind, StateMeta, StatePart,
    names_request,
};

/// The metadata field with the version of the storage, since etcd 3.6.
const STORAGE_VERSION: &[u8] = b"storageVersion";

#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    #[error(transparent)]
    Bolt(#[from] BoltError),
    #[error("damaged at revision {revision}: {what}")]
    Record { revision: i64, what: &'static str },
    #[error("damaged in bucket {bucket}: {what}")]
    Bucket { bucket: &'static str, what: &'static str },
    #[error("not an etcd database: the buckets \"key\" and \"meta\" are missing or empty")]
    NoState,
    #[error(
        "the file is intact, but Holdfast cannot name a {kind} \"{name}\": names must be UTF-8 and not empty; \
         delete that {kind} in etcd, and save a new snapshot"
    )]
    Name { kind: &'static str, name: String },
}

/// An open file. Its records, and the tables that Holdfast has written, are not kept in memory.
pub struct EtcdFile<R> {
    file: R,
    bytes: u64,
    header: Header,
    /// Whether Holdfast has written it, and etcd has not changed it since.
    is_from_holdfast: bool,
    is_member_db: bool,
    /// Empty unless etcd has written the file.
    imported: ImportedTables,
    /// The pairs of [`Layer::Newer`].
    newer: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl<R: Read + Seek> EtcdFile<R> {
    /// Opens the first `bytes` of `file`. All records of a file that etcd has written are read once.
    ///
    /// # Errors
    ///
    /// If the file has content that neither etcd nor Holdfast writes.
    pub fn open(mut file: R, bytes: u64) -> Result<EtcdFile<R>, EtcdError> {
        let mut bolt = Bolt::open(&mut file, bytes)?;
        let is_from_holdfast = is_from_holdfast(&bolt);
        let is_member_db = !is_from_holdfast && bolt.is_whole_database();
        let (mut imported, mut newer) = (ImportedTables::default(), BTreeMap::new());
        let header = match is_from_holdfast {
            true => read_holdfast_buckets(&mut bolt, |layer, key, value| {
                newer.extend((layer == Layer::Newer).then(|| (key.to_vec(), value.to_vec())));
                Ok::<(), EtcdError>(())
            })?,
            false => imported.read(&mut bolt)?,
        };
        Ok(EtcdFile { file, bytes, header, is_from_holdfast, is_member_db, imported, newer })
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn is_from_holdfast(&self) -> bool {
        self.is_from_holdfast
    }

    /// Whether it is the complete `db` of an etcd member, the only kind of file that has no hash.
    pub(crate) fn is_member_db(&self) -> bool {
        self.is_member_db
    }

    /// How many keys named a lease that does not exist.
    pub fn orphans(&self) -> usize {
        self.imported.orphans.len()
    }

    /// Calls `visit` with each pair of the state until it fails: first the tables, then the records in the order of
    /// their revisions.
    ///
    /// # Errors
    ///
    /// If `visit` fails or the file is damaged.
    pub fn read<E: From<EtcdError> + From<BoltError>>(
        &mut self,
        mut visit: impl FnMut(Pair) -> Result<(), E>,
    ) -> Result<(), E> {
        let ImportedTables { tables, leases, orphans } = &self.imported;
        tables.iter().cloned().try_for_each(&mut visit)?;
        let mut bolt = Bolt::open(&mut self.file, self.bytes)?;
        if self.is_from_holdfast {
            read_holdfast_buckets(&mut bolt, |layer, key, value| {
                let value = self.newer.get(key).map_or(value, Vec::as_slice);
                match layer {
                    Layer::Base => visit((key.to_vec(), value.to_vec())),
                    Layer::Newer => Ok(()),
                }
            })?;
        }
        read_records(&mut bolt, |_, record| {
            let Some(mut record) = record else { return Ok(()) };
            let lease = record.lease();
            if !orphans.is_empty() && !leases.contains(&lease) && orphans.contains(record.key()) {
                record = Record::new(RecordParts { lease: LeaseId::NONE, ..record.parts() });
            }
            visit(StatePart::Record(record).encode().expect("records are stored"))
        })
    }
}

/// Whether Holdfast has written the file, and etcd has not changed it since.
pub(crate) fn is_from_holdfast<R: Read + Seek>(bolt: &Bolt<R>) -> bool {
    bolt.transaction() == INITIAL_TRANSACTION_ID && bolt.has_bucket(HOLDFAST.as_bytes())
}

/// Where a pair of the tables is in a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layer {
    Base,
    /// The pair replaces an earlier one with the same key.
    Newer,
}

/// Calls `visit` with the key and value of each pair in Holdfast's own buckets, and returns their header.
pub(crate) fn read_holdfast_buckets<R: Read + Seek, E: From<EtcdError> + From<BoltError>>(
    bolt: &mut Bolt<R>,
    mut visit: impl FnMut(Layer, &[u8], &[u8]) -> Result<(), E>,
) -> Result<Header, E> {
    let damaged = |what| EtcdError::Bucket { bucket: HOLDFAST, what };
    let mut visit_entry = |layer, entry: &[u8]| {
        let pairs = split_pairs(entry).ok_or(damaged("an entry is not made of pairs"))?;
        pairs.into_iter().try_for_each(|(key, value)| visit(layer, key, value))
    };
    let mut header = None;
    bolt.read_bucket(HOLDFAST.as_bytes(), |_, value| {
        if header.is_some() {
            return visit_entry(Layer::Base, value);
        }
        let found = serde_json::from_slice(value);
        header = Some(found.map_err(|_| damaged("the header is malformed"))?);
        Ok(())
    })?;
    for bucket in HOLDFAST_NEWER {
        bolt.read_bucket(bucket.as_bytes(), |_, value| visit_entry(Layer::Newer, value))?;
    }
    Ok(header.ok_or(damaged("there is no header"))?)
}

/// Calls `visit` with each change, in order. A change without a record only raises the revision.
fn read_records<R: Read + Seek, E: From<EtcdError> + From<BoltError>>(
    bolt: &mut Bolt<R>,
    mut visit: impl FnMut(Revision, Option<Record>) -> Result<(), E>,
) -> Result<(), E> {
    read_changes(bolt, |revision, change| {
        let record = match change {
            Change::Empty => None,
            Change::Delete { key } => Some(Record::tombstone(&key, revision)),
            Change::Put { key, value, create_revision, version, lease } => {
                Some(Record::new(RecordParts {
                    key: &key,
                    value: &value,
                    create_revision,
                    mod_revision: revision,
                    version,
                    lease,
                }))
            }
        };
        visit(revision, record)
    })
}

/// A valid pair of the bucket "key". It shares the memory of its page.
pub(crate) enum Change {
    /// It only raises the revision.
    Empty,
    Delete {
        key: Bytes,
    },
    Put {
        key: Bytes,
        value: Bytes,
        create_revision: i64,
        version: i64,
        lease: LeaseId,
    },
}

/// Calls `visit` with each change, in order.
pub(crate) fn read_changes<R: Read + Seek, E: From<EtcdError> + From<BoltError>>(
    bolt: &mut Bolt<R>,
    mut visit: impl FnMut(Revision, Change) -> Result<(), E>,
) -> Result<(), E> {
    let mut last = None;
    bolt.read_bucket_shared(KEYS.as_bytes(), |key, value| {
        let what = "a malformed revision";
        let (revision, is_tombstone) =
            parse_revision(key).ok_or(EtcdError::Bucket { bucket: KEYS, what })?;
        let damaged = |what| EtcdError::Record { revision: revision.main, what };
        if last.is_some_and(|last| last >= revision) {
            return Err(damaged("revisions out of order").into());
        }
        last = Some(revision);
        if value.is_empty() {
            return visit(revision, Change::Empty);
        }
        let StoredKeyValue { key, create_revision, mod_revision, version, value, lease } =
            StoredKeyValue::decode(value).map_err(|_| damaged("not a key and a value"))?;
        if is_tombstone {
            return visit(revision, Change::Delete { key });
        }
        let is_valid = mod_revision == revision.main
            && (1..=mod_revision).contains(&create_revision)
            && version >= 1
            && !key.is_empty();
        if !is_valid {
            return Err(damaged("invalid key, revision or version").into());
        }
        visit(revision, Change::Put { key, value, create_revision, version, lease: LeaseId(lease) })
    })
}

/// The tables collected from a file that etcd wrote.
#[derive(Default)]
struct ImportedTables {
    /// All pairs except the records.
    tables: Vec<Pair>,
    leases: BTreeSet<LeaseId>,
    /// Keys that refer to a lease that does not exist. They are read as keys without a lease.
    orphans: BTreeSet<Bytes>,
}

impl ImportedTables {
    fn read<R: Read + Seek>(&mut self, bolt: &mut Bolt<R>) -> Result<Header, EtcdError> {
        let metadata = read_etcd_buckets(bolt, |part| {
            if let StatePart::Lease { id, .. } = part {
                self.leases.insert(id);
            }
            self.tables.extend(part.encode());
        })?;
        let mut newest = 0;
        // etcd keeps the bucket of a file that came from Holdfast. The keys of its sessions must still block their locks.
        let (had_sessions, mut places) =
            (bolt.has_bucket(HOLDFAST_PLACES.as_bytes()), BTreeSet::new());
        read_records(bolt, |revision, record| {
            newest = revision.main;
            let Some(record) = record else { return Ok(()) };
            if had_sessions
                && self.leases.contains(&record.lease())
                && names_request(record.key(), record.lease())
            {
                places.insert(record.key().to_vec());
            } else {
                places.remove(record.key());
            }
            if record.lease().is_none() || self.leases.contains(&record.lease()) {
                self.orphans.remove(record.key());
            } else {
                self.orphans.insert(Bytes::copy_from_slice(record.key()));
            }
            Ok::<(), EtcdError>(())
        })?;
        let (revision, compacted) = (metadata.revision(newest)?, metadata.compacted);
        self.tables.extend(places.iter().map(|key| StatePart::imported_place(key)));
        let (now, version) = (Timestamp(0), ClusterVersion::FIRST);
        self.tables
            .extend(StatePart::Meta(StateMeta { revision, compacted, now, version }).encode());
        Ok(Header { revision, ..metadata.header })
    }
}

/// The bucket "meta" of a file that etcd wrote.
pub(crate) struct Metadata {
    /// Without the revision, which follows from the changes.
    pub header: Header,
    compacted: i64,
    is_empty: bool,
}

impl Metadata {
    /// The revision of the state whose last change is at `newest`, or that has no change if that is zero.
    pub fn revision(&self, newest: i64) -> Result<i64, EtcdError> {
        if newest == 0 && self.is_empty {
            return Err(EtcdError::NoState);
        }
        // An etcd without a write is at revision 1.
        Ok(newest.max(self.compacted).max(1))
    }
}

/// Calls `visit` with the leases, users and roles of a file that etcd wrote.
pub(crate) fn read_etcd_buckets<R: Read + Seek>(
    bolt: &mut Bolt<R>,
    mut visit: impl FnMut(StatePart),
) -> Result<Metadata, EtcdError> {
    if !bolt.has_bucket(KEYS.as_bytes()) {
        return Err(EtcdError::NoState);
    }
    let metadata = read_metadata(bolt)?;
    read_leases(bolt, &mut visit)?;
    read_auth(bolt, &mut visit)?;
    Ok(metadata)
}

fn read_metadata<R: Read + Seek>(bolt: &mut Bolt<R>) -> Result<Metadata, EtcdError> {
    let mut header = Header { release: "etcd".to_owned(), ..Header::default() };
    let (mut compacted, mut fields) = (NEVER_COMPACTED, 0);
    bolt.read_bucket(META.as_bytes(), |key, value| {
        fields += 1;
        let number = || value.first_chunk().map_or(0, |number| u64::from_be_bytes(*number));
        if key == SCHEDULED_COMPACTION.as_bytes() || key == FINISHED_COMPACTION.as_bytes() {
            let what = "a malformed compacted revision";
            let (revision, _) =
                parse_revision(value).ok_or(EtcdError::Bucket { bucket: META, what })?;
            compacted = compacted.max(revision.main);
        } else if key == CONSISTENT_INDEX.as_bytes() {
            header.applied_index = number();
        } else if key == TERM.as_bytes() {
            header.term = number();
        } else if key == STORAGE_VERSION {
            header.release = format!("etcd {}", escaped(value));
        }
        Ok::<(), EtcdError>(())
    })?;
    // etcd writes zero before the first compaction.
    let compacted = if compacted == 0 { NEVER_COMPACTED } else { compacted };
    Ok(Metadata { header, compacted, is_empty: fields == 0 })
}

fn read_leases<R: Read + Seek>(
    bolt: &mut Bolt<R>,
    mut visit: impl FnMut(StatePart),
) -> Result<(), EtcdError> {
    let damaged = |what| EtcdError::Bucket { bucket: LEASES, what };
    bolt.read_bucket(LEASES.as_bytes(), |_, value| {
        let stored = StoredLease::decode(value).map_err(|_| damaged("not a lease"))?;
        let StoredLease { id, ttl_seconds, remaining_seconds } = stored;
        if id == 0 || ttl_seconds < 1 || remaining_seconds < 0 {
            return Err(damaged("a lease with an invalid id or TTL"));
        }
        let remaining = if remaining_seconds > 0 { remaining_seconds } else { ttl_seconds };
        let deadline = Timestamp(0).plus(Duration::from_secs(remaining.unsigned_abs()));
        visit(StatePart::Lease { id: LeaseId(id), ttl_seconds, deadline });
        Ok(())
    })
}

fn read_auth<R: Read + Seek>(
    bolt: &mut Bolt<R>,
    mut visit: impl FnMut(StatePart),
) -> Result<(), EtcdError> {
    let (mut enabled, mut revision) = (false, 0);
    bolt.read_bucket(AUTH.as_bytes(), |key, value| {
        if key == AUTH_ENABLED.as_bytes() {
            enabled = value == [1];
        } else if key == AUTH_REVISION.as_bytes() {
            revision = value.first_chunk().map_or(0, |number| u64::from_be_bytes(*number));
        }
        Ok::<(), EtcdError>(())
    })?;
    if enabled || revision > 0 {
        visit(StatePart::AuthMeta { enabled, revision: revision.max(1) });
    }
    bolt.read_bucket(USERS.as_bytes(), |key, value| {
        let stored = StoredUser::decode(value).ok().filter(|user| user.name == key);
        let what = "not a user";
        let StoredUser { name, password, roles, options } =
            stored.ok_or(EtcdError::Bucket { bucket: USERS, what })?;
        let name = checked_name("user", name)?;
        let roles =
            roles.into_iter().map(|role| checked_name("role", role)).collect::<Result<_, _>>()?;
        let has_password = !options.is_some_and(|options| options.no_password);
        let hash = String::from_utf8_lossy(&password).into_owned();
        let password_hash = has_password.then_some(PasswordHash(hash));
        visit(StatePart::User { name, password_hash, roles });
        Ok::<(), EtcdError>(())
    })?;
    bolt.read_bucket(ROLES.as_bytes(), |key, value| {
        let stored = StoredRole::decode(value).ok().filter(|role| role.name == key);
        let what = "not a role";
        let StoredRole { name, permissions } =
            stored.ok_or(EtcdError::Bucket { bucket: ROLES, what })?;
        let permissions = permissions.into_iter().map(permission).collect();
        visit(StatePart::Role { name: checked_name("role", name)?, permissions });
        Ok::<(), EtcdError>(())
    })
}

/// etcd does not check the encoding of names.
fn checked_name(kind: &'static str, name: Vec<u8>) -> Result<String, EtcdError> {
    let text = str::from_utf8(&name).ok().filter(|text| !text.is_empty());
    text.map(str::to_owned).ok_or_else(|| EtcdError::Name { kind, name: escaped(&name) })
}

fn permission(StoredPermission { kind, key, range_end }: StoredPermission) -> Permission {
    let kind = match kind {
        0 => PermissionKind::Read,
        1 => PermissionKind::Write,
        2 => PermissionKind::ReadWrite,
        kind => PermissionKind::Unknown(kind),
    };
    Permission { range: KeyRange::from_wire(key, range_end), kind }
}
