//! Changes of users and roles.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::user::OldPassword;
use super::{
    Auth, AuthRejection, MAX_NAME_BYTES, MAX_ROLE_BYTES, MAX_ROLES, MAX_ROLES_PER_USER, MAX_USERS,
    PasswordHash, Permission, ROOT, Role, User, compare_ranges, encode_role,
};
use crate::apply::Edit;
use crate::{Rejection, Reply, schema};
use holdfast_base::types::KeyRange;
use holdfast_sled_store::FlatBatch;

/// A change of users and roles. The order of the variants is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthChange {
    Enable,
    Disable,
    /// A login. Tokens are kept by each member, outside the state machine. Applying this only confirms that
    /// the password was checked at the current auth revision.
    Authenticate {
        user: String,
        /// The hash of the secret part of the token. The secret itself never enters the log.
        token_sha256: [u8; 32],
        auth_revision: u64,
    },
    UserAdd {
        name: String,
        password_hash: Option<PasswordHash>,
    },
    UserDelete {
        name: String,
    },
    UserChangePassword {
        name: String,
        password_hash: PasswordHash,
    },
    UserGrantRole {
        user: String,
        role: String,
    },
    UserRevokeRole {
        user: String,
        role: String,
    },
    RoleAdd {
        name: String,
    },
    RoleDelete {
        name: String,
    },
    RoleGrantPermission {
        role: String,
        permission: Permission,
    },
    RoleRevokePermission {
        role: String,
        range: KeyRange,
    },
    /// Changes a password, and keeps the present one and its logins valid.
    UserRotatePassword {
        name: String,
        password_hash: PasswordHash,
        old_ends_unix_seconds: u64,
    },
    /// Ends the password that was replaced at this auth revision, and its logins. Only the leader proposes this.
    UserEndOldPassword {
        name: String,
        replaced_at: u64,
    },
    /// As [`AuthChange::Authenticate`], for a token that ends with the old password.
    AuthenticateWithOldPassword {
        user: String,
        token_sha256: [u8; 32],
        auth_revision: u64,
    },
    UserAllowBackups {
        name: String,
        allowed: bool,
    },
}

impl Edit<'_> {
    pub(crate) fn change_auth(&mut self, change: &AuthChange) -> Result<Reply, Rejection> {
        let before = (self.auth.enabled, self.auth.revision);
        let mut editor = AuthEditor { auth: self.auth, batch: self.writer.batch() };
        editor.apply(change)?;
        self.forget_logins(change);
        if (self.auth.enabled, self.auth.revision) != before {
            let meta = self.auth.encode_meta();
            self.writer.batch().put(schema::AUTH_KEY, meta);
        }
        Ok(Reply::AuthChanged { auth_revision: self.auth.revision })
    }
}

/// Applies one entry to the auth tables, and adds the changes to `batch`.
struct AuthEditor<'t> {
    auth: &'t mut Arc<Auth>,
    batch: &'t mut FlatBatch,
}

type AuthResult = Result<(), AuthRejection>;

