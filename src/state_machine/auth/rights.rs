//! The permissions of a user, for keys and for the cluster.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;

use bytes::Bytes;

use super::spans::{Spans, Union};
use super::{Auth, AuthChange, AuthRejection, Principal, ROOT, User};
use crate::{
    AlarmAction, Command, CommandEntry, Join, KvWrite, LeaseTable, Note, Proclaim, Rejection,
    Release, ReleaseHold, RequestRelease, SessionAction, SessionCommand, Write, queue_range,
};
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_mvcc::{DeleteRange, Put, Txn, TxnOp};

/// The kind of access that needs a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    Read,
    Write,
}

/// The combined permissions of a user's roles.
#[derive(Debug, Clone, Copy)]
struct Rights<'a> {
    auth: &'a Auth,
    user: &'a User,
}

impl<'a> Rights<'a> {
    /// The keys with this right, for each role.
    fn spans(self, right: Right) -> impl Iterator<Item = &'a Spans> {
        self.user.roles.iter().filter_map(move |name| Some(self.auth.role(name)?.spans(right)))
    }
}

/// The access of one caller to keys.
#[derive(Debug, Clone, Copy)]
pub struct Access<'a>(Option<Rights<'a>>);

/// What decides who may end a lease, or attach a key to it.
#[derive(Clone, Copy)]
struct Leases<'a> {
    table: &'a LeaseTable,
    /// Whether the lease is only for another user and administrators, whatever its keys are.
    is_private: &'a dyn Fn(LeaseId) -> bool,
}

type CheckResult = Result<(), Rejection>;

impl<'a> Access<'a> {
    /// The access of every caller while authentication is off.
    pub const UNLIMITED: Access<'static> = Access(None);

    /// # Errors
    ///
    /// [`AuthRejection::PermissionDenied`] unless the caller has this right to every key of `range`.
    pub fn range(&self, right: Right, range: &KeyRange) -> CheckResult {
        self.checker().range(right, range)
    }

    /// The keys with this right, as ascending spans with their first key and the key after them, if they end.
    pub fn spans(&self, right: Right) -> Vec<(Bytes, Option<Bytes>)> {
        let Some(rights) = self.0 else { return vec![(Bytes::from_static(b"\0"), None)] };
        Union::new(rights.spans(right)).spans()
    }

    /// Checks the right to every key attached to a lease, if it exists.
    pub fn lease(&self, right: Right, leases: &LeaseTable, id: LeaseId) -> CheckResult {
        self.checker().lease(right, leases, id)
    }

    /// Checks the right to read or change the queue `name`.
    pub fn queue(&self, right: Right, name: &[u8]) -> CheckResult {
        self.checker().queue(right, name)
    }

    /// Checks all ranges in both branches of a read-only transaction.
    pub fn read_txn(&self, txn: &Txn) -> CheckResult {
        self.checker().txn(txn, Leases { table: &LeaseTable::default(), is_private: &|_| false })
    }

    fn checker(self) -> Checker<'a> {
        Checker { rights: self.0, unions: Default::default(), checked_leases: RefCell::default() }
    }
}

/// Runs the checks of one command, and does their shared work once. A transaction can have a hundred thousand.
struct Checker<'a> {
    rights: Option<Rights<'a>>,
    /// For each [`Right`].
    unions: [OnceCell<Union<'a>>; 2],
    checked_leases: RefCell<BTreeSet<LeaseId>>,
}

