//! Refuses HTTP requests that are meant for another cluster, by the rule of [`identity`].
//!
//! A refusal in gRPC has the status 200, which a script would take for a grant or a write.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::IntoResponse;

use holdfast_grpc::identity;
use holdfast_lock::http::Problem;
use holdfast_node::Node;

/// Answers such requests to `routes` with 503, and with the name of this member's cluster.
pub fn check(node: Arc<Node>, routes: Router) -> Router {
    routes.layer(middleware::from_fn(move |request: Request, next: Next| {
        let refusal = identity::refusal(&node, request.headers());
        async move {
            match refusal {
                Some(refusal) => {
                    let name = refusal.metadata().clone().into_headers();
                    (name, Problem::from(refusal)).into_response()
                }
                None => next.run(request).await,
            }
        }
    }))
}
