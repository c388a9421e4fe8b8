//! A user, and the token that all its calls share. Neither password nor token is ever part of an error.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use crate::defect::defect;
use crate::error::{is_auth_disabled, is_token_error, is_wrong_password};
use crate::flight::locked;
use crate::link::Connection;
use crate::password::{Password, Passwords, passing_refusal};
use crate::pb::etcd::{AuthenticateRequest, AuthenticateResponse};

/// A login waits behind those of a whole fleet, and a new one would go to the end of that queue.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);
/// While logins are slow, calls try one connection after another. Beyond so many, a login replaces the newest, so
/// that the others keep their places in the queue.
const MAX_LOGINS: usize = 8;
/// No other login joins one that tries a new password, so it is given up sooner.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a command without a session waits for its password file: as long as a session with the default TTL.
const DEFAULT_PATIENCE: Duration = Duration::from_secs(10);

/// `None` if the cluster does not use authentication.
pub(crate) type Token = Option<AsciiMetadataValue>;

/// The metadata key of the token.
pub const TOKEN: &str = "token";

/// Clones share the token.
#[derive(Clone)]
pub struct Login {
    /// The name of the user.
    pub user: String,
    state: Arc<Mutex<State>>,
}

struct State {
    passwords: Arc<Passwords>,
    /// How long a password file may lag behind the cluster.
    patience: Duration,
    token: Option<Token>,
    /// Whether the password has changed, and the session may still have a token of the former one.
    has_switched: bool,
    /// Whether the token was refused, and neither a login nor [`Login::take_refusal`] has followed.
    was_refused: bool,
    /// The unanswered logins, one for each connection.
    running: Vec<Check>,
}

/// One call of Authenticate. It outlasts its callers, until any has succeeded.
#[derive(Clone)]
struct Check {
    connection: Weak<Connection>,
    task: AbortHandle,
    /// Ends without an error as soon as any login has succeeded.
    result: Shared<BoxFuture<'static, Result<(), Status>>>,
}

impl Check {
    fn is_on(&self, connection: &Arc<Connection>) -> bool {
        self.connection.as_ptr() == Arc::as_ptr(connection)
    }
}

impl Login {
    /// Takes the user and its password. The first call logs in.
    pub fn new((user, password): (String, String)) -> Login {
        Login::with_password(user, password.into())
    }

    /// The same, for a password that may come from a file.
    pub fn with_password(user: String, password: Password) -> Login {
        let state = State {
            passwords: Passwords::new(password),
            patience: DEFAULT_PATIENCE,
            token: None,
            has_switched: false,
            was_refused: false,
            running: Vec::new(),
        };
        Login { user, state: Arc::new(Mutex::new(state)) }
    }

    /// The password as it was given.
    pub fn password(&self) -> String {
        self.passwords().given.text.clone()
    }

    pub(crate) fn passwords(&self) -> Arc<Passwords> {
        locked(&self.state).passwords.clone()
    }

    pub(crate) fn set_password(&self, password: String) {
        locked(&self.state).passwords = Passwords::new(password.into());
    }

    pub(crate) fn set_patience(&self, patience: Duration) {
        locked(&self.state).patience = patience;
    }

    /// Whether a session that has this token should log in and attach again, because of a new password.
    pub(crate) fn should_replace(&self, remembered: &Token) -> bool {
        let mut state = locked(&self.state);
        if state.token.as_ref() == Some(remembered) {
            state.has_switched = false;
        }
        state.has_switched || state.passwords.is_switch_due()
    }

    /// Tries the new password of the file, if that is due. A failure leaves the token, and a refusal passes.
    pub(crate) async fn switch(&self, connection: &Connection) -> Result<(), Status> {
        let passwords = self.passwords();
        let Some(line) = passwords.for_switch() else { return Ok(()) };
        match self.try_lines(connection, &passwords, &[line], SWITCH_TIMEOUT).await {
            Err(status) if is_wrong_password(&status) => Err(passing_refusal()),
            result => result.map(drop),
        }
    }

    /// Whether the next call sends the password.
    pub(crate) fn is_due(&self) -> bool {
        locked(&self.state).token.is_none()
    }

    /// The token for a call. If there is none, the calls on a connection share a login there.
    pub(crate) async fn token(&self, connection: &Arc<Connection>) -> Result<Token, Status> {
        loop {
            let result = {
                let mut state = locked(&self.state);
                if let Some(token) = &state.token {
                    return Ok(token.clone());
                }
                state.running.retain(|it| !it.task.is_finished());
                let has_own = state.running.iter().any(|it| it.is_on(connection));
                if !has_own {
                    if state.running.len() == MAX_LOGINS {
                        state.running.pop().expect("there are many").task.abort();
                    }
                    state.running.push(self.begin(connection));
                }
                let own = state.running.iter().find(|it| it.is_on(connection));
                own.expect("it was added").result.clone()
            };
            result.await?;
        }
    }

