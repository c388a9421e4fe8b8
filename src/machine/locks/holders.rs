//! Who holds a lock. Commands, fences, effects and queries all take the answer from [`Holders::of`].
//!
//! A place *has its turn* when no place before it makes it wait. It *holds* the lock if its key is also attached to
//! the lease that it names. A place that has its turn without that lease holds nothing, but still blocks the queue, as
//! it does for the lock recipes of etcd's clients.

use super::{Place, Places, Queues, queue_name};
use crate::machine::apply::Edit;
use crate::machine::{Machine, Record};

/// The places of one queue that have their turn.
pub struct Holders<'a> {
    first: Option<&'a Place>,
    places: &'a Places,
}

impl<'a> Holders<'a> {
    /// Locks are exclusive: only the first place of the queue `name` has its turn.
    fn of(queues: &'a Queues, places: &'a Places, name: &[u8]) -> Holders<'a> {
        Holders { first: queues.first(name), places }
    }

    /// The places that have their turn, in the order of the queue.
    pub fn turns(&self) -> impl Iterator<Item = &'a Place> + use<'a> {
        self.first.into_iter()
    }

    pub fn has_turn(&self, key: &[u8]) -> bool {
        self.turns().any(|(_, turn)| turn == key)
    }

    /// Whether the place `key` waits, or would have to if it joined the queue now.
    pub fn would_wait(&self, key: &[u8]) -> bool {
        self.turns().any(|(_, turn)| turn != key)
    }

    pub fn holds(&self, record: &Record) -> bool {
        self.has_turn(record.key()) && self.places.is_attached(record)
    }
}

impl Edit<'_> {
    pub fn holders(&self, name: &[u8]) -> Holders<'_> {
        Holders::of(self.queues, self.places, name)
    }
}

impl Machine {
    pub(crate) fn holders(&self, name: &[u8]) -> Holders<'_> {
        Holders::of(&self.queues, &self.places, name)
    }

    /// The holders of the queue that `key` names; `None` if it names none.
    pub(crate) fn holders_beside(&self, key: &[u8]) -> Option<Holders<'_>> {
        Some(self.holders(queue_name(key)?))
    }
}
