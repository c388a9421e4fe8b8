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
//!
//! | module | |
//! | --- | --- |
//! | [`login`], [`passwords`] | a right password costs one bcrypt, and each wrong one another |
//! | [`tokens`], [`jwt`] | the two kinds of tokens |
//! | [`vouchers`] | a call over JSON brings its password instead of a token |
//! | [`sessions`], [`streams`] | work that outlasts its token |
//! | [`proposals`], [`pacing`] | commands succeed while users and roles change |
//! | [`rotation`], [`password_uses`] | an old password stays valid for a time, and its users can be found |
//! | [`first_user`] | a new cluster begins with authentication |

mod first_user;
pub mod jwt;
mod login;
mod pacing;
mod password_uses;
mod passwords;
mod proposals;
mod rotation;
mod sessions;
mod streams;
mod tokens;
mod vouchers;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use aws_lc_rs::hmac;
use tokio::sync::watch;

use self::jwt::{Bearer, Jwt};
pub use self::login::{LoginFailure, PasswordFailure};
use self::pacing::Pacer;
use self::password_uses::PasswordUses;
pub use self::password_uses::{HostUses, LastUses};
use self::passwords::Passwords;
pub use self::sessions::SessionLogin;
use self::tokens::{MAX_TOKENS, TokenHash, Tokens, hash_token};
use crate::propose::Proposer;
use holdfast_base::clock::Clock;
use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_base::types::LeaseId;
use holdfast_fairness::fair;
use holdfast_fairness::payer::{Payer, Standing};
use holdfast_forwarding::proposals::auth_table::AuthTable;
use holdfast_forwarding::read_index::Reader;
use holdfast_mvcc::Txn;
use holdfast_raft::replica::{Failure, Replica};
use holdfast_state_machine::{
    Access, Auth, AuthChange, AuthRejection, Machine, OLDEST_LOGIN, PasswordHash, Principal, ROOT,
    Rejection, Right,
};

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

/// A copy of users and roles that can be read without locking the machine, and the tokens stored on this
/// member.
pub struct AuthState {
    settings: AuthSettings,
    clock: Arc<dyn Clock>,
    /// A copy of the table's flag, for fast calls in clusters without authentication.
    enabled: AtomicBool,
    pub applied: Arc<AuthTable>,
    tokens: Mutex<Tokens>,
    passwords: Mutex<Passwords>,
    password_uses: Mutex<PasswordUses>,
    /// Whether any user has an old password. Only then are the uses of tokens noted.
    is_rotating: AtomicBool,
    /// Chosen at the first login. It never leaves this process.
    fingerprint_key: OnceLock<hmac::Key>,
    /// Chosen for the first voucher, and as secret.
    voucher_key: OnceLock<hmac::Key>,
    /// The revisions at which this process has seen the present users being added. Written before `table`.
    users_added_at: Mutex<BTreeMap<String, u64>>,
    revocations: watch::Sender<()>,
    pacer: Pacer,
}

impl AuthState {
    pub fn new(settings: AuthSettings, clock: Arc<dyn Clock>, machine: &Machine) -> AuthState {
        AuthState {
            settings,
            clock,
            enabled: AtomicBool::new(machine.auth().is_enabled()),
            applied: Arc::new(AuthTable::new(machine)),
            tokens: Mutex::default(),
            passwords: Mutex::default(),
            password_uses: Mutex::default(),
            is_rotating: AtomicBool::new(rotation::is_under_way(machine.auth())),
            fingerprint_key: OnceLock::new(),
            voucher_key: OnceLock::new(),
            users_added_at: Mutex::default(),
            revocations: watch::Sender::new(()),
            pacer: Pacer::new(),
        }
    }

    fn publish(&self, machine: &Machine) {
        self.applied.table.store(machine.auth().clone());
        self.enabled.store(machine.auth().is_enabled(), Ordering::Release);
    }

    /// Applies the effect of an entry: a change of users or roles, or a login.
    pub fn on_change(&self, machine: &Machine, change: &AuthChange) {
        match change {
            AuthChange::Authenticate { user, token_sha256, auth_revision } => {
                self.add_token(*token_sha256, user, *auth_revision)
            }
            AuthChange::AuthenticateWithOldPassword { user, token_sha256, .. } => {
                self.add_token(*token_sha256, user, OLDEST_LOGIN)
            }
            AuthChange::UserEndOldPassword { name, replaced_at } => {
                self.end_logins(machine, Some((name, *replaced_at)))
            }
            AuthChange::UserRotatePassword { name, .. } => {
                locked(&self.password_uses).rotate(name);
                self.is_rotating.store(true, Ordering::Relaxed);
                self.publish(machine);
            }
            AuthChange::UserAdd { name, .. } => {
                locked(&self.users_added_at).insert(name.clone(), machine.auth().revision());
                self.publish(machine);
            }
            AuthChange::UserDelete { name } => {
                self.end_logins(machine, Some((name, u64::MAX)));
                locked(&self.users_added_at).remove(name);
                locked(&self.password_uses).retain(|user| user != name);
                self.revocations.send_replace(());
            }
            AuthChange::UserChangePassword { name, .. } => {
                locked(&self.password_uses).retain(|user| user != name);
                self.end_logins(machine, Some((name, u64::MAX)))
            }
            AuthChange::Disable => self.end_logins(machine, None),
            AuthChange::RoleAdd { .. }
            | AuthChange::UserGrantRole { .. }
            | AuthChange::UserAllowBackups { .. } => self.publish(machine),
            // A granted permission can replace a wider one.
            AuthChange::RoleGrantPermission { .. }
            | AuthChange::RoleRevokePermission { .. }
            | AuthChange::RoleDelete { .. }
            | AuthChange::UserRevokeRole { .. }
            | AuthChange::Enable => {
                self.publish(machine);
                self.revocations.send_replace(());
            }
        }
    }