impl AuthEditor<'_> {
    fn apply(&mut self, change: &AuthChange) -> AuthResult {
        match change {
            AuthChange::Enable => self.enable(),
            AuthChange::Disable => {
                if self.auth.enabled {
                    self.bump_revision().enabled = false;
                }
                Ok(())
            }
            AuthChange::Authenticate { user, auth_revision, .. }
            | AuthChange::AuthenticateWithOldPassword { user, auth_revision, .. } => {
                if !self.auth.enabled {
                    return Err(AuthRejection::Disabled);
                }
                if *auth_revision != self.auth.revision || self.auth.user(user).is_none() {
                    return Err(AuthRejection::OldRevision);
                }
                Ok(())
            }
            AuthChange::UserAdd { name, password_hash } => self.add_user(name, password_hash),
            AuthChange::UserDelete { name } => self.delete_user(name),
            AuthChange::UserChangePassword { name, password_hash } => {
                self.change_user(name, |user| {
                    // As in etcd, a passwordless user stays passwordless.
                    if let Some(current) = &mut user.password_hash {
                        current.clone_from(password_hash);
                    }
                    user.old_password = None;
                    Ok(())
                })
            }
            AuthChange::UserRotatePassword { name, password_hash, old_ends_unix_seconds } => {
                self.rotate_password(name, password_hash, *old_ends_unix_seconds)
            }
            AuthChange::UserEndOldPassword { name, replaced_at } => {
                self.change_user(name, |user| {
                    let ended = user.old_password.take_if(|old| old.replaced_at == *replaced_at);
                    ended.map(drop).ok_or(AuthRejection::InvalidManagement)
                })
            }
            AuthChange::UserAllowBackups { name, allowed } => self.allow_backups(name, *allowed),
            AuthChange::UserGrantRole { user, role } => self.grant_role(user, role),
            AuthChange::UserRevokeRole { user, role } => {
                if self.auth.enabled && user == ROOT && role == ROOT {
                    return Err(AuthRejection::InvalidManagement);
                }
                self.change_user(user, |user| {
                    user.roles.remove(role).then_some(()).ok_or(AuthRejection::RoleNotGranted)
                })
            }
            AuthChange::RoleAdd { name } => self.add_role(name),
            AuthChange::RoleDelete { name } => self.delete_role(name),
            AuthChange::RoleGrantPermission { role, permission } => self.grant(role, permission),
            AuthChange::RoleRevokePermission { role, range } => {
                self.change_role(role, |permissions| {
                    let found = permissions.binary_search_by(|it| compare_ranges(&it.range, range));
                    permissions.remove(found.map_err(|_| AuthRejection::PermissionNotGranted)?);
                    Ok(())
                })
            }
        }
    }

    /// Increments the auth revision and returns the tables for modification.
    fn bump_revision(&mut self) -> &mut Auth {
        let auth = Arc::make_mut(self.auth);
        auth.revision += 1;
        auth
    }

    /// As in etcd, this does not raise the revision of the tables.
    fn enable(&mut self) -> AuthResult {
        if self.auth.enabled {
            return Ok(());
        }
        let root = self.auth.user(ROOT).ok_or(AuthRejection::RootUserNotFound)?;
        if !root.roles.contains(ROOT) {
            return Err(AuthRejection::RootRoleNotGranted);
        }
        Arc::make_mut(self.auth).enabled = true;
        Ok(())
    }

    fn add_user(&mut self, name: &str, password_hash: &Option<PasswordHash>) -> AuthResult {
        check_name(name, AuthRejection::UserEmpty)?;
        if self.auth.users.contains_key(name) {
            return Err(AuthRejection::UserExists);
        }
        if self.auth.users.len() >= MAX_USERS {
            return Err(AuthRejection::TooManyUsers);
        }
        self.store_user(name, User::new(password_hash.clone(), Default::default()));
        self.bump_revision();
        Ok(())
    }

    fn rotate_password(
        &mut self,
        name: &str,
        new: &PasswordHash,
        ends_unix_seconds: u64,
    ) -> AuthResult {
        let replaced_at = self.auth.revision + 1;
        self.change_user(name, |user| {
            // A second rotation would end the password that clients may still have.
            if user.old_password.is_some() {
                return Err(AuthRejection::RotationUnderWay);
            }
            let hash = user.password_hash.replace(new.clone()).ok_or(AuthRejection::NoPassword)?;
            user.old_password = Some(OldPassword { hash, replaced_at, ends_unix_seconds });
            Ok(())
        })
    }

    fn allow_backups(&mut self, name: &str, allowed: bool) -> AuthResult {
        // A repetition keeps the revision, because a new one voids all signed tokens.
        if self.auth.user(name).is_some_and(|user| user.may_back_up == allowed) {
            return Ok(());
        }
        self.change_user(name, |user| {
            user.may_back_up = allowed;
            Ok(())
        })
    }

    fn delete_user(&mut self, name: &str) -> AuthResult {
        if self.auth.enabled && name == ROOT {
            return Err(AuthRejection::InvalidManagement);
        }
        self.auth.user(name).ok_or(AuthRejection::UserNotFound)?;
        self.bump_revision().set_user(name, None);
        self.batch.remove(schema::user_key(name));
        Ok(())
    }

    fn grant_role(&mut self, name: &str, role: &str) -> AuthResult {
        let user = self.auth.user(name).ok_or(AuthRejection::UserNotFound)?;
        // Role root has all permissions, even if it does not exist.
        if role != ROOT && self.auth.role(role).is_none() {
            return Err(AuthRejection::RoleNotFound);
        }
        if user.roles.contains(role) {
            return Ok(());
        }
        if user.roles.len() >= MAX_ROLES_PER_USER {
            return Err(AuthRejection::TooManyRolesOfUser);
        }
        self.change_user(name, |user| {
            user.roles.insert(role.to_owned());
            Ok(())
        })
    }

    fn add_role(&mut self, name: &str) -> AuthResult {
        check_name(name, AuthRejection::RoleEmpty)?;
        if self.auth.roles.contains_key(name) {
            return Err(AuthRejection::RoleExists);
        }
        if self.auth.roles.len() >= MAX_ROLES {
            return Err(AuthRejection::TooManyRoles);
        }
        self.batch.put(schema::role_key(name), encode_role(&Role::default()));
        self.bump_revision().set_role(name, Some(Role::default()));
        Ok(())
    }

    /// Also removes the role from all users.
    fn delete_role(&mut self, name: &str) -> AuthResult {
        if self.auth.enabled && name == ROOT {
            return Err(AuthRejection::InvalidManagement);
        }
        self.auth.role(name).ok_or(AuthRejection::RoleNotFound)?;
        self.bump_revision().set_role(name, None);
        self.batch.remove(schema::role_key(name));
        for user_name in Vec::from_iter(self.auth.users_with(name).map(|(it, _)| it.to_owned())) {
            let mut user = self.auth.user(&user_name).expect("it was found in the table").clone();
            user.roles.remove(name);
            self.store_user(&user_name, user);
        }
        Ok(())
    }

    fn grant(&mut self, role: &str, permission: &Permission) -> AuthResult {
        // Also checked before the proposal. An empty range would break the order of the others.
        if permission.range.is_empty() || permission.range.start().is_empty() {
            return Err(AuthRejection::InvalidManagement);
        }
        self.change_role(role, |permissions| {
            match permissions.binary_search_by(|it| compare_ranges(&it.range, &permission.range)) {
                Ok(at) => permissions[at].kind = permission.kind,
                Err(at) => permissions.insert(at, permission.clone()),
            }
            let bytes: usize = permissions.iter().map(Permission::bytes).sum();
            if bytes > MAX_ROLE_BYTES { Err(AuthRejection::RoleTooLarge) } else { Ok(()) }
        })
    }

    fn change_user(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut User) -> AuthResult,
    ) -> AuthResult {
        let mut user = self.auth.user(name).ok_or(AuthRejection::UserNotFound)?.clone();
        change(&mut user)?;
        self.store_user(name, user);
        self.bump_revision();
        Ok(())
    }

    fn change_role(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Vec<Permission>) -> AuthResult,
    ) -> AuthResult {
        let role = self.auth.role(name).ok_or(AuthRejection::RoleNotFound)?;
        let mut permissions = role.permissions.clone();
        change(&mut permissions)?;
        let role = Role::new(permissions);
        self.batch.put(schema::role_key(name), encode_role(&role));
        self.bump_revision().set_role(name, Some(role));
        Ok(())
    }

    fn store_user(&mut self, name: &str, user: User) {
        self.batch.put(schema::user_key(name), user.encode());
        Arc::make_mut(self.auth).set_user(name, Some(user));
    }
}

impl Auth {
    pub(super) fn users_with(&self, role: &str) -> impl Iterator<Item = (&str, &User)> {
        self.users().filter(move |(_, user)| user.roles.contains(role))
    }
}

fn check_name(name: &str, empty: AuthRejection) -> AuthResult {
    match name.len() {
        0 => Err(empty),
        length if length > MAX_NAME_BYTES => Err(AuthRejection::NameTooLong),
        _ => Ok(()),
    }
}
