//! The weight, limit and slot of each place of a session, and the sums that decide whether one more fits.
//!
//! Only [`Share`] is stored, as a part of its place. [`Shares`] is derived from that.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::quality::RandomState;
use hashbrown::HashTable;
use serde::{Deserialize, Serialize};

use super::{PlaceRow, queue_name};
use holdfast_base::mutant;
use holdfast_base::types::LeaseId;
use holdfast_mvcc::FormerRole;

/// The most places of one queue that have their turn. This bounds the grants of one entry.
pub(crate) const MAX_HOLDERS: u32 = 10_000;
/// How many ended places are remembered for [`Shares::ended`].
const MAX_ENDED: usize = 65_536;

/// What a place of a session takes of its lock. Every other place has weight 1 and limit 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The request, among those of the session.
    pub id: u64,
    /// How many places the request has created.
    pub places: u8,
    /// At least 1, and at most `limit`.
    pub weight: u32,
    pub limit: u32,
    /// Set when the place gets its turn, and never changed.
    pub slot: Option<u32>,
    /// The first revision at which the limit was above 1.
    pub shared_since: Option<i64>,
}

impl Share {
    pub fn is_exclusive(&self) -> bool {
        self.limit == 1
    }

    /// The slot, if the place counts in the [`Prefix`] of its queue.
    fn shared_slot(&self) -> Option<u32> {
        self.slot.filter(|_| !self.is_exclusive())
    }
}

/// The places of one queue that have their turn and a limit above 1. They are at its beginning.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Prefix {
    pub count: u32,
    pub weight: u64,
    /// How many of them have each limit.
    limits: BTreeMap<u32, u32>,
    /// The free slots below `slots_end`. All others from there on are free too.
    free_slots: BTreeSet<u32>,
    slots_end: u32,
}

impl Prefix {
    /// The slot of the next place, if it fits.
    pub fn admits(&self, weight: u32, limit: u32) -> Option<u32> {
        let smallest = self.limits.first_key_value().map_or(limit, |(held, _)| limit.min(*held));
        let total = self.weight + u64::from(weight);
        let mut fits = total <= u64::from(smallest);
        let mut slot = self.free_slots.first().copied().unwrap_or(self.slots_end);
        if mutant::is("newest-limit-only") {
            fits = total <= u64::from(limit);
        }
        if mutant::is("limit-ignored") && smallest > 1 {
            fits = total <= u64::from(smallest) + 1;
        }
        if mutant::is("slot-reused") {
            slot = self.count;
        }
        (fits && self.count < MAX_HOLDERS).then_some(slot)
    }

    fn add(&mut self, share: &Share, slot: u32) {
        self.count += 1;
        self.weight += u64::from(share.weight);
        *self.limits.entry(share.limit).or_default() += 1;
        self.free_slots.extend(self.slots_end..slot);
        self.free_slots.remove(&slot);
        self.slots_end = self.slots_end.max(slot + 1);
    }

    fn remove(&mut self, share: &Share, slot: u32) {
        self.count -= 1;
        self.weight -= u64::from(share.weight);
        match self.limits.get_mut(&share.limit) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.limits.remove(&share.limit),
        }
        self.free_slots.insert(slot);
    }
}

static EMPTY: Prefix = Prefix {
    count: 0,
    weight: 0,
    limits: BTreeMap::new(),
    free_slots: BTreeSet::new(),
    slots_end: 0,
};

/// A place of a request.
#[derive(Debug)]
pub(super) struct Placed {
    /// The create revision of its key.
    pub token: i64,
    pub row: PlaceRow,
}

/// A session's table shrinks when it has room for this many times its places, unless it is small.
const SHRINK_FACTOR: usize = 8;

/// The places of sessions, by request and by queue.
#[derive(Debug, Default)]
pub struct Shares {
    /// Never contains an empty table. The hash is that of the request's id, so its order differs between members.
    sessions: BTreeMap<LeaseId, HashTable<Placed>>,
    hasher: RandomState,
    /// Existing requests that have shared a queue with another place. It differs between members, and apply never reads it.
    pub(super) contended: BTreeSet<(LeaseId, u64)>,
    /// Never contains an empty prefix.
    prefixes: BTreeMap<Bytes, Prefix>,
    /// [`Share::shared_since`] of the newest ended places whose tombstones lack it, by create revision and
    /// the key's checksum. It differs between members, and apply never reads it.
    ended: BTreeMap<(i64, u32), Option<i64>>,
    /// `ended` is complete for the create revisions after this one.
    forgotten_up_to: i64,
}

