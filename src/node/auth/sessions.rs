//! Using a session needs no password check.
//!
//! A token expires on each member that does not see it, and a restart forgets it. So after a failover all holders would
//! have to log in at once. Instead a session stores the hash of its last token, which is good for all of its commands
//! as long as the session lasts, and for nothing else.

use super::{AuthState, Caller, Credentials, Logins, Proof, TokenHash, hash_token};
use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_base::types::LeaseId;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Machine, OLDEST_LOGIN, SessionAction};

/// The credentials of a session's client, with the hash of its token. A stream needs that for each command.
#[derive(Clone, Copy)]
pub struct SessionLogin<'a> {
    credentials: Credentials<'a>,
    token_sha256: Option<TokenHash>,
}

impl<'a> From<Credentials<'a>> for SessionLogin<'a> {
    fn from(credentials: Credentials<'a>) -> SessionLogin<'a> {
        let parts = credentials.token.and_then(|token| token.rsplit_once('.'));
        SessionLogin { credentials, token_sha256: parts.map(|(random, _)| hash_token(random)) }
    }
}

impl Logins {
    /// As [`Logins::caller_now`], for a command or a renewal of the session on `lease`.
    pub fn session_caller(
        &self,
        login: SessionLogin<'_>,
        lease: LeaseId,
    ) -> Result<Caller, Failure> {
        let remembered = self.token_hash(login).map(|token| Proof::Remembered(lease, token));
        let caller = remembered.and_then(|proof| self.caller_with(Some(proof)).ok());
        caller.map_or_else(|| self.caller_now(login.credentials), Ok)
    }

    /// What makes the session on `lease` remember the token of `login`, if it should and does not yet.
    pub fn new_login(&self, login: SessionLogin<'_>, lease: LeaseId) -> Option<SessionAction> {
        let token = self.token_hash(login);
        let token_sha256 = token.filter(|token| self.remembered_user(lease, token).is_none())?;
        let auth_revision = match &self.state.settings.jwt {
            Some(jwt) => {
                jwt.password_revision(login.credentials.token?, self.replica.clock.wall_ms())
            }
            None => locked(&self.state.tokens).auth_revision(&token_sha256),
        };
        let auth_revision = auth_revision.unwrap_or(OLDEST_LOGIN);
        Some(SessionAction::RememberLogin { token_sha256, auth_revision })
    }

    pub(super) fn remembered_user(&self, lease: LeaseId, token: &TokenHash) -> Option<String> {
        let machine = self.replica.machine();
        let (remembered, user) = machine.session_login(lease)?;
        if mutant::is("any-token-attaches") {
            return Some(user.to_owned());
        }
        (remembered == token).then(|| user.to_owned())
    }

    /// For tests: forgets all tokens, as if they had expired.
    pub fn expire_tokens(&self) {
        *locked(&self.state.tokens) = Default::default();
    }

    /// `None` also for a signed token that has expired.
    fn token_hash(&self, login: SessionLogin<'_>) -> Option<TokenHash> {
        let token = login.credentials.token.filter(|_| self.auth_enabled())?;
        if mutant::is("session-outlasts-exp") {
            return login.token_sha256;
        }
        if let Some(jwt) = &self.state.settings.jwt {
            jwt.bearer(token, self.replica.clock.wall_ms())?;
        }
        login.token_sha256
    }

    /// `None` if the lease has no session.
    pub fn session_user(&self, lease: LeaseId) -> Option<String> {
        self.replica.machine().session(lease).map(|session| session.user.clone())
    }
}

impl AuthState {
    /// Counts a request of a session as a use of its token here too, so that it stays valid for the client's other calls.
    pub fn on_request(&self, machine: &Machine, lease: LeaseId) {
        if self.is_enabled()
            && let Some((token, _)) = machine.session_login(lease)
        {
            locked(&self.tokens).use_token(token, self.clock.monotonic(), self.settings.token_ttl);
        }
    }
}