    fn begin(&self, connection: &Arc<Connection>) -> Check {
        let running = tokio::spawn(self.clone().log_in(connection.clone()));
        let task = running.abort_handle();
        let state = Arc::downgrade(&self.state);
        let has_token = move || state.upgrade().is_some_and(|it| locked(&it).token.is_some());
        let result = running.map(move |ended| match ended {
            Ok(result) => result.map(drop),
            Err(error) if error.is_cancelled() && has_token() => Ok(()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        });
        Check { connection: Arc::downgrade(connection), task, result: result.boxed().shared() }
    }

    async fn log_in(self, connection: Arc<Connection>) -> Result<Token, Status> {
        let passwords = self.passwords();
        passwords.refresh().await;
        let result = match passwords.for_login() {
            Ok(lines) => self.try_lines(&connection, &passwords, &lines, LOGIN_TIMEOUT).await,
            Err(refusal) => Err(refusal),
        };
        let patience = locked(&self.state).patience;
        match result {
            Err(status) if is_wrong_password(&status) => {
                Err(passwords.note_lockout(status, patience))
            }
            result => result,
        }
    }

    /// Takes the token of the first of `lines` that the cluster accepts.
    async fn try_lines(
        &self,
        connection: &Connection,
        passwords: &Passwords,
        lines: &[String],
        limit: Duration,
    ) -> Result<Token, Status> {
        let mut refusal = None;
        for line in lines {
            for password in passwords.forms(line) {
                match self.authenticate(connection, password, limit).await {
                    Err(status) if is_wrong_password(&status) => refusal = Some(status),
                    result => return result.inspect(|token| self.adopt(token, passwords, line)),
                }
            }
            passwords.note_refused(line);
        }
        Err(refusal.expect("a login has a password"))
    }

    async fn authenticate(
        &self,
        connection: &Connection,
        password: &str,
        limit: Duration,
    ) -> Result<Token, Status> {
        let request =
            AuthenticateRequest { name: self.user.clone(), password: password.to_owned() };
        let call = connection.anonymous("/etcdserverpb.Auth/Authenticate", request);
        let late = |_| Status::unavailable("authentication got no response");
        match timeout(limit, call).await.map_err(late)? {
            Ok(AuthenticateResponse { token, .. }) => {
                let token = AsciiMetadataValue::try_from(token);
                let mut token = token.map_err(|_| Status::internal("the token is not text"))?;
                token.set_sensitive(true);
                Ok(Some(token))
            }
            Err(status) if is_auth_disabled(&status) => Ok(None),
            Err(status) => Err(status),
        }
    }

    fn adopt(&self, token: &Token, passwords: &Passwords, line: &str) {
        let mut state = locked(&self.state);
        state.token = Some(token.clone());
        state.has_switched |= passwords.note_accepted(line);
        state.was_refused = false;
        for check in state.running.drain(..) {
            check.task.abort();
        }
    }

    /// Forgets the token if `status` refuses it. Returns whether a new login may help.
    pub(crate) fn forget(&self, used: &Token, status: &Status) -> bool {
        if is_token_error(status) {
            if defect("keep-refused-token") {
                return true;
            }
            let mut state = locked(&self.state);
            state.was_refused |= state.token.take_if(|token| token == used).is_some();
        }
        is_token_error(status)
    }

    /// Whether the last call has failed only because of its token. It reports each refusal once.
    pub(crate) fn take_refusal(&self) -> bool {
        std::mem::take(&mut locked(&self.state).was_refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_token_is_dropped_unless_it_was_already_replaced() {
        let login = Login::new(("alice".to_owned(), "secret".to_owned()));
        let [old, new] = ["a.1", "a.2"].map(|token| Some(AsciiMetadataValue::from_static(token)));
        let refused = Status::unauthenticated("etcdserver: invalid auth token");
        locked(&login.state).token = Some(new.clone());
        assert!(login.forget(&old, &refused) && !login.take_refusal());
        assert_eq!(locked(&login.state).token, Some(new.clone()));
        assert!(login.forget(&new, &refused));
        assert!(login.take_refusal() && !login.take_refusal());
        assert_eq!(locked(&login.state).token, None);
    }
}
