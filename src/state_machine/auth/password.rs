//! The stored form of a password.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A bcrypt hash in its usual text form, or any other string, which matches no password. It is computed
/// before an entry is proposed, so no entry contains the password itself.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(pub String);

/// Leaves out the hash, so that it does not appear in logs, where passwords could be guessed from it.
impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(..)")
    }
}
