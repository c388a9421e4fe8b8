//! Authentication: logins, tokens, and calls in the name of a user ([`Auth`] has the users and their rights).
//!
//! A token has the form `RANDOM.INDEX`. The member that verifies the password chooses RANDOM and proposes an
//! entry with its SHA-256. Every member that applies the entry stores the hash and the user name, in memory
//! only. INDEX is a log index at or after that entry: a lagging member waits until it has applied INDEX before
//! it checks the token.
//!
//! A member drops a token when it has not been used there for `--auth-token-ttl`, when its user is removed or
//! changes password, and on restart. The client then gets an error and logs in again.
//!
//! With `--auth-token=jwt`, tokens are signed instead ([`jwt`]), and members store none.

mod first_user;
pub mod jwt;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use sha2::{Digest as _, Sha256};

use self::jwt::{Bearer, Jwt};
use super::{Applied, Failure, Node, locked};
use crate::clock::{Clock, Entropy};
use crate::fair::{self, Resource};
use crate::machine::{
    Access, Auth, AuthChange, AuthRejection, Command, Machine, PasswordHash, Principal, Rejection,
    Right, Txn,
};
use crate::types::LeaseId;

/// The maximum number of tokens per member. Beyond that, a new token replaces the one that would expire
/// first.
const MAX_TOKENS: usize = 100_000;
/// The expiry of a token is not updated more often than this.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often a login or a command is tried if users or roles change in the meantime.
const ATTEMPTS: usize = 5;
/// bcrypt ignores all further bytes.
const MAX_PASSWORD_BYTES: usize = 72;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthSettings {
    /// An unused token expires after this time.
    pub token_ttl: Duration,
    pub bcrypt_cost: u32,
    /// Issues signed tokens, instead of tokens that members store.
    pub jwt: Option<Arc<Jwt>>,
}

impl Default for AuthSettings {
    fn default() -> AuthSettings {
        AuthSettings { token_ttl: Duration::from_secs(300), bcrypt_cost: 10, jwt: None }
    }
}

/// Why a login failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoginFailure {
    /// The user does not exist, or the password is wrong.
    Wrong,
    /// The user has no password.
    Passwordless,
    /// This member only has the key for verifying tokens.
    CannotSign,
    Failed(Failure),
}

/// Why a password was not hashed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PasswordFailure {
    TooLong { max_bytes: usize },
    Failed(Failure),
}

type TokenHash = [u8; 32];

fn hash_token(random: &str) -> TokenHash {
    Sha256::digest(random.as_bytes()).into()
}

/// A token that is stored on this member.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Token {
    user: String,
    /// Monotonic time.
    expires_at: Duration,
}

/// Tokens, keyed by hash so that neither a memory dump nor lookup timing reveals them.
#[derive(Debug, Default)]
struct Tokens {
    by_hash: BTreeMap<TokenHash, Token>,
    by_expiry: BTreeSet<(Duration, TokenHash)>,
}

impl Tokens {
    fn insert(&mut self, hash: TokenHash, user: String, now: Duration, expires_at: Duration) {
        self.remove(&hash);
        while let Some((end, oldest)) = self.by_expiry.first().copied()
            && (end <= now || self.by_hash.len() >= MAX_TOKENS)
        {
            self.remove(&oldest);
        }
        self.by_expiry.insert((expires_at, hash));
        self.by_hash.insert(hash, Token { user, expires_at });
    }

    fn remove(&mut self, hash: &TokenHash) {
        if let Some(token) = self.by_hash.remove(hash) {
            self.by_expiry.remove(&(token.expires_at, *hash));
        }
    }

    /// The user of a token. Extends the token's expiry to `now` plus `ttl`.
    fn use_token(&mut self, hash: &TokenHash, now: Duration, ttl: Duration) -> Option<String> {
        let token = self.by_hash.get_mut(hash).filter(|token| token.expires_at > now)?;
        let user = token.user.clone();
        let expires_at = now + ttl;
        if expires_at.saturating_sub(token.expires_at) >= MIN_REFRESH_INTERVAL.min(ttl / 4) {
            self.by_expiry.remove(&(token.expires_at, *hash));
            token.expires_at = expires_at;
            self.by_expiry.insert((expires_at, *hash));
        }
        Some(user)
    }

