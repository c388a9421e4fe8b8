//! Metadata for each holder or waiter (a *place*) in a queue.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::cells::{Cell, ChangedCells, FreeCells};
use super::history_rows::LockHistory;
use super::longest_ttl::LongestTtls;
use super::packed_place::{NamePool, PackedPlace};
use super::shares::Shares;
use super::{
    Annotation, Claim, DetachedKeys, GivenUpHold, PastPlace, PlaceRow, Registration, Share,
    Standing,
};
use crate::{ClusterVersion, Table, codec, schema};
use holdfast_base::types::{LeaseId, Timestamp};
use holdfast_mvcc::SharedKey;
use holdfast_sled_store::{Batch, FlatBatch, Kind};

/// How many forced releases are kept.
const MAX_FORCED_RELEASES: usize = 1_000;
/// The size of their names, from cluster version [`FORCED_NAMES_SINCE`] on. A name can be as long as a request, and neither
/// the quota counts it nor a compaction removes it.
const MAX_FORCED_NAME_BYTES: usize = 4 << 20;
const FORCED_NAMES_SINCE: u32 = 6;

/// The client of a place in a queue, and the state of the place. Deleted with the key.
///
/// `owner` is empty for clients of etcd's services and recipes, which cannot send one.
/// In cluster version 0, the keys of recipes have no [`PlaceInfo`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceInfo {
    /// The name that the client gave; empty if it gave none.
    pub owner: String,
    /// The client's address, as seen by the member that received the call.
    pub client: String,
    /// Whether the lease was created for this place. It is then revoked when the place is released, unless
    /// another key is attached to it.
    pub owns_lease: bool,
    pub joined_at: Timestamp,
    pub granted_at: Option<Timestamp>,
    pub release_request: Option<ReleaseRequest>,
    /// Set from cluster version 1 on; stored after the other fields.
    #[serde(skip)]
    pub registration: Option<Registration>,
    /// Set for the places of sessions; stored after that.
    #[serde(skip)]
    pub share: Option<Share>,
    /// Set from cluster version 7 on; stored last.
    #[serde(skip)]
    pub annotation: Annotation,
}

/// A request to the holder to release its lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseRequest {
    pub by: String,
    pub reason: String,
    pub at: Timestamp,
    /// Whether the client has received it over a stream.
    pub delivered: bool,
}

/// The release of a lock by a client other than its holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForcedRelease {
    pub name: Bytes,
    pub token: i64,
    /// Copied from the [`PlaceInfo`]; empty if there was none.
    pub owner: String,
    pub client: String,
    pub by: String,
    pub reason: String,
    pub at: Timestamp,
    /// Set from cluster version 1 on; stored after the other fields.
    #[serde(skip)]
    pub releaser: Option<Releaser>,
    /// The session and the id of the request that had the place. Set from cluster version 7 on; stored after that.
    #[serde(skip)]
    pub request: Option<(LeaseId, u64)>,
    /// The label of the place; stored last.
    #[serde(skip)]
    pub label: String,
}

/// The client that released another client's lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Releaser {
    /// Empty without authentication.
    pub user: String,
    pub client: String,
    /// False if the caller released the lock normally, with the holder's token.
    pub by_force: bool,
}

/// A place before and after a change. At least one of the two exists.
pub type PlaceChange = (Option<PlaceRow>, Option<PlaceRow>);

/// The list of changes keeps room for this many.
const USUAL_CHANGES: usize = 64;

#[derive(Debug, Default)]
pub struct Places {
    /// If true, the queued keys are exactly those with a [`PlaceInfo`]. True from cluster version 1 on.
    pub has_registrations: bool,
    pub detached: DetachedKeys,
    pub by_key: Table<Bytes, PackedPlace>,
    /// The size of the keys in `by_key`, and that of their labels.
    pub key_bytes: u64,
    pub label_bytes: u64,
    names: NamePool,
    cells: FreeCells,
    changed_cells: ChangedCells,
    /// What the newest entry has done to `by_key`, in order.
    pub(super) changes: Vec<PlaceChange>,
    /// The requests with several names that were still waiting when the newest entry removed one of their places.
    ended_waiting: BTreeSet<(LeaseId, u64)>,
    /// The releases that the newest entry has turned into losses.
    pub(super) given_up: Vec<(GivenUpHold, PastPlace)>,
    pub shares: Shares,
    /// The calls that refer to each key. A key has no entry if only its creator refers to it.
    pub claims: Table<Bytes, BTreeSet<Claim>>,
    /// Forced releases with their sequence numbers, oldest first.
    pub forced: VecDeque<(u64, ForcedRelease)>,
    pub history: LockHistory,
    pub longest_ttls: LongestTtls,
}

