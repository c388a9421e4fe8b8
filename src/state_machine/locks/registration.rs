//! Which keys are places in queues.
//!
//! From cluster version 1 on, a key becomes a place when it is created with the lease that its last part
//! names: in hexadecimal, as Go, Python and our own services write it, or in decimal, as npm's `etcd3` and
//! Vitess do. The place is registered then, as a part of its [`PlaceInfo`], for any client that creates the
//! key. A key is in its queue exactly as long as it has that record:
//!
//! ```text
//! put NAME/7 with lease 7     a place
//! put NAME/7 with lease 8     stays a place, but holds nothing: its client may still believe that it does
//! the end of lease 7          it still blocks the queue, as in etcd. Before cluster version 7, the key became data
//! the end of lease 8          the key is deleted, and the next place is first
//! ```
//!
//! Ordinary keys under a lock's prefix are therefore not places. An existing key never becomes a place,
//! because it would be ahead of clients that already hold the lock. A key `NAME/LEASE.ID` is a place only if a
//! session has created it.
//!
//! In cluster version 0, every key `NAME/HEX` is a place, where HEX is any lease id as [`LeaseId::to_hex`]
//! prints it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::key::{is_attached_v0, names_lease, names_request, parse_v0, queue_name};
use super::{
    Annotation, LASTING_SESSIONS_SINCE, PackedPlace, Place, PlaceInfo, Places, Removal,
    RequestKind, Share,
};
use crate::apply::Edit;
use crate::{ClusterVersion, Effect, Machine, Restoration};
use holdfast_base::mutant;
use holdfast_base::types::LeaseId;
use holdfast_mvcc::Record;

/// The first cluster version in which places are registered.
const SINCE: u32 = 1;
/// The first cluster version in which no key outlives its place. A guard that compares the key's create revision could
/// otherwise pass beside the next holder.
const KEY_ENDS_WITH_PLACE_SINCE: u32 = 7;

/// The record that marks a key as a place. Stored as a part of its [`PlaceInfo`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The lease that the key was created with and that it names.
    pub lease: LeaseId,
    /// The authenticated user who created the key; empty without authentication.
    pub user: String,
    /// The key was created in cluster version 0 by a recipe: its times and client are unknown.
    pub is_retroactive: bool,
    /// The same transaction created an earlier place of the queue, with the same create revision. That
    /// revision is the earlier place's fencing token and is not valid for this one.
    pub shares_token: bool,
}

/// The keys of places that are not attached to their leases, by the lease of the place.
pub(super) type DetachedKeys = BTreeMap<LeaseId, BTreeSet<Bytes>>;

/// The client that joins a queue. Fields that the command does not carry are empty.
#[derive(Debug, Clone, Copy, Default)]
pub struct JoiningClient<'a> {
    pub owner: &'a str,
    pub address: &'a str,
    pub owns_lease: bool,
    pub kind: Option<RequestKind>,
    pub label: &'a str,
}

impl Places {
    pub fn uses_registrations(version: ClusterVersion) -> bool {
        version.number >= SINCE
    }

    /// Whether a key is a place. In cluster version 0 the key need not exist, and only an import from etcd stores a
    /// [`PlaceInfo`] for a key of another form.
    pub fn is_place(&self, key: &[u8]) -> bool {
        !self.has_registrations && parse_v0(key).is_some() || self.by_key.get(key).is_some()
    }

    /// Whether the pair is attached to the lease of its place, and so ends with it.
    pub fn is_attached(&self, record: &Record) -> bool {
        match self.has_registrations {
            true => self.named_lease(record.key()) == Some(record.lease()),
            false => is_attached_v0(record),
        }
    }

    /// Whether a client may release the place by its key or token. In cluster version 0, only an operator
    /// can release a place that has lost its lease.
    pub fn may_be_released(&self, record: &Record) -> bool {
        if self.has_registrations { self.is_place(record.key()) } else { self.is_attached(record) }
    }

    pub fn shares_token(&self, key: &[u8]) -> bool {
        if mutant::is("token-of-two-places") {
            return false;
        }
        self.by_key.get(key).is_some_and(PackedPlace::shares_token)
    }

    fn named_lease(&self, key: &[u8]) -> Option<LeaseId> {
        self.by_key.get(key)?.lease()
    }

