//! Shared claims: one claim on a queue key for all calls of this member.
//!
//! The state machine tracks only a few [claims](Claim) per key, but a client may have any number of calls in
//! progress with one lease. So this member's calls for the same key share a claim, and the last one to end
//! withdraws it. Two members never share a claim.
//!
//! ```text
//! call 1 joins            claim 7, used by 1 call
//! call 2 joins            claim 7, used by 2 calls
//! call 1 is cancelled     claim 7, used by 1 call     the key stays
//! call 2 is cancelled     claim 7 is withdrawn        the key is deleted; a later call gets another claim
//! ```

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_base::types::LeaseId;
use holdfast_state_machine::Claim;

/// Queue name, lease and hold name. Calls that agree on all three share a claim.
type ClaimKey = (Bytes, LeaseId, String);

/// The claims in use. Each is kept as long as a call with it is in progress.
#[derive(Debug, Default)]
pub struct SharedClaims {
    by_key: Mutex<HashMap<ClaimKey, Arc<Mutex<SharedClaim>>>>,
}

/// A claim, and the keys that its calls have joined with.
#[derive(Debug)]
struct SharedClaim {
    /// The number of the claim.
    number: u64,
    calls: usize,
    stored: Vec<StoredClaim>,
    /// The create revisions of granted keys, with the number of callers that have the grant.
    grants: BTreeMap<i64, usize>,
}

/// A claim on a key, as it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredClaim {
    pub key: Bytes,
    pub create_revision: i64,
    pub claim: Claim,
}

/// A call's reference to a shared claim. Must be returned with [`ClaimRef::end`] or [`ClaimRef::grant`].
#[derive(Debug)]
pub struct ClaimRef {
    claims: Arc<SharedClaims>,
    key: ClaimKey,
    shared: Arc<Mutex<SharedClaim>>,
}

impl SharedClaims {
    /// Returns a reference to the claim for `key`. `number` creates the number of a new claim.
    pub fn share(
        self: &Arc<SharedClaims>,
        key: ClaimKey,
        number: impl FnOnce() -> u64,
    ) -> ClaimRef {
        let mut by_key = locked(&self.by_key);
        if mutant::is("claim-for-each-call") {
            by_key.remove(&key);
        }
        let shared = by_key.get(&key).cloned().unwrap_or_else(|| {
            let (stored, grants) = Default::default();
            let shared =
                Arc::new(Mutex::new(SharedClaim { number: number(), calls: 0, stored, grants }));
            by_key.insert(key.clone(), shared.clone());
            shared
        });
        locked(&shared).calls += 1;
        ClaimRef { claims: self.clone(), key, shared }
    }
}

impl ClaimRef {
    pub fn claim(&self) -> Claim {
        Claim::new(self.key.2.clone(), locked(&self.shared).number)
    }

    /// Records that the claim is now stored on a key.
    pub fn record(&self, stored: StoredClaim) {
        let mut shared = locked(&self.shared);
        if !shared.stored.contains(&stored) {
            shared.stored.push(stored);
        }
    }

    /// Ends a call whose caller was granted the key with this create revision. Returns the claims to
    /// withdraw, as [`ClaimRef::end`] does, and the caller's claim on the key.
    pub fn grant(self, create_revision: i64) -> (Vec<StoredClaim>, GrantedClaim) {
        *locked(&self.shared).grants.entry(create_revision).or_default() += 1;
        let granted = GrantedClaim { shared: self.shared.clone(), create_revision };
        (self.end(), granted)
    }

    /// Ends a call. Returns the claims to withdraw, which no call in progress needs any more.
    pub fn end(self) -> Vec<StoredClaim> {
        let mut by_key = locked(&self.claims.by_key);
        let mut shared = locked(&self.shared);
        shared.calls -= 1;
        if shared.calls > 0 {
            return Vec::new();
        }
        // A later call must not get a claim that is about to be withdrawn.
        if by_key.get(&self.key).is_some_and(|known| Arc::ptr_eq(known, &self.shared)) {
            by_key.remove(&self.key);
        }
        shared.take_unused()
    }
}

/// The claim of a caller that was granted a key.
#[derive(Debug)]
pub struct GrantedClaim {
    shared: Arc<Mutex<SharedClaim>>,
    create_revision: i64,
}

impl GrantedClaim {
    /// To be called if the caller did not receive the grant. Returns the claims to withdraw, as
    /// [`ClaimRef::end`] does.
    pub fn end(self) -> Vec<StoredClaim> {
        let mut shared = locked(&self.shared);
        let callers = shared.grants.entry(self.create_revision).or_default();
        *callers = callers.saturating_sub(1);
        if *callers == 0 {
            shared.grants.remove(&self.create_revision);
        }
        if shared.calls > 0 { Vec::new() } else { shared.take_unused() }
    }
}

impl SharedClaim {
    /// Removes and returns the claims on keys that no caller was granted.
    fn take_unused(&mut self) -> Vec<StoredClaim> {
        let grants = &self.grants;
        self.stored.extract_if(.., |stored| !grants.contains_key(&stored.create_revision)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(claims: &Arc<SharedClaims>, number: u64) -> ClaimRef {
        claims.share(("n".into(), LeaseId(1), String::new()), || number)
    }

    fn stored(share: &ClaimRef, create_revision: i64, is_new: bool) -> StoredClaim {
        let stored =
            StoredClaim { key: "n/1".into(), create_revision, claim: share.claim().on_key(is_new) };
        share.record(stored.clone());
        stored
    }

    #[test]
    fn the_last_call_withdraws_the_claims_of_all() {
        let claims = Arc::default();
        let (first, second) = (share(&claims, 7), share(&claims, 8));
        assert_eq!(first.claim(), second.claim());
        let all = [stored(&first, 5, true), stored(&second, 5, false)];
        assert_eq!(first.end(), []);
        assert_eq!(second.end(), all);
        assert_eq!(share(&claims, 9).claim().call, 9, "a withdrawn claim is not used again");
    }

    #[test]
    fn a_granted_key_is_kept_and_a_later_one_is_not() {
        let claims = Arc::default();
        let (granted, cancelled) = (share(&claims, 7), share(&claims, 8));
        stored(&granted, 5, true);
        // The first key was unlocked meanwhile.
        let later = stored(&cancelled, 9, true);
        assert_eq!(cancelled.end(), []);
        assert_eq!(granted.grant(5).0, [later]);
        assert!(locked(&claims.by_key).is_empty());
    }

    #[test]
    fn a_key_is_withdrawn_once_no_caller_has_received_its_grant() {
        let claims = Arc::default();
        let (first, second, waits) = (share(&claims, 7), share(&claims, 8), share(&claims, 9));
        let all = [stored(&first, 5, true), stored(&second, 5, false)];
        let ((left, first), (others, second)) = (first.grant(5), second.grant(5));
        assert_eq!((left, others), (vec![], vec![]));
        assert_eq!(first.end(), [], "the second caller has the lock");
        assert_eq!(waits.end(), [], "also when the last call has ended");
        assert_eq!(second.end(), all);

        let (granted, again) = (share(&claims, 7), share(&claims, 8));
        let key = stored(&granted, 6, true);
        assert_eq!(granted.grant(6).1.end(), [], "another call asks for it");
        assert_eq!(again.end(), [key]);
    }
}