    fn add_token(&self, token: TokenHash, user: &str, auth_revision: u64) {
        let now = self.clock.monotonic();
        let expires_at = now + self.settings.token_ttl;
        locked(&self.tokens).insert(token, user, auth_revision, now, expires_at);
    }

    /// Notes that apply has rejected a command, of any member.
    pub(super) fn on_rejection(&self, rejection: &Rejection) {
        if *rejection == AuthRejection::OldRevision.into() {
            self.pacer.on_rejection();
        }
    }

    /// Ends all logins, because a snapshot has replaced the state, and it is unknown which are still valid.
    pub fn on_installed(&self, machine: &Machine) {
        let (before, after) = (self.table(), machine.auth());
        locked(&self.password_uses).retain(|name| {
            let hash = |auth: &Auth| auth.user(name).map(|user| user.password_hash.clone());
            hash(&before) == hash(after)
        });
        self.end_logins(machine, None);
        locked(&self.users_added_at).retain(|name, _| machine.auth().user(name).is_some());
        self.revocations.send_replace(());
    }

    /// Publishes tables in which the logins of a user from before an auth revision have ended, or all of all users.
    fn end_logins(&self, machine: &Machine, user: Option<(&str, u64)>) {
        // Locked first, so that no caller combines a token that ends here with the new revision.
        let mut tokens = locked(&self.tokens);
        self.applied.logins_ended_at.store(machine.auth().revision(), Ordering::SeqCst);
        self.publish(machine);
        if user.is_none() || self.is_rotating.load(Ordering::Relaxed) {
            self.is_rotating.store(rotation::is_under_way(machine.auth()), Ordering::Relaxed);
        }
        match user {
            Some((user, before)) => {
                tokens.remove_user(user, before);
                locked(&self.passwords).forget(user);
            }
            None => {
                *tokens = Tokens::default();
                locked(&self.passwords).forget_all();
            }
        }
    }

    /// Users and roles, as applied here.
    pub fn table(&self) -> Arc<Auth> {
        self.applied.table.load_full()
    }

    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }
}

/// The caller of a request, with the users and roles at that time.
#[derive(Debug, Clone, Default)]
pub struct Caller {
    /// `None` while authentication is disabled.
    auth: Option<Arc<Auth>>,
    /// `None` then too, and for a caller without credentials.
    principal: Option<Principal>,
    proof: Option<Proof>,
}

/// The credentials in a request.
#[derive(Debug, Clone, Copy, Default)]
pub struct Credentials<'a> {
    pub token: Option<&'a str>,
    /// The user in the caller's certificate. Only used if there is no token.
    pub certified: Option<&'a str>,
}

/// What a caller was authenticated with. Allows authenticating it again after users or roles have changed.
#[derive(Debug, Clone)]
enum Proof {
    Token(TokenHash),
    Signed(Bearer),
    Certificate(String),
    /// A user, and the stored hash that its password has matched.
    Password(String, PasswordHash),
    /// A token that the session on this lease remembers.
    Remembered(LeaseId, TokenHash),
}

impl Caller {
    pub fn principal(&self) -> Option<&Principal> {
        self.principal.as_ref()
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

    /// Refuses callers that may not save and confirm snapshots.
    pub fn check_backups(&self) -> Result<(), Failure> {
        let user = self.user().and_then(|name| self.auth.as_ref()?.user(name));
        if user.is_some_and(|user| user.may_back_up) { Ok(()) } else { self.check_admin() }
    }

    /// Refuses callers that are not administrators.
    pub fn check_admin(&self) -> Result<(), Failure> {
        self.auth.as_ref().map_or(Ok(()), |auth| Ok(auth.check_admin(self.principal())?))
    }

    pub fn payer(&self) -> Payer {
        let user = self.auth.as_ref().zip(self.user());
        user.map(|(auth, name)| Payer::new(name, standing(auth, name))).unwrap_or_default()
    }
}

fn standing(auth: &Auth, name: &str) -> Standing {
    let is_root = auth.user(name).is_some_and(|user| user.roles.contains(ROOT));
    if is_root { Standing::Administrator } else { Standing::User }
}

/// Logs users in, authenticates callers, and proposes commands in their name.
pub struct Logins {
    pub(crate) replica: Arc<Replica>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) state: Arc<AuthState>,
}

