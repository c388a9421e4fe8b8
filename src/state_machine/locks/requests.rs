//! Read-only queries on sessions and their requests.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::shares::Placed;
use super::{ReleaseRequest, Session, Share, Want, names_lease, names_request, queue_name};
use crate::Machine;
use holdfast_base::mutant;
use holdfast_base::types::LeaseId;
use holdfast_mvcc::{FormerRole, Record};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestSummary {
    pub id: u64,
    pub token: i64,
    /// If set, it is granted and was never asked to release. If not, that may also be so.
    pub only_holds: bool,
}

/// A request that has places.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestState {
    /// The create revision of its keys.
    pub token: i64,
    pub standing: RequestStanding,
    /// The latest request to release one of its places, with the key of that place. An undelivered one goes first.
    pub asked: Option<(Bytes, ReleaseRequest)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestStanding {
    Waiting,
    /// All its places hold at `revision`.
    Granted {
        revision: i64,
        places: Vec<HeldPlace>,
    },
    /// One of its keys was deleted.
    Incomplete,
    /// One of its keys was put without the lease.
    Detached,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldPlace {
    pub key: Bytes,
    pub weight: u32,
    pub limit: u32,
    pub slot: u32,
    /// The token of the first place of the queue.
    pub floor: i64,
}

/// What a record of the key history was for an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Candidacy {
    /// No place.
    Data,
    /// A place that leads when it is first.
    Exclusive,
    /// A place that never leads, and that later ones wait for.
    Shared,
}

impl Machine {
    pub fn session(&self, lease: LeaseId) -> Option<&Session> {
        self.sessions.get(lease)
    }

    /// The user that was granted `lease`, or that has its session. It is empty without a login, and for a plain lease from
    /// before cluster version 4. `None` if the lease does not exist.
    pub fn lease_user(&self, lease: LeaseId) -> Option<&str> {
        let terms = self.leases.terms().get(&lease)?;
        Some(self.session(lease).map_or(terms.user(), |session| &session.user))
    }

    /// The hash of the token that may keep the session on `lease`, and its user.
    pub fn session_login(&self, lease: LeaseId) -> Option<(&[u8; 32], &str)> {
        let row = self.sessions.by_lease.get(&lease)?;
        Some((&row.login.as_ref()?.token_sha256, &row.session.user))
    }

    /// Returns a function that finds each user's sessions whose login will end with its old password. That visits all
    /// sessions, so it works on a copy and does not keep the machine locked.
    pub fn old_logins(&self) -> impl FnOnce() -> BTreeMap<String, Vec<Session>> + Send + use<> {
        let (sessions, auth) = (self.sessions.by_lease.clone(), self.auth().clone());
        move || {
            let mut found = BTreeMap::<_, Vec<_>>::new();
            for (_, row) in sessions.sorted() {
                let old = auth.user(&row.session.user).and_then(|user| user.old_password.as_ref());
                if row
                    .login
                    .zip(old)
                    .is_some_and(|(login, old)| login.auth_revision < old.replaced_at)
                {
                    found.entry(row.session.user.clone()).or_default().push(row.session.clone());
                }
            }
            found
        }
    }

    pub fn session_count(&self) -> usize {
        self.sessions.by_lease.len()
    }

    pub fn request_names(&self, lease: LeaseId, id: u64) -> Vec<Bytes> {
        let keys = self.places.shares.request(lease, id).map(|place| &place.row.0);
        keys.filter_map(|key| Some(key.slice_ref(queue_name(key)?))).collect()
    }

    /// The requests on `lease` that have places, by id. This is several times as fast as [`Machine::request`] for each.
    pub fn requests(&self, lease: LeaseId) -> impl Iterator<Item = RequestSummary> {
        let has_detached_keys = self.places.detached.contains_key(&lease);
        let summary = |places: &[(u64, &Placed)]| {
            let holds = |it: Share| it.slot.is_some() && usize::from(it.places) == places.len();
            let is_undisturbed = |(_, place): &(u64, &Placed)| {
                place.row.1.release_request().is_none() && place.row.1.share().is_some_and(holds)
            };
            let only_holds = !has_detached_keys && places.iter().all(is_undisturbed);
            RequestSummary { id: places[0].0, token: places[0].1.token, only_holds }
        };
        let places = self.places.shares.places(lease);
        Vec::from_iter(places.chunk_by(|one, next| one.0 == next.0).map(summary)).into_iter()
    }