    fn remove_user(&mut self, user: &str) {
        let user_tokens = self.by_hash.iter().filter(|(_, token)| token.user == user);
        let hashes: Vec<TokenHash> = user_tokens.map(|(hash, _)| *hash).collect();
        hashes.iter().for_each(|hash| self.remove(hash));
    }
}

/// A copy of users and roles that can be read without locking the machine, and the tokens stored on this
/// member.
pub struct AuthState {
    settings: AuthSettings,
    clock: Arc<dyn Clock>,
    /// A copy of the table's flag, for fast calls in clusters without authentication.
    enabled: AtomicBool,
    table: ArcSwap<Auth>,
    tokens: Mutex<Tokens>,
}

impl AuthState {
    pub fn new(settings: AuthSettings, clock: Arc<dyn Clock>, machine: &Machine) -> AuthState {
        AuthState {
            settings,
            clock,
            enabled: AtomicBool::new(machine.auth().is_enabled()),
            table: ArcSwap::new(machine.auth().clone()),
            tokens: Mutex::default(),
        }
    }

    fn publish(&self, machine: &Machine) {
        self.table.store(machine.auth().clone());
        self.enabled.store(machine.auth().is_enabled(), Ordering::Release);
    }

    /// Applies the effect of an entry: a change of users or roles, or a login.
    pub fn on_change(&self, machine: &Machine, change: &AuthChange) {
        // Locked first, so that no caller combines a token that ends here with the new revision.
        let mut tokens = locked(&self.tokens);
        self.publish(machine);
        match change {
            AuthChange::Authenticate { user, token_sha256, auth_revision: _ } => {
                let now = self.clock.monotonic();
                let expires_at = now + self.settings.token_ttl;
                tokens.insert(*token_sha256, user.clone(), now, expires_at);
            }
            AuthChange::UserDelete { name } | AuthChange::UserChangePassword { name, .. } => {
                tokens.remove_user(name);
            }
            AuthChange::Disable => *tokens = Tokens::default(),
            _ => {}
        }
    }

    /// Drops all tokens, because a snapshot has replaced the state, and it is unknown which tokens are still
    /// valid.
    pub fn on_installed(&self, machine: &Machine) {
        self.publish(machine);
        *locked(&self.tokens) = Tokens::default();
    }

    fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }
}

/// The caller of a request, with the users and roles at that time.
#[derive(Debug, Clone, Default)]
pub struct Caller {
    /// `None` while authentication is disabled.
    auth: Option<Arc<Auth>>,
    session: Option<Session>,
}

/// The credentials in a request.
#[derive(Debug, Clone, Copy, Default)]
pub struct Credentials<'a> {
    pub token: Option<&'a str>,
    /// The user in the caller's certificate. Only used if there is no token.
    pub certified: Option<&'a str>,
}

/// An authenticated caller.
#[derive(Debug, Clone)]
struct Session {
    principal: Principal,
    proof: Proof,
}

/// What a caller was authenticated with. Allows authenticating it again after users or roles have changed.
#[derive(Debug, Clone)]
enum Proof {
    Token(TokenHash),
    Signed(Bearer),
    Certificate(String),
    /// A token that the session on this lease remembers.
    Remembered(LeaseId, TokenHash),
}

impl Caller {
    pub(crate) fn principal(&self) -> Option<&Principal> {
        self.session.as_ref().map(|session| &session.principal)
    }

    /// The user's name. `None` for a caller without credentials, and while authentication is disabled.
    pub fn user(&self) -> Option<&str> {
        match self.principal() {
            Some(Principal::User { name, .. }) => Some(name),
            Some(Principal::Server) | None => None,
        }
    }

    /// The caller's rights on keys.
    ///
    /// # Errors
    ///
    /// [`AuthRejection::UserEmpty`] if the caller has no credentials but needs them.
    pub fn access(&self) -> Result<Access<'_>, Failure> {
        match &self.auth {
            None => Ok(Access::UNLIMITED),
            Some(auth) => Ok(auth.access(self.principal())?),
        }
    }

    /// Checks the rights for a transaction that only reads. As in etcd, an empty transaction needs none.
    pub fn check_reads(&self, txn: &Txn) -> Result<(), Failure> {
        let empty = [txn.success.is_empty(), txn.failure.is_empty(), txn.compares.is_empty()];
        if empty == [true; 3] { Ok(()) } else { Ok(self.access()?.read_txn(txn)?) }
    }

    /// Refuses callers without credentials.
    pub fn check_user(&self) -> Result<(), Failure> {
        self.auth.as_ref().map_or(Ok(()), |auth| Ok(auth.check_user(self.principal())?))
    }

    /// Refuses callers that are not administrators.
    pub fn check_admin(&self) -> Result<(), Failure> {
        self.auth.as_ref().map_or(Ok(()), |auth| Ok(auth.check_admin(self.principal())?))
    }
}

