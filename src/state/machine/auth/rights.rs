//! The permissions of a user, for keys and for the cluster.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;

use super::single_key;
use super::{Auth, AuthChange, AuthRejection, Permission, PermissionKind, Principal, ROOT, Role};
use crate::machine::{
    AlarmAction, Command, CommandEntry, DeleteRange, Ending, Enqueue, Fence, Join, KvWrite,
    LeaseTable, Note, Proclaim, Put, Rejection, Release, ReleaseFrom, ReleaseHold, RequestRelease,
    SessionAction, SessionCommand, Txn, TxnOp, WriteFrom, queue_key, queue_range,
};
use crate::mutant;
use crate::types::{KeyRange, LeaseId};

/// The kind of access that needs a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    Read,
    Write,
}

/// The combined permissions of roles.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rights {
    is_root: bool,
    read: Spans,
    write: Spans,
}

impl Rights {
    pub fn from_roles<'r>(is_root: bool, roles: impl Iterator<Item = &'r Role>) -> Rights {
        let permissions: Vec<&Permission> = roles.flat_map(|role| &role.permissions).collect();
        let spans = |kinds: [PermissionKind; 2]| {
            let granted = permissions.iter().filter(|it| kinds.contains(&it.kind));
            Spans::from_ranges(granted.map(|permission| &permission.range))
        };
        Rights {
            is_root,
            read: spans([PermissionKind::Read, PermissionKind::ReadWrite]),
            write: spans([PermissionKind::Write, PermissionKind::ReadWrite]),
        }
    }

    fn spans(&self, right: Right) -> &Spans {
        match right {
            Right::Read => &self.read,
            Right::Write => &self.write,
        }
    }
}

/// A set of keys, as sorted spans that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Spans(Vec<(Bytes, End)>);

/// The end of a span.
#[derive(Debug, Clone, PartialEq, Eq)]
enum End {
    Before(Bytes),
    Unbounded,
}

impl End {
    fn from_range(range: &KeyRange) -> End {
        match range {
            KeyRange::Span { start, end } if start < end => End::Before(end.clone()),
            // As in etcd, an empty range counts as its start key.
            KeyRange::One(start) | KeyRange::Span { start, .. } => {
                End::Before([start, &b"\0"[..]].concat().into())
            }
            KeyRange::From(_) => End::Unbounded,
        }
    }

    /// Whether there is no gap between this end and a span that starts at `start`.
    fn reaches(&self, start: &Bytes) -> bool {
        match self {
            End::Before(end) => start <= end,
            End::Unbounded => true,
        }
    }

    fn cmp(&self, other: &End) -> Ordering {
        match (self, other) {
            (End::Before(one), End::Before(other)) => one.cmp(other),
            (End::Before(_), End::Unbounded) => Ordering::Less,
            (End::Unbounded, End::Before(_)) => Ordering::Greater,
            (End::Unbounded, End::Unbounded) => Ordering::Equal,
        }
    }
}

impl Spans {
    fn from_ranges<'r>(ranges: impl Iterator<Item = &'r KeyRange>) -> Spans {
        let mut spans: Vec<_> =
            ranges.map(|it| (it.start().clone(), End::from_range(it))).collect();
        spans.sort_by(|(a, _), (b, _)| a.cmp(b));
        let mut merged: Vec<(Bytes, End)> = Vec::new();
        for (start, end) in spans {
            match merged.last_mut() {
                Some((_, last)) if last.reaches(&start) => {
                    if last.cmp(&end).is_lt() {
                        *last = end;
                    }
                }
                _ => merged.push((start, end)),
            }
        }
        Spans(merged)
    }

    /// The end of the last span that starts at or before `key`.
    fn end_from(&self, key: &[u8]) -> Option<&End> {
        // Keys are not empty, so a range from the empty key starts with the first possible key, like
        // permissions do.
        let from = key.max(b"\0");
        let after = self.0.partition_point(|(start, _)| &start[..] <= from);
        after.checked_sub(1).map(|at| &self.0[at].1)
    }

    /// Looks at one key in each span, so a lease with many keys costs no more than the user has permissions.
    fn covers_all(&self, keys: &BTreeSet<Bytes>) -> bool {
        let mut next = keys.first();
        while let Some(key) = next {
            match self.end_from(key) {
                Some(End::Unbounded) => break,
                Some(End::Before(end)) if key < end => next = keys.range::<Bytes, _>(end..).next(),
                _ => return false,
            }
            if mutant::is("only-first-key-checked") {
                break;
            }
        }
        true
    }

    fn covers(&self, range: &KeyRange) -> bool {
        let Some(end) = self.end_from(range.start()) else { return false };
        match (range, end) {
            (_, End::Unbounded) => true,
            (KeyRange::From(_), End::Before(_)) => false,
            (KeyRange::Span { start, end: wanted }, End::Before(end)) if start < wanted => {
                wanted <= end
            }
            (KeyRange::One(key) | KeyRange::Span { start: key, .. }, End::Before(end)) => key < end,
        }
    }
}

