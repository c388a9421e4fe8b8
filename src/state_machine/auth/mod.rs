//! Users, roles and their permissions.
//!
//! The tables are replicated state: they change by entries ([`AuthChange`]) and are stored pair by pair.
//! While authentication is enabled, [`Auth::check`] is called for every entry before it is applied, with the
//! tables as of the previous entry. So the result does not depend on the member that received a call, or on
//! how far that member had applied the log.
//!
//! A table never changes in place: readers have an [`Arc`] of it. Each role has its permissions as merged spans,
//! and a check walks the roles of its user. So memory grows with the sum of users and permissions, not with their product.

mod change;
mod password;
mod rights;
mod size;
mod spans;
mod user;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use change::AuthChange;
pub use password::PasswordHash;
pub use rights::{Access, Right};
pub use user::{ACCOUNTS_SINCE, OLDEST_LOGIN, User};

use super::{Fault, codec, schema};
use holdfast_base::encoding;
use holdfast_base::types::KeyRange;
use spans::Spans;

/// The user that must exist before authentication can be enabled, and the role with all permissions.
pub const ROOT: &str = "root";

/// The maximum numbers of users and roles: all are kept in memory, and each change reads them.
pub const MAX_USERS: usize = 10_000;
pub const MAX_ROLES: usize = 10_000;
/// The maximum number of roles of a user.
pub const MAX_ROLES_PER_USER: usize = 1_000;
/// The longest name of a user or a role.
pub const MAX_NAME_BYTES: usize = 1_024;
/// The maximum size of the permissions of a role, as counted by [`Permission::bytes`].
pub const MAX_ROLE_BYTES: usize = 1 << 20;

/// The revision of a store without users.
const FIRST_REVISION: u64 = 1;

/// The authenticated client of an entry. An entry from an unauthenticated client has none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Principal {
    /// The cluster itself, which has all permissions.
    Server,
    User {
        name: String,
        /// The revision of the tables when the user's token was checked.
        auth_revision: u64,
    },
}

/// Why a command is refused because of users, roles or permissions. The order is part of the digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AuthRejection {
    #[error("there is no user root")]
    RootUserNotFound,
    #[error("user root does not have role root")]
    RootRoleNotGranted,
    #[error("the user exists already")]
    UserExists,
    /// Also returned if the caller is not authenticated.
    #[error("the user has no name")]
    UserEmpty,
    #[error("there is no such user")]
    UserNotFound,
    #[error("the role exists already")]
    RoleExists,
    #[error("the role has no name")]
    RoleEmpty,
    #[error("there is no such role")]
    RoleNotFound,
    #[error("the user does not have the role")]
    RoleNotGranted,
    #[error("the role does not have the permission")]
    PermissionNotGranted,
    /// A change after which no user could administer the cluster, or a permission for an empty range.
    #[error("users and roles must not be changed so")]
    InvalidManagement,
    #[error("the user may not do this")]
    PermissionDenied,
    /// The tables have changed since the caller's token was checked.
    #[error("users or roles have changed meanwhile")]
    OldRevision,
    #[error("authentication is not enabled")]
    Disabled,
    #[error("there are {MAX_USERS} users")]
    TooManyUsers,
    #[error("there are {MAX_ROLES} roles")]
    TooManyRoles,
    #[error("the user has {MAX_ROLES_PER_USER} roles")]
    TooManyRolesOfUser,
    #[error("the name is longer than {MAX_NAME_BYTES} bytes")]
    NameTooLong,
    #[error("the permissions of the role take more than {MAX_ROLE_BYTES} bytes")]
    RoleTooLarge,
    #[error(
        "the user's old password is still valid: wait until it ends, or first set the old password again without --keep-old, and then rotate"
    )]
    RotationUnderWay,
    #[error("the user has no password that could be kept")]
    NoPassword,
}

/// What a permission allows. The order is part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PermissionKind {
    Read,
    Write,
    ReadWrite,
    /// An undefined permission type. It is stored, as in etcd, and allows nothing.
    Unknown(i32),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    pub range: KeyRange,
    pub kind: PermissionKind,
}

impl Permission {
    /// The size of the permission in a role.
    fn bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 16;
        let end = match &self.range {
            KeyRange::Span { end, .. } => end.len(),
            KeyRange::One(_) | KeyRange::From(_) => 0,
        };
        OVERHEAD_BYTES + self.range.start().len() + end
    }
}

