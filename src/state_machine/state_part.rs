//! The pairs of a stored state as typed values: for conversion from and to etcd's files, and for comparisons.

use super::auth::{StoredAuth, User, compare_ranges};
use super::lease::LeaseTerms;
use super::state::Meta;
use super::{
    ClusterVersion, Fault, Machine, Pair, PasswordHash, Permission, PlaceInfo, codec, schema,
};
use holdfast_base::encoding;
use holdfast_base::types::{LeaseId, Timestamp};
use holdfast_mvcc::{Record, stored};

/// One pair of a state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StatePart {
    Meta(StateMeta),
    Lease {
        id: LeaseId,
        ttl_seconds: i64,
        /// In cluster time.
        deadline: Timestamp,
    },
    AuthMeta {
        enabled: bool,
        revision: u64,
    },
    User {
        name: String,
        password_hash: Option<PasswordHash>,
        roles: Vec<String>,
    },
    Role {
        name: String,
        permissions: Vec<Permission>,
    },
    Record(Record),
    /// Data without a counterpart in etcd: about members, alarms, or places in queues.
    Internal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateMeta {
    pub revision: i64,
    /// [`holdfast_mvcc::NEVER_COMPACTED`] in a state with all its history.
    pub compacted: i64,
    /// Cluster time.
    pub now: Timestamp,
    pub version: ClusterVersion,
}

impl StatePart {
    /// The pair that makes `key` an exclusive place in an imported state, whatever its form.
    pub fn imported_place(key: &[u8]) -> Pair {
        (schema::place_key(key), codec::encode_place(&PlaceInfo::default()))
    }

    /// Checks a pair about a place in an image. Returns the key of the place, and its lease if the pair registers it.
    ///
    /// # Errors
    ///
    /// A pair that this release cannot read.
    pub fn decode_place((key, value): &Pair) -> Result<(&[u8], Option<LeaseId>), Fault> {
        match key.split_first() {
            Some((&schema::PLACE_PREFIX, place)) => {
                Ok((place, codec::decode_place(value)?.registration.map(|it| it.lease)))
            }
            Some((&schema::CLAIMS_PREFIX, place)) => {
                codec::decode_claims(value).map(|_| (place, None))
            }
            _ => Err(codec::bad_key("place", key)),
        }
    }

    /// # Errors
    ///
    /// A pair that this release cannot read.
    pub fn decode((key, value): &Pair) -> Result<StatePart, Fault> {
        if *key == schema::META_KEY {
            let Meta { revision, compacted, now, version, .. } = codec::decode_meta(value)?;
            return Ok(StatePart::Meta(StateMeta { revision, compacted, now, version }));
        }
        if *key == schema::AUTH_KEY {
            let StoredAuth { enabled, revision } = codec::decode_value("auth numbers", value)?;
            return Ok(StatePart::AuthMeta { enabled, revision });
        }
        let name = || schema::name(key).ok_or_else(|| codec::bad_key("name", key));
        Ok(match key.first() {
            Some(&schema::LEASE_PREFIX) => {
                let (id, lease) = codec::decode_lease(key, value)?;
                let LeaseTerms { ttl_seconds, deadline, .. } = lease;
                StatePart::Lease { id, ttl_seconds, deadline }
            }
            Some(&schema::USER_PREFIX) => {
                let User { password_hash, roles, .. } = User::decode(value)?;
                let roles = roles.into_iter().collect();
                StatePart::User { name: name()?, password_hash, roles }
            }
            Some(&schema::ROLE_PREFIX) => {
                StatePart::Role { name: name()?, permissions: codec::decode_value("role", value)? }
            }
            Some(&schema::RECORD_PREFIX) => {
                let revision = stored::record_revision(key);
                let revision = revision.ok_or_else(|| codec::bad_key("record", key))?;
                StatePart::Record(codec::decode_record(revision, value)?)
            }
            _ => StatePart::Internal,
        })
    }

    /// The pair for a state that is imported from another store; `None` for [`StatePart::Internal`].
    pub fn encode(self) -> Option<Pair> {
        Some(match self {
            StatePart::Meta(StateMeta { revision, compacted, now, version }) => {
                let meta = Meta { revision, compacted, now, version, ..Machine::new().meta() };
                (schema::META_KEY.into(), codec::encode_meta(&meta))
            }
            StatePart::Lease { id, ttl_seconds, deadline } => {
                let terms = LeaseTerms { ttl_seconds, deadline, renewed_at_index: 0, user: None };
                (schema::lease_key(id).into(), codec::encode_lease(&terms))
            }
            StatePart::AuthMeta { enabled, revision } => {
                (schema::AUTH_KEY.into(), encoding::encode(&StoredAuth { enabled, revision }, 10))
            }
            StatePart::User { name, password_hash, roles } => {
                let user = User::new(password_hash, roles.into_iter().collect());
                (schema::user_key(&name), user.encode())
            }
            StatePart::Role { name, mut permissions } => {
                permissions.sort_by(|a, b| compare_ranges(&a.range, &b.range));
                permissions.dedup_by(|a, b| a.range == b.range);
                (schema::role_key(&name), encoding::encode(&permissions, 32))
            }
            StatePart::Record(record) => {
                (stored::record_key(record.mod_revision()).into(), stored::encode_record(&record))
            }
            StatePart::Internal => return None,
        })
    }
}
