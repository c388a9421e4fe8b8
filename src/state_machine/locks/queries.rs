//! Read-only queries on locks and their queues.

use std::ops::Bound;

use bytes::Bytes;

use super::holders::Holders;
use super::queue::Queue;
use super::{ForcedRelease, PackedPlace, PlaceChange, PlaceInfo, RequestKind, Share, queue_name};
use crate::Machine;
use holdfast_base::types::LeaseId;
use holdfast_base::types::Timestamp;
use holdfast_mvcc::Record;

/// How many keys of a queue are checked to decide whether it is a lock.
const KEYS_CHECKED: usize = 16;

/// One key of a queue, with all data about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueKey {
    pub record: Record,
    /// Whether it is attached to the lease that it names. Otherwise it holds nothing.
    pub attached: bool,
    /// Whether it holds the lock, or leads.
    pub holds: bool,
    /// The granted TTL in seconds and the deadline of the lease that it is attached to.
    pub lease: Option<(i64, Timestamp)>,
    pub info: Option<PlaceInfo>,
    /// If it holds: the other names that its request still waits for, in order.
    pub missing_names: Vec<Bytes>,
}

impl QueueKey {
    /// `None` unless it is a place of a session.
    pub fn share(&self) -> Option<Share> {
        self.info.as_ref()?.share
    }

    /// Whether its limit is 1, so that it holds alone and can lead an election.
    pub fn is_exclusive(&self) -> bool {
        self.share().is_none_or(|share| share.is_exclusive())
    }

    /// As [`Machine::kind_of`].
    pub fn kind(&self) -> RequestKind {
        let said = self.info.as_ref().and_then(|info| info.annotation.kind);
        said.unwrap_or_else(|| RequestKind::by_convention(self.record.value(), self.is_exclusive()))
    }

    /// Whether this place has a valid fencing token once it is first in its queue.
    pub fn has_token(&self) -> bool {
        let registration = self.info.as_ref().and_then(|info| info.registration.as_ref());
        self.attached && !registration.is_some_and(|it| it.shares_token)
    }
}

/// How many places of a queue hold and wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueSize {
    pub length: usize,
    /// The places that have their turn.
    pub turns: usize,
    /// The create revision of the first of the others.
    pub first_waiter: Option<i64>,
}

impl Machine {
    /// The keys of all places.
    pub(crate) fn place_keys(&self) -> impl Iterator<Item = Bytes> {
        self.queues.all().map(|(_, (_, key))| key.to_bytes())
    }

    /// The places with a [`PlaceInfo`], in any order.
    pub fn packed_places(&self) -> impl Iterator<Item = &(Bytes, PackedPlace)> {
        self.places.by_key.unordered()
    }

    /// What the newest entry has done to those places, in order.
    pub fn place_changes(&self) -> &[PlaceChange] {
        &self.places.changes
    }

    /// The first `limit` keys of the queue `name`, in order, and the length of the queue.
    pub fn queue(&self, name: &[u8], limit: usize) -> (Vec<QueueKey>, usize) {
        let Some(queue) = self.queues.get(name) else { return (Vec::new(), 0) };
        let holders = self.holders(name);
        let keys = queue.iter().take(limit).map(|(_, key)| self.queue_key(&holders, key));
        (keys.collect(), queue.len())
    }

    /// The place with this create revision in the queue `name`.
    pub fn place_at(&self, name: &[u8], create_revision: i64) -> Option<QueueKey> {
        self.queues
            .at(name, create_revision)
            .map(|(_, key)| self.queue_key(&self.holders(name), key))
    }

    /// The names that the request of the place `key` still waits for, in order. Empty unless that is a place of a session.
    fn missing_names(&self, key: &[u8]) -> Vec<Bytes> {
        let Some((lease, share)) = self.places.share(key) else { return Vec::new() };
        let places = self.places.shares.request(lease, share.id).map(|place| &*place.row);
        let waiting = places.filter(|(_, place)| place.share().is_some_and(|it| it.slot.is_none()));
        let names = waiting.filter_map(|(key, _)| Some(key.slice_ref(queue_name(key)?)));
        let mut names: Vec<Bytes> = names.collect();
        names.sort_unstable();
        names
    }

    fn queue_key(&self, holders: &Holders<'_>, key: &[u8]) -> QueueKey {
        let record = self.keys.get(key).expect("a queued key exists");
        let lease = self.leases.get(record.lease());
        let holds = holders.holds(&record);
        QueueKey {
            attached: self.places.is_attached(&record),
            holds,
            missing_names: if holds { self.missing_names(key) } else { Vec::new() },
            lease: lease.map(|lease| (lease.ttl_seconds, lease.deadline)),
            info: self.places.info(key),
            record,
        }
    }