/// Orders ranges by start, then by end: a single key first, and a range without an end last.
pub(super) fn compare_ranges(a: &KeyRange, b: &KeyRange) -> Ordering {
    fn end(range: &KeyRange) -> (u8, &[u8]) {
        match range {
            KeyRange::One(_) => (0, &[]),
            KeyRange::Span { end, .. } => (1, end),
            KeyRange::From(_) => (2, &[]),
        }
    }
    a.start().cmp(b.start()).then_with(|| end(a).cmp(&end(b)))
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Role {
    /// In the order of their ranges, without duplicates.
    permissions: Vec<Permission>,
    read: Spans,
    write: Spans,
}

impl Role {
    fn new(mut permissions: Vec<Permission>) -> Role {
        permissions.shrink_to_fit();
        let spans = |kind: PermissionKind| {
            let granted = permissions
                .iter()
                .filter(|it| [kind, PermissionKind::ReadWrite].contains(&it.kind));
            Spans::from_ranges(granted.map(|permission| &permission.range))
        };
        Role { read: spans(PermissionKind::Read), write: spans(PermissionKind::Write), permissions }
    }

    fn spans(&self, right: Right) -> &Spans {
        match right {
            Right::Read => &self.read,
            Right::Write => &self.write,
        }
    }

    pub fn permissions(&self) -> &[Permission] {
        &self.permissions
    }
}

/// All users and roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    /// Each change copies both maps, so the copies share the names.
    users: BTreeMap<Arc<str>, Arc<User>>,
    roles: BTreeMap<Arc<str>, Arc<Role>>,
    /// The sum of the sizes of all users and roles.
    size_bytes: u64,
}

impl Default for Auth {
    fn default() -> Auth {
        let (users, roles) = Default::default();
        Auth { enabled: false, revision: FIRST_REVISION, users, roles, size_bytes: 0 }
    }
}

impl Auth {
    /// Whether callers must be authenticated.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// A revision that grows with each change of the tables.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(Arc::as_ref)
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name).map(Arc::as_ref)
    }

    /// Ordered by name.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.users.iter().map(|(name, user)| (name.as_ref(), user.as_ref()))
    }

    /// Ordered by name.
    pub fn roles(&self) -> impl Iterator<Item = (&str, &Role)> {
        self.roles.iter().map(|(name, role)| (name.as_ref(), role.as_ref()))
    }

    /// Adds, replaces or removes a user.
    fn set_user(&mut self, name: &str, user: Option<User>) {
        self.size_bytes += user.as_ref().map_or(0, |it| it.size_bytes(name));
        let former = match user {
            Some(user) => self.users.insert(name.into(), Arc::new(user)),
            None => self.users.remove(name),
        };
        self.size_bytes -= former.map_or(0, |it| it.size_bytes(name));
    }

    /// The same for a role.
    fn set_role(&mut self, name: &str, role: Option<Role>) {
        self.size_bytes += role.as_ref().map_or(0, |it| it.size_bytes(name));
        let former = match role {
            Some(role) => self.roles.insert(name.into(), Arc::new(role)),
            None => self.roles.remove(name),
        };
        self.size_bytes -= former.map_or(0, |it| it.size_bytes(name));
    }

    /// How many pairs the tables have in the engine.
    pub(super) fn rows(&self) -> usize {
        self.users.len() + self.roles.len()
    }

    /// The tables as pairs for an engine; none if they never changed.
    pub(super) fn pairs(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        if *self == Auth::default() {
            return Vec::new();
        }
        let meta = (schema::AUTH_KEY.into(), self.encode_meta());
        let users = self.users.iter();
        let users = users.map(|(name, user)| (schema::user_key(name), user.encode()));
        let roles = self.roles.iter();
        let roles = roles.map(|(name, role)| (schema::role_key(name), encode_role(role)));
        std::iter::once(meta).chain(users).chain(roles).collect()
    }

    fn encode_meta(&self) -> Vec<u8> {
        encoding::encode(&StoredAuth { enabled: self.enabled, revision: self.revision }, 10)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredAuth {
    pub enabled: bool,
    pub revision: u64,
}

fn encode_role(role: &Role) -> Vec<u8> {
    encoding::encode(&role.permissions, 32)
}

/// Loads the tables from an engine, pair by pair.
impl Auth {
    pub(super) fn load_meta(&mut self, value: &[u8]) -> Result<(), Fault> {
        let stored: StoredAuth = codec::decode_value("auth numbers", value)?;
        (self.enabled, self.revision) = (stored.enabled, stored.revision);
        Ok(())
    }

    pub(super) fn load_user(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let name = schema::name(key).ok_or_else(|| codec::bad_key("user", key))?;
        let user = User::decode(value)?;
        self.set_user(&name, Some(user));
        Ok(())
    }

    pub(super) fn load_role(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let name = schema::name(key).ok_or_else(|| codec::bad_key("role", key))?;
        let permissions: Vec<Permission> = codec::decode_value("role", value)?;
        if !permissions.is_sorted_by(|a, b| compare_ranges(&a.range, &b.range).is_lt()) {
            return Err(Fault::corrupt("role", "its permissions are out of order"));
        }
        self.set_role(&name, Some(Role::new(permissions)));
        Ok(())
    }
}