impl Node {
    /// Whether authentication is enabled, as of the newest entry applied here.
    pub fn auth_enabled(&self) -> bool {
        self.shared.auth.is_enabled()
    }

    /// Users and roles, as applied here.
    pub fn auth(&self) -> Arc<Auth> {
        self.shared.auth.table.load_full()
    }

    /// Authenticates the caller. Waits if its token is not stored here yet.
    ///
    /// # Errors
    ///
    /// [`Failure::InvalidToken`] while authentication is enabled.
    pub async fn caller(&self, credentials: Credentials<'_>) -> Result<Caller, Failure> {
        if !self.auth_enabled() {
            return Ok(Caller::default());
        }
        self.catch_up_with_token(credentials.token).await?;
        self.caller_now(credentials)
    }

    /// Waits until this member has applied the entry that `token` refers to, or has found that there is no such entry, or
    /// cannot find out.
    pub async fn await_token(&self, token: Option<&str>) {
        _ = self.catch_up_with_token(token).await;
    }

    /// After an error of [`Node::read_barrier`] the token may be valid, and another member may accept it.
    pub(crate) async fn catch_up_with_token(&self, token: Option<&str>) -> Result<(), Failure> {
        let index = token.and_then(|token| token.rsplit_once('.')?.1.parse().ok());
        if let Some(index) = index
            && self.auth_enabled()
            && index > self.applied_index()
        {
            return tokio::select! {
                biased;
                applied = self.wait_applied(index) => applied,
                caught_up = self.read_barrier() => caught_up,
            };
        }
        Ok(())
    }

    /// Like [`Node::caller`], without waiting.
    pub fn caller_now(&self, credentials: Credentials<'_>) -> Result<Caller, Failure> {
        if !self.auth_enabled() {
            return Ok(Caller::default());
        }
        let token = credentials.token.filter(|token| !token.is_empty());
        self.caller_with(match (token, &self.shared.auth.settings.jwt) {
            (None, _) => credentials.certified.map(|name| Proof::Certificate(name.to_owned())),
            (Some(token), Some(jwt)) => {
                let bearer = jwt.bearer(token, self.clock.wall_ms());
                Some(Proof::Signed(bearer.ok_or(Failure::InvalidToken)?))
            }
            (Some(token), None) => {
                let random = token.rsplit_once('.').ok_or(Failure::InvalidToken)?.0;
                Some(Proof::Token(hash_token(random)))
            }
        })
    }

    fn caller_with(&self, proof: Option<Proof>) -> Result<Caller, Failure> {
        // Load the auth table before looking up the token. If the user is then deleted and recreated, the stale
        // auth revision causes the request to be rejected.
        let auth = self.auth();
        if !auth.is_enabled() {
            return Ok(Caller::default());
        }
        let Some(proof) = proof else { return Ok(Caller { auth: Some(auth), session: None }) };
        let name = match &proof {
            Proof::Token(token) => {
                let state = &self.shared.auth;
                let (now, ttl) = (self.clock.monotonic(), state.settings.token_ttl);
                let user = locked(&state.tokens).use_token(token, now, ttl);
                user.ok_or(Failure::InvalidToken)?
            }
            // As in etcd: no user has ever had revision 0, and any change invalidates earlier tokens.
            Proof::Signed(Bearer { auth_revision: 0, .. }) => {
                return Err(Rejection::from(AuthRejection::UserEmpty).into());
            }
            Proof::Signed(bearer) if bearer.auth_revision < auth.revision() => {
                return Err(old_revision_error());
            }
            Proof::Signed(bearer) => bearer.user.clone(),
            Proof::Certificate(name) => name.clone(),
            Proof::Remembered(lease, token) => {
                self.remembered_user(*lease, token).ok_or(Failure::InvalidToken)?
            }
        };
        fair::set_user(&name);
        let principal = Principal::User { name, auth_revision: auth.revision() };
        Ok(Caller { auth: Some(auth), session: Some(Session { principal, proof }) })
    }