    /// How many places of the queue `name` have their turn, and the sum of their weights.
    pub fn turns_taken(&self, name: &[u8]) -> (usize, u64) {
        self.turns_among(name, self.queues.length(name))
    }

    /// The same without a lookup, if the caller has the `length` of the queue.
    pub fn turns_among(&self, name: &[u8], length: usize) -> (usize, u64) {
        let (prefix, first) = (self.places.shares.prefix(name), length.min(1));
        (first.max(prefix.count as usize), prefix.weight.max(first as u64))
    }

    /// The number of places before the one with this create revision in the queue `name`; `None` if it is
    /// not in the queue.
    pub fn queue_ahead(&self, name: &[u8], create_revision: i64) -> Option<usize> {
        self.queues.at(name, create_revision)?;
        Some(self.queues.ahead(name, create_revision))
    }

    /// The data of the place `key`.
    pub fn place_info(&self, key: &[u8]) -> Option<PlaceInfo> {
        self.places.info(key)
    }

    /// Names of locks that begin with `prefix` and come after `after`, in order, at most `limit`. Checks
    /// `max_checked` queues at most. If more queues may match, also returns the last name that was checked.
    pub fn queue_names(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        max_checked: usize,
    ) -> (Vec<Bytes>, Option<Bytes>) {
        self.queue_names_of(None, prefix, after, limit, max_checked)
    }

    /// As [`Machine::queue_names`], and with a `kind` only those whose first place has it.
    pub fn queue_names_of(
        &self,
        kind: Option<RequestKind>,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        max_checked: usize,
    ) -> (Vec<Bytes>, Option<Bytes>) {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let mut names = Vec::new();
        let mut last = None;
        let queues =
            self.queues.starting_at(start).take_while(|(name, _)| name.starts_with(prefix));
        for (checked, (name, queue)) in queues.enumerate() {
            if checked == max_checked || names.len() == limit {
                return (names, last.map(Bytes::copy_from_slice));
            }
            if self.is_listed(kind, queue) {
                names.push(Bytes::copy_from_slice(name));
            }
            last = Some(name);
        }
        (names, None)
    }

    /// The queues from `start` on, in order. Those that only look like locks have no size. A queue of one place, as
    /// most are, takes no lookup.
    pub fn queue_sizes<'m>(
        &'m self,
        start: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'m [u8], Option<QueueSize>)> + use<'m> {
        self.queues.starting_at(start).map(|(name, queue)| {
            let length = queue.len();
            let shared = if length > 1 { self.places.shares.prefix(name).count } else { 0 };
            let turns = shared.max(1) as usize;
            let first_waiter = queue.nth(turns).map(|(create_revision, _)| *create_revision);
            let is_lock = self.is_listed(None, queue);
            (name, is_lock.then_some(QueueSize { length, turns, first_waiter }))
        })
    }

    pub fn is_lock(&self, name: &[u8]) -> bool {
        self.is_lock_of(None, name)
    }

    /// Whether [`Machine::queue_names_of`] would list `name`.
    pub fn is_lock_of(&self, kind: Option<RequestKind>, name: &[u8]) -> bool {
        self.queues.get(name).is_some_and(|queue| self.is_listed(kind, queue))
    }

    /// In cluster version 0, a queue without an attached key may consist of keys of an application that only look like places.
    fn is_listed(&self, kind: Option<RequestKind>, queue: &Queue) -> bool {
        let is_attached =
            |key: &[u8]| self.keys.get(key).is_some_and(|it| self.places.is_attached(&it));
        let has_kind = |kind| queue.nth(0).is_some_and(|(_, key)| self.kind_of(key) == kind);
        kind.is_none_or(has_kind)
            && (self.places.has_registrations
                || queue.iter().take(KEYS_CHECKED).any(|(_, key)| is_attached(key)))
    }

    /// The recorded releases by clients other than the holder, newest first.
    pub fn forced_releases(&self) -> impl Iterator<Item = &ForcedRelease> {
        self.places.forced.iter().rev().map(|(_, forced)| forced)
    }

    /// The ids and tokens of the requests of a session that other clients have recently removed.
    pub fn forced_requests(&self, lease: LeaseId) -> impl Iterator<Item = (u64, i64)> {
        self.forced_releases().filter_map(move |forced| {
            forced.request.filter(|(of, _)| *of == lease).map(|(_, id)| (id, forced.token))
        })
    }
}
