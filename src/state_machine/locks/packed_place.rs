//! A [`PlaceInfo`] as it is kept in memory: in 56 bytes, because the places of one client share its texts, and few
//! places need the other fields.

use std::hash::BuildHasher;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::quality::RandomState;
use hashbrown::HashTable;

use super::cells::Cell;
use super::{
    Annotation, OWNED_LEASES_SINCE, PlaceInfo, Registration, ReleaseRequest, RequestKind, Share,
};
use crate::ClusterVersion;
use crate::table::Row;
use holdfast_base::types::{LeaseId, Timestamp};

/// The key of a place with its data at one moment.
pub(crate) type PlaceRow = Row<Bytes, PackedPlace>;

/// A [`PlaceInfo`], and what the machine derives about the place.
#[derive(Debug, Clone)]
pub struct PackedPlace {
    pub names: Arc<ClientNames>,
    joined_at: Timestamp,
    /// Each of these three is valid only with its flag.
    granted_at: Timestamp,
    lease: LeaseId,
    id: u64,
    rare: Option<Box<Rare>>,
    /// Where it is stored, unless that is under its key.
    pub(crate) cell: Option<Cell>,
    /// [`NO_SLOT`], or below [`super::MAX_HOLDERS`].
    slot: u16,
    places: u8,
    flags: u8,
}

const NO_SLOT: u16 = u16::MAX;

const IS_GRANTED: u8 = 1;
const IS_REGISTERED: u8 = 2;
const HAS_SHARE: u8 = 4;
const OWNS_LEASE: u8 = 8;
const IS_RETROACTIVE: u8 = 16;
const SHARES_TOKEN: u8 = 32;
const HAS_TURN: u8 = 64;
const IS_DETACHED: u8 = 128;

/// The fields that an exclusive place has only if it has a label, or was asked to release.
#[derive(Debug, Clone, PartialEq)]
struct Rare {
    release_request: Option<Box<ReleaseRequest>>,
    weight: u32,
    limit: u32,
    shared_since: Option<i64>,
    label: Option<Box<str>>,
}

static USUAL: Rare =
    Rare { release_request: None, weight: 1, limit: 1, shared_since: None, label: None };

/// What follows from the queue and the key of a place. It is kept for statistics, and no rule depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Standing {
    pub has_turn: bool,
    pub is_detached: bool,
}

/// What the client of a place does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlaceRole {
    Holds,
    Waits,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ClientNames {
    pub owner: String,
    pub client: String,
    pub user: String,
    /// Most places of a client have the same.
    kind: Option<RequestKind>,
}

/// The names that places have, with the number of those places. It has no iterator, because the order would differ
/// between members.
#[derive(Debug, Default)]
pub(super) struct NamePool {
    names: HashTable<(Arc<ClientNames>, usize)>,
    hasher: RandomState,
}

