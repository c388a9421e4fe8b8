//! Sessions: a lease whose client takes any number of places, and the commands that it sends.
//!
//! A *request* has an id and one place in each of several queues, all created at one revision. All queues are ordered
//! by revision, so the oldest request is first in each of its queues, and requests cannot deadlock each other. A caller
//! that makes a request while it holds another can still deadlock, also with one that waits and occupies its free names.
//!
//! Each command carries the *epoch* of its stream, and has no effect unless that is the stored one. So once a client
//! has attached with a higher epoch, nothing that it sent earlier can still be applied.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::key::{queue_key, queue_name, request_key};
use super::rw_mutex;
use super::{Annotation, JoiningClient, PlaceInfo, Registration, Removal, Share, names_lease};
use crate::apply::Edit;
use crate::{
    AuthChange, AuthRejection, CommandEntry, Effect, ExpiredLease, OWNERS_SINCE, Principal,
    Rejection, Reply, Right, Table, codec, schema,
};
use holdfast_base::mutant;
use holdfast_base::types::{KeyRange, LeaseId};

/// The first cluster version with sessions.
pub const SESSIONS_SINCE: u32 = 2;
/// The first cluster version in which sessions remember their logins and streams outlive leaders. `version.rs` lists its rules.
pub const LASTING_SESSIONS_SINCE: u32 = 3;
/// The first cluster version in which [`SessionAction::Detach`] can free grants.
pub const UNREPORTED_GRANTS_SINCE: u32 = 7;
/// The most keys on the lease of a session after an [`Enter`].
pub const MAX_SESSION_PLACES: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionCommand {
    pub lease: LeaseId,
    pub epoch: u64,
    pub action: SessionAction,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionAction {
    /// Grants the lease and creates the session.
    Open {
        ttl_seconds: i64,
        owner: String,
        client: String,
    },
    /// Raises the epoch and renews the lease.
    Attach {
        client: String,
    },
    Enter(Enter),
    /// Deletes the remaining places of a request.
    Leave {
        id: u64,
    },
    Relax(Relax),
    /// The client has closed its stream and has not come back. Until it does, its waiters get no turn.
    Detach {
        /// The requests that the stream of this epoch has last reported as waiting. Only an Attach could report their
        /// grant, and that would supersede this command. So no work runs under them, and those that are granted end.
        unreported: Vec<u64>,
    },
    /// Revokes the lease.
    Close,
    /// Lets the token with this hash use the session, until the user is deleted or the password that was current at
    /// `auth_revision` ends. With [`crate::OLDEST_LOGIN`], the end of any password counts.
    RememberLogin {
        token_sha256: [u8; 32],
        auth_revision: u64,
    },
}

impl SessionAction {
    /// A [`SessionAction::Detach`] that frees no grant.
    pub const DETACH: SessionAction = SessionAction::Detach { unreported: Vec::new() };
}

/// Creates all places of a request, or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enter {
    /// Not zero.
    pub id: u64,
    /// At least one and fewer than 256, with distinct names.
    pub wants: Vec<Want>,
    /// Replies [`Reply::Busy`] unless all places have their turn at once.
    pub only_if_free: bool,
    /// The keys are `NAME/LEASE`. Only for exclusive places.
    pub plain_keys: bool,
    /// Only from [`super::ANNOTATIONS_SINCE`] on. Stored after the other fields.
    #[serde(skip)]
    pub annotation: Annotation,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Want {
    pub name: Bytes,
    /// At least 1, and at most `limit`.
    pub weight: u32,
    pub limit: u32,
    pub value: Bytes,
}

/// Lowers the weight or raises the limit of a place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relax {
    pub id: u64,
    pub name: Bytes,
    /// At least 1.
    pub weight: u32,
    pub limit: u32,
}

impl Enter {
    /// A request that waits, with keys of its own and no annotation.
    pub fn new(id: u64, wants: Vec<Want>) -> Enter {
        Enter { id, wants, only_if_free: false, plain_keys: false, annotation: Annotation::NONE }
    }

    pub fn key(&self, lease: LeaseId, name: &[u8]) -> Bytes {
        if self.plain_keys { queue_key(name, lease) } else { request_key(name, lease, self.id) }
    }
}