    /// Checks that users and roles have not changed since the caller's rights were checked. Call this before
    /// returning data that was read in the caller's name.
    pub fn check_auth_unchanged(&self, caller: &Caller) -> Result<(), Failure> {
        let unchanged = match &caller.auth {
            None => return if self.auth_enabled() { Err(old_revision_error()) } else { Ok(()) },
            Some(auth) => auth.revision() == self.shared.auth.table.load().revision(),
        };
        if unchanged { Ok(()) } else { Err(old_revision_error()) }
    }

    /// Checks the right to every key that is attached to a lease, as of the state applied here.
    pub fn check_lease(&self, caller: &Caller, right: Right, id: LeaseId) -> Result<(), Failure> {
        if caller.auth.is_none() {
            return Ok(());
        }
        Ok(caller.access()?.lease(right, self.machine().leases(), id)?)
    }

    /// Like [`Node::propose`], in the name of a client. If users or roles change in the meantime, the caller
    /// is authenticated again and the command repeated. That is safe, because a command refused for this
    /// reason has changed nothing.
    pub async fn propose_for(&self, caller: Caller, command: Command) -> Result<Applied, Failure> {
        let Some(mut session) = caller.session else { return self.propose(None, command).await };
        for _ in 1..ATTEMPTS {
            match self.propose(Some(session.principal), command.clone()).await {
                Err(failure) if failure == old_revision_error() => {}
                other => return other,
            }
            match self.caller_with(Some(session.proof))?.session {
                Some(now) => session = now,
                None => return self.propose(None, command).await,
            }
        }
        self.propose(Some(session.principal), command).await
    }

    /// Like [`Node::propose_for`], without a timeout.
    pub async fn propose_untimed_for(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<Applied, Failure> {
        let mut principal = caller.principal().cloned();
        for _ in 1..ATTEMPTS {
            match self.propose_untimed(principal.clone(), command.clone()).await {
                Err(failure) if failure == old_revision_error() => {}
                other => return other,
            }
            let Some(session) = &caller.session else { break };
            principal = self.caller_with(Some(session.proof.clone()))?.principal().cloned();
        }
        self.propose_untimed(principal, command).await
    }

    /// As [`Node::log_in`], and logs a refusal with the address of the `client`.
    pub(crate) async fn log_in_from(
        &self,
        client: &str,
        name: &str,
        password: String,
    ) -> Result<String, LoginFailure> {
        use crate::types::text::{MAX_SHOWN_CHARS, printable, shortened};
        let result = self.log_in(name, password).await;
        if let Err(LoginFailure::Wrong | LoginFailure::Passwordless) = result {
            let user = printable(&shortened(name, MAX_SHOWN_CHARS));
            tracing::warn!(user, client, "a login has failed: the user or the password is wrong");
        }
        result
    }

    /// Verifies the password, and issues a token.
    pub async fn log_in(&self, name: &str, password: String) -> Result<String, LoginFailure> {
        let failed = LoginFailure::Failed;
        let password: Arc<str> = password.into();
        for _ in 0..ATTEMPTS {
            self.read_barrier().await.map_err(failed)?;
            let auth = self.auth();
            if !auth.is_enabled() {
                return Err(failed(Rejection::from(AuthRejection::Disabled).into()));
            }
            let hash = match auth.user(name).map(|user| user.password_hash.clone()) {
                Some(None) => return Err(LoginFailure::Passwordless),
                Some(Some(hash)) => Some(hash),
                None => None,
            };
            if hash.is_some() {
                // Not the user's own share, because the password may be wrong.
                fair::set_user(&format!("{name} (logging in)"));
            }
            if !self.verify_password(password.clone(), hash).await.map_err(failed)? {
                return Err(LoginFailure::Wrong);
            }
            if let Some(jwt) = &self.shared.auth.settings.jwt {
                let token = jwt.sign(name, auth.revision(), self.clock.wall_ms());
                return token.ok_or(LoginFailure::CannotSign);
            }
            let random = || self.entropy.random_u64();
            let random = format!("{:016x}{:016x}", random(), random());
            let proof = AuthChange::Authenticate {
                user: name.to_owned(),
                token_sha256: hash_token(&random),
                auth_revision: auth.revision(),
            };
            match self.propose(Some(Principal::Server), Command::Auth(proof)).await {
                Ok(_) => return Ok(format!("{random}.{}", self.applied_index())),
                Err(failure) if failure == old_revision_error() => {}
                Err(failure) => return Err(failed(failure)),
            }
        }
        Err(failed(old_revision_error()))
    }

    /// Whether `password` matches `hash`. Takes equally long if there is no such user (`None`).
    async fn verify_password(
        &self,
        password: Arc<str>,
        hash: Option<PasswordHash>,
    ) -> Result<bool, Failure> {
        let cost = self.shared.auth.settings.bcrypt_cost;
        self.run_blocking(move || match hash {
            // An invalid hash matches no password.
            Some(hash) => bcrypt::verify(password.as_bytes(), &hash.0).unwrap_or(false),
            None => {
                let _ = bcrypt::hash_with_salt(password.as_bytes(), cost, [0; 16]);
                false
            }
        })
        .await
    }

    /// Hashes a new password.
    pub async fn hash_password(&self, password: String) -> Result<PasswordHash, PasswordFailure> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(PasswordFailure::TooLong { max_bytes: MAX_PASSWORD_BYTES });
        }
        let cost = self.shared.auth.settings.bcrypt_cost;
        let salt = salt(self.entropy.as_ref());
        let hashed = self.run_blocking(move || {
            let hash = bcrypt::hash_with_salt(password.as_bytes(), cost, salt);
            // The same version as etcd.
            hash.map(|hash| hash.format_for_version(bcrypt::Version::TwoA))
        });
        let hash = hashed.await.map_err(PasswordFailure::Failed)?;
        Ok(PasswordHash(hash.expect("the cost is within bcrypt's range")))
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let done = fair::on_thread(Resource::Passwords, work);
        self.with_timeout(async { done.await.map_err(|_| Failure::Stopping) }).await
    }
}

