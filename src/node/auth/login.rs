//! Checks and hashes passwords, and issues tokens. Every password that a client presents goes through
//! [`Logins::caller_by_password`].

use std::net::SocketAddr;

use aws_lc_rs::hmac;
use futures::channel::oneshot;
use tokio::time::Instant;

use super::passwords::{AccountName, Fingerprint, Lookup, Source};
use super::{Caller, Logins, Proof, hash_token, old_revision_error};
use holdfast_base::clock::Entropy;
use holdfast_base::mutant;
use holdfast_base::sync::{locked, until_true};
use holdfast_base::types::LeaseId;
use holdfast_base::types::text::{MAX_SHOWN_CHARS, printable, shortened};
use holdfast_fairness::fair::{self, Resource};
use holdfast_fairness::payer::Standing;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    Auth, AuthChange, AuthRejection, Command, PasswordHash, Principal, Rejection,
};

/// bcrypt ignores all further bytes.
const MAX_PASSWORD_BYTES: usize = 72;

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

/// A login, as a client has sent it.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    name: &'a str,
    password: &'a [u8],
    client: Option<SocketAddr>,
    source: Source,
}

impl Attempt<'_> {
    /// The log collapses repeated lines and ignores the port of a `peer`, so each user and host get one line a minute.
    fn log_old_password(&self) {
        let user = printable(&shortened(self.name, MAX_SHOWN_CHARS));
        let peer = self.client.map(|address| address.to_string()).unwrap_or_default();
        tracing::warn!(
            user,
            peer,
            "a login has used an old password; update this client's password before the deadline that \
             `holdfast user get` shows"
        );
    }

    /// Returns a function that logs the refusal.
    fn refusal_log(&self) -> impl FnOnce() + Send + use<> {
        // A client that has NAME:PASSWORD and a separate password sends all of the first as the name.
        let name = self.name.split_once(':').map(|(name, _)| format!("{name}:[not shown]"));
        let user = printable(&shortened(name.as_deref().unwrap_or(self.name), MAX_SHOWN_CHARS));
        let client = self.client.map(|address| address.to_string()).unwrap_or_default();
        move || {
            tracing::warn!(user, client, "a login has failed: the user or the password is wrong")
        }
    }
}

impl Logins {
    /// Verifies the password, and issues a token. `client` is the caller's address.
    pub async fn log_in(
        &self,
        client: Option<SocketAddr>,
        name: &str,
        password: &str,
    ) -> Result<String, LoginFailure> {
        self.reader.read_barrier().await.map_err(LoginFailure::Failed)?;
        let deadline = Instant::now() + self.replica.limits.call_timeout;
        while Instant::now() < deadline {
            let caller = self.caller_by_password(client, None, name, password).await?;
            let is_old = caller.has_used_old_password();
            let auth_revision = caller.auth.ok_or_else(disabled_error)?.revision();
            if let Some(jwt) = &self.state.settings.jwt {
                let token =
                    jwt.sign_login(name, auth_revision, is_old, self.replica.clock.wall_ms());
                return token.ok_or(LoginFailure::CannotSign);
            }
            let random = || self.replica.entropy.random_u64();
            let random = format!("{:016x}{:016x}", random(), random());
            let token_sha256 = hash_token(&random);
            let user = name.to_owned();
            let proof = match is_old {
                true => {
                    AuthChange::AuthenticateWithOldPassword { user, token_sha256, auth_revision }
                }
                false => AuthChange::Authenticate { user, token_sha256, auth_revision },
            };
            match self.proposer.propose(Some(Principal::Server), Command::Auth(proof)).await {
                Ok(_) => return Ok(format!("{random}.{}", self.replica.applied_index())),
                Err(failure) if failure == old_revision_error() => {}
                Err(failure) => return Err(LoginFailure::Failed(failure)),
            }
        }
        Err(LoginFailure::Failed(Failure::TooManyRequests))
    }

