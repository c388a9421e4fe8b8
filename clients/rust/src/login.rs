//! A user, and the token that all its calls share. Neither password nor token is ever part of an error.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, select_all};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use crate::defect::defect;
use crate::error::is_token_error;
use crate::flight::locked;
use crate::link::Connection;
use crate::pb::etcd::{AuthenticateRequest, AuthenticateResponse};

/// A login waits behind those of a whole fleet, and a new one would go to the end of that queue.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Its member may also hang, so another joins it after this time. Each further one waits four times as long.
const HEAD_START: Duration = Duration::from_secs(2);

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

#[derive(Default)]
struct State {
    password: String,
    token: Option<Token>,
    /// Whether the token was refused, and neither a login nor [`Login::take_refusal`] has followed.
    was_refused: bool,
    /// The unanswered logins, from the oldest on.
    running: Vec<Check>,
}

/// One call of Authenticate. It outlasts its callers, until any has succeeded.
#[derive(Clone)]
struct Check {
    connection: Weak<Connection>,
    began_at: Instant,
    task: AbortHandle,
    result: Shared<BoxFuture<'static, Result<Token, Status>>>,
}

impl Check {
    fn is_on(&self, connection: &Arc<Connection>) -> bool {
        self.connection.as_ptr() == Arc::as_ptr(connection)
    }
}

impl State {
    /// When another login may join the running ones on `connection`. Other connections go first.
    fn next_at(&self, connection: &Arc<Connection>) -> Option<Instant> {
        let (latest, earlier) = self.running.split_last()?;
        let has_own = self.running.iter().any(|it| it.is_on(connection));
        let doublings = 2 * earlier.len() + usize::from(has_own);
        Some(latest.began_at + HEAD_START * (1 << doublings))
    }
}

impl Login {
    /// Takes the user and its password. The first call logs in.
    pub fn new((user, password): (String, String)) -> Login {
        Login { user, state: Arc::new(Mutex::new(State { password, ..State::default() })) }
    }

    /// The password for the next login.
    pub fn password(&self) -> String {
        locked(&self.state).password.clone()
    }

    pub(crate) fn set_password(&self, password: String) {
        locked(&self.state).password = password;
    }

    /// Whether the next call sends the password.
    pub(crate) fn is_due(&self) -> bool {
        locked(&self.state).token.is_none()
    }

    /// The token for a call, after a login if there is none.
    pub(crate) async fn token(&self, connection: &Arc<Connection>) -> Result<Token, Status> {
        let mut failure = None;
        loop {
            let (awaited, next_at) = {
                let mut state = locked(&self.state);
                if let Some(ended) = state.token.clone().map(Ok).or(failure.take().map(Err)) {
                    return ended;
                }
                state.running.retain(|it| !it.task.is_finished());
                if state.next_at(connection).is_none_or(|at| Instant::now() >= at) {
                    state.running.push(self.begin(connection));
                }
                (state.running.clone(), state.next_at(connection).expect("a login is running"))
            };
            let first = select_all(awaited.iter().map(|it| it.result.clone()));
            if let Ok((Err(status), index, _)) = timeout_at(next_at, first).await {
                failure = awaited[index].is_on(connection).then_some(status);
            }
        }
    }

    fn begin(&self, connection: &Arc<Connection>) -> Check {
        let running = tokio::spawn(self.clone().authenticate(connection.clone()));
        let task = running.abort_handle();
        let result =
            running.map(|it| it.map_err(|error| Status::unavailable(error.to_string()))?);
        Check {
            connection: Arc::downgrade(connection),
            began_at: Instant::now(),
            task,
            result: result.boxed().shared(),
        }
    }

    async fn authenticate(self, connection: Arc<Connection>) -> Result<Token, Status> {
        let password = self.password();
        let request = AuthenticateRequest { name: self.user, password };
        let call = connection.anonymous("/etcdserverpb.Auth/Authenticate", request);
        let late = |_| Status::unavailable("the login was not answered");
        let token = match timeout(LOGIN_TIMEOUT, call).await.map_err(late)? {
            Ok(AuthenticateResponse { token, .. }) => {
                let token = AsciiMetadataValue::try_from(token);
                let mut token = token.map_err(|_| Status::internal("the token is not text"))?;
                token.set_sensitive(true);
                Some(token)
            }
            Err(status) if status.message().ends_with("authentication is not enabled") => None,
            Err(status) => return Err(status),
        };
        let mut state = locked(&self.state);
        state.token = Some(token.clone());
        state.was_refused = false;
        for check in state.running.drain(..) {
            check.task.abort();
        }
        Ok(token)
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
