//! The formats of entries and stored values. Each is named by its first byte, and [`holdfast_base::encoding`] has the rest.
//! [`stored_command`] has the forms of the command within an entry.

mod stored_command;
pub(super) mod stored_receipt;

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::lease::LeaseTerms;
use super::locks::{ForcedRelease, Login, MAX_HOLDERS, PlaceInfo, Registration, SessionRow, Share};
use super::state::{Meta, PublishedMember};
use super::version::VersionBytes;
use super::{
    Annotation, Claim, ClusterVersion, Command, CommandEntry, DIGEST_VERSION, Digest, Fault,
    OLDEST_LOGIN, Origin, Principal, schema,
};
use holdfast_base::encoding::{
    FORMAT, MAX_VALUE_BYTES, append_as, decode, decode_as, encode, encode_as, encode_exactly,
};
use holdfast_base::types::{LeaseId, Revision, Timestamp};
use holdfast_mvcc::{Record, stored};

/// An entry with a principal, which follows the command.
const FORMAT_WITH_PRINCIPAL: u8 = 2;
/// An entry with a command that cluster version 0 does not have.
const FORMAT_VERSIONED_COMMAND: u8 = 3;
/// A [`PlaceInfo`] or [`ForcedRelease`] of cluster version 1 or later: the registration or the releaser
/// follows the rest.
const FORMAT_WITH_TRAILER: u8 = 2;
/// The [`PlaceInfo`] of a session: the registration and the share follow the rest.
const FORMAT_WITH_SHARE: u8 = 3;
/// A [`PlaceInfo`] in one of the two formats above, followed by its annotation. The second is also that of such a cell.
const FORMAT_ANNOTATED: u8 = 4;
const FORMAT_ANNOTATED_SHARE: u8 = 5;
/// A [`ForcedRelease`] with a request or a label: the optional releaser, the optional request and the label follow the rest.
const FORMAT_WITH_REQUEST: u8 = 3;
/// A session, followed by the hash of its login.
const FORMAT_WITH_LOGIN: u8 = 2;
/// A session, followed by the hash and the auth revision of its login.
const FORMAT_WITH_LOGIN_AT: u8 = 3;
/// A lease, followed by its user.
const FORMAT_WITH_USER: u8 = 2;
/// The meta record with a digest.
const FORMAT_WITH_DIGEST: u8 = 2;
/// The meta record from cluster version 1 on. In this format and all later ones the version follows the
/// format byte, so that a release that cannot read the rest can name the release that can.
const FORMAT_WITH_VERSION: u8 = 3;

/// The bytes that the decoder charges against [`MAX_VALUE_BYTES`] for each integer or length, however short
/// its encoding.
const NUMBER_BYTES: usize = 8;

impl CommandEntry {
    /// The entry as it is sent and stored, in a buffer of exactly its size.
    pub fn encode(&self) -> Bytes {
        CommandEntry::encode_parts(self.at, self.origin, &self.command, self.principal.as_ref())
    }

    /// As [`CommandEntry::encode`], for a command that its caller may have to propose again.
    pub fn encode_parts(
        at: Timestamp,
        origin: Origin,
        command: &Command,
        principal: Option<&Principal>,
    ) -> Bytes {
        let entry = (at.0.to_le_bytes(), origin, command);
        match principal {
            _ if command.since() > 0 => {
                encode_exactly(FORMAT_VERSIONED_COMMAND, &(entry, principal))
            }
            None => encode_exactly(FORMAT, &entry),
            Some(principal) => encode_exactly(FORMAT_WITH_PRINCIPAL, &(entry, principal)),
        }
    }

    /// Whether members can decode `bytes`, the result of [`CommandEntry::encode`] or [`CommandEntry::series`]. An entry with
    /// very many integers can exceed the decoder's limit although its encoding is far smaller (see `NUMBER_BYTES`).
    /// Entries too small for that are accepted without decoding.
    pub fn is_decodable(bytes: &[u8]) -> bool {
        bytes.len() <= MAX_VALUE_BYTES / NUMBER_BYTES
            || CommandEntry::decode_proposal(bytes).is_ok()
    }