    /// Authenticates the caller at the address `client`, as of the state applied here. `hold` is the lease whose secret
    /// handle it has presented.
    pub async fn caller_by_password(
        &self,
        client: Option<SocketAddr>,
        hold: Option<LeaseId>,
        name: &str,
        password: &str,
    ) -> Result<Caller, LoginFailure> {
        let mut hold = hold.filter(|lease| self.session_user(*lease).as_deref() == Some(name));
        if mutant::is("holder-waits-for-guesses") {
            hold = None;
        }
        let address = Source::Address(client.map(|it| it.ip().to_canonical()));
        let password = &password.as_bytes()[..password.len().min(MAX_PASSWORD_BYTES)];
        let attempt =
            Attempt { name, password, client, source: hold.map_or(address, Source::Hold) };
        let caller = tokio::select! {
            biased;
            caller = self.verify(attempt) => caller?,
            () = self.replica.call_timeout() => return Err(LoginFailure::Failed(Failure::TimedOut)),
        };
        let is_old = caller.has_used_old_password();
        if is_old {
            attempt.log_old_password();
        }
        client.inspect(|client| self.note_password_use(name, client.ip(), is_old));
        Ok(caller)
    }

    async fn verify(&self, attempt: Attempt<'_>) -> Result<Caller, LoginFailure> {
        let stopped = |_| LoginFailure::Failed(Failure::Stopping);
        loop {
            let hashes = self.stored_hashes(attempt)?;
            let account = hashes.first().map(|_| attempt.name.to_owned());
            let login = self.fingerprint(attempt, &hashes);
            let found = locked(&self.state.passwords).look_up(&account, login, attempt.source);
            if account.is_some() && !matches!(found, Lookup::Hit(_)) {
                // Not the user's own share, because the password may be wrong. Holders do not queue behind guesses.
                let standing =
                    if attempt.source.is_hold() { Standing::Renewing } else { Standing::LoggingIn };
                fair::set_payer(attempt.name, standing);
            }
            let matched = match found {
                Lookup::Hit(hash) => Some(hash),
                Lookup::Pending(verdict) => verdict.await.map_err(stopped)?,
                Lookup::Miss(sender, verdict) => {
                    self.start_check(attempt, account, hashes, login, sender);
                    verdict.await.map_err(stopped)?
                }
                Lookup::Throttled(other) => {
                    other.await.map_err(stopped)?;
                    continue;
                }
            };
            let hash = matched.ok_or(LoginFailure::Wrong)?;
            match self.caller_with(Some(Proof::Password(attempt.name.to_owned(), hash))) {
                // The password has changed during the check.
                Err(Failure::InvalidToken) => {}
                caller => return caller.map_err(LoginFailure::Failed),
            }
        }
    }

    /// The present password, and an old one that is still valid. Empty if there is no such user.
    fn stored_hashes(&self, attempt: Attempt<'_>) -> Result<Vec<PasswordHash>, LoginFailure> {
        let auth = self.auth();
        if !auth.is_enabled() {
            return Err(disabled_error());
        }
        let Some(user) = auth.user(attempt.name) else { return Ok(Vec::new()) };
        if user.password_hash.is_none() {
            attempt.refusal_log()();
            return Err(LoginFailure::Passwordless);
        }
        // After an outage, the leader may not have ended it yet.
        let old = user.old_password.iter().filter(|old| !old.is_due(self.replica.clock.wall_ms()));
        Ok(user.password_hash.iter().chain(old.map(|old| &old.hash)).cloned().collect())
    }

