//! etcd's API and `holdfast.v1` as JSON over HTTP, for browsers and clients such as `curl`.
//!
//! A request is converted into the corresponding gRPC call to this member's own services, and the response is
//! converted back. So permissions, limits, fences and metrics are the same as for gRPC. No code here is
//! specific to a method; [`schema`] describes them. etcd's methods have the [`paths`] that etcd gives them, and ours
//! have those of gRPC. Unlike gRPC, a request may log in with a [`password`].
//!
//! ```text
//! body -> documents -> read -> frame -> service
//!                                          |
//! HTTP <- response <----- write <------ messages
//! ```
//!
//! One message of a call is in memory at a time. A stream continues as fast as its reader takes data, and ends
//! when the reader disconnects.

mod documents;
mod messages;
mod misread;
mod password;
mod paths;
mod read;
mod request;
mod response;
mod write;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use http::header::ALLOW;
use http::{Method, Request, StatusCode};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use holdfast_grpc::connection::Connection;
use holdfast_grpc::dispatch::Services;
use holdfast_grpc::grant_tracker::GrantTracker;
use holdfast_grpc::request_head::is_grpc;
use holdfast_grpc::request_head::is_json;
use holdfast_grpc::{gate, identity, status};
use holdfast_node::Node;
use holdfast_raft::replica::Failure;

use self::messages::Messages;
use holdfast_messages::pb::schema::{self, METHODS};

/// The size limit of JSON, relative to the largest message. Base64 makes bytes a third longer, and the names of
/// fields can be longer than their values.
const JSON_FACTOR: usize = 4;

/// Larger messages are converted on another thread, so that they do not delay heartbeats.
const MAX_INLINE_BYTES: usize = 1 << 20;

/// Serves the gRPC services of a member as JSON.
pub struct Gateway {
    node: Arc<Node>,
    services: Arc<dyn Services>,
    max_json_bytes: usize,
}

impl Gateway {
    /// Uses `services`, which accept messages of up to `receive_bytes`.
    pub fn new(node: Arc<Node>, services: Arc<dyn Services>, receive_bytes: usize) -> Gateway {
        let max_json_bytes = receive_bytes.saturating_mul(JSON_FACTOR);
        Gateway { node, services, max_json_bytes }
    }

    /// The routes of etcd's API.
    pub fn etcd_routes(self: Arc<Self>) -> Router {
        let handler = any(async move |request| {
            self.serve_etcd(request).await.unwrap_or_else(|status| response::from_status(&status))
        });
        paths::ROOTS.iter().fold(Router::new(), |router, root| {
            router.route(root, handler.clone()).route(&format!("{root}{{*path}}"), handler.clone())
        })
    }

    /// The routes of `holdfast.v1`.
    pub fn own_routes(self: Arc<Self>) -> Router {
        let handler = any(async move |request| {
            self.serve_own(request).await.unwrap_or_else(|status| response::from_status(&status))
        });
        let services = METHODS.iter().filter(|it| it.is_own()).map(|method| method.service);
        BTreeSet::from_iter(services).into_iter().fold(Router::new(), |router, service| {
            router.route(&format!("/{service}/{{*method}}"), handler.clone())
        })
    }

    async fn serve_etcd(&self, mut request: Request<Body>) -> Result<Response, Status> {
        let deadline = request::deadline(request.headers())?;
        // As in etcd, a certificate authenticates no caller here. Without a password, its client gets an error. Only our own
        // clients name their cluster, and they log in as on our own routes.
        let is_for_etcd = !identity::is_named(request.headers());
        let connection = request.extensions_mut().get_mut::<Connection>().filter(|_| is_for_etcd);
        let certificate_user = connection.and_then(|connection| connection.user.take());
        if certificate_user.is_some_and(|user| !user.is_empty())
            && self.node.logins.auth_enabled()
            && password::presented(request.headers()).is_none()
        {
            return Ok(response::no_login_by_certificate());
        }
        let method =
            paths::method_at(request.uri().path()).ok_or_else(status::unknown_json_path)?;
        if request.method() != Method::POST {
            return Err(status::only_post());
        }
        self.call_until(method, request, deadline).await
    }

    async fn serve_own(&self, request: Request<Body>) -> Result<Response, Status> {
        // Such a request has come to a port without gRPC.
        if is_grpc(request.headers()) {
            return Ok(gate::unknown(request).await.into_response());
        }
        let deadline = request::deadline(request.headers())?;
        let method = schema::Method::find(&request.uri().path()[1..]);
        let method = method.ok_or_else(status::unknown_json_path)?;
        // Their clients must keep sending while they receive, which most clients of HTTP cannot.
        if method.client_streaming {
            return Err(status::only_grpc(method.name));
        }
        let refusal = || response::from_status(&status::only_json_by_post());
        if request.method() != Method::POST {
            let allow = [(ALLOW, "POST")];
            return Ok((StatusCode::METHOD_NOT_ALLOWED, allow, refusal()).into_response());
        }
        if !is_json(request.headers()) {
            return Ok((StatusCode::UNSUPPORTED_MEDIA_TYPE, refusal()).into_response());
        }
        self.call_until(method, request, deadline).await
    }

    async fn call_until(
        &self,
        method: &'static schema::Method,
        request: Request<Body>,
        deadline: Option<Instant>,
    ) -> Result<Response, Status> {
        let call = self.log_in_and_call(method, request, deadline);
        match deadline {
            None => call.await,
            Some(deadline) => {
                timeout_at(deadline, call).await.unwrap_or_else(|_| Err(Failure::TimedOut.into()))
            }
        }
    }

    async fn log_in_and_call(
        &self,
        method: &'static schema::Method,
        mut request: Request<Body>,
        deadline: Option<Instant>,
    ) -> Result<Response, Status> {
        let refusal = password::exchange(&self.node, method, &mut request).await?;
        let answer = self.call(method, request, deadline).await;
        let answer = answer.unwrap_or_else(|status| response::from_status(&status));
        match refusal {
            Some(refusal) if answer.status() == StatusCode::UNAUTHORIZED => Err(refusal),
            _ => Ok(answer),
        }
    }

    /// Makes the call. A stream of responses ends at the `deadline`.
    async fn call(
        &self,
        method: &'static schema::Method,
        mut request: Request<Body>,
        deadline: Option<Instant>,
    ) -> Result<Response, Status> {
        // Grants cannot be tracked here: the JSON response lacks the mark header that the frame filter looks for.
        if let Some(connection) = request.extensions_mut().get_mut::<Connection>() {
            connection.grant_tracker = GrantTracker::default();
            connection.memory.expect_json();
        }
        let call = request::read_call(method, request, self.max_json_bytes).await?;
        let grpc_response = match self.services.call(method.service, call) {
            Ok(future) => future.await.unwrap_or_else(|never| match never {}),
            Err(_) => return Err(status::unknown_json_path()),
        };
        let (head, body) = grpc_response.into_parts();
        let messages = Messages::new(&head.headers, body, deadline);
        if method.server_streaming {
            Ok(response::stream(&head.headers, messages, method.output).await)
        } else {
            response::unary(&head.headers, messages, method.output).await
        }
    }
}

#[cfg(test)]
mod fuzz_tests;