impl Logins {
    /// Counts the current connection for the user of the session that it has attached. Returns whether that exists here.
    pub fn charge_user_of_session(&self, lease: LeaseId) -> bool {
        let Some(name) = self.session_user(lease) else { return false };
        fair::set_payer(&name, standing(&self.auth(), &name));
        true
    }

    /// Whether authentication is enabled, as of the newest entry applied here.
    pub fn auth_enabled(&self) -> bool {
        self.state.is_enabled()
    }

    /// Users and roles, as applied here.
    pub fn auth(&self) -> Arc<Auth> {
        self.state.table()
    }

    /// Authenticates the caller. Waits if its token is not stored here yet.
    ///
    /// # Errors
    ///
    /// [`Failure::InvalidToken`] while authentication is enabled.
    pub async fn caller(&self, credentials: Credentials<'_>) -> Result<Caller, Failure> {
        self.catch_up_with_token(credentials.token).await?;
        self.caller_now(credentials)
    }

    /// After an error of [`Reader::read_barrier`] the token may be valid, and another member may accept it.
    pub async fn catch_up_with_token(&self, token: Option<&str>) -> Result<(), Failure> {
        let Some(token) = token else { return Ok(()) };
        if mutant::is("token-ignored-before-enable") && !self.auth_enabled() {
            return Ok(());
        }
        if let Some(jwt) = &self.state.settings.jwt
            && !self.auth_enabled()
            && let Some(bearer) = jwt.bearer(token, self.replica.clock.wall_ms())
            // AuthDisable raises the revision, so this token stems from an AuthEnable that is not applied here.
            && bearer.auth_revision >= self.auth().revision()
        {
            // Both waits are boxed, so that the future of every call stays small.
            return Box::pin(self.reader.read_barrier()).await;
        }
        let index = token.rsplit_once('.').and_then(|(_, index)| index.parse().ok());
        if let Some(index) = index
            && index > self.replica.applied_index()
        {
            return tokio::select! {
                biased;
                applied = self.replica.wait_applied(index) => applied,
                caught_up = Box::pin(self.reader.read_barrier()) => caught_up,
            };
        }
        Ok(())
    }

    /// Like [`Logins::caller`], without waiting.
    pub fn caller_now(&self, credentials: Credentials<'_>) -> Result<Caller, Failure> {
        let token = credentials.token.filter(|token| !token.is_empty());
        let certified = credentials.certified.filter(|_| token.is_none());
        let certificate = certified.map(|name| Proof::Certificate(name.to_owned()));
        if !self.auth_enabled() {
            // Unlike a token, a certificate does not show that this member is behind. It is kept for that case.
            return Ok(Caller { proof: certificate, ..Caller::default() });
        }
        self.caller_with(match (token, &self.state.settings.jwt) {
            (None, _) => certificate,
            (Some(token), _) if token.starts_with(vouchers::PREFIX) => {
                Some(self.redeem(token).ok_or(Failure::InvalidToken)?)
            }
            (Some(token), Some(jwt)) => {
                let bearer = jwt.bearer(token, self.replica.clock.wall_ms());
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
            return Ok(Caller { proof, ..Caller::default() });
        }
        let Some(proof) = proof else {
            return Ok(Caller { auth: Some(auth), ..Caller::default() });
        };
        let name = match &proof {
            Proof::Token(token) => {
                let state = &self.state;
                let (now, ttl) = (self.replica.clock.monotonic(), state.settings.token_ttl);
                let user = locked(&state.tokens).use_token(token, now, ttl);
                user.ok_or(Failure::InvalidToken)?.as_ref().to_owned()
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
            Proof::Password(name, hash) if login::has_password(&auth, name, hash) => name.clone(),
            Proof::Password(..) => return Err(Failure::InvalidToken),
            Proof::Remembered(lease, token) => {
                self.remembered_user(*lease, token).ok_or(Failure::InvalidToken)?
            }
        };
        fair::set_payer(&name, standing(&auth, &name));
        let principal = Principal::User { name, auth_revision: auth.revision() };
        Ok(Caller { auth: Some(auth), principal: Some(principal), proof: Some(proof) })
    }

    /// Checks that the caller's password and rights have not changed since they were checked. Call this before
    /// returning data that was read in the caller's name.
    pub fn check_auth_unchanged(&self, caller: &Caller) -> Result<(), Failure> {
        let unchanged = match &caller.auth {
            None => !self.auth_enabled(),
            Some(then) => {
                let now = self.state.applied.table.load();
                let is_same_user = |name| then.user(name) == now.user(name);
                then.revision() == now.revision() || caller.user().is_some_and(is_same_user)
            }
        };
        if unchanged { Ok(()) } else { Err(old_revision_error()) }
    }

    /// Checks the right to every key that is attached to a lease, as of the state applied here.
    pub fn check_lease(&self, caller: &Caller, right: Right, id: LeaseId) -> Result<(), Failure> {
        if caller.auth.is_none() {
            return Ok(());
        }
        Ok(caller.access()?.lease(right, self.replica.machine().leases(), id)?)
    }
}

fn old_revision_error() -> Failure {
    Rejection::from(AuthRejection::OldRevision).into()
}
