//! A connection with its login, as the service that generated clients need.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use hyper::body::Frame;
use tonic::body::Body;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};
use tower::{BoxError, Service, ServiceExt};

use super::home::{cluster_of, refuse_stray};
use crate::error::CLUSTER;
use crate::link::{Link, from_proxy, has_no_route, is_grpc};
use crate::login::{Login, TOKEN, Token};

/// The calls of commands that keep running. Every member serves them, so UNIMPLEMENTED can only come from a proxy. For
/// other calls, that answer shows a command what the previous release lacks.
const ALWAYS_SERVED: [&str; 4] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Watch/Watch",
    "/holdfast.v1.Locks/Watch",
];

/// Sends each call once, with the name of its cluster and the token of the login. A refused token ends the call with
/// UNAVAILABLE, and the next call logs in.
#[derive(Clone)]
pub struct Channel(pub(super) Link);

impl Channel {
    pub fn url(&self) -> &Uri {
        &self.0.connection.url
    }

    /// The token for the next calls. `None` if there is no login or the cluster needs none.
    pub async fn token(&self) -> Result<Option<HeaderValue>, Status> {
        Ok(token(&self.0).await?.as_ref().map(header))
    }
}

async fn token(link: &Link) -> Result<Token, Status> {
    // The connection may have dialed again since its member was checked.
    if !link.connection.cluster.is_empty() && link.login.as_ref().is_some_and(Login::is_due) {
        let name = cluster_of(&link.connection).await?;
        refuse_stray(&link.connection, name)?;
    }
    link.token().await
}

fn header(token: &AsciiMetadataValue) -> HeaderValue {
    let mut value = HeaderValue::from_bytes(token.as_bytes()).expect("metadata are headers");
    value.set_sensitive(true);
    value
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    /// The call itself waits for the connection, after its login.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let link = self.0.clone();
        async move {
            let token = token(&link).await?;
            if let Some(token) = &token {
                request.headers_mut().insert(TOKEN, header(token));
            }
            if !link.connection.cluster.is_empty() {
                request.headers_mut().insert(CLUSTER, link.connection.cluster.parse()?);
            }
            let expects_member = link.connection.is_holdfast() && is_grpc(request.headers());
            let is_always_served = ALWAYS_SERVED.contains(&request.uri().path());
            let mut response = link.connection.channel.clone().oneshot(request).await?;
            let is_unrouted = is_always_served
                && Status::from_header_map(response.headers()).is_some_and(|it| has_no_route(&it));
            if expects_member && (is_unrouted || !is_grpc(response.headers())) {
                return Err(from_proxy().into());
            }
            check_token(&link, &token, response.headers_mut());
            Ok(response.map(|body| Body::new(TokenCheckingBody { body, link, token })))
        }
        .boxed()
    }
}

/// If `headers` refuse the token, forgets it and changes the error to one that callers retry.
fn check_token(link: &Link, used: &Token, headers: &mut HeaderMap) {
    if Status::from_header_map(headers).is_some_and(|status| link.forget(used, &status)) {
        headers.insert(Status::GRPC_STATUS, HeaderValue::from(Code::Unavailable as i32));
    }
}

/// A response body whose final status may refuse the token too.
struct TokenCheckingBody {
    body: Body,
    link: Link,
    token: Token,
}

impl hyper::body::Body for TokenCheckingBody {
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
            check_token(&this.link, &this.token, trailers);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
