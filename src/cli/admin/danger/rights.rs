//! What each user loses by a change of roles. A right that another of its roles gives too is not lost.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::cli::admin::accounts::calls::{ROOT, permission, permissions_of, roles_of};
use crate::cli::admin::keys::with_prefix;
use crate::cli::admin::{Caller, Result};
use crate::cli::client::Cause;
use holdfast_base::types::KeyRange;
use holdfast_messages::pb::authpb::Permission;
use holdfast_messages::pb::authpb::permission::Type;
use holdfast_state_machine::queue_range;

/// A change that can take rights away.
pub(in crate::cli::admin) enum Narrowing<'a> {
    RevokedRole {
        user: &'a str,
        role: &'a str,
    },
    DeletedRole {
        role: &'a str,
    },
    /// The role's permission for exactly this range gets another kind, or is revoked.
    Permission {
        role: &'a str,
        range: (Bytes, Bytes),
        kind: Option<Type>,
    },
}

pub(super) struct Losses<'a> {
    role: &'a str,
    only_user: Option<&'a str>,
    /// What the role alone gives.
    change: Loss,
    users: BTreeMap<String, Option<Loss>>,
}

#[derive(Clone)]
pub(super) struct Loss {
    before: Vec<Permission>,
    after: Vec<Permission>,
}

impl<'a> Losses<'a> {
    pub async fn new(caller: &mut Caller, narrowing: &Narrowing<'a>) -> Result<Losses<'a>> {
        let (role, only_user) = match *narrowing {
            Narrowing::RevokedRole { user, role } => (role, Some(user)),
            Narrowing::DeletedRole { role } | Narrowing::Permission { role, .. } => (role, None),
        };
        if let Some(user) = only_user {
            // A dry run must not call a mistyped name harmless.
            roles_of(caller, user).await?;
        }
        let before = given_by(caller, role).await?;
        let mut after = before.clone();
        match narrowing {
            Narrowing::Permission { role: ROOT, .. } => {}
            Narrowing::Permission { range, kind, .. } => {
                after.retain(|it| it.key != range.0 || it.range_end != range.1);
                after.extend(kind.map(|kind| permission(kind, range.clone())));
            }
            _ => after.clear(),
        }
        Ok(Losses { role, only_user, change: Loss { before, after }, users: BTreeMap::new() })
    }

    /// The ranges in which the role gives less than before.
    pub fn ranges(&self) -> Vec<(Bytes, Bytes)> {
        let Loss { before, after } = &self.change;
        let is_narrowed =
            |it: &&Permission| !after.contains(it) && !covers(after, it.perm_type(), &range_of(it));
        before.iter().filter(is_narrowed).map(|it| (it.key.clone(), it.range_end.clone())).collect()
    }

    /// `None` if the change does not concern `user`.
    pub async fn of(&mut self, caller: &mut Caller, user: &str) -> Result<Option<&Loss>> {
        if !self.users.contains_key(user) {
            let loss = self.read(caller, user).await?;
            self.users.insert(user.to_owned(), loss);
        }
        Ok(self.users[user].as_ref())
    }

    async fn read(&self, caller: &mut Caller, user: &str) -> Result<Option<Loss>> {
        if self.only_user.is_some_and(|only| only != user) {
            return Ok(None);
        }
        let roles = match roles_of(caller, user).await {
            // The places of a deleted user stay until their TTL is over.
            Err(error) if error.is(Cause::UserNotFound) => return Ok(None),
            roles => roles?,
        };
        if !roles.iter().any(|role| role == self.role) {
            return Ok(None);
        }
        let mut loss = self.change.clone();
        for role in roles.iter().filter(|role| *role != self.role) {
            let kept = given_by(caller, role).await?;
            loss.before.extend_from_slice(&kept);
            loss.after.extend(kept);
        }
        Ok(Some(loss))
    }
}

impl Loss {
    pub fn affects_place(&self, lock: &[u8], key: &Bytes) -> bool {
        self.affects_writing(key) || self.affects(Type::Read, &queue_range(lock))
    }

    pub fn affects_writing(&self, key: &Bytes) -> bool {
        self.affects(Type::Write, &KeyRange::One(key.clone()))
    }

    fn affects(&self, right: Type, range: &KeyRange) -> bool {
        covers(&self.before, right, range) && !covers(&self.after, right, range)
    }
}

/// The role root gives everything, even if it does not exist.
async fn given_by(caller: &mut Caller, role: &str) -> Result<Vec<Permission>> {
    match role {
        ROOT => Ok(vec![permission(Type::Readwrite, with_prefix(b""))]),
        _ => permissions_of(caller, role).await,
    }
}

fn range_of(permission: &Permission) -> KeyRange {
    KeyRange::from_wire(permission.key.clone(), permission.range_end.clone())
}

/// Whether the permissions together give `right` to every key of `wanted`.
fn covers(permissions: &[Permission], right: Type, wanted: &KeyRange) -> bool {
    let giving = permissions.iter().filter(|it| [right, Type::Readwrite].contains(&it.perm_type()));
    let mut next = wanted.start().clone();
    while wanted.contains(&next) {
        next = match giving.clone().map(range_of).find(|range| range.contains(&next)) {
            None => return false,
            Some(KeyRange::From(_)) => return true,
            Some(KeyRange::Span { end, .. }) => end,
            Some(KeyRange::One(key)) => [&key[..], b"\0"].concat().into(),
        };
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_cover_a_range_together_if_they_leave_no_gap() {
        let parts = [
            (Type::Read, "a/5", "\0"),
            (Type::Readwrite, "a/", ""),
            (Type::Readwrite, "a/\0", "a/5"),
        ];
        let parts = parts.map(|(kind, key, end)| permission(kind, (key.into(), end.into())));
        let queue = queue_range(b"a");
        assert!(covers(&parts, Type::Read, &queue));
        assert!(!covers(&parts, Type::Write, &queue));
        for missing in 0..parts.len() {
            let rest = [&parts[..missing], &parts[missing + 1..]].concat();
            assert!(!covers(&rest, Type::Read, &queue), "{missing}");
        }
    }
}
