//! A user, and the token that all its calls share. Neither password nor token is ever part of an error.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use crate::defect::defect;
use crate::error::is_token_error;
use crate::flight::{Flight, locked};
use crate::link::Connection;
use crate::pb::etcd::{AuthenticateRequest, AuthenticateResponse};

/// How long a login continues after its caller has given up.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A login on another connection is awaited only until it is this old, because its member may hang.
const SHARED_FOR: Duration = Duration::from_secs(1);

/// `None` if the cluster does not use authentication.
pub(crate) type Token = Option<AsciiMetadataValue>;

#[derive(Clone)]
pub(crate) struct Login {
    pub user: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    password: String,
    token: Option<Token>,
    latest: Flight<Result<Token, Status>>,
    /// Where and when the latest login has begun.
    begun: Option<(Weak<Connection>, Instant)>,
}

impl State {
    fn begun_elsewhere(&self, connection: &Arc<Connection>) -> Option<Instant> {
        self.begun.as_ref().filter(|it| it.0.as_ptr() != Arc::as_ptr(connection)).map(|it| it.1)
    }
}

impl Login {
    pub fn new((user, password): (String, String)) -> Login {
        Login { user, state: Arc::new(Mutex::new(State { password, ..State::default() })) }
    }

    pub fn set_password(&self, password: String) {
        locked(&self.state).password = password;
    }

    /// The token for a call, after a login if there is none.
    pub async fn token(&self, connection: &Arc<Connection>) -> Result<Token, Status> {
        let other = {
            let state = locked(&self.state);
            state.latest.running().zip(state.begun_elsewhere(connection))
        };
        if let Some((other, began)) = other {
            // If it has succeeded, its token is found below.
            _ = timeout_at(began + SHARED_FOR, other).await;
        }
        let running = {
            let mut state = locked(&self.state);
            if let Some(token) = &state.token {
                return Ok(token.clone());
            }
            if state.latest.running().is_none() || state.begun_elsewhere(connection).is_some() {
                state.latest = Flight::default();
                state.begun = Some((Arc::downgrade(connection), Instant::now()));
            }
            // Checking a password is slow on purpose. This outlasts an impatient caller, whose next attempt needs it.
            state.latest.or_start(self.clone().authenticate(connection.clone()))
        };
        running.await
    }

    async fn authenticate(self, connection: Arc<Connection>) -> Result<Token, Status> {
        let password = locked(&self.state).password.clone();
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
        locked(&self.state).token = Some(token.clone());
        Ok(token)
    }

    /// Forgets the token if `status` refuses it. Returns whether a new login may help.
    pub fn forget(&self, used: &Token, status: &Status) -> bool {
        if is_token_error(status) && !defect("keep-refused-token") {
            locked(&self.state).token.take_if(|token| token == used);
        }
        is_token_error(status)
    }
}
