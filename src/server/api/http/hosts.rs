//! `--host-whitelist`: as in etcd, the only host names that unencrypted HTTP requests may contain.
//!
//! This also binds programs. The rule of [`origin`](super::origin), which needs no flag, binds only browsers.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::header::HOST;

use holdfast_grpc::connection::Connection;

/// Restricts `routes` to requests with one of `hosts`, which must be in lower case, or with TLS.
pub fn allow(hosts: Vec<String>, routes: Router) -> Router {
    routes.layer(middleware::from_fn_with_state(Arc::from(hosts), check))
}

async fn check(State(hosts): State<Arc<[String]>>, request: Request, next: Next) -> Response {
    let host = host(&request);
    let is_allowed =
        Connection::from_extensions(request.extensions()).is_secure || hosts.contains(&host);
    if is_allowed { next.run(request).await } else { refusal(&host) }
}

/// Responds with 421 Misdirected Request rather than 403 Forbidden, as etcd does.
fn refusal(host: &str) -> Response {
    let text =
        format!("holdfast: the host {host:?} is not in --host-whitelist: add it, or use https\n");
    (StatusCode::MISDIRECTED_REQUEST, text).into_response()
}

/// The host and port to which the request was sent. Empty if it has none.
pub(super) fn authority<B>(request: &Request<B>) -> &str {
    let header = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    let authority = request.uri().authority().map(|authority| authority.as_str());
    header.or(authority).unwrap_or_default()
}

/// The host in lower case, without port and brackets.
fn host(request: &Request) -> String {
    let host = authority(request);
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => host.split(':').next(),
    };
    name.unwrap_or_default().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use tower::ServiceExt as _;

    use super::*;

    async fn status(host: &str, is_secure: bool) -> StatusCode {
        let routes = Router::new().route("/", axum::routing::get(async || "served"));
        let routes = allow(vec!["localhost".to_owned(), "::1".to_owned()], routes);
        let connection = Connection { is_secure, ..Connection::default() };
        let request = Request::builder().uri("/").header(HOST, host).extension(connection);
        routes.oneshot(request.body(Body::empty()).unwrap()).await.unwrap().status()
    }

    #[tokio::test]
    async fn foreign_hosts_are_refused_unless_the_connection_uses_tls() {
        for (host, expected) in [
            ("localhost", StatusCode::OK),
            ("LocalHost:2379", StatusCode::OK),
            ("[::1]:2379", StatusCode::OK),
            ("evil.example:2379", StatusCode::MISDIRECTED_REQUEST),
            ("", StatusCode::MISDIRECTED_REQUEST),
        ] {
            assert_eq!(status(host, false).await, expected, "{host}");
        }
        assert_eq!(status("evil.example", true).await, StatusCode::OK);
    }
}
