//! Leases: their deadlines, their users, and the keys attached to them.
//!
//! Deadlines are in cluster time, which entries carry, so they are equal on all members. This module does
//! not end a lease when its deadline passes: the leader proposes that, and [`LeaseTable::is_expired`] checks
//! when the proposal is applied whether the lease was renewed in the meantime.
//!
//! Attachments follow from the records, because the current record of a key names its lease. So only the
//! leases themselves are stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::ExpiredLease;
use super::alarm::ROW_BYTES;
use super::table::Table;
use holdfast_base::mutant;
use holdfast_base::types::{LeaseId, Timestamp};

/// The first cluster version in which a lease has a user. `version.rs` lists the rules that keep users apart from then on.
pub const OWNERS_SINCE: u32 = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    pub ttl_seconds: i64,
    /// When the lease may be ended, unless it is renewed before.
    pub deadline: Timestamp,
    /// The log index of the grant or of the latest renewal.
    pub renewed_at_index: u64,
    /// The keys attached to it.
    pub keys: BTreeSet<Bytes>,
}

/// A lease without its keys, as it is stored.
#[derive(Debug, Clone)]
pub(super) struct LeaseTerms {
    pub ttl_seconds: i64,
    pub deadline: Timestamp,
    pub renewed_at_index: u64,
    /// The user that was granted it. This takes one word, and the leases of a table share each name.
    pub user: Option<Arc<String>>,
}

impl LeaseTerms {
    /// Empty if it was granted without a login, or before [`OWNERS_SINCE`].
    pub fn user(&self) -> &str {
        self.user.as_deref().map_or("", String::as_str)
    }
}

#[derive(Debug, Default)]
pub struct LeaseTable {
    /// The same leases, for readers that need all of them.
    terms: Table<LeaseId, LeaseTerms>,
    leases: BTreeMap<LeaseId, Lease>,
    by_deadline: BTreeSet<(Timestamp, LeaseId)>,
    /// The users in `terms`, with the number of their leases.
    users: BTreeMap<Arc<String>, usize>,
}

impl LeaseTable {
    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }

    pub fn contains(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// Whether the lease exists and was granted to `user`. With `None`, any user will do.
    pub(super) fn is_usable_by(&self, id: LeaseId, user: Option<&str>) -> bool {
        self.terms.get(&id).is_some_and(|terms| user.is_none_or(|user| terms.user() == user))
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// The user with the most leases, and what those count against the quota.
    pub fn largest_user(&self) -> Option<(&str, u64)> {
        let (user, count) = self.users.iter().max_by_key(|(_, count)| **count)?;
        Some((user.as_str(), *count as u64 * ROW_BYTES))
    }

    /// All leases in order of id.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// All leases by deadline, then by id.
    pub fn iter_by_deadline(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.ids_by_deadline().map(|id| (id, &self.leases[&id]))
    }

    /// The ids in the same order, without a lookup of each lease.
    pub fn ids_by_deadline(&self) -> impl Iterator<Item = LeaseId> {
        self.by_deadline.iter().map(|(_, id)| *id)
    }

    /// [`LeaseTable::ids_by_deadline`] as of now. The work is done when the result is called, on any thread.
    pub fn list_later(&self) -> impl FnOnce() -> Vec<LeaseId> + Send + use<> {
        let terms = self.terms.clone();
        move || {
            let mut leases = terms.sorted();
            leases.sort_by_key(|(_, terms)| terms.deadline);
            leases.into_iter().map(|(id, _)| *id).collect()
        }
    }

    pub(super) fn terms(&self) -> &Table<LeaseId, LeaseTerms> {
        &self.terms
    }

    /// The keys attached to `id`, in key order; none if the lease does not exist.
    pub fn keys(&self, id: LeaseId) -> impl Iterator<Item = &Bytes> {
        self.leases.get(&id).into_iter().flat_map(|lease| &lease.keys)
    }

    /// Whether a lease that the leader has found expired may be ended at `now`: it exists, was not renewed
    /// since, and its deadline has passed.
    pub(super) fn is_expired(&self, expired: &ExpiredLease, now: Timestamp) -> bool {
        if mutant::is("expire-unchecked") {
            return self.get(expired.id).is_some();
        }
        self.get(expired.id).is_some_and(|lease| {
            lease.renewed_at_index == expired.renewed_at_index && lease.deadline <= now
        })
    }

    /// Adds a lease. Its id must be unused: check [`LeaseTable::contains`] first.
    pub(super) fn insert(&mut self, id: LeaseId, mut terms: LeaseTerms) {
        if let Some(user) = terms.user.take() {
            let entry = self.users.entry(user);
            terms.user = Some(entry.key().clone());
            *entry.or_default() += 1;
        }
        let LeaseTerms { ttl_seconds, deadline, renewed_at_index, .. } = terms;
        let lease = Lease { ttl_seconds, deadline, renewed_at_index, keys: BTreeSet::new() };
        self.by_deadline.insert((deadline, id));
        self.terms.insert(id, terms);
        let earlier = self.leases.insert(id, lease);
        assert!(earlier.is_none(), "lease {id} is granted twice");
    }

    /// Renews the lease for its full TTL from `now`. `None` if it does not exist.
    pub(super) fn renew(&mut self, id: LeaseId, now: Timestamp, index: u64) -> Option<&LeaseTerms> {
        let lease = self.leases.get_mut(&id)?;
        self.by_deadline.remove(&(lease.deadline, id));
        lease.deadline = deadline(now, lease.ttl_seconds);
        lease.renewed_at_index = index;
        self.by_deadline.insert((lease.deadline, id));
        let terms = self.terms.get_mut(&id).expect("each lease has terms");
        terms.deadline = lease.deadline;
        terms.renewed_at_index = index;
        Some(terms)
    }

    /// Removes a lease and returns it, with its attached keys.
    pub(super) fn remove(&mut self, id: LeaseId) -> Option<Lease> {
        let lease = self.leases.remove(&id)?;
        self.by_deadline.remove(&(lease.deadline, id));
        let row = self.terms.remove(&id).expect("each lease has terms");
        if let Some(user) = &row.1.user {
            let count = self.users.get_mut(user).expect("its leases are counted");
            *count -= 1;
            if *count == 0 {
                self.users.remove(user);
            }
        }
        Some(lease)
    }

    /// Attaches `key`. Returns false if the lease does not exist.
    pub(super) fn attach(&mut self, id: LeaseId, key: Bytes) -> bool {
        self.leases.get_mut(&id).map(|lease| lease.keys.insert(key)).is_some()
    }

    /// Detaches `key`. Does nothing if the lease does not exist.
    pub(super) fn detach(&mut self, id: LeaseId, key: &[u8]) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.keys.remove(key);
        }
    }
}