impl Places {
    /// Forgets the changes of the previous entry.
    pub fn begin_entry(&mut self) {
        self.changes.clear();
        self.changes.shrink_to(USUAL_CHANGES);
        self.ended_waiting.clear();
        self.given_up.clear();
    }

    /// Adds the [`PlaceInfo`] of a key that has none.
    pub(super) fn insert(
        &mut self,
        key: Bytes,
        info: PlaceInfo,
        batch: &mut FlatBatch,
    ) -> PlaceRow {
        let cell = info.share.map(|_| self.cells.take());
        if cell.is_none() {
            store_under_key(Kind::Create, &key, &info, batch);
        }
        let row = self.add_row(key, info, cell);
        cell.inspect(|cell| self.changed_cells.note(*cell, false, Some(row.clone())));
        self.changes.push((None, Some(row.clone())));
        row
    }

    /// Adds the cells and the history to `batch`, as far as they have changed.
    pub fn finish_batch(&mut self, batch: &mut Batch) {
        self.changed_cells.store(batch);
        self.history.store(batch);
    }

    /// As [`Places::insert`], for one that is stored already. Cells must come in ascending order.
    pub fn load(&mut self, key: Bytes, info: PlaceInfo, cell: Option<Cell>) {
        cell.inspect(|cell| self.cells.load(*cell));
        self.add_row(key, info, cell);
    }

    fn add_row(&mut self, key: Bytes, info: PlaceInfo, cell: Option<Cell>) -> PlaceRow {
        let standing = Standing { has_turn: info.granted_at.is_some(), is_detached: false };
        self.key_bytes += key.len() as u64;
        self.label_bytes += info.annotation.label.len() as u64;
        let row = PlaceRow::new((key, self.names.pack(info, standing, cell)));
        self.by_key.insert_row(row.clone());
        row
    }

    pub fn info(&self, key: &[u8]) -> Option<PlaceInfo> {
        self.by_key.get(key).map(PackedPlace::info)
    }

    /// The key in the memory of its place, if it has one.
    pub fn key(&self, key: &SharedKey) -> Bytes {
        self.by_key.row(&key[..]).map_or_else(|| key.to_bytes(), |row| row.0.clone())
    }

    /// Updates the [`PlaceInfo`] of `key`. Returns false if it has none.
    pub fn update(
        &mut self,
        key: &[u8],
        batch: &mut FlatBatch,
        change: impl FnOnce(&mut PlaceInfo),
    ) -> bool {
        self.update_with_standing(key, batch, |info, _| change(info))
    }

    pub(super) fn update_with_standing(
        &mut self,
        key: &[u8],
        batch: &mut FlatBatch,
        change: impl FnOnce(&mut PlaceInfo, &mut Standing),
    ) -> bool {
        let Some(before) = self.by_key.row(key).cloned() else { return false };
        let (mut info, mut standing) = (self.names.release(&before.1), before.1.standing());
        change(&mut info, &mut standing);
        let cell = before.1.cell;
        if cell.is_none() {
            store_under_key(Kind::Put, key, &info, batch);
        }
        let after = self.replace(before, info, standing);
        cell.inspect(|cell| self.changed_cells.note(*cell, true, Some(after)));
        true
    }

    /// Changes only what is not stored. Does nothing if `key` has no [`PlaceInfo`].
    pub(super) fn update_standing(&mut self, key: &[u8], change: impl FnOnce(&mut Standing)) {
        let Some(before) = self.by_key.row(key) else { return };
        let mut standing = before.1.standing();
        change(&mut standing);
        if standing != before.1.standing() {
            let info = self.names.release(&before.1);
            self.replace(before.clone(), info, standing);
        }
    }

    fn replace(&mut self, before: PlaceRow, info: PlaceInfo, standing: Standing) -> PlaceRow {
        let after = (before.0.clone(), self.names.pack(info, standing, before.1.cell));
        let after = PlaceRow::new(after);
        self.by_key.insert_row(after.clone());
        self.shares.replace(&before, &after);
        self.changes.push((Some(before), Some(after.clone())));
        after
    }

