//! Authentication of a command: exchanges a user name and a password for a token, which each call carries.
//!
//! The first call logs in, and so does the next call after a token was rejected, because members forget unused
//! tokens after a while. Neither the password nor the token is ever printed, or passed to the command that runs
//! under a lock.

use std::fmt;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use clap::Args;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use tonic::body::Body;
use tonic::{Code, Status, transport};
use tower::{BoxError, Service};

use super::endpoints::{CALL_TIMEOUT, within};
use super::tls::TlsOptions;
use super::{ClientError, password};
use crate::pb::etcdserverpb::AuthenticateRequest;
use crate::pb::etcdserverpb::auth_client::AuthClient;

/// etcdctl's variables, so its settings work here, too.
pub const VARIABLES: [&str; 2] = ["ETCDCTL_USER", "ETCDCTL_PASSWORD"];

/// The metadata key that etcd checks first.
pub const TOKEN: &str = "token";

/// Errors for an expired token, and for a missing token after authentication was enabled.
const TOKEN_ERRORS: [&str; 4] = [
    "invalid auth token",
    "revision of auth store is old",
    "revision in header is old",
    "user name is empty",
];

/// Options for authentication and TLS.
#[derive(Debug, Clone, Default, Args)]
pub struct LoginOptions {
    /// User as NAME or NAME:PASSWORD, if the cluster uses authentication
    #[arg(long, env = VARIABLES[0], hide_env_values = true)]
    user: Option<Secret>,

    /// Password of the user. --user then contains only the name
    #[arg(long, env = VARIABLES[1], hide_env_values = true)]
    password: Option<Secret>,

    /// File with the password of the user. Without any password, a command at a terminal asks for it
    #[arg(long, value_name = "PATH")]
    password_file: Option<PathBuf>,

    /// A pipe or a person gives the password only once.
    #[arg(skip)]
    read: Arc<OnceLock<Option<Result<Secret, String>>>>,

    #[command(flatten)]
    pub tls: TlsOptions,
}

impl LoginOptions {
    /// Returns `None` if no user is set.
    ///
    /// # Errors
    ///
    /// [`ClientError::NoPassword`] if the user has no password.
    pub fn login(&self) -> Result<Option<Login>, ClientError> {
        let given = |secret: &Option<Secret>| {
            secret.as_ref().map(|secret| secret.0.clone()).filter(|text| !text.is_empty())
        };
        let Some(user) = given(&self.user) else { return Ok(None) };
        let read = self.read.get_or_init(|| {
            let read = match &self.password_file {
                Some(path) => password::from_file(path),
                None if given(&self.password).is_some() || user.contains(':') => return None,
                None => password::ask("Password: ")?,
            };
            Some(read.map(Secret))
        });
        let read = read.clone().transpose().map_err(ClientError::Password)?;
        let (name, password) = match (given(&read).or(given(&self.password)), user.split_once(':'))
        {
            (Some(password), _) => (user, password),
            (None, Some((name, password))) => (name.to_owned(), password.to_owned()),
            (None, None) => return Err(ClientError::NoPassword(user)),
        };
        Ok(Some(Login::new(name, password)))
    }
}

/// A text whose debug output is hidden.
#[derive(Clone)]
struct Secret(String);

impl From<String> for Secret {
    fn from(text: String) -> Secret {
        Secret(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("...")
    }
}

/// A user and its current token.
#[derive(Debug)]
pub struct Login {
    name: String,
    password: Secret,
    token: Mutex<Token>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Token {
    #[default]
    Unknown,
    /// The last token was rejected, and no caller has handled that yet.
    Refused,
    /// The cluster does not use authentication.
    NotNeeded,
    Issued(HeaderValue),
}

impl Login {
    pub fn new(name: String, password: String) -> Login {
        Login { name, password: Secret(password), token: Mutex::default() }
    }

    /// Makes a session log in as this user.
    pub fn apply_to(&self, config: holdfast_client::Config) -> holdfast_client::Config {
        config.login(&self.name, &self.password.0)
    }

    /// Returns the token for a call through `channel`. Logs in if necessary.
    async fn token(self: &Arc<Self>, channel: transport::Channel) -> Result<Token, Status> {
        let cached = self.cached_token().clone();
        if matches!(cached, Token::NotNeeded | Token::Issued(_)) {
            return Ok(cached);
        }
        let login = self.clone();
        // Completes even if the caller times out, so that the next call finds the token.
        let task = tokio::spawn(async move {
            let token = login.authenticate(channel).await?;
            *login.cached_token() = token.clone();
            Ok(token)
        });
        task.await.map_err(|error| Status::internal(error.to_string()))?
    }

    /// Logs in and returns the token.
    async fn authenticate(&self, channel: transport::Channel) -> Result<Token, Status> {
        let request =
            AuthenticateRequest { name: self.name.clone(), password: self.password.0.clone() };
        let mut client = AuthClient::new(channel);
        match within(CALL_TIMEOUT, client.authenticate(request)).await {
            Ok(response) => {
                let token = HeaderValue::try_from(response.into_inner().token);
                let mut token = token.map_err(|_| Status::internal("the token is not text"))?;
                token.set_sensitive(true);
                Ok(Token::Issued(token))
            }
            Err(status) if status.message().ends_with("authentication is not enabled") => {
                Ok(Token::NotNeeded)
            }
            Err(status) => Err(status),
        }
    }