impl Shares {
    /// For a state that is loaded at `revision`.
    pub(super) fn after(revision: i64) -> Shares {
        Shares { forgotten_up_to: revision, ..Shares::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    pub(super) fn prefix(&self, name: &[u8]) -> &Prefix {
        self.prefixes.get(name).unwrap_or(&EMPTY)
    }

    /// The places that a request still has, in any order.
    pub(super) fn request(&self, lease: LeaseId, id: u64) -> impl Iterator<Item = &Placed> {
        let candidates = self.sessions.get(&lease).map(|it| it.iter_hash(self.hasher.hash_one(id)));
        candidates.into_iter().flatten().filter(move |place| place.row.1.id() == id)
    }

    /// The same in the order of their names.
    pub(super) fn sorted_request(&self, lease: LeaseId, id: u64) -> Vec<&Placed> {
        let mut places: Vec<_> = self.request(lease, id).collect();
        places.sort_unstable_by_key(|place| queue_name(&place.row.0));
        places
    }

    /// The key of a request in the queue `name`.
    pub(super) fn key(&self, lease: LeaseId, id: u64, name: &[u8]) -> Option<&Bytes> {
        self.request(lease, id).map(|place| &place.row.0).find(|key| queue_name(key) == Some(name))
    }

    /// The places of a session, by the ids of their requests.
    pub(super) fn places(&self, lease: LeaseId) -> Vec<(u64, &Placed)> {
        let places = self.sessions.get(&lease).into_iter().flatten();
        let mut places: Vec<_> = places.map(|place| (place.row.1.id(), place)).collect();
        places.sort_unstable_by_key(|(id, _)| *id);
        places
    }

    /// Like the next two, this does nothing for a place without a share.
    pub(super) fn add(&mut self, token: i64, row: PlaceRow) {
        let Some((lease, share)) = row.1.session_share() else { return };
        self.count(&row.0, &share);
        let hash = |place: &Placed| self.hasher.hash_one(place.row.1.id());
        let place = Placed { token, row };
        self.sessions.entry(lease).or_default().insert_unique(hash(&place), place, hash);
    }

    pub(super) fn remove(&mut self, row: &PlaceRow) {
        let Some((lease, share)) = row.1.session_share() else { return };
        self.discount(&row.0, &share);
        self.contended.remove(&(lease, share.id));
        let places = self.sessions.get_mut(&lease).expect("the place was added");
        let hash = self.hasher.hash_one(share.id);
        let place = places.find_entry(hash, |it| PlaceRow::ptr_eq(&it.row, row));
        place.expect("the place was added").remove();
        if places.is_empty() {
            self.sessions.remove(&lease);
        } else if places.capacity() > SHRINK_FACTOR * places.len().max(SHRINK_FACTOR) {
            places.shrink_to(2 * places.len(), |it| self.hasher.hash_one(it.row.1.id()));
        }
    }

    pub(super) fn replace(&mut self, before: &PlaceRow, after: &PlaceRow) {
        let (Some((lease, old)), Some(new)) = (before.1.session_share(), after.1.share()) else {
            return;
        };
        self.discount(&before.0, &old);
        self.count(&after.0, &new);
        let (places, hash) = (self.sessions.get_mut(&lease), self.hasher.hash_one(old.id));
        let place = places.and_then(|it| it.find_mut(hash, |it| PlaceRow::ptr_eq(&it.row, before)));
        place.expect("the place was added").row = after.clone();
    }

    fn count(&mut self, key: &[u8], share: &Share) {
        let (Some(slot), Some(name)) = (share.shared_slot(), queue_name(key)) else { return };
        self.prefixes.entry(Bytes::copy_from_slice(name)).or_default().add(share, slot);
    }

    fn discount(&mut self, key: &[u8], share: &Share) {
        let (Some(slot), Some(name)) = (share.shared_slot(), queue_name(key)) else { return };
        let prefix = self.prefixes.get_mut(name).expect("a shared holder is counted");
        prefix.remove(share, slot);
        if prefix.count == 0 {
            self.prefixes.remove(name);
        }
    }

    pub(super) fn remember_ended(&mut self, key: &[u8], create_revision: i64, share: &Share) {
        self.ended.insert((create_revision, crc32fast::hash(key)), share.shared_since);
        if self.ended.len() > MAX_ENDED
            && let Some(((oldest, _), _)) = self.ended.pop_first()
        {
            self.forgotten_up_to = self.forgotten_up_to.max(oldest);
        }
    }

    /// `None` if it is forgotten.
    pub(super) fn ended(&self, key: &[u8], create_revision: i64) -> Option<FormerRole> {
        match self.ended.get(&(create_revision, crc32fast::hash(key))) {
            Some(shared_since) => Some(FormerRole::Place { shared_since: *shared_since }),
            None => (create_revision > self.forgotten_up_to).then_some(FormerRole::Data),
        }
    }
}
