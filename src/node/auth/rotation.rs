//! After a rotation, a user has two passwords until the deadline of the old one.
//!
//! Each token has the auth revision of its login, or the lowest revision if that login used the old password. At the
//! deadline the leader proposes one entry, which ends the old password and all tokens from before its replacement. So no
//! rule of apply reads a clock.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering;

use super::{Caller, HostUses, Logins, Proof, hash_token};
use holdfast_base::sync::locked;
use holdfast_base::types::CHANGE;
use holdfast_base::types::text::escaped;
use holdfast_fairness::fair::{self, Resource};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    Auth, AuthChange, Command, OLDEST_LOGIN, PasswordHash, Principal, Session,
};

/// Whether any user has an old password.
pub(super) fn is_under_way(auth: &Auth) -> bool {
    auth.users().any(|(_, user)| user.old_password.is_some())
}

impl Caller {
    pub(super) fn has_used_old_password(&self) -> bool {
        let (Some(auth), Some(Proof::Password(name, hash))) = (&self.auth, &self.proof) else {
            return false;
        };
        auth.user(name).is_some_and(|user| user.password_hash.as_ref() != Some(hash))
    }
}

impl Logins {
    /// The deadline of a password that is kept for at least `seconds` from now, in seconds since the Unix epoch.
    pub fn password_deadline(&self, seconds: u64) -> u64 {
        self.replica.clock.wall_ms().div_ceil(1_000) + seconds
    }

    /// Sets a password in the member's own name, for a caller that has proved its access to the data directory.
    ///
    /// # Errors
    ///
    /// A text for the operator.
    pub async fn set_password(
        &self,
        name: String,
        password_hash: PasswordHash,
        keep_old_seconds: Option<u64>,
    ) -> Result<(), String> {
        let account = escaped(name.as_bytes());
        let change = match keep_old_seconds.map(|seconds| self.password_deadline(seconds)) {
            Some(old_ends_unix_seconds) => {
                AuthChange::UserRotatePassword { name, password_hash, old_ends_unix_seconds }
            }
            None => AuthChange::UserChangePassword { name, password_hash },
        };
        // Without a quorum the change could otherwise wait in a log, and take effect long after its caller gave up.
        let confirmed = self.reader.read_barrier().await;
        confirmed.map_err(|failure| {
            format!("nothing was changed, because this member has no quorum: {failure}")
        })?;
        let applied = self.proposer.propose(Some(Principal::Server), Command::Auth(change)).await;
        let outcome = match &applied {
            Ok(_) => "made",
            Err(Failure::Rejected(rejection)) => {
                return Err(format!("nothing was changed: {rejection}"));
            }
            Err(_) => "unknown",
        };
        tracing::info!(target: CHANGE, account, keep_old_seconds, outcome, "a new password was requested through the data directory");
        applied
            .map(drop)
            .map_err(|failure| format!("the password may or may not have changed: {failure}"))
    }

    /// Ends the old passwords whose deadline has passed. The leader calls this regularly.
    pub(crate) async fn end_old_passwords(&self) {
        let (auth, now_ms) = (self.auth(), self.replica.clock.wall_ms());
        let due = auth.users().filter_map(|(name, user)| {
            let old = user.old_password.as_ref().filter(|old| old.is_due(now_ms))?;
            Some((name.to_owned(), old.replaced_at))
        });
        for (name, replaced_at) in Vec::from_iter(due) {
            let account = escaped(name.as_bytes());
            let end = Command::Auth(AuthChange::UserEndOldPassword { name, replaced_at });
            let _turn = self.state.pacer.turn().await;
            if let Err(failure) = self.proposer.propose(Some(Principal::Server), end).await {
                tracing::debug!(%failure, account, "an old password is not ended yet");
                return;
            }
            tracing::info!(target: CHANGE, account, "a user's old password has ended");
        }
    }

    /// Whether any user has an old password, as applied here.
    pub fn is_rotating(&self) -> bool {
        self.state.is_rotating.load(Ordering::Relaxed)
    }

    /// Notes a call with a token, if that will end with an old password. Its client may not log in again before that.
    pub fn note_token_use(&self, token: &str, host: IpAddr) {
        let now_ms = self.replica.clock.wall_ms();
        let login = match &self.state.settings.jwt {
            Some(jwt) => jwt.bearer(token, now_ms).map(|bearer| {
                (bearer.user, jwt.password_revision(token, now_ms).unwrap_or(OLDEST_LOGIN))
            }),
            None => token
                .rsplit_once('.')
                .and_then(|(random, _)| locked(&self.state.tokens).login(&hash_token(random))),
        };
        let Some((name, auth_revision)) = login else { return };
        let auth = self.auth();
        let old = auth.user(&name).and_then(|user| user.old_password.as_ref());
        if old.is_some_and(|old| auth_revision < old.replaced_at) {
            self.note_password_use(&name, host, true);
        }
    }

    pub(super) fn note_password_use(&self, user: &str, host: IpAddr, is_old: bool) {
        let unix_seconds = self.replica.clock.wall_ms() / 1_000;
        locked(&self.state.password_uses).note(user, host, is_old, unix_seconds);
    }

    /// What this member has seen of the users that have an old password.
    pub fn password_uses(&self) -> HostUses {
        let auth = self.auth();
        let has_two = |name: &str| auth.user(name).is_some_and(|user| user.old_password.is_some());
        locked(&self.state.password_uses).of(has_two)
    }

    /// For each user, the sessions that will lose their login with its old password.
    pub async fn old_logins(&self) -> Result<BTreeMap<String, Vec<Session>>, Failure> {
        if !self.is_rotating() {
            return Ok(BTreeMap::new());
        }
        let find = self.replica.machine().old_logins();
        fair::on_thread(Resource::Reading, find).await.map_err(|_| Failure::Stopping)
    }
}
