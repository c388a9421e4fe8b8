//! Reference counts for queue keys.
//!
//! Several calls may depend on one key: a client whose call was interrupted repeats it with the same lease,
//! perhaps on another member, while the first call has not yet noticed. So each call has a *claim* on the
//! key. A call that fails withdraws its claim, and the key is deleted with the last one. A call that
//! succeeded never withdraws: its claim stays until the lock is released.
//!
//! A claim may belong to a *hold*, which the client names: all claims of a hold are released together, and
//! again the key is deleted with the last claim.
//!
//! ```text
//! call 1 creates the key    (nothing is stored)
//! call 2 finds it           { creator, 2 }
//! call 1 withdraws          { 2 }                 the key stays
//! ```
//!
//! A key without a stored set has one claim, that of the call (or the transaction) which created it. So a
//! lock that only one call takes stores nothing here.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Places, Removal};
use crate::apply::Edit;
use crate::{Rejection, Release, Reply, codec, schema};
use holdfast_base::mutant;
use holdfast_mvcc::Record;
use holdfast_sled_store::FlatBatch;

/// The maximum number of claims tracked individually per key, and of holds per key. Beyond it, the claims of
/// each hold are merged into one, which lasts until the hold is released.
const MAX_CLAIMS: usize = 16;

/// The call id reserved for the call that created the key without naming a hold.
const CREATOR: u64 = 0;
/// The call id of a hold's merged claims. No call can withdraw a merged claim.
const MERGED: u64 = u64::MAX;

/// One call's reference to a queue key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// A name chosen by the client; empty if it does not count its holds.
    pub hold: String,
    pub call: u64,
}

impl Claim {
    /// The claim of one call. `random`: a number that no other call is likely to have.
    pub fn new(hold: String, random: u64) -> Claim {
        Claim { hold, call: random.clamp(CREATOR + 1, MERGED - 1) }
    }

    fn creator() -> Claim {
        Claim { hold: String::new(), call: CREATOR }
    }

    /// The claim as it is stored for the key. `created`: whether the call created the key.
    pub fn on_key(self, created: bool) -> Claim {
        if created && self.hold.is_empty() { Claim::creator() } else { self }
    }
}

/// Releases one hold of the place with this token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseHold {
    pub name: Bytes,
    pub token: i64,
    /// Not empty.
    pub hold: String,
    /// The caller's address; empty if it is unknown.
    pub client: String,
}

impl Places {
    /// The claims on an existing key.
    fn claims_on(&self, key: &[u8]) -> BTreeSet<Claim> {
        self.claims.get(key).cloned().unwrap_or_else(|| BTreeSet::from([Claim::creator()]))
    }

    fn set_claims(&mut self, key: Bytes, claims: BTreeSet<Claim>, batch: &mut FlatBatch) {
        if claims.len() == 1 && claims.contains(&Claim::creator()) {
            if self.claims.remove(&key).is_some() {
                batch.remove(schema::claims_key(&key));
            }
        } else {
            batch.put(schema::claims_key(&key), codec::encode_claims(&claims));
            self.claims.insert(key, claims);
        }
    }

    /// Rejects `claim` if it would add a named hold to a key that has the maximum number.
    pub(super) fn check_hold_limit(&self, key: &[u8], claim: &Claim) -> Result<(), Rejection> {
        if !claim.hold.is_empty()
            && let Some(claims) = self.claims.get(key)
        {
            let holds: BTreeSet<&str> = claims.iter().map(|claim| &claim.hold[..]).collect();
            if holds.len() >= MAX_CLAIMS && !holds.contains(&claim.hold[..]) {
                return Err(Rejection::TooManyHolds(MAX_CLAIMS));
            }
        }
        Ok(())
    }

    pub(super) fn add_claim(
        &mut self,
        key: &Bytes,
        created: bool,
        claim: &Claim,
        batch: &mut FlatBatch,
    ) {
        if mutant::is("claims-uncounted") {
            return;
        }
        let claim = claim.clone().on_key(created);
        if claim.call == CREATOR {
            return;
        }
        let mut claims = if created { BTreeSet::new() } else { self.claims_on(key) };
        let merged = Claim { call: MERGED, ..claim.clone() };
        if claims.contains(&merged) || !claims.insert(claim) {
            return;
        }
        if claims.len() > MAX_CLAIMS {
            claims = claims.into_iter().map(|claim| Claim { call: MERGED, ..claim }).collect();
        }
        self.set_claims(key.clone(), claims, batch);
    }
}

impl Edit<'_> {
    /// Withdraws a claim. Has no effect if it is repeated, or if the key was deleted meanwhile.
    pub fn withdraw(
        &mut self,
        key: &Bytes,
        create_revision: i64,
        claim: &Claim,
        removal: Removal<'_>,
    ) -> Reply {
        let existing = self.writer.get(key);
        let Some(record) = existing.filter(|it| it.create_revision() == create_revision) else {
            return Reply::Left(false);
        };
        match self.remove_claims(&record, |it| it == claim) {
            Some(reply) => reply,
            None => {
                self.delete_place(record, removal);
                Reply::Left(true)
            }
        }
    }

    pub fn release_hold(&mut self, release: &ReleaseHold, removal: Removal<'_>) -> Reply {
        let ReleaseHold { name, token, hold, .. } = release;
        let place = self.queues.at(name, *token);
        let record = place.and_then(|(_, key)| self.writer.get(key));
        let record = record.filter(|record| self.places.may_be_released(record));
        let Some(record) = record else { return Reply::Left(false) };
        match self.remove_claims(&record, |it| it.hold == *hold) {
            Some(reply) => reply,
            None => self.release(&Release::new(name.clone(), *token), removal),
        }
    }

    /// Removes the claims that match `should_remove`. If none would remain, changes nothing and returns
    /// `None`: the caller then deletes the key.
    fn remove_claims(
        &mut self,
        record: &Record,
        should_remove: impl Fn(&Claim) -> bool,
    ) -> Option<Reply> {
        let before = self.places.claims_on(record.key());
        let claims: BTreeSet<Claim> =
            before.iter().filter(|it| !should_remove(it)).cloned().collect();
        if claims.is_empty() {
            return None;
        }
        if claims.len() < before.len() {
            let key = Bytes::copy_from_slice(record.key());
            self.places.set_claims(key, claims, self.writer.batch());
        }
        Some(Reply::StillClaimed)
    }
}