impl Checker<'_> {
    fn require(&self, right: Right, is_covered: impl FnOnce(&Union<'_>) -> bool) -> CheckResult {
        let Some(rights) = self.rights else { return Ok(()) };
        let union = self.unions[right as usize].get_or_init(|| Union::new(rights.spans(right)));
        if is_covered(union) { Ok(()) } else { Err(AuthRejection::PermissionDenied.into()) }
    }

    fn range(&self, right: Right, range: &KeyRange) -> CheckResult {
        self.require(right, |union| union.covers(range))
    }

    fn key(&self, right: Right, key: &Bytes) -> CheckResult {
        self.require(right, |union| union.covers(&KeyRange::One(key.clone())))
    }

    fn queue(&self, right: Right, name: &[u8]) -> CheckResult {
        self.require(right, |union| union.covers(&queue_range(name)))
    }

    fn lease(&self, right: Right, leases: &LeaseTable, id: LeaseId) -> CheckResult {
        self.require(right, |union| leases.get(id).is_none_or(|it| union.covers_all(&it.keys)))
    }

    /// A failed check ends the command, so each lease needs only one.
    fn change_lease(&self, leases: Leases<'_>, id: LeaseId) -> CheckResult {
        if self.rights.is_none() || id.is_none() || !self.checked_leases.borrow_mut().insert(id) {
            return Ok(());
        }
        self.lease(Right::Write, leases.table, id)?;
        if (leases.is_private)(id) { Err(AuthRejection::PermissionDenied.into()) } else { Ok(()) }
    }

    /// To attach a key to a lease, the caller must have write access to all keys of the lease, because it
    /// can then delete them.
    fn put(&self, put: &Put, leases: Leases<'_>) -> CheckResult {
        self.key(Right::Write, &put.key)?;
        self.change_lease(leases, put.lease.unwrap_or(LeaseId::NONE))?;
        if put.prev_kv { self.key(Right::Read, &put.key) } else { Ok(()) }
    }

    fn delete(&self, delete: &DeleteRange) -> CheckResult {
        self.range(Right::Write, &delete.range)?;
        if delete.prev_kv { self.range(Right::Read, &delete.range) } else { Ok(()) }
    }

    /// Checks both branches, because the choice of the branch also reveals something about the data.
    fn txn(&self, txn: &Txn, leases: Leases<'_>) -> CheckResult {
        if self.rights.is_none() {
            return Ok(());
        }
        txn.compares.iter().try_for_each(|it| self.range(Right::Read, &it.range))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
            TxnOp::Range(query) => self.range(Right::Read, &query.range),
            TxnOp::Put(put) => self.put(put, leases),
            TxnOp::DeleteRange(delete) => self.delete(delete),
            TxnOp::Txn(nested) => self.txn(nested, leases),
        })
    }

    fn write(&self, write: &Write, leases: Leases<'_>) -> CheckResult {
        write.all_fences().try_for_each(|fence| self.queue(Right::Read, &fence.name))?;
        match &write.op {
            KvWrite::Put(put) => self.put(put, leases),
            KvWrite::DeleteRange(delete) | KvWrite::DeleteData(delete) => self.delete(delete),
            KvWrite::Txn(txn) => self.txn(txn, leases),
        }
    }

    fn join(&self, join: &Join, leases: Leases<'_>) -> CheckResult {
        self.key(Right::Write, &join.key())?;
        self.queue(Right::Read, &join.name)?;
        self.change_lease(leases, join.lease)
    }
}