    /// The ids of requests on `lease` for which others may be waiting.
    pub fn contended_requests(&self, lease: LeaseId) -> impl Iterator<Item = u64> {
        self.places.shares.contended.range((lease, 0)..=(lease, u64::MAX)).map(|(_, id)| *id)
    }

    /// `None` if the request has no place.
    pub fn request(&self, lease: LeaseId, id: u64) -> Option<RequestState> {
        let placed = self.places.shares.sorted_request(lease, id);
        let token = placed.first()?.token;
        let (mut places, mut asked) =
            (Vec::with_capacity(placed.len()), None::<(&Bytes, &ReleaseRequest)>);
        let (mut is_detached, mut is_complete) = (false, true);
        for (key, place) in placed.iter().map(|it| &*it.row) {
            let share = place.share()?;
            is_complete &= usize::from(share.places) == placed.len();
            is_detached |= self.places.detached.get(&lease).is_some_and(|keys| keys.contains(key));
            let requests = asked.into_iter().chain(place.release_request().map(|it| (key, it)));
            asked = requests.max_by_key(|(_, it)| (!it.delivered, it.at));
            let mut slot = share.slot;
            if mutant::is("granted-by-one-name")
                && placed.iter().any(|it| self.places.has_slot(&it.row.0))
            {
                slot = slot.or(Some(0));
            }
            if let Some(slot) = slot {
                let mut is_first = share.is_exclusive();
                if mutant::is("floor-is-token") {
                    is_first = true;
                }
                let floor = if is_first { token } else { self.holders_beside(key)?.floor()? };
                let (key, weight, limit) = (key.clone(), share.weight, share.limit);
                places.push(HeldPlace { key, weight, limit, slot, floor });
            }
        }
        let is_granted = places.len() == placed.len();
        let standing = match () {
            () if !is_complete => RequestStanding::Incomplete,
            () if is_detached => RequestStanding::Detached,
            () if is_granted => {
                RequestStanding::Granted { revision: self.history.published(), places }
            }
            () => RequestStanding::Waiting,
        };
        let asked = asked.map(|(key, request)| (key.clone(), request.clone()));
        Some(RequestState { token, standing, asked })
    }

    /// Whether a new place for `want` would have to wait.
    pub fn is_busy_for(&self, want: &Want) -> bool {
        !self.holders(&want.name).admits(&want.name, want.weight, want.limit)
    }

    /// What `record`, current or of an earlier revision, is or was. `None` if this member no longer has the answer for
    /// a deleted key.
    pub fn candidacy(&self, record: &Record) -> Option<Candidacy> {
        let (key, create_revision) = (record.key(), record.create_revision());
        let exists =
            || self.keys.get(key).is_some_and(|it| it.create_revision() == create_revision);
        let shared_since = if !names_request(key, record.lease()) || exists() {
            if !self.is_place(record) {
                return Some(Candidacy::Data);
            }
            let share = self.places.share(key).filter(|_| !names_lease(key, record.lease()));
            share.and_then(|(_, share)| share.shared_since)
        } else {
            let mut stored = self.history.tombstone_of(record)?.former_role();
            if mutant::is("ended-role-forgotten") {
                stored = None;
            }
            match stored.or_else(|| self.places.shares.ended(key, create_revision))? {
                FormerRole::Place { shared_since } => shared_since,
                FormerRole::Data => return Some(Candidacy::Data),
            }
        };
        let is_shared = shared_since.is_some_and(|since| since <= record.mod_revision().main);
        Some(if is_shared { Candidacy::Shared } else { Candidacy::Exclusive })
    }
}

impl HeldPlace {
    pub fn name(&self) -> Bytes {
        self.key.slice(..queue_name(&self.key).map_or(0, <[u8]>::len))
    }
}