    /// The inverse of [`CommandEntry::encode`]. The result shares no memory with `bytes`. `index` is the log index
    /// of the entry, for the fault.
    ///
    /// # Errors
    ///
    /// [`Fault::LaterEntry`] for an entry that only a later release can have written;
    /// [`Fault::Undecodable`] for everything else that `encode` does not produce, and for transactions
    /// nested deeper than [`holdfast_mvcc::MAX_TXN_DEPTH`].
    pub fn decode(index: u64, bytes: &[u8]) -> Result<CommandEntry, Fault> {
        let is_versioned = bytes.first().is_some_and(|format| *format >= FORMAT_VERSIONED_COMMAND);
        let decoded = match bytes.first() {
            Some(&FORMAT_WITH_PRINCIPAL) => {
                let decoded = decode_as::<(CommandEntry, Principal)>(FORMAT_WITH_PRINCIPAL, bytes);
                decoded
                    .map(|(entry, principal)| CommandEntry { principal: Some(principal), ..entry })
            }
            Some(_) if is_versioned => {
                let decoded =
                    decode_as::<(CommandEntry, Option<Principal>)>(FORMAT_VERSIONED_COMMAND, bytes);
                decoded.map(|(entry, principal)| CommandEntry { principal, ..entry })
            }
            _ => decode(bytes),
        };
        decoded.map_err(|reason| match is_versioned {
            true => Fault::LaterEntry { index, reason },
            false => Fault::Undecodable { index, reason },
        })
    }
}

pub(super) fn decode_record(revision: Revision, bytes: &[u8]) -> Result<Record, Fault> {
    let decoded = stored::decode_record(revision, bytes);
    decoded.map_err(|reason| Fault::corrupt(format!("{}.{}", revision.main, revision.sub), reason))
}

pub(super) fn encode_lease(terms: &LeaseTerms) -> Vec<u8> {
    let plain = (terms.ttl_seconds, terms.deadline, terms.renewed_at_index);
    match terms.user() {
        "" => encode(&plain, 27),
        user => encode_as(FORMAT_WITH_USER, &(plain, user), 30 + user.len()),
    }
}

pub(super) fn decode_lease(key: &[u8], bytes: &[u8]) -> Result<(LeaseId, LeaseTerms), Fault> {
    let id = schema::lease_id(key).ok_or_else(|| bad_key("lease", key))?;
    let decoded = match bytes.first() {
        Some(&FORMAT_WITH_USER) => decode_as(FORMAT_WITH_USER, bytes),
        _ => decode(bytes).map(|plain| (plain, String::new())),
    };
    let ((ttl_seconds, deadline, renewed_at_index), user): (_, String) =
        decoded.map_err(|reason| Fault::corrupt(format!("lease {id}"), reason))?;
    let user = (!user.is_empty()).then(|| user.into());
    Ok((id, LeaseTerms { ttl_seconds, deadline, renewed_at_index, user }))
}

/// The meta record in format 1, of releases without a digest.
#[derive(Serialize, Deserialize)]
struct StoredMeta {
    revision: i64,
    compacted: i64,
    now: Timestamp,
}

/// The meta record in format 2.
#[derive(Serialize, Deserialize)]
struct StoredMetaAndDigest {
    meta: StoredMeta,
    digest_version: u32,
    digest: Option<Digest>,
}

impl StoredMetaAndDigest {
    /// Returns the fields, dropping a digest of a different [`DIGEST_VERSION`].
    fn into_parts(self) -> (StoredMeta, Option<Digest>) {
        let comparable = self.digest_version == DIGEST_VERSION;
        (self.meta, self.digest.filter(|_| comparable))
    }
}

pub(super) fn encode_meta(meta: &Meta) -> Vec<u8> {
    let &Meta { revision, compacted, now, digest, version } = meta;
    let meta = StoredMeta { revision, compacted, now };
    let stored = StoredMetaAndDigest { meta, digest_version: DIGEST_VERSION, digest };
    if version == ClusterVersion::FIRST {
        return encode_as(FORMAT_WITH_DIGEST, &stored, 51);
    }
    encode_as(FORMAT_WITH_VERSION, &(version.to_bytes(), stored), 61)
}