impl NamePool {
    pub fn pack(&mut self, info: PlaceInfo, standing: Standing, cell: Option<Cell>) -> PackedPlace {
        let PlaceInfo {
            owner,
            client,
            registration,
            share,
            annotation: Annotation { kind, label },
            ..
        } = info;
        let flags = [
            (IS_GRANTED, info.granted_at.is_some()),
            (IS_REGISTERED, registration.is_some()),
            (HAS_SHARE, share.is_some()),
            (OWNS_LEASE, info.owns_lease),
            (IS_RETROACTIVE, registration.as_ref().is_some_and(|it| it.is_retroactive)),
            (SHARES_TOKEN, registration.as_ref().is_some_and(|it| it.shares_token)),
            (HAS_TURN, standing.has_turn),
            (IS_DETACHED, standing.is_detached),
        ];
        let (lease, user) =
            registration.map_or((LeaseId::NONE, String::new()), |it| (it.lease, it.user));
        let rare = Rare {
            release_request: info.release_request.map(Box::new),
            weight: share.map_or(1, |it| it.weight),
            limit: share.map_or(1, |it| it.limit),
            shared_since: share.and_then(|it| it.shared_since),
            label: (!label.is_empty()).then(|| label.into()),
        };
        let slot = share.and_then(|it| it.slot);
        PackedPlace {
            names: self.add(ClientNames { owner, client, user, kind }),
            joined_at: info.joined_at,
            granted_at: info.granted_at.unwrap_or(info.joined_at),
            lease,
            id: share.map_or(0, |it| it.id),
            rare: (rare != USUAL).then(|| Box::new(rare)),
            cell,
            slot: slot.map_or(NO_SLOT, |it| it.try_into().expect("a queue has fewer slots")),
            places: share.map_or(0, |it| it.places),
            flags: flags.into_iter().map(|(flag, is_set)| flag * u8::from(is_set)).sum(),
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
        let ClientNames { owner, client, user, kind } = ClientNames::clone(&self.names);
        PlaceInfo {
            owner,
            client,
            owns_lease: self.owns_lease(),
            joined_at: self.joined_at,
            granted_at: self.has(IS_GRANTED).then_some(self.granted_at),
            release_request: self.release_request().cloned(),
            registration: self.lease().map(|lease| Registration {
                lease,
                user,
                is_retroactive: self.has(IS_RETROACTIVE),
                shares_token: self.shares_token(),
            }),
            share: self.share(),
            annotation: Annotation { kind, label: self.label().to_owned() },
        }
    }

    pub fn label(&self) -> &str {
        self.rare.as_ref().and_then(|rare| rare.label.as_deref()).unwrap_or_default()
    }

    pub(super) fn kind(&self) -> Option<RequestKind> {
        self.names.kind
    }

    pub(super) fn joined_at(&self) -> Timestamp {
        self.joined_at
    }

    fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The lease of the registration; `None` without one.
    pub(super) fn lease(&self) -> Option<LeaseId> {
        self.has(IS_REGISTERED).then_some(self.lease)
    }

    /// [`PlaceInfo::owns_lease`].
    pub fn owns_lease(&self) -> bool {
        self.has(OWNS_LEASE)
    }

    pub(super) fn shares_token(&self) -> bool {
        self.has(SHARES_TOKEN)
    }

    pub(super) fn release_request(&self) -> Option<&ReleaseRequest> {
        self.rare.as_ref()?.release_request.as_deref()
    }

    /// [`Share::id`]; zero without a share.
    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn share(&self) -> Option<Share> {
        let &Rare { weight, limit, shared_since, .. } = self.rare.as_deref().unwrap_or(&USUAL);
        let slot = (self.slot != NO_SLOT).then_some(self.slot.into());
        let share = Share { id: self.id, places: self.places, weight, limit, slot, shared_since };
        self.has(HAS_SHARE).then_some(share)
    }

    /// The session and the share, if it is a place of a session.
    pub(super) fn session_share(&self) -> Option<(LeaseId, Share)> {
        self.lease().zip(self.share())
    }

    pub(super) fn standing(&self) -> Standing {
        Standing { has_turn: self.has(HAS_TURN), is_detached: self.has(IS_DETACHED) }
    }

    /// Its role, and since when it has that. `None` while its key is not attached to its lease.
    pub fn role(&self) -> Option<(PlaceRole, Timestamp)> {
        let role = match self.has(HAS_TURN) {
            true => (PlaceRole::Holds, self.granted_at),
            false => (PlaceRole::Waits, self.joined_at),
        };
        (!self.has(IS_DETACHED)).then_some(role)
    }

    pub fn has_session(&self) -> bool {
        self.has(HAS_SHARE)
    }

    /// Whether its client is one of our own API. Those of etcd release by deleting the key.
    pub fn uses_own_api(&self, version: ClusterVersion) -> bool {
        self.has_session()
            || !self.names.owner.is_empty()
            || self.owns_lease() && version.number < OWNED_LEASES_SINCE
    }
}
