//! The rights of a caller whose stream is already open. They follow its user, because a stream outlasts its token.

use tokio::sync::watch;

use super::{Caller, Logins, Proof};
use holdfast_base::sync::locked;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{AuthRejection, Principal, Rejection};

impl Caller {
    /// The user to keep for [`Logins::present_rights`].
    pub fn stream_user(&self) -> Option<Principal> {
        match &self.proof {
            // A certificate stands for any user of its name, also for a later one.
            Some(Proof::Certificate(name)) => {
                Some(Principal::User { name: name.clone(), auth_revision: u64::MAX })
            }
            _ => self.principal.clone(),
        }
    }
}

impl Logins {
    /// Changes whenever a caller may have lost a right, before any later entry is applied.
    pub fn revocations(&self) -> watch::Receiver<()> {
        self.state.revocations.subscribe()
    }

    /// The rights that `user` has now.
    ///
    /// # Errors
    ///
    /// [`AuthRejection::PermissionDenied`] if another user has taken its name.
    pub fn present_rights(&self, user: Option<&Principal>) -> Result<Caller, Failure> {
        let auth = self.auth();
        let mut principal = user.cloned().filter(|_| auth.is_enabled());
        if let Some(Principal::User { name, auth_revision }) = &mut principal {
            let added_at = locked(&self.state.users_added_at).get(name).copied();
            if added_at > Some(*auth_revision) {
                return Err(Rejection::from(AuthRejection::PermissionDenied).into());
            }
            *auth_revision = auth.revision();
        }
        Ok(Caller { auth: auth.is_enabled().then_some(auth), principal, proof: None })
    }
}