pub(super) fn decode_meta(bytes: &[u8]) -> Result<Meta, Fault> {
    let version = version_of_meta(bytes);
    version.check()?;
    let decoded = match bytes.first() {
        Some(&FORMAT) => decode::<StoredMeta>(bytes).map(|meta| (meta, None)),
        Some(&FORMAT_WITH_VERSION) => {
            let decoded =
                decode_as::<(VersionBytes, StoredMetaAndDigest)>(FORMAT_WITH_VERSION, bytes);
            decoded.map(|(_, stored)| stored.into_parts())
        }
        _ => decode_as::<StoredMetaAndDigest>(FORMAT_WITH_DIGEST, bytes)
            .map(StoredMetaAndDigest::into_parts),
    };
    let (StoredMeta { revision, compacted, now }, digest) =
        decoded.map_err(|reason| Fault::corrupt("meta", reason))?;
    Ok(Meta { revision, compacted, now, digest, version })
}

/// Reads the cluster version from a meta record, even one written by a later release.
fn version_of_meta(bytes: &[u8]) -> ClusterVersion {
    match bytes.split_first() {
        Some((&format, rest)) if format >= FORMAT_WITH_VERSION => {
            rest.first_chunk().map_or(ClusterVersion::FIRST, |it| ClusterVersion::from_bytes(*it))
        }
        _ => ClusterVersion::FIRST,
    }
}

pub(super) fn encode_member(member: &PublishedMember) -> Vec<u8> {
    encode(member, 64)
}

pub(super) fn decode_member(bytes: &[u8]) -> Result<PublishedMember, Fault> {
    decode_value("published member", bytes)
}

type SessionPlace = (PlaceInfo, Registration, Share);

pub(super) fn encode_place(info: &PlaceInfo) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(96 + info.annotation.label.len());
    append_place(info, &mut bytes);
    bytes
}

pub(super) fn append_place(info: &PlaceInfo, bytes: &mut Vec<u8>) {
    match (&info.registration, &info.share, annotation_of(info)) {
        (Some(registration), Some(share), Some(annotation)) => {
            append_as(FORMAT_ANNOTATED_SHARE, &((info, registration, share), annotation), bytes);
        }
        (Some(registration), Some(share), None) => {
            append_as(FORMAT_WITH_SHARE, &(info, registration, share), bytes);
        }
        (Some(registration), None, Some(annotation)) => {
            append_as(FORMAT_ANNOTATED, &(info, registration, annotation), bytes);
        }
        (Some(registration), None, None) => {
            append_as(FORMAT_WITH_TRAILER, &(info, registration), bytes);
        }
        (None, ..) => append_as(FORMAT, info, bytes),
    }
}

fn annotation_of(info: &PlaceInfo) -> Option<&Annotation> {
    Some(&info.annotation).filter(|it| **it != Annotation::NONE)
}

pub(super) fn has_share(place: &[u8]) -> bool {
    matches!(place.first(), Some(&(FORMAT_WITH_SHARE | FORMAT_ANNOTATED_SHARE)))
}

pub(super) fn decode_place(bytes: &[u8]) -> Result<PlaceInfo, Fault> {
    let decoded =
        match bytes.first() {
            Some(&FORMAT_WITH_TRAILER) => decode_as(FORMAT_WITH_TRAILER, bytes)
                .map(|(info, registration)| PlaceInfo { registration: Some(registration), ..info }),
            Some(&FORMAT_ANNOTATED) => {
                decode_as(FORMAT_ANNOTATED, bytes).map(|(info, registration, annotation)| {
                    PlaceInfo { registration: Some(registration), annotation, ..info }
                })
            }
            Some(&FORMAT_WITH_SHARE) => decode_as(FORMAT_WITH_SHARE, bytes).and_then(with_share),
            Some(&FORMAT_ANNOTATED_SHARE) => decode_as(FORMAT_ANNOTATED_SHARE, bytes)
                .and_then(|(place, annotation)| Ok(PlaceInfo { annotation, ..with_share(place)? })),
            _ => decode(bytes),
        };
    decoded.map_err(|reason| Fault::corrupt("place in a queue", reason))
}

fn with_share((info, registration, share): SessionPlace) -> Result<PlaceInfo, String> {
    match share.slot {
        Some(MAX_HOLDERS..) => Err("its slot is too high".to_owned()),
        _ => Ok(PlaceInfo { registration: Some(registration), share: Some(share), ..info }),
    }
}

