//! Who holds a lock. Commands, fences, effects and queries all take the answer from here.
//!
//! The places that *have their turn* are the longest prefix of the queue whose weights add up to at most the smallest
//! limit in that prefix. A new place changes no prefix, and removing a place lowers no limit and raises no sum. So a
//! place never loses its turn, and [`Edit::extend_turns`] only has to look at the first waiter.
//!
//! A place that has its turn *holds* the lock if its key is also attached to the lease that it names. Without that lease
//! it holds nothing, but still blocks the queue, as it does for the lock recipes of etcd's clients.

use super::{
    LASTING_SESSIONS_SINCE, Place, PlaceInfo, Places, Queues, Removal, Standing, queue_name,
};
use crate::apply::Edit;
use crate::{Effect, Machine};
use holdfast_base::mutant;
use holdfast_mvcc::Record;

/// The places of one queue that have their turn.
pub struct Holders<'a> {
    first: Option<&'a Place>,
    queues: &'a Queues,
    places: &'a Places,
}

impl<'a> Holders<'a> {
    fn of(queues: &'a Queues, places: &'a Places, name: &[u8]) -> Holders<'a> {
        Holders { first: queues.first(name), queues, places }
    }

    /// The places that have their turn, in the order of the queue.
    pub fn turns(&self) -> impl Iterator<Item = &'a Place> + use<'a> {
        let Holders { first, queues, places } = *self;
        let shared =
            first.and_then(|(_, key)| queue_name(key)).filter(|_| !places.shares.is_empty());
        let others = shared.into_iter().flat_map(move |name| queues.places(name).skip(1));
        first.into_iter().chain(others.take_while(move |(_, key)| places.has_slot(key)))
    }

    /// The first place always fits. Any other has its turn once it has a slot.
    pub fn has_turn(&self, key: &[u8]) -> bool {
        self.first.is_some_and(|(_, first)| **first == *key) || self.places.has_slot(key)
    }

    /// Whether the exclusive place `key` waits, or would have to if it joined the queue now.
    pub fn would_wait(&self, key: &[u8]) -> bool {
        self.turns().any(|(_, turn)| **turn != *key)
    }

    pub fn holds(&self, record: &Record) -> bool {
        self.has_turn(record.key()) && self.places.is_attached(record)
    }

    /// Whether a new place in this queue, which is `name`, would have its turn at once.
    pub(super) fn admits(&self, name: &[u8], weight: u32, limit: u32) -> bool {
        let prefix = self.places.shares.prefix(name);
        self.queues.length(name) == prefix.count as usize && prefix.admits(weight, limit).is_some()
    }

    /// The create revision of the first place. No place of the queue has a smaller one, or ever will.
    pub fn floor(&self) -> Option<i64> {
        self.first.map(|(create_revision, _)| *create_revision)
    }
}

impl Edit<'_> {
    pub fn holders(&self, name: &[u8]) -> Holders<'_> {
        Holders::of(self.queues, self.places, name)
    }

    /// Lets [`Edit::extend_turns`] look at the queue `name` when the entry ends.
    pub(super) fn note_changed_queue(&mut self, name: &[u8]) {
        if let Some((name, first)) = self.queues.head(name) {
            self.previous_heads.entry(name).or_insert(first);
        }
    }

    /// Gives their turn to the waiters of the queue `name` that fit now. `previous_head` was its first place before
    /// the changes.
    ///
    /// A waiter whose session is absent, or whose user has lost its rights, is removed when its turn comes or a smaller
    /// place would fit. That changes queues again.
    pub(crate) fn extend_turns(&mut self, name: &[u8], previous_head: &Place) {
        loop {
            let prefix = self.places.shares.prefix(name);
            let next = match prefix.count {
                0 => self.queues.first(name),
                count => self.queues.nth(name, count as usize),
            };
            let Some(place) = next.cloned() else { return };
            let Some((lease, share)) = self.places.share(&place.1) else {
                if prefix.count == 0 && !self.queues.contains(name, previous_head) {
                    self.give_turn(place, None);
                }
                return;
            };
            if share.slot.is_some() {
                return;
            }
            let slot = prefix.admits(share.weight, share.limit);
            let is_lasting = self.version.number >= LASTING_SESSIONS_SINCE;
            let is_in_the_way =
                slot.is_some() || is_lasting && prefix.admits(1, u32::MAX).is_some();
            if is_in_the_way
                && (self.sessions.is_absent(lease)
                    || is_lasting && self.has_lost_rights(lease, share.id))
            {
                self.delete_request(lease, share.id, Removal::EVICTION);
                return;
            }
            let Some(slot) = slot else { return };
            self.give_turn(place, Some(slot));
            if mutant::is("one-successor-only") {
                return;
            }
        }
    }

    /// `slot` is set for the place of a session.
    pub(super) fn give_turn(&mut self, (create_revision, key): Place, slot: Option<u32>) {
        let record = self.writer.get(&key).expect("a queued key exists");
        let lease_alive = self.places.is_attached(&record);
        let now = self.now;
        let grant = |info: &mut PlaceInfo, standing: &mut Standing| {
            (info.granted_at, standing.has_turn) = (Some(now), true);
            if let Some(share) = &mut info.share {
                share.slot = slot;
            }
        };
        self.places.update_with_standing(&key, self.writer.batch(), grant);
        self.report_request(&key);
        let key = self.places.key(&key);
        self.effects.push(Effect::QueueHead { key, create_revision, lease_alive });
    }
}

impl Machine {
    pub fn holders(&self, name: &[u8]) -> Holders<'_> {
        Holders::of(&self.queues, &self.places, name)
    }

    /// The holders of the queue that `key` names; `None` if it names none.
    pub fn holders_beside(&self, key: &[u8]) -> Option<Holders<'_>> {
        Some(self.holders(queue_name(key)?))
    }
}