    /// Its key is secret, so the time of a comparison reveals nothing about a password.
    fn fingerprint(&self, attempt: Attempt<'_>, hashes: &[PasswordHash]) -> Fingerprint {
        let new_key =
            || hmac::Key::new(hmac::HMAC_SHA256, &random_bytes(self.replica.entropy.as_ref()));
        let key = self.state.fingerprint_key.get_or_init(new_key);
        let mut context = hmac::Context::with_key(key);
        let hashes = hashes.iter().map(|hash| hash.0.as_bytes());
        for part in hashes.chain([attempt.name.as_bytes(), attempt.password]) {
            context.update(&part.len().to_le_bytes());
            context.update(part);
        }
        context.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Checks a miss in a task of its own, which outlives the caller and is charged to its connection.
    fn start_check(
        &self,
        attempt: Attempt<'_>,
        account: AccountName,
        hashes: Vec<PasswordHash>,
        login: Fingerprint,
        verdict: oneshot::Sender<Option<PasswordHash>>,
    ) {
        let (state, mut stopping) = (self.state.clone(), self.replica.stopping());
        let cost = state.settings.bcrypt_cost;
        let password = attempt.password.to_vec();
        let check =
            run_bcrypt(self.replica.is_simulated, move || matching_hash(&password, hashes, cost));
        let log_refusal = attempt.refusal_log();
        self.replica.spawn(async move {
            let checked = tokio::select! {
                biased;
                () = until_true(&mut stopping) => Err(Failure::Stopping),
                checked = check => checked,
            };
            // Locked first, so that a change of the password either shows here or removes the entry afterwards.
            let mut passwords = locked(&state.passwords);
            let auth = state.applied.table.load();
            let is_valid = |hash: &PasswordHash| {
                account.as_ref().is_some_and(|name| has_password(&auth, name, hash))
            };
            passwords.finish(&account, login, checked.clone().ok().flatten().filter(is_valid));
            drop(passwords);
            let Ok(matched) = checked else { return };
            if matched.is_none() {
                log_refusal();
            }
            // Fails if all callers have left.
            let _ = verdict.send(matched);
        });
    }

    /// Hashes a new password.
    pub async fn hash_password(&self, password: String) -> Result<PasswordHash, PasswordFailure> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(PasswordFailure::TooLong { max_bytes: MAX_PASSWORD_BYTES });
        }
        let cost = self.state.settings.bcrypt_cost;
        let salt = random_bytes(self.replica.entropy.as_ref());
        let hashed = run_bcrypt(self.replica.is_simulated, move || {
            let hash = bcrypt::hash_with_salt(password.as_bytes(), cost, salt);
            // The same version as etcd.
            hash.map(|hash| hash.format_for_version(bcrypt::Version::TwoA))
        });
        let hash = self.replica.with_timeout(hashed).await.map_err(PasswordFailure::Failed)?;
        Ok(PasswordHash(hash.expect("the cost is within bcrypt's range")))
    }

    /// Whether `password` is the present one of the user `name`. Only for administrators, because a miss is not charged.
    pub async fn is_password_of(&self, name: &str, password: String) -> Result<bool, Failure> {
        let hashes =
            Vec::from_iter(self.auth().user(name).and_then(|user| user.password_hash.clone()));
        let cost = self.state.settings.bcrypt_cost;
        let check = move || matching_hash(password.as_bytes(), hashes, cost).is_some();
        self.replica.with_timeout(run_bcrypt(self.replica.is_simulated, check)).await
    }

    /// For tests: how many checks with bcrypt this member has begun.
    pub fn password_checks(&self) -> usize {
        locked(&self.state.passwords).misses
    }
}

pub(super) fn has_password(auth: &Auth, name: &str, hash: &PasswordHash) -> bool {
    let Some(user) = auth.user(name) else { return false };
    if mutant::is("check-outlives-password") {
        return true;
    }
    user.password_hash.as_ref() == Some(hash)
        || user.old_password.as_ref().is_some_and(|old| old.hash == *hash)
}

/// Takes as long without `hashes` as with one, so that the time does not reveal whether a user exists.
fn matching_hash(password: &[u8], hashes: Vec<PasswordHash>, cost: u32) -> Option<PasswordHash> {
    if hashes.is_empty() {
        let _ = bcrypt::hash_with_salt(password, cost, [0; 16]);
    }
    // An invalid hash matches no password.
    hashes.into_iter().find(|hash| bcrypt::verify(password, &hash.0).unwrap_or(false))
}

async fn run_bcrypt<T: Send + 'static>(
    is_simulated: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    if is_simulated {
        return Ok(work());
    }
    fair::on_thread(Resource::Passwords, work).await.map_err(|_| Failure::Stopping)
}

fn disabled_error() -> LoginFailure {
    LoginFailure::Failed(Rejection::from(AuthRejection::Disabled).into())
}

pub(super) fn random_bytes(entropy: &dyn Entropy) -> [u8; 16] {
    let mut bytes = [0; 16];
    for half in bytes.as_chunks_mut().0 {
        *half = entropy.random_u64().to_le_bytes();
    }
    bytes
}
