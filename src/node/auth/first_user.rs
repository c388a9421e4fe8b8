//! Turns authentication on before a new cluster serves its first client.
//!
//! A member serves clients only after it has published its name. So a cluster is new while no member has done that,
//! and a later start neither resets the password nor undoes `auth disable`.

use crate::machine::{AuthChange, AuthRejection, Command, PasswordHash, ROOT, Rejection};
use crate::node::{Failure, Node};

impl Node {
    /// Several members may run this at once. Each step is harmless twice, and refused once authentication is on.
    pub(in crate::node) async fn create_root(&self, hash: &PasswordHash) -> Result<(), Failure> {
        let root = || ROOT.to_owned();
        self.read_barrier().await?;
        for change in [
            AuthChange::UserAdd { name: root(), password_hash: Some(hash.clone()) },
            // A restored snapshot can have this user, although its authentication was off.
            AuthChange::UserChangePassword { name: root(), password_hash: hash.clone() },
            AuthChange::RoleAdd { name: root() },
            AuthChange::UserGrantRole { user: root(), role: root() },
            AuthChange::Enable,
        ] {
            let has_served = self.members().iter().any(|it| !it.client_urls.is_empty());
            if self.auth_enabled() {
                break;
            } else if has_served {
                tracing::warn!(
                    "authentication is off: --holdfast-root-password-hash applies only to a new cluster, so run \
                     `holdfast auth enable`"
                );
                break;
            }
            match self.propose(None, Command::Auth(change)).await {
                Ok(_)
                | Err(Failure::Rejected(Rejection::Auth(
                    AuthRejection::UserExists | AuthRejection::RoleExists,
                ))) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }
}
