//! The replicated part of an artificial next release, which is used to test upgrades.
//!
//! It has an example for each kind of change that depends on the cluster version: a command ([`Mark`]), a
//! new kind of stored pairs ([`Marks`]), another form of a stored record ([`encode_member`]) and a changed
//! rule ([`granted_ttl`]). The message between members is in `node/upgrade/next_release.rs`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::state::PublishedMember;
use super::{ClusterVersion, Fault, codec, schema};
use crate::storage::{Batch, Engine};
use crate::types::MemberId;

/// The cluster version that allows these changes.
pub const SINCE: u32 = 3;

pub(super) const MARKS_PREFIX: u8 = b'n';

/// Stores the newest number of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub member: MemberId,
    pub number: u64,
}

/// The newest number of each member.
#[derive(Debug, Default)]
pub(super) struct Marks(BTreeMap<MemberId, u64>);

fn key(member: MemberId) -> Vec<u8> {
    [&[MARKS_PREFIX][..], &member.0.to_be_bytes()].concat()
}

impl Marks {
    pub fn set(&mut self, mark: &Mark, batch: &mut Batch) {
        self.0.insert(mark.member, mark.number);
        batch.put(key(mark.member), mark.number.to_be_bytes());
    }

    pub fn load(engine: &dyn Engine) -> Result<Marks, Fault> {
        let (mut marks, mut bad) = (BTreeMap::new(), None);
        engine.scan(&[MARKS_PREFIX], &mut |key, value| {
            match (key[1..].try_into(), value.try_into()) {
                (Ok(member), Ok(number)) => {
                    let member = MemberId(u64::from_be_bytes(member));
                    marks.insert(member, u64::from_be_bytes(number));
                }
                _ => bad = Some(codec::bad_key("mark", key)),
            }
            bad.is_none()
        })?;
        bad.map_or(Ok(Marks(marks)), Err)
    }

    pub fn pairs(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.0.iter().map(|(member, number)| (key(*member), number.to_be_bytes().to_vec()))
    }

    pub fn get(&self, member: MemberId) -> u64 {
        self.0.get(&member).copied().unwrap_or(0)
    }
}

/// The granted TTL for a requested TTL of `ttl_seconds`.
pub(super) fn granted_ttl(ttl_seconds: i64, version: ClusterVersion) -> i64 {
    if version.number >= SINCE { ttl_seconds + 1 } else { ttl_seconds }
}

/// The format with one more field.
const FORMAT_OF_MEMBER: u8 = 2;

pub(super) fn encode_member(member: &PublishedMember, version: ClusterVersion) -> Vec<u8> {
    if version.number < SINCE {
        return codec::encode_member(member);
    }
    codec::encode_as(FORMAT_OF_MEMBER, &(member, member.client_urls.len()), 64)
}

pub(super) fn decode_member(bytes: &[u8]) -> Result<PublishedMember, Fault> {
    if bytes.first() != Some(&FORMAT_OF_MEMBER) {
        return codec::decode_member(bytes);
    }
    match codec::decode_as::<(PublishedMember, usize)>(FORMAT_OF_MEMBER, bytes) {
        Ok((member, urls)) if member.client_urls.len() == urls => Ok(member),
        Ok(_) => Err(codec::corrupt(schema::MEMBER_PREFIX.to_string(), "another number of URLs")),
        Err(reason) => Err(codec::corrupt("published member".into(), reason)),
    }
}
