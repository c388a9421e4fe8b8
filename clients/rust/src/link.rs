//! One connection to one member, whose calls carry the user's login.
//!
//! The first call logs in, and so does the first after a token was refused. Neither password nor token is ever part
//! of an error.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, TryFutureExt};
use http::Uri;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use prost::Message;
use tonic::client::Grpc;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::defect::defect;
use crate::dial::Connector;
use crate::error::{is_token_error, root_cause};
use crate::pb::etcd::{AuthenticateRequest, AuthenticateResponse};
use crate::pb::holdfast::{SessionRequest, SessionResponse};

/// How long a login continues after its caller has given up.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Above the largest value that a cluster stores.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

#[derive(Clone)]
pub(crate) struct Link {
    channel: Channel,
    login: Option<Login>,
}

/// A user, and the token that all connections of a client share.
#[derive(Clone)]
pub(crate) struct Login {
    request: AuthenticateRequest,
    token: Arc<Mutex<Token>>,
}

#[derive(Clone, PartialEq)]
enum Token {
    Unknown,
    /// The cluster does not use authentication.
    NotNeeded,
    Issued(AsciiMetadataValue),
}

impl Login {
    pub fn new(name: String, password: String) -> Login {
        let token = Arc::new(Mutex::new(Token::Unknown));
        Login { request: AuthenticateRequest { name, password }, token }
    }

    /// The same user without the shared token, whose mutex a forked child must not touch.
    pub fn unshared(&self) -> Login {
        Login::new(self.request.name.clone(), self.request.password.clone())
    }

    fn token(&self) -> MutexGuard<'_, Token> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Link {
    pub async fn connect(
        url: Uri,
        connector: Connector,
        login: Option<Login>,
    ) -> Result<Link, Status> {
        // If the application enables tonic's own TLS, that refuses an https endpoint that it has not configured.
        let endpoint = Endpoint::from_static("http://member").origin(url.clone());
        let dial = tower::service_fn(move |_| connector(url.clone()).map_ok(TokioIo::new));
        // Without the box, Rust 1.90 cannot prove that the callers' futures are `Send`.
        let channel = endpoint.connect_with_connector(dial).boxed().await;
        Ok(Link { channel: channel.map_err(|it| Status::unavailable(root_cause(&it)))?, login })
    }

    /// Opens `Locks/Session`.
    pub async fn session(
        &self,
        requests: impl Stream<Item = SessionRequest> + Send + 'static,
    ) -> Result<BoxStream<'static, Result<SessionResponse, Status>>, Status> {
        self.streaming("/holdfast.v1.Locks/Session", requests).await
    }

    /// Makes a call with one answer. If the token is refused, it logs in and repeats the call once.
    pub async fn unary<Q, A>(
        &self,
        path: &'static str,
        message: Q,
        metadata: MetadataMap,
    ) -> Result<Response<A>, Status>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let mut may_repeat = true;
        loop {
            let token = self.token().await?;
            let request = request(message.clone(), metadata.clone(), &token);
            match unary(self.channel.clone(), path, request).await {
                Err(status) if self.forget(&token, &status) && may_repeat => may_repeat = false,
                answer => return answer,
            }
        }
    }

    /// Opens a stream. A refused token ends it with UNAVAILABLE, and the next call logs in.
    pub async fn streaming<Q, A>(
        &self,
        path: &'static str,
        messages: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<BoxStream<'static, Result<A, Status>>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (link, token) = (self.clone(), self.token().await?);
        let request = request(messages.boxed(), MetadataMap::new(), &token);
        let retryable = move |status: Status| match link.forget(&token, &status) {
            true => Status::unavailable("the login has expired"),
            false => status,
        };
        let mut grpc = ready(self.channel.clone()).await?;
        let opened = grpc.streaming(request, PathAndQuery::from_static(path), ProstCodec::new());
        let answers: Streaming<A> = opened.await.map_err(&retryable)?.into_inner();
        Ok(answers.map(move |answer| answer.map_err(&retryable)).boxed())
    }

    async fn token(&self) -> Result<Token, Status> {
        let Some(login) = self.login.clone() else { return Ok(Token::NotNeeded) };
        let known = login.token().clone();
        if known != Token::Unknown {
            return Ok(known);
        }
        // Checking a password is slow on purpose. This outlasts an impatient caller, whose next attempt needs it.
        let task = tokio::time::timeout(LOGIN_TIMEOUT, authenticate(self.channel.clone(), login));
        match tokio::spawn(task).await {
            Ok(Ok(answer)) => answer,
            _ => Err(Status::unavailable("the login was not answered")),
        }
    }

    /// Forgets the token if `status` refuses it. Returns whether a new login may help.
    fn forget(&self, used: &Token, status: &Status) -> bool {
        let Some(login) = self.login.as_ref().filter(|_| is_token_error(status)) else {
            return false;
        };
        let mut token = login.token();
        if *token == *used && !defect("keep-refused-token") {
            *token = Token::Unknown;
        }
        true
    }
}

async fn authenticate(channel: Channel, login: Login) -> Result<Token, Status> {
    let request = request(login.request.clone(), MetadataMap::new(), &Token::NotNeeded);
    let token = match unary(channel, "/etcdserverpb.Auth/Authenticate", request).await {
        Ok(answer) => {
            let AuthenticateResponse { token, .. } = answer.into_inner();
            let token = AsciiMetadataValue::try_from(token);
            let mut token = token.map_err(|_| Status::internal("the token is not text"))?;
            token.set_sensitive(true);
            Token::Issued(token)
        }
        Err(status) if status.message().ends_with("authentication is not enabled") => {
            Token::NotNeeded
        }
        Err(status) => return Err(status),
    };
    *login.token() = token.clone();
    Ok(token)
}

fn request<T>(message: T, mut metadata: MetadataMap, token: &Token) -> Request<T> {
    // A member without a leader then refuses, instead of waiting for one.
    metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
    if let Token::Issued(token) = token {
        metadata.insert("token", token.clone());
    }
    Request::from_parts(metadata, tonic::Extensions::new(), message)
}

async fn ready(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    grpc.ready().await.map_err(|error| Status::unavailable(root_cause(&error)))?;
    Ok(grpc)
}

async fn unary<Q, A>(
    channel: Channel,
    path: &'static str,
    request: Request<Q>,
) -> Result<Response<A>, Status>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    ready(channel).await?.unary(request, PathAndQuery::from_static(path), ProstCodec::new()).await
}
