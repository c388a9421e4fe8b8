//! Read-only queries on who has kept whom waiting. They combine a queue with its history.

use std::time::Duration;

use bytes::Bytes;

use super::history_class::Class;
use super::{PackedPlace, PastPlace, PlaceRole, QueueKey, QueueSize, RequestKind, queue_name};
use crate::Machine;
use holdfast_base::types::{LeaseId, Timestamp};

/// How many waiters [`Machine::first_blocked`] examines.
pub const MAX_EXAMINED_WAITERS: usize = 1_000;

/// The waiters that one hold has caused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blockage {
    pub name: Bytes,
    /// The wait of the first present waiter and those of all that gave up, as far as they fall into the hold.
    pub waited: Duration,
    pub waiting: usize,
    pub gave_up: usize,
    /// The first present one, or else the last one that gave up.
    pub waiter: AnyPlace,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnyPlace {
    /// With the number of places before it.
    Present(QueueKey, usize),
    Past(PastPlace),
}

impl Machine {
    /// The former holder that has kept a granted request waiting longest, with its lock. `None` if it has not waited.
    pub fn longest_obstacle(&self, lease: LeaseId, id: u64) -> Option<(Bytes, PastPlace)> {
        let history = &self.places.history;
        let obstacles = self.places.shares.request(lease, id).filter_map(|own| {
            let (key, place) = &*own.row;
            let (name, joined_at) = (queue_name(key)?, place.joined_at());
            let (_, granted_at) = place.role().filter(|(_, at)| *at > joined_at)?;
            let holds = Class::HOLDS.map(|class| history.ended_since(name, class, joined_at));
            let overlaps = holds.into_iter().flatten().filter(|(_, it)| it.token < own.token);
            let overlaps = overlaps.filter_map(|(number, it)| {
                Some((it.ended_at.min(granted_at).since(it.granted_at?.max(joined_at)), number))
            });
            Some((overlaps.max()?, key.slice_ref(name)))
        });
        obstacles.max().map(|((_, number), name)| (name, history.place(number)))
    }

    /// The waiters of a granted request for a lock, if both its hold and their waits have lasted for `at_least`.
    pub fn blockage(
        &self,
        lease: LeaseId,
        id: u64,
        now: Timestamp,
        at_least: Duration,
    ) -> Option<Blockage> {
        self.places.shares.request(lease, id).find_map(|own| {
            let (key, place) = &*own.row;
            let (role, since) = place.role()?;
            let is_long = role == PlaceRole::Holds && now.since(since) >= at_least;
            if !is_long || self.kind_of(key) != RequestKind::Lock {
                return None;
            }
            self.waiters_since(key.slice_ref(queue_name(key)?), since, now, at_least)
        })
    }

    fn waiters_since(
        &self,
        name: Bytes,
        since: Timestamp,
        now: Timestamp,
        at_least: Duration,
    ) -> Option<Blockage> {
        let (history, turns) = (&self.places.history, self.turns_taken(&name).0);
        let first = self.queues.nth(&name, turns);
        let present = first.and_then(|(_, key)| self.places.by_key.get(&key[..]));
        let mut waited = present.map_or(Duration::ZERO, |it| now.since(it.joined_at().max(since)));
        let past = Vec::from_iter(history.ended_since(&name, Class::Waiter, since));
        waited +=
            past.iter().map(|(_, it)| it.ended_at.since(it.joined_at.max(since))).sum::<Duration>();
        if waited < at_least {
            return None;
        }
        let waiter = match first {
            Some(&(token, _)) => AnyPlace::Present(self.place_at(&name, token)?, turns),
            None => AnyPlace::Past(history.place(past.first()?.0)),
        };
        let waiting = self.queues.length(&name) - turns;
        Some(Blockage { name, waited, waiting, gave_up: past.len(), waiter })
    }

    /// The token of the first waiter of the queue `name` that is no standby, and the number of places before it.
    pub fn first_blocked(&self, name: &[u8], size: QueueSize) -> Option<(i64, usize)> {
        (size.turns..size.length).take(MAX_EXAMINED_WAITERS).find_map(|ahead| {
            let (token, key) = self.queues.nth(name, ahead)?;
            let waits = self.places.by_key.get(&key[..]).and_then(PackedPlace::role).is_some();
            (waits && self.kind_of(key) == RequestKind::Lock).then_some((*token, ahead))
        })
    }
}