impl Auth {
    /// The access of a caller to keys.
    ///
    /// # Errors
    ///
    /// If authentication is enabled and the caller is unauthenticated, or its user or token is no longer
    /// valid.
    pub fn access(&self, principal: Option<&Principal>) -> Result<Access<'_>, Rejection> {
        let (name, auth_revision) = match principal {
            _ if !self.enabled => return Ok(Access(None)),
            Some(Principal::Server) => return Ok(Access(None)),
            None => return Err(AuthRejection::UserEmpty.into()),
            Some(Principal::User { name, auth_revision }) => (name, *auth_revision),
        };
        if auth_revision < self.revision {
            return Err(AuthRejection::OldRevision.into());
        }
        let user = self.user(name).ok_or(AuthRejection::PermissionDenied)?;
        Ok(self.access_of(user))
    }

    fn access_of<'a>(&'a self, user: &'a User) -> Access<'a> {
        Access((!user.roles.contains(ROOT)).then_some(Rights { auth: self, user }))
    }

    /// The access whose checks `principal` can cause. The age of its login does not matter, because a proposal renews it.
    fn checked_access(&self, principal: &Principal) -> Access<'_> {
        match principal {
            Principal::User { name, .. } if self.enabled => {
                self.user(name).map_or(Access(None), |user| self.access_of(user))
            }
            _ => Access(None),
        }
    }

    /// How many roles each check of a range searches for `principal`.
    pub(crate) fn checked_roles(&self, principal: &Principal) -> usize {
        self.checked_access(principal).0.map_or(0, |rights| rights.user.roles.len())
    }

    /// How many keys of a lease a check looks at for `principal`, at most.
    pub(crate) fn write_spans(&self, principal: &Principal) -> usize {
        let rights = self.checked_access(principal).0;
        rights.map_or(0, |rights| rights.spans(Right::Write).map(Spans::len).sum())
    }

    /// Refuses callers that may not administer the cluster.
    pub fn check_admin(&self, principal: Option<&Principal>) -> CheckResult {
        self.check_user(principal)?;
        match principal {
            Some(Principal::User { name, .. }) if self.enabled => {
                let is_root = self.user(name).is_some_and(|user| user.roles.contains(ROOT));
                if is_root { Ok(()) } else { Err(AuthRejection::PermissionDenied.into()) }
            }
            _ => Ok(()),
        }
    }

    /// Refuses callers that must be authenticated and are not.
    pub fn check_user(&self, principal: Option<&Principal>) -> CheckResult {
        match principal {
            _ if !self.enabled => Ok(()),
            Some(Principal::Server) => Ok(()),
            None => Err(AuthRejection::UserEmpty.into()),
            Some(Principal::User { name, .. }) if self.users.contains_key(name.as_str()) => Ok(()),
            Some(Principal::User { .. }) => Err(AuthRejection::PermissionDenied.into()),
        }
    }

    /// Returns the rejection for `entry` if its principal is not authorized. [`Leases`] describes the other arguments.
    pub(crate) fn refusal(
        &self,
        entry: &CommandEntry,
        table: &LeaseTable,
        is_private: &dyn Fn(LeaseId) -> bool,
    ) -> Option<Rejection> {
        let leases = Leases { table, is_private };
        if self.enabled { self.check(entry, leases).err() } else { None }
    }

    fn check(&self, entry: &CommandEntry, leases: Leases<'_>) -> CheckResult {
        let principal = entry.principal.as_ref();
        let access = || self.access(principal).map(Access::checker);
        // Any other user may grant leases, and revoke plain ones without keys.
        let refuse_backup_user = || match self.user(entry.user()) {
            Some(user) if user.may_back_up && user.roles.is_empty() => {
                Err(AuthRejection::PermissionDenied)
            }
            _ => Ok(()),
        };
        match &entry.command {
            Command::Write(write) => access()?.write(write, leases),
            // The session's user is checked in addition, which stands for the rights on the other keys of its lease.
            Command::Session(SessionCommand { lease, action, .. }) => match action {
                SessionAction::Detach { .. } => Ok(()),
                SessionAction::Enter(enter) => {
                    let access = access()?;
                    enter.wants.iter().try_for_each(|want| {
                        access.key(Right::Write, &enter.key(*lease, &want.name))?;
                        access.queue(Right::Read, &want.name)
                    })
                }
                SessionAction::Relax(relax) => access()?.key(Right::Write, &relax.key(*lease)),
                SessionAction::Close => access()?.change_lease(leases, *lease),
                SessionAction::Open { .. } | SessionAction::Attach { .. } => {
                    refuse_backup_user()?;
                    access().map(drop)
                }
                SessionAction::RememberLogin { .. } | SessionAction::Leave { .. } => {
                    access().map(drop)
                }
            },
            Command::LeaseGrant { .. } => {
                refuse_backup_user()?;
                self.check_user(principal)
            }
            Command::LeaseRevoke { id, .. } => {
                refuse_backup_user()?;
                access()?.change_lease(leases, *id)
            }
            Command::Join(join) => access()?.join(join, leases),
            Command::Leave { key, .. }
            | Command::Withdraw { key, .. }
            | Command::Proclaim(Proclaim { key, .. }) => {
                let access = access()?;
                access.key(Right::Read, key)?;
                access.key(Right::Write, key)
            }
            // It changes only rows of its own user.
            Command::ReportLosses(_) => access().map(drop),
            Command::Unlock { key, .. } => access()?.key(Right::Write, key),
            Command::Release(Release { name, .. })
            | Command::ReleaseHold(ReleaseHold { name, .. })
            | Command::Note(Note::Exit { name, .. })
            | Command::RequestRelease(RequestRelease { name, .. }) => {
                access()?.queue(Right::Write, name)
            }
            Command::Compact { .. }
            | Command::Alarm(AlarmAction::Raise(_) | AlarmAction::Clear(_)) => {
                self.check_admin(principal)
            }
            // A login needs no permission.
            Command::Auth(
                AuthChange::Authenticate { .. } | AuthChange::AuthenticateWithOldPassword { .. },
            ) => Ok(()),
            Command::Auth(_) => self.check_admin(principal),
            // Clients cannot send these commands: only members propose them.
            Command::LeaseRenew { .. }
            | Command::LeaseExpire { .. }
            | Command::ExpireRequests(_)
            | Command::Tick
            | Command::Note(Note::Clock { .. } | Note::Backup { .. })
            | Command::DropTombstones
            | Command::PublishMember { .. }
            | Command::AckReleaseRequest { .. }
            | Command::Alarm(AlarmAction::BeginDigest)
            | Command::RaiseVersion(_) => Ok(()),
        }
    }
}
