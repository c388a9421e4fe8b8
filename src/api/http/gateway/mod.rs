//! etcd's API as JSON over HTTP, for clients such as `curl`.
//!
//! A request is converted into the corresponding gRPC call to this member's own services, and the response is
//! converted back. So permissions, limits, fences and metrics are the same as for gRPC. No code here is
//! specific to a method; two tables describe them ([`paths`], [`schema`]).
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
mod paths;
mod read;
mod request;
mod response;
mod schema;
mod write;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use axum::routing::any;
use http::{Method, Request};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::api::grpc::connection::Connection;
use crate::api::grpc::dispatch::Services;
use crate::api::grpc::grant_tracker::GrantTracker;
use crate::api::grpc::large::BlockingPool;
use crate::api::grpc::status;
use crate::node::{Failure, Node};

use self::messages::Messages;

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
    pool: BlockingPool,
}

impl Gateway {
    /// Uses `services`, which accept messages of up to `receive_bytes`.
    pub fn new(node: Arc<Node>, services: Arc<dyn Services>, receive_bytes: usize) -> Gateway {
        let max_json_bytes = receive_bytes.saturating_mul(JSON_FACTOR);
        Gateway { node, services, max_json_bytes, pool: BlockingPool::default() }
    }

    pub fn routes(self) -> Router {
        let gateway = Arc::new(self);
        let handler = any(move |request| {
            let gateway = gateway.clone();
            async move {
                gateway
                    .handle(request)
                    .await
                    .unwrap_or_else(|status| response::from_status(&status))
            }
        });
        paths::ROOTS.iter().fold(Router::new(), |router, root| {
            router.route(root, handler.clone()).route(&format!("{root}{{*path}}"), handler.clone())
        })
    }

    async fn handle(&self, request: Request<Body>) -> Result<Response, Status> {
        match request::deadline(request.headers())? {
            None => self.call(request, None).await,
            Some(deadline) => timeout_at(deadline, self.call(request, Some(deadline)))
                .await
                .unwrap_or_else(|_| Err(Failure::TimedOut.into())),
        }
    }

    /// Makes the call. A stream of responses ends at the `deadline`.
    async fn call(
        &self,
        mut request: Request<Body>,
        deadline: Option<Instant>,
    ) -> Result<Response, Status> {
        // As in etcd, only a token authenticates a caller here. A client with a certificate gets an error.
        let connection = request.extensions_mut().get_mut::<Connection>();
        let certificate_user = connection.and_then(|connection| {
            // Grants cannot be tracked here: the JSON response lacks the mark header that the frame filter looks
            // for.
            connection.grant_tracker = GrantTracker::default();
            connection.user.take()
        });
        if certificate_user.is_some_and(|user| !user.is_empty()) && self.node.auth_enabled() {
            return Ok(response::no_login_by_certificate());
        }
        let method =
            paths::method_at(request.uri().path()).ok_or_else(status::unknown_json_path)?;
        if request.method() != Method::POST {
            return Err(status::only_post());
        }
        let (max_bytes, pool) = (self.max_json_bytes, self.pool.clone());
        let call = request::read_call(method, request, max_bytes, pool).await?;
        let grpc_response = match self.services.call(method.service, call) {
            Ok(future) => future.await.unwrap_or_else(|never| match never {}),
            Err(_) => return Err(status::unknown_json_path()),
        };
        let (head, body) = grpc_response.into_parts();
        let messages = Messages::new(&head.headers, body, deadline);
        let writer = response::Writer { message: method.output, pool: self.pool.clone() };
        if method.server_streaming {
            Ok(response::stream(&head.headers, messages, writer).await)
        } else {
            response::unary(&head.headers, messages, writer).await
        }
    }
}

#[cfg(test)]
mod fuzz_tests;
