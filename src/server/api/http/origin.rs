//! Keeps scripts of other sites away from the page and from `holdfast.v1` in JSON.
//!
//! CORS alone only hides a response from such a script; its request would still take effect. Browsers name the site
//! of a script in `Origin`, so these routes refuse every request with a foreign one. The default `--cors '*'`, which
//! is etcd's, allows no site here. etcd's routes apply the same rule to requests with a password.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use http::header::{CACHE_CONTROL, ORIGIN, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, StatusCode};
use url::Url;

use super::cors::{self, Origins};
use super::hosts::authority;
use holdfast_grpc::connection::Connection;

/// Restricts `routes` to requests without an origin, from the member's own page, and from sites that `cors` lists.
/// Browsers neither store their responses nor guess their type.
pub fn restrict(cors: &Origins, routes: Router) -> Router {
    let routes = cors::allow(Origins::Listed(listed(cors).to_vec()), routes);
    let cors = Arc::new(cors.clone());
    routes.layer(middleware::from_fn(move |request: Request, next: Next| {
        let is_allowed = is_allowed(&cors, &request);
        async move {
            let mut response = if is_allowed { next.run(request).await } else { refusal() };
            let headers = response.headers_mut();
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
            headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
            response
        }
    }))
}

/// Whether [`restrict`] lets `request` pass.
pub fn is_allowed(cors: &Origins, request: &Request) -> bool {
    let is_secure = Connection::from_extensions(request.extensions()).is_secure;
    let is_trusted = |origin: &HeaderValue| {
        listed(cors).iter().any(|it| it.as_str() == origin)
            || is_own(origin, authority(request), is_secure)
    };
    is_of_page(request) || request.headers().get_all(ORIGIN).iter().all(is_trusted)
}

fn listed(cors: &Origins) -> &[String] {
    match cors {
        Origins::All => &[],
        Origins::Listed(listed) => listed,
    }
}

/// Recognizes the page behind a proxy that changes `Host`. Its files are public. For its calls, browsers state the
/// relation of the sites, but only over TLS. Otherwise a header shows it, for which another site would need a preflight.
fn is_of_page(request: &Request) -> bool {
    let is_file = request.method() == http::Method::GET && request.uri().path().starts_with("/ui/");
    match request.headers().get("sec-fetch-site") {
        Some(relation) => is_file || relation == "same-origin",
        None => is_file || request.headers().contains_key("holdfast-page"),
    }
}

/// Whether `origin` is the site to which the request was sent. A proxy may have removed TLS on the way.
fn is_own(origin: &HeaderValue, authority: &str, is_secure: bool) -> bool {
    let schemes: &[&str] = if is_secure { &["https"] } else { &["http", "https"] };
    let mut own = schemes.iter().flat_map(|scheme| Url::parse(&format!("{scheme}://{authority}")));
    own.any(|url| url.origin().ascii_serialization() == *origin)
}

fn refusal() -> Response {
    let text = "holdfast: the request comes from another site: name its origin in --cors, or let a \
                proxy pass on the header Host\n";
    (StatusCode::FORBIDDEN, text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_the_members_own_only_with_the_same_host_and_port_and_no_less_tls() {
        for (origin, authority, is_secure, expected) in [
            ("http://a:2379", "a:2379", false, true),
            ("http://a", "A:80", false, true),
            ("http://[::1]:1", "[::1]:1", false, true),
            ("https://a", "a", false, true),
            ("https://a", "a:443", true, true),
            ("http://a", "a", true, false),
            ("http://a:2380", "a:2379", false, false),
            ("http://a", "a:2379", false, false),
            ("http://a.example", "a", false, false),
            ("null", "null", false, false),
            ("", "", false, false),
        ] {
            let is_own = is_own(&HeaderValue::from_static(origin), authority, is_secure);
            assert_eq!(is_own, expected, "{origin} at {authority}");
        }
    }
}
