//! Metadata for each holder or waiter (a *place*) in a queue.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::LockHistory;
use super::packed_place::{NamePool, PackedPlace};
use super::shares::Shares;
use super::{Claim, DetachedKeys, Registration, Share};
use crate::machine::{Table, codec, schema};
use crate::storage::Batch;
use crate::types::{LeaseId, Timestamp};

/// How many forced releases are kept.
const MAX_FORCED_RELEASES: usize = 1_000;

/// The client of a place in a queue, and the state of the place. Deleted with the key.
///
/// `owner` is empty for clients of etcd's services and recipes, which cannot send one.
/// In cluster version 0, the keys of recipes have no [`PlaceInfo`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceInfo {
    /// The name that the client gave; empty if it gave none.
    pub owner: String,
    /// The client's address, as seen by the member that received the call.
    pub client: String,
    /// Whether the lease was created for this place. It is then revoked when the place is released, unless
    /// another key is attached to it.
    pub session: bool,
    pub joined_at: Timestamp,
    pub granted_at: Option<Timestamp>,
    pub release_request: Option<ReleaseRequest>,
    /// Set from cluster version 1 on; stored after the other fields.
    #[serde(skip)]
    pub registration: Option<Registration>,
    /// Set for the places of sessions; stored last.
    #[serde(skip)]
    pub share: Option<Share>,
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

#[derive(Debug, Default)]
pub struct Places {
    /// If true, the queued keys are exactly those with a [`PlaceInfo`]. True from cluster version 1 on.
    pub has_registrations: bool,
    pub detached: DetachedKeys,
    pub by_key: Table<Bytes, PackedPlace>,
    names: NamePool,
    pub shares: Shares,
    /// The calls that refer to each key. A key has no entry if only its creator refers to it.
    pub claims: Table<Bytes, BTreeSet<Claim>>,
    /// Forced releases with their sequence numbers, oldest first.
    pub forced: VecDeque<(u64, ForcedRelease)>,
    pub history: LockHistory,
}

impl Places {
    /// Adds the [`PlaceInfo`] of a key that has none.
    pub fn insert(&mut self, key: Bytes, info: PlaceInfo, batch: &mut Batch) {
        batch.create(schema::place_key(&key), codec::encode_place(&info));
        self.load(key, info);
    }

    /// As [`Places::insert`], for one that is stored already.
    pub fn load(&mut self, key: Bytes, info: PlaceInfo) {
        self.by_key.insert(key, self.names.pack(info));
    }

    pub fn info(&self, key: &[u8]) -> Option<PlaceInfo> {
        self.by_key.get(key).map(PackedPlace::info)
    }

    /// `key`, in the memory of its place if it has one.
    pub fn shared_key(&self, key: &[u8]) -> Bytes {
        self.by_key.row(key).map_or_else(|| Bytes::copy_from_slice(key), |row| row.0.clone())
    }

    /// Updates the [`PlaceInfo`] of `key`. Returns false if it has none.
    pub fn update(
        &mut self,
        key: &[u8],
        batch: &mut Batch,
        change: impl FnOnce(&mut PlaceInfo),
    ) -> bool {
        let Some(row) = self.by_key.row(key) else { return false };
        let (key, mut info) = (row.0.clone(), self.names.release(&row.1));
        change(&mut info);
        batch.put(schema::place_key(&key), codec::encode_place(&info));
        self.load(key, info);
        true
    }

    /// Removes everything that is stored about `key`. Returns the key and the [`PlaceInfo`] of its place.
    pub fn remove(&mut self, key: &[u8], batch: &mut Batch) -> Option<(Bytes, PlaceInfo)> {
        let info = self.by_key.remove(key).map(|(key, place)| {
            batch.remove(schema::place_key(&key));
            if let Some(lease) = place.lease {
                self.remove_detached(lease, &key);
            }
            (key, self.names.release(&place))
        });
        if self.claims.remove(key).is_some() {
            batch.remove(schema::claims_key(key));
        }
        info
    }

    /// The session and the share of `key`, if it is a place of a session.
    pub(super) fn share(&self, key: &[u8]) -> Option<(LeaseId, Share)> {
        // Saves the lookup in clusters that only have clients of etcd.
        if self.shares.is_empty() {
            return None;
        }
        self.by_key.get(key)?.session_share()
    }

    pub(super) fn has_slot(&self, key: &[u8]) -> bool {
        self.share(key).is_some_and(|(_, share)| share.slot.is_some())
    }

    pub(super) fn is_exclusive(&self, key: &[u8]) -> bool {
        self.share(key).is_none_or(|(_, share)| share.is_exclusive())
    }

    pub fn record_release(&mut self, forced: ForcedRelease, batch: &mut Batch) {
        let number = self.forced.back().map_or(0, |(last, _)| last + 1);
        batch.put(schema::forced_key(number), codec::encode_forced(&forced));
        self.forced.push_back((number, forced));
        if self.forced.len() > MAX_FORCED_RELEASES
            && let Some((oldest, _)) = self.forced.pop_front()
        {
            batch.remove(schema::forced_key(oldest));
        }
    }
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
