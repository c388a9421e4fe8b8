//! The memory of users and roles, and what a change of them costs.
//!
//! Their limits allow gigabytes, so large tables count against the quota. No rule of `apply` depends on these sizes.

use super::{Auth, AuthChange, PasswordHash, Permission, Role, User};

/// Tables up to this size count only with their rows. So an administrator can add a user to a full store.
const UNCOUNTED_BYTES: u64 = 8 << 20;
/// A user or a role, apart from its texts and lists.
const ENTRY_BYTES: u64 = 512;
/// A role in the list of a user, apart from its name.
const GRANTED_ROLE_BYTES: u64 = 64;
/// A permission with its two spans, apart from its keys.
const PERMISSION_BYTES: u64 = 256;

impl User {
    pub(super) fn size_bytes(&self, name: &str) -> u64 {
        let hashes = self.password_hash.iter().chain(self.old_password.iter().map(|it| &it.hash));
        let roles = self.roles.iter().map(|role| granted_role_bytes(role));
        entry_bytes(name) + hashes.map(hash_bytes).chain(roles).sum::<u64>()
    }
}

impl Role {
    pub(super) fn size_bytes(&self, name: &str) -> u64 {
        entry_bytes(name) + self.permissions.iter().map(permission_bytes).sum::<u64>()
    }
}

fn entry_bytes(name: &str) -> u64 {
    ENTRY_BYTES + name.len() as u64
}

fn hash_bytes(hash: &PasswordHash) -> u64 {
    hash.0.len() as u64
}

fn granted_role_bytes(role: &str) -> u64 {
    GRANTED_ROLE_BYTES + role.len() as u64
}

/// The spans of a single key have copies of it.
fn permission_bytes(permission: &Permission) -> u64 {
    PERMISSION_BYTES + 2 * permission.bytes() as u64
}

impl Auth {
    /// What the tables count against the quota, in addition to their rows.
    pub(crate) fn counted_bytes(&self) -> u64 {
        self.size_bytes.saturating_sub(UNCOUNTED_BYTES)
    }

    /// How much `change` may add to [`Auth::counted_bytes`]. A password does not count, because a full store must not
    /// keep one from being changed, and its hash is short.
    pub(crate) fn growth_bytes(&self, change: &AuthChange) -> u64 {
        let added_bytes = match change {
            AuthChange::UserAdd { name, password_hash } => {
                entry_bytes(name) + password_hash.as_ref().map_or(0, hash_bytes)
            }
            AuthChange::RoleAdd { name } => entry_bytes(name),
            AuthChange::UserGrantRole { role, .. } => granted_role_bytes(role),
            AuthChange::RoleGrantPermission { permission, .. } => permission_bytes(permission),
            _ => 0,
        };
        (self.size_bytes + added_bytes).saturating_sub(UNCOUNTED_BYTES) - self.counted_bytes()
    }

    /// The size of the users and roles that `change` builds and stores anew, while readers still have the old ones.
    pub(crate) fn rebuilt_bytes(&self, change: &AuthChange) -> u64 {
        match change {
            AuthChange::Enable
            | AuthChange::Disable
            | AuthChange::Authenticate { .. }
            | AuthChange::AuthenticateWithOldPassword { .. }
            | AuthChange::UserDelete { .. } => 0,
            AuthChange::UserAdd { name, .. } | AuthChange::RoleAdd { name } => entry_bytes(name),
            AuthChange::UserChangePassword { name, .. }
            | AuthChange::UserRotatePassword { name, .. }
            | AuthChange::UserEndOldPassword { name, .. }
            | AuthChange::UserAllowBackups { name, .. }
            | AuthChange::UserGrantRole { user: name, .. }
            | AuthChange::UserRevokeRole { user: name, .. } => {
                self.user(name).map_or(0, |user| user.size_bytes(name))
            }
            AuthChange::RoleGrantPermission { role: name, .. }
            | AuthChange::RoleRevokePermission { role: name, .. } => {
                self.role(name).map_or(0, |role| role.size_bytes(name))
            }
            AuthChange::RoleDelete { name } => {
                self.users_with(name).map(|(name, user)| user.size_bytes(name)).sum()
            }
        }
    }
}