    /// Records that the key of a place is now attached to lease `to`.
    pub fn lease_changed(&mut self, key: &[u8], to: LeaseId) {
        let named_lease = self.named_lease(key);
        let own_lease = named_lease.or_else(|| parse_v0(key).map(|(_, lease)| lease));
        self.update_standing(key, |standing| standing.is_detached = own_lease != Some(to));
        let Some(named_lease) = named_lease else { return };
        if named_lease == to {
            self.remove_detached(named_lease, key);
        } else {
            self.detached.entry(named_lease).or_default().insert(Bytes::copy_from_slice(key));
        }
    }

    pub fn remove_detached(&mut self, named_lease: LeaseId, key: &[u8]) {
        if let Some(keys) = self.detached.get_mut(&named_lease) {
            keys.remove(key);
            if keys.is_empty() {
                self.detached.remove(&named_lease);
            }
        }
    }
}

impl Edit<'_> {
    /// Adds a key that was just created to its queue, if it is a place. `shared_key` is set if it has a lease.
    pub fn join_queue(
        &mut self,
        record: &Record,
        shared_key: Option<Bytes>,
        client: JoiningClient<'_>,
    ) {
        let (key, create_revision) = (record.key(), record.create_revision());
        if !self.places.has_registrations {
            if parse_v0(key).is_some() {
                self.queues.add(self.writer.shared(key), create_revision);
            }
            return;
        }
        let Some(shared_key) = shared_key.filter(|_| names_lease(key, record.lease())) else {
            return;
        };
        let Some(name) = queue_name(key) else { return };
        // Only an earlier change of this entry can have created a place with the same revision.
        let is_first_change = record.mod_revision().sub == 0;
        let other = if is_first_change { None } else { self.queues.at(name, create_revision) };
        let other = other.map(|(_, other)| other.clone());
        let is_alone = self.queues.add(self.writer.shared(key), create_revision);
        let shares_token = other.as_ref().is_some_and(|other| **other < *key);
        if let Some(later) = other.filter(|_| !shares_token) {
            self.places.update_with_standing(&later, self.writer.batch(), |info, standing| {
                standing.has_turn = false;
                if let Some(registration) = &mut info.registration {
                    registration.shares_token = true;
                }
            });
        }
        let user = self.user.to_owned();
        let registration =
            Registration { lease: record.lease(), user, is_retroactive: false, shares_token };
        if client.owner != Restoration::GUARD_OWNER {
            self.note_ttl(name, record.lease());
        }
        let info = PlaceInfo {
            owner: client.owner.to_owned(),
            client: client.address.to_owned(),
            owns_lease: client.owns_lease,
            joined_at: self.now,
            granted_at: (is_alone || self.holders(name).has_turn(key)).then_some(self.now),
            release_request: None,
            registration: Some(registration),
            share: None,
            annotation: Annotation { kind: client.kind, label: client.label.to_owned() },
        };
        self.charge_label(client.label);
        self.places.insert(shared_key, info, self.writer.batch());
        if !is_alone {
            self.note_contention(name);
        }
    }

    /// Removes a key from its queue, if it is in one: because it is deleted or is no longer a place. Returns its share.
    pub fn remove_from_queue(&mut self, record: &Record, removal: Removal<'_>) -> Option<Share> {
        let (key, create_revision) = (record.key(), record.create_revision());
        if !self.places.has_registrations && !self.places.is_place(key) {
            return None;
        }
        // Most keys are in no queue and return early here.
        let (row, info) = self.places.remove(key, self.writer.batch()).unzip();
        if self.places.has_registrations && info.is_none() {
            return None;
        }
        let share = info.as_ref().and_then(|info| info.share);
        if let Some((lease, share)) = info.as_ref().and_then(PlaceInfo::session_share) {
            // Otherwise a tombstone follows that remembers it.
            if self.version.number < LASTING_SESSIONS_SINCE || record.lease() != lease {
                self.places.shares.remember_ended(key, create_revision, &share);
            }
            self.effects.push(Effect::RequestChanged { lease, id: share.id });
        }
        if let (Some(row), Some(info)) = (&row, info) {
            // The key of a detached place may stay.
            if let Some(own) = info.registration.as_ref().filter(|it| it.lease == record.lease()) {
                self.reserve.refund_place(&own.user, record, self.writer.batch());
                self.reserve.refund_label(&own.user, &info.annotation.label, self.writer.batch());
            }
            self.record_end(record, &row.1, info, removal);
        }
        let place = (create_revision, self.writer.shared(key));
        if let Some((name, first)) = self.queues.remove(&place) {
            let key = row.map_or_else(|| place.1.to_bytes(), |row| row.0.clone());
            self.removed_places.push((create_revision, key));
            self.previous_heads.entry(name).or_insert(first);
        }
        share
    }

    /// Settles the places for the ended `lease` whose keys are no longer attached to it. Returns the keys to delete: those of
    /// its session, whose client has been notified of the loss. Any other place lasts as long as its key.
    pub fn end_detached_places(&mut self, lease: LeaseId, removal: Removal<'_>) -> BTreeSet<Bytes> {
        let mut keys = self.places.detached.remove(&lease).unwrap_or_default();
        let mut ends_with_key = self.version.number >= KEY_ENDS_WITH_PLACE_SINCE;
        if mutant::is("detached-holder-leaves") {
            ends_with_key = false;
        }
        if ends_with_key {
            keys.retain(|key| self.places.share(key).is_some());
            return keys;
        }
        for key in keys {
            let record = self.writer.get(&key).expect("a place has a key");
            self.remove_from_queue(&record, removal);
        }
        BTreeSet::new()
    }

    /// Reports the release of a place of our own services. The effect is part of the digest, so its condition cannot change.
    pub fn report_release(&mut self, record: &Record) {
        let info = self.places.by_key.get(record.key());
        let has_stream = |place: &PackedPlace| place.owns_lease() || !place.names.owner.is_empty();
        if self.places.has_registrations && info.is_some_and(has_stream) {
            let key = Bytes::copy_from_slice(record.key());
            let create_revision = record.create_revision();
            self.effects.push(Effect::Released { key, create_revision });
        }
    }

    /// Registers the existing places when the cluster version rises to 1. Keys of cluster version 0 whose
    /// lease does not exist become ordinary keys.
    pub fn register_existing_places(&mut self, removal: Removal<'_>) {
        let all: Vec<Place> = self.queues.all().map(|(_, place)| place.clone()).collect();
        for (_, key) in &all {
            let record = self.writer.get(key).expect("a queued key exists");
            let named_lease = parse_v0(key).map(|(_, lease)| lease);
            let is_imported = names_request(key, record.lease());
            if !is_imported && !named_lease.is_some_and(|lease| self.leases.contains(lease)) {
                self.remove_from_queue(&record, removal);
            }
        }
        self.places.has_registrations = true;
        let lease_keys = self.leases.iter().flat_map(|(id, lease)| {
            lease.keys.iter().filter(move |key| names_lease(key, id)).cloned()
        });
        // Keys that name their lease in a form other than `LeaseId::to_hex` are not queued yet.
        for key in lease_keys.collect::<Vec<_>>() {
            let record = self.writer.get(&key).expect("an attached key exists");
            let place = (record.create_revision(), self.writer.shared(&key));
            let name = queue_name(&place.1).unwrap_or_default();
            if !self.queues.contains(name, &place) {
                self.queues.add(place.1, place.0);
            }
        }
        let mut previous = None;
        let mut places = Vec::new();
        for (name, (create_revision, key)) in self.queues.all() {
            let current = Some((name, *create_revision));
            places.push((key.clone(), self.holders(name).has_turn(key), previous == current));
            previous = current;
        }
        for (key, has_turn, shares_token) in places {
            let record = self.writer.get(&key).expect("a queued key exists");
            let lease =
                match names_lease(&key, record.lease()) || names_request(&key, record.lease()) {
                    true => record.lease(),
                    false => parse_v0(&key).map_or(LeaseId::NONE, |(_, lease)| lease),
                };
            let existing = self.places.info(&key);
            let registration = Registration {
                lease,
                user: String::new(),
                is_retroactive: existing.is_none(),
                shares_token,
            };
            let info = existing.unwrap_or_else(|| PlaceInfo {
                joined_at: self.now,
                granted_at: has_turn.then_some(self.now),
                ..PlaceInfo::default()
            });
            let info = PlaceInfo { registration: Some(registration), ..info };
            if !self.places.update(&key, self.writer.batch(), |stored| *stored = info.clone()) {
                self.places.insert(key.to_bytes(), info, self.writer.batch());
            }
            self.places.update_standing(&key, |standing| standing.has_turn = has_turn);
            self.places.lease_changed(&key, record.lease());
        }
    }
}

impl Machine {
    /// Whether `record`, current or of an earlier revision, is or was a place in a queue. For a deleted key
    /// this follows from its lease, except for those of sessions: see [`Machine::candidacy`].
    pub fn is_place(&self, record: &Record) -> bool {
        let key = record.key();
        if !self.places.has_registrations {
            return self.places.is_place(key);
        }
        let current =
            self.keys.get(key).filter(|it| it.create_revision() == record.create_revision());
        match current {
            Some(_) => self.places.is_place(key),
            None => names_lease(key, record.lease()),
        }
    }
}
