//! A [`PlaceInfo`] as it is kept in memory: in half the space, because the places of one client share its texts.

use std::hash::BuildHasher;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::quality::RandomState;
use hashbrown::HashTable;

use super::{PlaceInfo, Registration, ReleaseRequest, Share};
use crate::machine::table::Row;
use crate::types::{LeaseId, Timestamp};

/// The key of a place with its data at one moment.
pub(crate) type PlaceRow = Row<Bytes, PackedPlace>;

/// The fields are those of [`PlaceInfo`] and [`Registration`].
#[derive(Debug, Clone)]
pub struct PackedPlace {
    pub names: Arc<ClientNames>,
    pub session: bool,
    pub joined_at: Timestamp,
    pub granted_at: Option<Timestamp>,
    pub release_request: Option<Box<ReleaseRequest>>,
    /// The lease of the registration; `None` without one.
    pub lease: Option<LeaseId>,
    is_retroactive: bool,
    pub shares_token: bool,
    pub share: Option<Share>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ClientNames {
    pub owner: String,
    pub client: String,
    pub user: String,
}

/// The names that places have, with the number of those places. It has no iterator, because the order would differ
/// between members.
#[derive(Debug, Default)]
pub(super) struct NamePool {
    names: HashTable<(Arc<ClientNames>, usize)>,
    hasher: RandomState,
}

impl NamePool {
    pub fn pack(&mut self, info: PlaceInfo) -> PackedPlace {
        let PlaceInfo { owner, client, registration, .. } = info;
        let lease = registration.as_ref().map(|it| it.lease);
        let (user, is_retroactive, shares_token) = registration
            .map(|it| (it.user, it.is_retroactive, it.shares_token))
            .unwrap_or_default();
        PackedPlace {
            names: self.add(ClientNames { owner, client, user }),
            session: info.session,
            joined_at: info.joined_at,
            granted_at: info.granted_at,
            release_request: info.release_request.map(Box::new),
            lease,
            is_retroactive,
            shares_token,
            share: info.share,
        }
    }

    fn add(&mut self, names: ClientNames) -> Arc<ClientNames> {
        let hash = |names: &ClientNames| self.hasher.hash_one(names);
        let entry = self.names.entry(hash(&names), |it| *it.0 == names, |it| hash(&it.0));
        let (shared, places) = entry.or_insert_with(|| (Arc::new(names), 0)).into_mut();
        *places += 1;
        shared.clone()
    }

    /// The inverse of [`NamePool::pack`].
    pub fn release(&mut self, place: &PackedPlace) -> PlaceInfo {
        let hash = self.hasher.hash_one(&*place.names);
        let entry = self.names.find_entry(hash, |it| Arc::ptr_eq(&it.0, &place.names));
        let mut entry = entry.expect("the place was packed here");
        entry.get_mut().1 -= 1;
        if entry.get().1 == 0 {
            entry.remove();
        }
        place.info()
    }
}

impl PackedPlace {
    pub fn info(&self) -> PlaceInfo {
        let ClientNames { owner, client, user } = ClientNames::clone(&self.names);
        let &PackedPlace { is_retroactive, shares_token, .. } = self;
        PlaceInfo {
            owner,
            client,
            session: self.session,
            joined_at: self.joined_at,
            granted_at: self.granted_at,
            release_request: self.release_request.as_deref().cloned(),
            registration: self.lease.map(|lease| Registration {
                lease,
                user,
                is_retroactive,
                shares_token,
            }),
            share: self.share,
        }
    }

    /// The session and the share, if it is a place of a session.
    pub(super) fn session_share(&self) -> Option<(LeaseId, Share)> {
        self.lease.zip(self.share)
    }

    /// Whether its client is one of our own API. Those of etcd release by deleting the key.
    pub fn uses_own_api(&self) -> bool {
        self.session || self.share.is_some() || !self.names.owner.is_empty()
    }
}