impl Relax {
    /// The key that it writes, if it has an effect.
    pub fn key(&self, lease: LeaseId) -> Bytes {
        request_key(&self.name, lease, self.id)
    }
}

/// Why a command of a session has no effect. The order is part of the digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionRejection {
    #[error("the session has ended")]
    Ended,
    #[error("the session is attached to a newer stream")]
    Superseded,
    #[error("the session has no such queue entry")]
    UnknownId,
    #[error("the id is in use, or its key exists")]
    IdInUse,
    #[error("a session has at most {MAX_SESSION_PLACES} queue entries")]
    TooManyPlaces,
    #[error(
        "a queue entry can only lower its weight or raise its limit, and a plain key stays exclusive"
    )]
    NotRelaxed,
    #[error(
        "etcd's recipe RWMutex uses this name, and only etcd's calls can wait for it: choose another name"
    )]
    BesideRwMutex,
}

/// The stored part of a session. Deleted with its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub epoch: u64,
    /// Set by [`SessionAction::Detach`], until the next epoch.
    pub is_absent: bool,
    /// Empty if it was opened without authentication and has not been attached with it since.
    pub user: String,
    pub owner: String,
    pub client: String,
}

#[derive(Debug, Clone)]
pub struct SessionRow {
    pub session: Session,
    pub login: Option<Login>,
}

/// See [`SessionAction::RememberLogin`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Login {
    pub token_sha256: [u8; 32],
    pub auth_revision: u64,
}

#[derive(Debug, Default)]
pub struct Sessions {
    pub by_lease: Table<LeaseId, SessionRow>,
}

impl Sessions {
    pub(super) fn get(&self, lease: LeaseId) -> Option<&Session> {
        self.by_lease.get(&lease).map(|row| &row.session)
    }

    /// A restored cluster has no sessions, and none counts as absent: the client of a waiter may have been granted
    /// the lock after the backup, and may still work.
    pub(super) fn is_absent(&self, lease: LeaseId) -> bool {
        self.get(lease).is_some_and(|session| session.is_absent)
    }
}