    /// Whether the last call has failed only because of its token. Clears that state, so call this once per
    /// failure.
    pub fn take_token_rejection(&self) -> bool {
        let mut cached = self.cached_token();
        let refused = *cached == Token::Refused;
        if refused {
            *cached = Token::Unknown;
        }
        refused
    }

    fn cached_token(&self) -> std::sync::MutexGuard<'_, Token> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// If `headers` reject the token `used`, forgets that token and changes the error to one that callers
    /// retry.
    fn handle_token_rejection(&self, used: &Token, headers: &mut HeaderMap) {
        let Some(status) = Status::from_header_map(headers) else { return };
        if TOKEN_ERRORS.iter().any(|refusal| status.message().ends_with(refusal)) {
            let mut cached = self.cached_token();
            if *cached == *used {
                *cached = Token::Refused;
            }
            headers.insert(Status::GRPC_STATUS, HeaderValue::from(Code::Unavailable as i32));
        }
    }
}

/// A connection that adds the token of a login, if there is one, to its calls.
#[derive(Clone)]
pub struct Channel {
    pub inner: transport::Channel,
    pub login: Option<Arc<Login>>,
}

impl Channel {
    /// Returns the token for the next calls. `None` if there is no login or the cluster needs none.
    pub async fn token(&self) -> Result<Option<HeaderValue>, Status> {
        let Some(login) = &self.login else { return Ok(None) };
        Ok(match login.token(self.inner.clone()).await? {
            Token::Issued(token) => Some(token),
            Token::NotNeeded | Token::Unknown | Token::Refused => None,
        })
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context).map_err(BoxError::from)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(login) = self.login.clone() else {
            return self.inner.call(request).map_err(BoxError::from).boxed();
        };
        // Tower requires calling the same instance that was polled for readiness.
        let other = self.inner.clone();
        let mut channel = std::mem::replace(&mut self.inner, other.clone());
        async move {
            let token = login.token(other).await?;
            if let Token::Issued(token) = &token {
                request.headers_mut().insert(TOKEN, token.clone());
            }
            let mut response = channel.call(request).await?;
            login.handle_token_rejection(&token, response.headers_mut());
            Ok(response.map(|body| Body::new(TokenCheckingBody { body, login, token })))
        }
        .boxed()
    }
}

/// A response body that also checks the final status, because it may reject the token, too.
struct TokenCheckingBody {
    body: Body,
    login: Arc<Login>,
    token: Token,
}

impl http_body::Body for TokenCheckingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let mut frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        if let Some(Ok(frame)) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            this.login.handle_token_rejection(&this.token, trailers);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(user: &str, password: Option<&str>) -> Result<Option<Login>, ClientError> {
        let secret = |text: &str| Secret(text.to_owned());
        let (user, password) = (Some(secret(user)), password.map(secret));
        LoginOptions { user, password, ..LoginOptions::default() }.login()
    }

    #[test]
    fn a_password_is_given_with_the_name_or_separately() {
        for (user, password, expected) in [
            ("a:b:c", None, ("a", "b:c")),
            ("a", Some("b"), ("a", "b")),
            ("a:b", Some("c"), ("a:b", "c")),
            ("a:b", Some(""), ("a", "b")),
        ] {
            let login = login(user, password).unwrap().unwrap();
            assert_eq!((login.name.as_str(), login.password.0.as_str()), expected);
        }
        assert!(login("", Some("b")).unwrap().is_none());
        assert!(matches!(login("a", None), Err(ClientError::NoPassword(name)) if name == "a"));
    }

    #[test]
    fn neither_password_nor_token_is_shown() {
        let login = login("alice:secret", None).unwrap().unwrap();
        let mut token = HeaderValue::from_static("secret.7");
        token.set_sensitive(true);
        *login.cached_token() = Token::Issued(token);
        assert!(!format!("{login:?}").contains("secret"));
    }

    #[test]
    fn a_refused_token_is_dropped_unless_it_was_already_replaced() {
        let login = login("alice:secret", None).unwrap().unwrap();
        let [old, new] = ["a.1", "a.2"].map(|token| Token::Issued(HeaderValue::from_static(token)));
        let refused = || {
            let status = Status::unauthenticated("etcdserver: invalid auth token");
            status.into_http::<()>().headers().clone()
        };
        *login.cached_token() = new.clone();
        let mut response = refused();
        login.handle_token_rejection(&old, &mut response);
        assert_eq!(*login.cached_token(), new);
        assert_eq!(Status::from_header_map(&response).unwrap().code(), Code::Unavailable);
        login.handle_token_rejection(&new, &mut refused());
        assert!(login.take_token_rejection() && !login.take_token_rejection());
        assert_eq!(*login.cached_token(), Token::Unknown);
    }
}