/// The access of one caller to keys.
#[derive(Debug, Clone, Copy)]
pub struct Access<'a>(Option<&'a Rights>);

/// What decides who may end a lease, or attach a key to it.
#[derive(Clone, Copy)]
struct Leases<'a> {
    table: &'a LeaseTable,
    /// Whether the lease is only for another user and administrators, whatever its keys are.
    is_private: &'a dyn Fn(LeaseId) -> bool,
}

type CheckResult = Result<(), Rejection>;

impl Access<'_> {
    /// The access of every caller while authentication is off.
    pub const UNLIMITED: Access<'static> = Access(None);

    /// # Errors
    ///
    /// [`AuthRejection::PermissionDenied`] unless the caller has this right to every key of `range`.
    pub fn range(&self, right: Right, range: &KeyRange) -> CheckResult {
        let covered = self.0.is_none_or(|rights| rights.spans(right).covers(range));
        if covered { Ok(()) } else { Err(AuthRejection::PermissionDenied.into()) }
    }

    /// How many keys of a set a check of this right looks at, at most.
    pub fn span_count(&self, right: Right) -> usize {
        self.0.map_or(0, |rights| rights.spans(right).0.len())
    }

    /// The keys with this right, as ascending spans with their first key and the key after them, if they end.
    pub fn spans(&self, right: Right) -> Vec<(Bytes, Option<Bytes>)> {
        let Some(rights) = self.0 else { return vec![(Bytes::from_static(b"\0"), None)] };
        let Spans(spans) = rights.spans(right);
        let span = |(start, end): &(Bytes, End)| match end {
            End::Before(end) => (start.clone(), Some(end.clone())),
            End::Unbounded => (start.clone(), None),
        };
        spans.iter().map(span).collect()
    }

    /// Checks the right to every key attached to a lease, if it exists.
    pub fn lease(&self, right: Right, leases: &LeaseTable, id: LeaseId) -> CheckResult {
        let Some(rights) = self.0 else { return Ok(()) };
        let covered =
            leases.get(id).is_none_or(|lease| rights.spans(right).covers_all(&lease.keys));
        if covered { Ok(()) } else { Err(AuthRejection::PermissionDenied.into()) }
    }

    /// Checks the right to read or change the queue `name`.
    pub fn queue(&self, right: Right, name: &[u8]) -> CheckResult {
        if self.0.is_none() { Ok(()) } else { self.range(right, &queue_range(name)) }
    }

    /// Checks all ranges in both branches of a read-only transaction.
    pub fn read_txn(&self, txn: &Txn) -> CheckResult {
        self.txn(txn, Leases { table: &LeaseTable::default(), is_private: &|_| false })
    }

    fn change_lease(&self, leases: Leases<'_>, id: LeaseId) -> CheckResult {
        self.lease(Right::Write, leases.table, id)?;
        let is_denied = self.0.is_some() && !id.is_none() && (leases.is_private)(id);
        if is_denied { Err(AuthRejection::PermissionDenied.into()) } else { Ok(()) }
    }

    fn key(&self, right: Right, key: &Bytes) -> CheckResult {
        if self.0.is_none() { Ok(()) } else { self.range(right, &single_key(key)) }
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
        if self.0.is_none() {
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

    fn fenced(&self, fences: &[Fence], write: &KvWrite, leases: Leases<'_>) -> CheckResult {
        fences.iter().try_for_each(|fence| self.queue(Right::Read, &fence.name))?;
        match write {
            KvWrite::Put(put) => self.put(put, leases),
            KvWrite::DeleteRange(delete) => self.delete(delete),
            KvWrite::Txn(txn) => self.txn(txn, leases),
        }
    }

    fn enqueue(&self, enqueue: &Enqueue, leases: Leases<'_>) -> CheckResult {
        let Enqueue { name, lease, .. } = enqueue;
        self.key(Right::Write, &queue_key(name, *lease))?;
        self.queue(Right::Read, name)?;
        self.change_lease(leases, *lease)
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
        Ok(Access(Some(&user.rights).filter(|rights| !rights.is_root)))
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
            Some(Principal::User { name, .. }) if self.users.contains_key(name) => Ok(()),
            Some(Principal::User { .. }) => Err(AuthRejection::PermissionDenied.into()),
        }
    }

    /// Returns the rejection for `entry` if its principal is not authorized. [`Leases`] describes the other arguments.
    pub(in crate::machine) fn refusal(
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
        let access = || self.access(principal);
        // Any other user may grant leases, and revoke plain ones without keys.
        let changes_lease = matches!(
            entry.command,
            Command::LeaseGrant { .. }
                | Command::LeaseGrantForLock { .. }
                | Command::LeaseRevoke { .. }
                | Command::Session(SessionCommand {
                    action: SessionAction::Open { .. } | SessionAction::Attach { .. },
                    ..
                })
        );
        if changes_lease
            && self.user(entry.user()).is_some_and(|it| it.may_back_up && it.roles.is_empty())
        {
            return Err(AuthRejection::PermissionDenied.into());
        }
        match &entry.command {
            Command::Put(put) => access()?.put(put, leases),
            Command::DeleteRange(delete) => access()?.delete(delete),
            Command::Txn(txn) => access()?.txn(txn, leases),
            Command::Fenced(fenced) | Command::WriteFrom(WriteFrom { write: fenced, .. }) => {
                access()?.fenced(&fenced.fences, &fenced.write, leases)
            }
            Command::FencedShared { shared, write: WriteFrom { write: fenced, .. } } => {
                let access = access()?;
                shared.iter().try_for_each(|fence| access.queue(Right::Read, &fence.name))?;
                access.fenced(&fenced.fences, &fenced.write, leases)
            }
            // The session's user is checked in addition, which stands for the rights on the other keys of its lease.
            Command::Session(SessionCommand { lease, action, .. }) => match action {
                SessionAction::Detach => Ok(()),
                SessionAction::Enter(enter) => {
                    let access = access()?;
                    enter.wants.iter().try_for_each(|want| {
                        access.key(Right::Write, &enter.key(*lease, &want.name))?;
                        access.queue(Right::Read, &want.name)
                    })
                }
                SessionAction::Relax(relax) => access()?.key(Right::Write, &relax.key(*lease)),
                SessionAction::Close => access()?.change_lease(leases, *lease),
                SessionAction::Open { .. }
                | SessionAction::Attach { .. }
                | SessionAction::RememberLogin { .. }
                | SessionAction::RememberLoginAt { .. }
                | SessionAction::Leave { .. } => access().map(drop),
            },
            Command::LeaseGrant { .. } | Command::LeaseGrantForLock { .. } => {
                self.check_user(principal)
            }
            Command::LeaseRevoke { id } => access()?.change_lease(leases, *id),
            Command::Enqueue(enqueue) | Command::Join(Join { enqueue, .. }) => {
                access()?.enqueue(enqueue, leases)
            }
            Command::JoinWithClaim(claimed) => access()?.enqueue(claimed.enqueue(), leases),
            Command::Leave { key, .. }
            | Command::Withdraw { key, .. }
            | Command::Proclaim(Proclaim { key, .. }) => {
                let access = access()?;
                access.key(Right::Read, key)?;
                access.key(Right::Write, key)
            }
            Command::Ending(Ending::Call { call, .. }) => {
                let (command, principal) = (call.without_client(), principal.cloned());
                self.check(&CommandEntry { command, principal, ..*entry }, leases)
            }
            // It changes only rows of its own user.
            Command::Ending(Ending::GivenUp(_)) => access().map(drop),
            Command::Unlock { key } => access()?.key(Right::Write, key),
            Command::Release(Release { name, .. })
            | Command::ReleaseFrom(ReleaseFrom { release: Release { name, .. }, .. })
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The items whose bits are set in `mask`.
    fn subset<T>(items: &[T], mask: usize) -> impl Iterator<Item = &T> {
        items.iter().enumerate().filter(move |(bit, _)| mask >> bit & 1 == 1).map(|(_, item)| item)
    }

    #[test]
    fn skipping_keys_gives_the_same_answer_as_checking_each() {
        let keys = ["\0", "a", "a\0", "b", "bb", "c", "d", "e", "f"].map(Bytes::from);
        let ranges = [("\0", "a"), ("a", ""), ("b", "c"), ("c", "d"), ("bb", "e"), ("e", "\0")];
        let ranges = ranges.map(|(start, end)| KeyRange::from_wire(start.into(), end.into()));
        for granted in 0..1 << ranges.len() {
            let spans = Spans::from_ranges(subset(&ranges, granted));
            for attached in 0..1 << keys.len() {
                let keys = BTreeSet::from_iter(subset(&keys, attached).cloned());
                let expected = keys.iter().all(|key| spans.covers(&single_key(key)));
                assert_eq!(spans.covers_all(&keys), expected, "{keys:?} in {spans:?}");
            }
        }
    }
}