/// The deadline of a lease with this TTL that is granted or renewed at `now`.
pub(super) fn deadline(now: Timestamp, ttl_seconds: i64) -> Timestamp {
    now.plus(Duration::from_secs(u64::try_from(ttl_seconds).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(ttl_seconds: i64, index: u64) -> LeaseTerms {
        LeaseTerms {
            ttl_seconds,
            deadline: deadline(Timestamp(0), ttl_seconds),
            renewed_at_index: index,
            user: Some(Arc::new("u".to_owned())),
        }
    }

    fn order(table: &LeaseTable) -> Vec<i64> {
        assert!(table.ids_by_deadline().eq(table.list_later()()));
        table.iter_by_deadline().map(|(id, _)| id.0).collect()
    }

    #[test]
    fn leases_are_ordered_by_deadline() {
        let mut table = LeaseTable::default();
        table.insert(LeaseId(1), lease(30, 1));
        table.insert(LeaseId(2), lease(10, 2));
        table.insert(LeaseId(3), lease(20, 3));
        assert_eq!(order(&table), [2, 3, 1]);
        table.renew(LeaseId(2), Timestamp(15_000), 4).unwrap();
        assert_eq!(order(&table), [3, 2, 1]);
        table.remove(LeaseId(3)).unwrap();
        assert_eq!(order(&table), [2, 1]);
        assert!(table.renew(LeaseId(3), Timestamp(0), 5).is_none());
    }

    #[test]
    fn a_lease_is_over_only_at_its_deadline_and_without_a_later_renewal() {
        let mut table = LeaseTable::default();
        table.insert(LeaseId(1), lease(10, 7));
        let seen = ExpiredLease { id: LeaseId(1), renewed_at_index: 7 };
        assert!(!table.is_expired(&seen, Timestamp(9_999)));
        assert!(table.is_expired(&seen, Timestamp(10_000)));
        table.renew(LeaseId(1), Timestamp(0), 8).unwrap();
        assert!(!table.is_expired(&seen, Timestamp(99_000)));
        assert!(!table.is_expired(&ExpiredLease { id: LeaseId(2), ..seen }, Timestamp(99_000)));
    }

    #[test]
    fn leases_share_the_name_of_their_user_until_the_last_one_ends() {
        let mut table = LeaseTable::default();
        let [first, second] = [1, 2].map(LeaseId).map(|id| {
            table.insert(id, lease(10, 1));
            Arc::downgrade(table.terms.get(&id).unwrap().user.as_ref().unwrap())
        });
        assert!(first.ptr_eq(&second));
        table.remove(LeaseId(1)).unwrap();
        table.remove(LeaseId(2)).unwrap();
        assert_eq!(first.upgrade(), None);
    }

    #[test]
    fn a_deadline_with_a_huge_ttl_does_not_overflow() {
        assert_eq!(deadline(Timestamp(5), i64::MAX), Timestamp(u64::MAX));
        assert_eq!(deadline(Timestamp(5), -1), Timestamp(5));
    }
}
