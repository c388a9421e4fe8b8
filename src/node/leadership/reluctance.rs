//! Which members would rather not lead.
//!
//! A member's *reluctance* is its election timeout, or [`AVOIDS`] with `--holdfast-avoid-leading`. It is in the metadata
//! of each answer to a ping. Members with less go first in a failover, and are preferred in a hand-over.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tonic::metadata::MetadataMap;

use super::Leadership;
use crate::Settings;
use holdfast_base::sync::locked;
use holdfast_base::types::MemberId;

const METADATA: &str = "holdfast-reluctance";
pub(super) const AVOIDS: u64 = u64::MAX;

pub struct Reluctance {
    own: u64,
    /// That of a member that has not answered yet.
    assumed: u64,
    others: Mutex<BTreeMap<MemberId, u64>>,
}

impl Reluctance {
    pub fn new(settings: &Settings) -> Reluctance {
        let assumed = settings.limits.election_timeout.as_millis() as u64;
        Reluctance {
            own: if settings.avoids_leading { AVOIDS } else { assumed },
            assumed,
            others: Mutex::default(),
        }
    }

    pub fn avoids_leading(&self) -> bool {
        self.own == AVOIDS
    }

    pub fn announce(&self, answer: &mut MetadataMap) {
        answer.insert(METADATA, self.own.into());
    }

    pub fn record(&self, member: MemberId, answer: &MetadataMap) {
        let announced = answer.get(METADATA).and_then(|it| it.to_str().ok()?.parse().ok());
        locked(&self.others).insert(member, announced.unwrap_or(self.assumed));
    }

    pub fn of(&self, member: u64) -> u64 {
        locked(&self.others).get(&MemberId(member)).copied().unwrap_or(self.assumed)
    }
}

impl Leadership {
    /// The other voters that answer, and are less reluctant than this member.
    pub(super) fn keener_voters(&self) -> Vec<u64> {
        let reluctance = &self.pinger.reluctance;
        let voters = self.replica.other_voters().into_iter().map(|(id, _)| id);
        voters
            .filter(|id| {
                reluctance.of(*id) < reluctance.own && self.contacts.since(MemberId(*id)).is_some()
            })
            .collect()
    }
}
