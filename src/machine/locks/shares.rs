//! The weight, limit and slot of each place of a session, and the sums that decide whether one more fits.
//!
//! Only [`Share`] is stored, as a part of its place. [`Shares`] is derived from that.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::queue_name;
use crate::mutant;
use crate::types::LeaseId;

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
        let smallest = match self.limits.first_key_value() {
            Some((held, _)) if !mutant::is("newest-limit-only") => limit.min(*held),
            _ => limit,
        };
        let slack = u64::from(mutant::is("limit-ignored") && smallest > 1);
        let fits = self.weight + u64::from(weight) <= u64::from(smallest) + slack;
        let slot = self.free_slots.first().copied().unwrap_or(self.slots_end);
        let slot = if mutant::is("slot-reused") { self.count } else { slot };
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

/// What this member can say about a deleted key that has the form of a place of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ended {
    Place { shared_since: Option<i64> },
    Data,
    Forgotten,
}

/// The places that a request still has.
#[derive(Debug)]
pub(super) struct Request {
    /// The create revision of its keys.
    pub token: i64,
    /// In the order of their names. Not empty.
    pub keys: Box<[Bytes]>,
}

/// The places of sessions, by request and by queue.
#[derive(Debug, Default)]
pub struct Shares {
    requests: BTreeMap<(LeaseId, u64), Request>,
    /// Never contains an empty prefix.
    prefixes: BTreeMap<Bytes, Prefix>,
    /// [`Share::shared_since`] of the newest ended places, by create revision and checksum of the key. Observers of
    /// elections read the key history, which does not show this. It differs between members, and apply never reads it.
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
        self.requests.is_empty()
    }

    pub(super) fn prefix(&self, name: &[u8]) -> &Prefix {
        self.prefixes.get(name).unwrap_or(&EMPTY)
    }

    pub(super) fn request(&self, lease: LeaseId, id: u64) -> Option<&Request> {
        self.requests.get(&(lease, id))
    }

    /// The keys of the places that a request still has.
    pub(super) fn keys(&self, lease: LeaseId, id: u64) -> &[Bytes] {
        self.request(lease, id).map_or(&[], |request| &request.keys)
    }

    /// The requests of a session that have places, with their ids.
    pub(super) fn requests(&self, lease: LeaseId) -> impl Iterator<Item = (u64, &Request)> {
        self.requests.range((lease, 0)..=(lease, u64::MAX)).map(|((_, id), it)| (*id, it))
    }

    pub(super) fn add(&mut self, lease: LeaseId, key: &Bytes, token: i64, share: &Share) {
        match self.requests.entry((lease, share.id)) {
            Entry::Vacant(none) => _ = none.insert(Request { token, keys: [key.clone()].into() }),
            Entry::Occupied(request) => {
                let keys = &mut request.into_mut().keys;
                let (before, after) =
                    keys.split_at(keys.partition_point(|it| queue_name(it) < queue_name(key)));
                *keys = [before, std::slice::from_ref(key), after].concat().into();
            }
        }
        self.count(key, share);
    }

    pub(super) fn remove(&mut self, lease: LeaseId, key: &[u8], share: &Share) {
        self.discount(key, share);
        if let Entry::Occupied(mut request) = self.requests.entry((lease, share.id)) {
            let keys = &mut request.get_mut().keys;
            *keys = keys.iter().filter(|it| *it != key).cloned().collect();
            if keys.is_empty() {
                request.remove();
            }
        }
    }

    pub(super) fn replace(&mut self, key: &[u8], before: &Share, after: &Share) {
        self.discount(key, before);
        self.count(key, after);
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

    pub(super) fn ended(&self, key: &[u8], create_revision: i64) -> Ended {
        match self.ended.get(&(create_revision, crc32fast::hash(key))) {
            Some(shared_since) => Ended::Place { shared_since: *shared_since },
            None if create_revision <= self.forgotten_up_to => Ended::Forgotten,
            None => Ended::Data,
        }
    }
}