    /// Removes everything that is stored about `key`. Returns its place in both forms.
    pub fn remove(&mut self, key: &[u8], batch: &mut FlatBatch) -> Option<(PlaceRow, PlaceInfo)> {
        let info = self.by_key.remove(key).map(|row| {
            let (key, place) = &*row;
            self.key_bytes -= key.len() as u64;
            self.label_bytes -= place.label().len() as u64;
            match place.cell {
                Some(cell) => {
                    self.cells.free(cell);
                    self.changed_cells.note(cell, true, None);
                }
                None => batch.add(Kind::Remove, &schema::place_key_parts(key), |_| {}),
            }
            place.lease().inspect(|lease| self.remove_detached(*lease, key));
            if self.is_partly_granted(place) {
                self.ended_waiting.extend(place.lease().map(|lease| (lease, place.id())));
            }
            self.shares.remove(&row);
            let removed = (row.clone(), self.names.release(place));
            self.changes.push((Some(row), None));
            removed
        });
        if self.claims.remove(key).is_some() {
            batch.remove(schema::claims_key(key));
        }
        info
    }

    /// Whether the request of `place` has several names and waits for some, or did when the newest entry removed it.
    pub(super) fn is_partly_granted(&self, place: &PackedPlace) -> bool {
        let Some((lease, share)) = place.session_share().filter(|(_, it)| it.places > 1) else {
            return false;
        };
        let mut shares = self.shares.request(lease, share.id).filter_map(|it| it.row.1.share());
        self.ended_waiting.contains(&(lease, share.id)) || shares.any(|it| it.slot.is_none())
    }

    /// The session and the share of `key`, if it is a place of a session.
    pub(super) fn share(&self, key: &[u8]) -> Option<(LeaseId, Share)> {
        // Saves the lookup in clusters that only have clients of etcd.
        if self.shares.is_empty() {
            return None;
        }
        self.by_key.get(key)?.session_share()
    }

    /// Does nothing unless `key` is a place of a session.
    pub(super) fn mark_contended(&mut self, key: &[u8]) {
        let request = self.share(key).map(|(lease, share)| (lease, share.id));
        self.shares.contended.extend(request);
    }

    pub(super) fn has_slot(&self, key: &[u8]) -> bool {
        self.share(key).is_some_and(|(_, share)| share.slot.is_some())
    }

    pub(super) fn is_exclusive(&self, key: &[u8]) -> bool {
        self.share(key).is_none_or(|(_, share)| share.is_exclusive())
    }

    /// Adds the newest forced release, which always stays, and removes the oldest beyond the limits.
    pub fn record_release(
        &mut self,
        forced: ForcedRelease,
        version: ClusterVersion,
        batch: &mut FlatBatch,
    ) {
        let number = self.forced.back().map_or(0, |(last, _)| last + 1);
        batch.put(schema::forced_key(number), codec::encode_forced(&forced));
        self.forced.push_back((number, forced));
        let max_bytes =
            if version.number >= FORCED_NAMES_SINCE { MAX_FORCED_NAME_BYTES } else { usize::MAX };
        let mut name_bytes: usize = self.forced.iter().map(|(_, it)| it.name.len()).sum();
        while self.forced.len() > MAX_FORCED_RELEASES
            || name_bytes > max_bytes && self.forced.len() > 1
        {
            let (oldest, forced) = self.forced.pop_front().expect("there are several");
            name_bytes -= forced.name.len();
            batch.remove(schema::forced_key(oldest));
        }
    }
}

/// Stores a place that has no cell.
fn store_under_key(kind: Kind, key: &[u8], info: &PlaceInfo, batch: &mut FlatBatch) {
    batch.add(kind, &schema::place_key_parts(key), |bytes| codec::append_place(info, bytes));
}

impl PlaceInfo {
    pub(super) fn session_share(&self) -> Option<(LeaseId, Share)> {
        Some((self.registration.as_ref()?.lease, self.share?))
    }

    /// Whether a caller with this lease, address and authenticated user is the client of the place. A
    /// caller that does not name its lease is recognised by its address.
    pub fn belongs_to(&self, lease: LeaseId, client: &str, user: &str) -> bool {
        let Some(registration) = &self.registration else { return true };
        let is_same = registration.lease == lease || !client.is_empty() && self.client == client;
        is_same && registration.user == user
    }
}
