//! A user, and its stored forms.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::PasswordHash;
use crate::Fault;
use holdfast_base::encoding;

/// The first cluster version in which a user can have an [`OldPassword`] or the right to make backups.
pub const ACCOUNTS_SINCE: u32 = 4;
/// The auth revision of a login that ends with any old password: it has used one, or its age is unknown.
pub const OLDEST_LOGIN: u64 = 0;

/// A user with an old password or the right to make backups. All others have the default format.
const FORMAT_EXTENDED: u8 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct User {
    /// `None` for a user that has no password and cannot log in with one.
    pub password_hash: Option<PasswordHash>,
    pub roles: BTreeSet<String>,
    pub old_password: Option<OldPassword>,
    /// Not a role, because earlier releases allow roles of any name.
    pub may_back_up: bool,
}

/// A password that was replaced, and stays valid until [`super::AuthChange::UserEndOldPassword`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldPassword {
    pub hash: PasswordHash,
    /// The first auth revision with the new password. Logins of earlier revisions end with the old one.
    pub replaced_at: u64,
    /// When the leader ends it. This is a time of day, because an outage stops cluster time and would extend it.
    pub ends_unix_seconds: u64,
}

impl OldPassword {
    pub fn is_due(&self, unix_ms: u64) -> bool {
        unix_ms / 1_000 >= self.ends_unix_seconds
    }
}

impl User {
    pub(crate) fn new(password_hash: Option<PasswordHash>, roles: BTreeSet<String>) -> User {
        User { password_hash, roles, old_password: None, may_back_up: false }
    }

    /// Whether the stored user `value` needs [`ACCOUNTS_SINCE`].
    pub(crate) fn is_extended(value: &[u8]) -> bool {
        value.first() == Some(&FORMAT_EXTENDED)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let plain = (&self.password_hash, &self.roles);
        if self.old_password.is_none() && !self.may_back_up {
            return encoding::encode(&plain, 96);
        }
        encoding::encode_as(FORMAT_EXTENDED, &(plain, &self.old_password, self.may_back_up), 192)
    }

    pub(crate) fn decode(value: &[u8]) -> Result<User, Fault> {
        let decoded = match User::is_extended(value) {
            true => encoding::decode_as(FORMAT_EXTENDED, value),
            false => encoding::decode(value).map(|plain| (plain, None, false)),
        };
        let ((password_hash, roles), old_password, may_back_up) =
            decoded.map_err(|reason| Fault::corrupt("user", reason))?;
        Ok(User { password_hash, roles, old_password, may_back_up })
    }
}