/// The place of a session, with its key.
pub(super) fn encode_cell(key: &[u8], info: &PlaceInfo) -> Vec<u8> {
    let parts = info.registration.as_ref().zip(info.share);
    let (registration, share) = parts.expect("only the places of sessions have cells");
    let cell = (serde_bytes::Bytes::new(key), (info, registration, share));
    let capacity = key.len() + 96 + info.annotation.label.len();
    match annotation_of(info) {
        Some(annotation) => encode_as(FORMAT_ANNOTATED_SHARE, &(cell, annotation), capacity),
        None => encode(&cell, capacity),
    }
}

pub(super) fn decode_cell(bytes: &[u8]) -> Result<(&[u8], PlaceInfo), Fault> {
    let decoded: Result<((&serde_bytes::Bytes, SessionPlace), Annotation), _> = match bytes.first()
    {
        Some(&FORMAT_ANNOTATED_SHARE) => decode_as(FORMAT_ANNOTATED_SHARE, bytes),
        _ => decode(bytes).map(|cell| (cell, Annotation::NONE)),
    };
    let decoded = decoded.and_then(|((key, place), annotation)| {
        Ok((&key[..], PlaceInfo { annotation, ..with_share(place)? }))
    });
    decoded.map_err(|reason| Fault::corrupt("place in a queue", reason))
}

pub(super) fn encode_session(row: &SessionRow) -> Vec<u8> {
    match &row.login {
        Some(Login { token_sha256, auth_revision: OLDEST_LOGIN }) => {
            encode_as(FORMAT_WITH_LOGIN, &(&row.session, token_sha256), 128)
        }
        Some(login) => encode_as(FORMAT_WITH_LOGIN_AT, &(&row.session, login), 128),
        None => encode(&row.session, 96),
    }
}

pub(super) fn decode_session(bytes: &[u8]) -> Result<SessionRow, Fault> {
    let decoded = match bytes.first() {
        Some(&FORMAT_WITH_LOGIN) => {
            decode_as(FORMAT_WITH_LOGIN, bytes).map(|(session, token_sha256)| {
                let login = Some(Login { token_sha256, auth_revision: OLDEST_LOGIN });
                SessionRow { session, login }
            })
        }
        Some(&FORMAT_WITH_LOGIN_AT) => decode_as(FORMAT_WITH_LOGIN_AT, bytes)
            .map(|(session, login)| SessionRow { session, login: Some(login) }),
        _ => decode(bytes).map(|session| SessionRow { session, login: None }),
    };
    decoded.map_err(|reason| Fault::corrupt("session", reason))
}

pub(super) fn encode_claims(claims: &BTreeSet<Claim>) -> Vec<u8> {
    encode(claims, 16 * claims.len())
}

pub(super) fn decode_claims(bytes: &[u8]) -> Result<BTreeSet<Claim>, Fault> {
    decode_value("claims on a queue key", bytes)
}

pub(super) fn encode_forced(forced: &ForcedRelease) -> Vec<u8> {
    let ForcedRelease { releaser, request, label, .. } = forced;
    match releaser {
        _ if request.is_some() || !label.is_empty() => {
            encode_as(FORMAT_WITH_REQUEST, &(forced, releaser, request, label), 180)
        }
        Some(releaser) => encode_as(FORMAT_WITH_TRAILER, &(forced, releaser), 160),
        None => encode(forced, 128),
    }
}

pub(super) fn decode_forced(bytes: &[u8]) -> Result<ForcedRelease, Fault> {
    let decoded = match bytes.first() {
        Some(&FORMAT_WITH_TRAILER) => decode_as(FORMAT_WITH_TRAILER, bytes)
            .map(|(forced, releaser)| ForcedRelease { releaser: Some(releaser), ..forced }),
        Some(&FORMAT_WITH_REQUEST) => {
            decode_as(FORMAT_WITH_REQUEST, bytes).map(|(forced, releaser, request, label)| {
                ForcedRelease { releaser, request, label, ..forced }
            })
        }
        _ => decode(bytes),
    };
    decoded.map_err(|reason| Fault::corrupt("forced release", reason))
}

/// Decodes a stored value in the first format of its type. `what` names it in the fault.
pub(super) fn decode_value<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, Fault> {
    decode(bytes).map_err(|reason| Fault::corrupt(what, reason))
}

pub(super) fn bad_key(kind: &str, key: &[u8]) -> Fault {
    Fault::corrupt(format!("{kind} at {}", key.escape_ascii()), "the key has the wrong length")
}

#[cfg(test)]
mod tests;
