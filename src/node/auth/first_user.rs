//! Turns authentication on before a new cluster serves its first client.
//!
//! A member serves clients only after it has published its name. So a cluster is new while no member has done that,
//! and a later start neither resets the password nor undoes `auth disable`. An older cluster without that user gets it too,
//! or these settings would leave it open unnoticed.

use std::time::Duration;

use super::Logins;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{AuthChange, AuthRejection, Command, PasswordHash, ROOT, Rejection};

const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Logins {
    /// Tries until it is done.
    pub(crate) async fn create_root(&self, hash: &PasswordHash) {
        let mut was_missing = false;
        while let Err(failure) = self.try_root(hash, &mut was_missing).await {
            tracing::debug!(%failure, "the user root is not created yet; trying again");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Several members may run this at once. Each step is harmless twice, and refused once authentication is on.
    async fn try_root(&self, hash: &PasswordHash, was_missing: &mut bool) -> Result<(), Failure> {
        let root = || ROOT.to_owned();
        self.reader.read_barrier().await?;
        *was_missing |= self.auth().user(ROOT).is_none();
        for change in [
            AuthChange::UserAdd { name: root(), password_hash: Some(hash.clone()) },
            // A restored snapshot can have this user, although its authentication was off.
            AuthChange::UserChangePassword { name: root(), password_hash: hash.clone() },
            AuthChange::RoleAdd { name: root() },
            AuthChange::UserGrantRole { user: root(), role: root() },
            AuthChange::Enable,
        ] {
            let has_served = self.replica.members().iter().any(|it| !it.client_urls.is_empty());
            if self.auth_enabled() {
                break;
            } else if has_served && !*was_missing {
                tracing::warn!(
                    "authentication is off: --holdfast-root-password-hash applies only to a new cluster, so run \
                     `holdfast auth enable`"
                );
                break;
            }
            match self.proposer.propose(None, Command::Auth(change)).await {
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