impl Edit<'_> {
    pub(crate) fn session(
        &mut self,
        command: &SessionCommand,
        removal: Removal<'_>,
    ) -> Result<Reply, Rejection> {
        let &SessionCommand { lease, epoch, ref action } = command;
        if let SessionAction::Open { ttl_seconds, owner, client } = action {
            let granted = self.grant(lease, *ttl_seconds)?;
            let (user, owner, client) = (self.user.to_owned(), owner.clone(), client.clone());
            self.store_session(lease, Session { epoch, is_absent: false, user, owner, client });
            self.charge_row();
            return Ok(granted);
        }
        let session = self.sessions.get(lease).ok_or(SessionRejection::Ended)?;
        let mut is_current = match action {
            SessionAction::Attach { .. } => epoch > session.epoch,
            _ => epoch == session.epoch && !session.is_absent,
        };
        if mutant::is("epoch-unchecked") {
            is_current |= !matches!(action, SessionAction::Attach { .. });
        }
        if !is_current {
            return Err(SessionRejection::Superseded.into());
        }
        match action {
            SessionAction::Open { .. } => unreachable!("it needs no session"),
            SessionAction::Attach { client } => {
                let user = if self.user.is_empty() { &session.user } else { self.user }.to_owned();
                let (owner, client) = (session.owner.clone(), client.clone());
                self.store_session(lease, Session { epoch, is_absent: false, user, owner, client });
                self.effects.push(Effect::RequestChanged { lease, id: 0 });
                Ok(Reply::LeaseRenewed(vec![self.renew(lease)]))
            }
            SessionAction::Enter(enter) => self.enter(lease, enter, removal),
            SessionAction::Leave { id } => match self.delete_request(lease, *id, removal) {
                true => Ok(Reply::Left(true)),
                false => Err(SessionRejection::UnknownId.into()),
            },
            SessionAction::Relax(relax) => self.relax(lease, relax),
            SessionAction::Detach { unreported } => {
                self.store_session(lease, Session { is_absent: true, ..session.clone() });
                for &id in unreported {
                    if self.has_any_turn(lease, id) {
                        self.delete_request(lease, id, Removal::EVICTION);
                    }
                }
                if self.version.number >= LASTING_SESSIONS_SINCE {
                    self.remove_blocking_waiters(lease);
                }
                Ok(Reply::Done)
            }
            &SessionAction::RememberLogin { token_sha256, auth_revision } => {
                let login = Login { token_sha256, auth_revision };
                Ok(self.remember_login(lease, session.clone(), login))
            }
            SessionAction::Close => {
                self.end_leases([lease], removal);
                Ok(Reply::LeaseRevoked)
            }
        }
    }

    /// Refuses a command in the name of another user than the session's. A session from before authentication was
    /// enabled goes to the first user who attaches and may write all its keys.
    pub(crate) fn check_session_user(
        &self,
        entry: &CommandEntry,
        command: &SessionCommand,
    ) -> Result<(), Rejection> {
        let session = self.sessions.get(command.lease).filter(|_| self.auth.is_enabled());
        let Some(session) = session else { return Ok(()) };
        match &command.action {
            SessionAction::Open { .. } | SessionAction::Detach { .. } => Ok(()),
            _ if session.user == self.user => Ok(()),
            _ if !session.user.is_empty() => Err(AuthRejection::PermissionDenied.into()),
            SessionAction::Attach { .. } => {
                let access = self.auth.access(entry.principal.as_ref())?;
                access.lease(Right::Write, self.leases, command.lease)
            }
            _ => Err(AuthRejection::UserEmpty.into()),
        }
    }

    /// Whether `lease` is that of another user's session, and no place protects it by the rights to its key.
    pub(crate) fn is_idle_session_of_another(&self, lease: LeaseId) -> bool {
        self.version.number >= OWNERS_SINCE
            && self
                .sessions
                .get(lease)
                .is_some_and(|it| !it.user.is_empty() && it.user != self.user)
            && !self.leases.keys(lease).any(|key| self.places.is_place(key))
    }

    fn store_session(&mut self, lease: LeaseId, session: Session) {
        let login = self.sessions.by_lease.get(&lease).and_then(|row| row.login);
        self.store_row(lease, SessionRow { session, login });
    }

    fn store_row(&mut self, lease: LeaseId, row: SessionRow) {
        self.writer.batch().put(schema::session_key(lease), codec::encode_session(&row));
        self.sessions.by_lease.insert(lease, row);
    }

    fn remember_login(&mut self, lease: LeaseId, session: Session, login: Login) -> Reply {
        let login = self.auth.is_enabled().then_some(login);
        self.store_row(lease, SessionRow { session, login });
        Reply::Done
    }

    /// Forgets the logins that `change` has ended.
    pub(crate) fn forget_logins(&mut self, change: &AuthChange) {
        if mutant::is("login-outlives-password") {
            return;
        }
        let (user, before) = match change {
            AuthChange::UserDelete { name } | AuthChange::UserChangePassword { name, .. } => {
                (Some(name), None)
            }
            AuthChange::UserEndOldPassword { name, replaced_at } => {
                (Some(name), Some(*replaced_at))
            }
            AuthChange::Disable => (None, None),
            _ => return,
        };
        let has_ended = |login: Login| before.is_none_or(|end| login.auth_revision < end);
        let mut ended = self.sessions.by_lease.sorted();
        ended.retain(|(_, row)| {
            row.login.is_some_and(has_ended) && user.is_none_or(|user| *user == row.session.user)
        });
        for (lease, row) in Vec::from_iter(ended.into_iter().cloned()) {
            self.store_row(lease, SessionRow { login: None, ..row });
        }
    }

    /// Removes the requests of an absent session that occupy one name while they wait for another, and lets
    /// [`Edit::extend_turns`] look at its other waiters.
    fn remove_blocking_waiters(&mut self, lease: LeaseId) {
        if mutant::is("absent-waiter-blocks") {
            return;
        }
        let places = self.places.shares.places(lease).into_iter();
        let waiting = places.filter(|(_, place)| !self.places.has_slot(&place.row.0));
        for (id, key) in Vec::from_iter(waiting.map(|(id, place)| (id, place.row.0.clone()))) {
            if self.has_any_turn(lease, id) {
                self.delete_request(lease, id, Removal::EVICTION);
            } else if self.places.is_place(&key) {
                self.note_changed_queue(queue_name(&key).unwrap_or_default());
            }
        }
    }

    fn has_any_turn(&self, lease: LeaseId, id: u64) -> bool {
        self.places.shares.request(lease, id).any(|it| self.places.has_slot(&it.row.0))
    }

    /// Whether the user of a session could no longer enter its request `id`.
    pub(super) fn has_lost_rights(&self, lease: LeaseId, id: u64) -> bool {
        if mutant::is("granted-without-rights") {
            return false;
        }
        if !self.auth.is_enabled() {
            return false;
        }
        let Some(session) = self.sessions.get(lease).filter(|it| !it.user.is_empty()) else {
            return false;
        };
        let user =
            Principal::User { name: session.user.clone(), auth_revision: self.auth.revision() };
        let Ok(access) = self.auth.access(Some(&user)) else { return true };
        self.places.shares.request(lease, id).map(|place| &place.row.0).any(|key| {
            access.range(Right::Write, &KeyRange::One(key.clone())).is_err()
                || access.queue(Right::Read, queue_name(key).unwrap_or_default()).is_err()
        })
    }

    /// Ends the session of a lease that ends, if it has one.
    pub(crate) fn end_session(&mut self, lease: LeaseId) {
        if let Some(row) = self.sessions.by_lease.remove(&lease) {
            self.reserve.refund_row(&row.1.session.user, self.writer.batch());
            self.writer.batch().remove(schema::session_key(lease));
            self.effects.push(Effect::RequestChanged { lease, id: 0 });
        }
    }

    fn enter(
        &mut self,
        lease: LeaseId,
        enter: &Enter,
        removal: Removal<'_>,
    ) -> Result<Reply, Rejection> {
        let Enter { id, wants, .. } = enter;
        if mutant::is("id-entered-twice") {
            self.delete_request(lease, *id, removal);
        }
        let keys: Vec<Bytes> = wants.iter().map(|want| enter.key(lease, &want.name)).collect();
        if self.places.shares.request(lease, *id).next().is_some()
            || keys.iter().any(|key| self.writer.get(key).is_some())
        {
            return Err(SessionRejection::IdInUse.into());
        }
        if self.leases.get(lease).map_or(0, |it| it.keys.len()) + keys.len() > MAX_SESSION_PLACES {
            return Err(SessionRejection::TooManyPlaces.into());
        }
        let is_used =
            |it: &Want| rw_mutex::exists_before(self.writer.snapshot(), &it.name, i64::MAX);
        if self.version.number >= rw_mutex::REFUSED_SINCE && wants.iter().any(is_used) {
            return Err(SessionRejection::BesideRwMutex.into());
        }
        let fits =
            |want: &Want| self.holders(&want.name).admits(&want.name, want.weight, want.limit);
        if enter.only_if_free && !wants.iter().all(fits) {
            return Ok(Reply::Busy);
        }
        for (want, key) in wants.iter().zip(keys) {
            self.create_place(lease, enter, want, &key);
        }
        Ok(Reply::Done)
    }

    fn create_place(&mut self, lease: LeaseId, enter: &Enter, want: &Want, key: &[u8]) {
        let &Want { ref name, weight, limit, ref value } = want;
        let record = self.writer.put(key, value, lease, None);
        self.charge_place(&record, None);
        self.charge_label(&enter.annotation.label);
        let create_revision = record.create_revision();
        let shared = self.writer.shared(key);
        let key = shared.to_bytes();
        self.leases.attach(lease, key.clone());
        // A place in an empty queue has its turn at once. That saves storing it again.
        let is_alone = self.queues.add(shared, create_revision);
        let (id, places) = (enter.id, enter.wants.len() as u8);
        let shared_since = (limit > 1).then_some(create_revision);
        let share = Share { id, places, weight, limit, slot: is_alone.then_some(0), shared_since };
        let session = self.sessions.get(lease).expect("the command has a session");
        let user = self.user.to_owned();
        let registration = Registration { lease, user, is_retroactive: false, shares_token: false };
        let info = PlaceInfo {
            owner: session.owner.clone(),
            client: session.client.clone(),
            owns_lease: false,
            joined_at: self.now,
            granted_at: is_alone.then_some(self.now),
            release_request: None,
            registration: Some(registration),
            share: Some(share),
            annotation: enter.annotation.clone(),
        };
        if info.owner != crate::Restoration::GUARD_OWNER {
            self.note_ttl(name, lease);
        }
        let row = self.places.insert(key.clone(), info, self.writer.batch());
        self.places.shares.add(create_revision, row);
        if is_alone {
            self.effects.push(Effect::RequestChanged { lease, id });
            return self.effects.push(Effect::QueueHead {
                key,
                create_revision,
                lease_alive: true,
            });
        }
        self.note_contention(name);
        self.note_changed_queue(name);
        let prefix = self.places.shares.prefix(name);
        if mutant::is("session-overtakes")
            && let Some(slot) = prefix.admits(weight, limit).filter(|_| prefix.count > 0)
        {
            self.give_turn((create_revision, self.writer.shared(&key)), Some(slot));
        }
    }

    pub(crate) fn expire_requests(
        &mut self,
        requests: &[(ExpiredLease, u64)],
        removal: Removal<'_>,
    ) -> Reply {
        for (lease, id) in requests {
            if self.leases.is_expired(lease, self.now) {
                self.delete_request(lease.id, *id, removal);
            }
        }
        Reply::Done
    }

    /// Marks the requests of the last two places of the queue `name`, which a second or later place has joined.
    pub(super) fn note_contention(&mut self, name: &[u8]) {
        if self.places.shares.is_empty() {
            return;
        }
        let length = self.queues.length(name);
        for (_, key) in (length - 2..length).filter_map(|ahead| self.queues.nth(name, ahead)) {
            self.places.mark_contended(key);
        }
    }

    /// Deletes the places of a request. Returns whether it had any.
    pub(super) fn delete_request(&mut self, lease: LeaseId, id: u64, removal: Removal<'_>) -> bool {
        let places = self.places.shares.sorted_request(lease, id).into_iter();
        let records = places.map(|it| self.writer.get(&it.row.0).expect("a place has a key"));
        let records: Vec<_> = records.collect();
        let had_places = !records.is_empty();
        records.into_iter().for_each(|record| self.delete(record, removal));
        had_places
    }

    fn relax(&mut self, lease: LeaseId, relax: &Relax) -> Result<Reply, Rejection> {
        let &Relax { id, ref name, weight, limit } = relax;
        let key = self.places.shares.key(lease, id, name);
        let record = key.and_then(|key| self.writer.get(key));
        let record = record.filter(|it| self.places.is_attached(it));
        let record = record.ok_or(SessionRejection::UnknownId)?;
        let key = record.key();
        let (_, share) = self.places.share(key).expect("a place of a request has a share");
        if (weight, limit) == (share.weight, share.limit) {
            return Ok(Reply::Done);
        }
        // Clients of etcd, and the key history, take a plain key for an exclusive place.
        if weight > share.weight || limit < share.limit || names_lease(key, lease) {
            return Err(SessionRejection::NotRelaxed.into());
        }
        // The key is written again, so that the change has a revision and watchers see it.
        let prev = Some(record.clone());
        let written = self.write(key, record.value(), lease, prev, JoiningClient::default());
        let revision = written.mod_revision().main;
        let shared_since = share.shared_since.or(Some(revision));
        let share = Share { weight, limit, shared_since, ..share };
        self.places.update(key, self.writer.batch(), |info| info.share = Some(share));
        self.note_changed_queue(name);
        Ok(Reply::Done)
    }

    /// Wakes the stream of the session that has the place `key`, if one does.
    pub(crate) fn report_request(&mut self, key: &[u8]) {
        if let Some((lease, share)) = self.places.share(key) {
            self.effects.push(Effect::RequestChanged { lease, id: share.id });
        }
    }
}