fn old_revision_error() -> Failure {
    Rejection::from(AuthRejection::OldRevision).into()
}

fn salt(entropy: &dyn Entropy) -> [u8; 16] {
    let mut salt = [0; 16];
    for half in salt.chunks_exact_mut(8) {
        half.copy_from_slice(&entropy.random_u64().to_le_bytes());
    }
    salt
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn hash(number: usize) -> TokenHash {
        hash_token(&number.to_string())
    }

    #[test]
    fn a_token_lives_as_long_as_it_is_used() {
        let mut tokens = Tokens::default();
        tokens.insert(hash(1), "alice".into(), seconds(0), TTL);
        assert_eq!(tokens.use_token(&hash(1), seconds(299), TTL).as_deref(), Some("alice"));
        assert_eq!(tokens.use_token(&hash(1), seconds(598), TTL).as_deref(), Some("alice"));
        assert_eq!(tokens.use_token(&hash(2), seconds(598), TTL), None);
        assert_eq!(tokens.use_token(&hash(1), seconds(898), TTL), None);
        // An expired token is removed when the next one is inserted.
        tokens.insert(hash(2), "bob".into(), seconds(900), seconds(1_200));
        assert_eq!((tokens.by_hash.len(), tokens.by_expiry.len()), (1, 1));
    }

    #[test]
    fn a_users_tokens_are_forgotten_together_and_no_others() {
        let mut tokens = Tokens::default();
        for (number, user) in [(1, "alice"), (2, "bob"), (3, "alice")] {
            tokens.insert(hash(number), user.into(), seconds(0), TTL);
        }
        tokens.remove_user("alice");
        let user = |tokens: &mut Tokens, number| tokens.use_token(&hash(number), seconds(1), TTL);
        assert_eq!(user(&mut tokens, 1), None);
        assert_eq!(user(&mut tokens, 2).as_deref(), Some("bob"));
        assert_eq!(user(&mut tokens, 3), None);
        assert_eq!(tokens.by_expiry.len(), 1);
    }

    #[test]
    fn tokens_are_bounded_and_the_oldest_are_evicted() {
        let mut tokens = Tokens::default();
        for number in 0..MAX_TOKENS + 2 {
            let now = Duration::from_millis(number as u64);
            tokens.insert(hash(number), "alice".into(), now, now + TTL);
        }
        assert_eq!((tokens.by_hash.len(), tokens.by_expiry.len()), (MAX_TOKENS, MAX_TOKENS));
        let now = Duration::from_millis(MAX_TOKENS as u64);
        assert_eq!(tokens.use_token(&hash(1), now, TTL), None);
        assert!(tokens.use_token(&hash(2), now, TTL).is_some());
    }
}
