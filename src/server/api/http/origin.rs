//! Keeps the scripts of web sites away from a member, on all its HTTP routes and gRPC services. A site has two ways in:
//!
//! - It calls the member's address. CORS alone would only hide the response, and the request would still take effect.
//!   Browsers name the site in `Origin`, so a foreign one is refused.
//! - It lets its own name resolve to the member's address (DNS rebinding), and so shares the origin of the web UI. It
//!   has no certificate for that address. So a page without TLS needs a name that no stranger can direct: an address,
//!   `localhost`, or one that the member's settings have.
//!
//! `--cors` allows a site both. Programs send no `Origin`, and may use any name.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::IntoResponse;
use http::header::{ACCEPT_LANGUAGE, CACHE_CONTROL, ORIGIN, USER_AGENT, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, StatusCode};
use tonic::body::Body;
use url::{Host, Url};

use super::cors::{self, Origins};
use super::hosts::authority;
use holdfast_grpc::connection::Connection;
use holdfast_grpc::dispatch::Services;
use holdfast_grpc::gate::GateFuture;
use holdfast_grpc::request_head::is_grpc;
use holdfast_grpc::status;

/// Browsers send it only with TLS and to their own machine, and no script can set it.
const RELATION: &str = "sec-fetch-site";

const FOREIGN: &str = "holdfast: the request comes from another site: name its origin in --cors, or let a \
                       proxy pass on the header Host\n";

/// The sites whose scripts may use a member.
#[derive(Debug, Clone)]
pub struct Sites {
    cors: Origins,
    /// The host names that the operator has given to the member, in lower case.
    names: Vec<String>,
}

impl Sites {
    /// The sites in `cors`, and the member's own pages at the advertised `urls` and the listed `hosts`.
    pub fn new(cors: &Origins, urls: &[String], hosts: &[String]) -> Sites {
        let listed = match cors {
            Origins::All => &[][..],
            Origins::Listed(listed) => listed,
        };
        let urls = urls.iter().chain(listed).flat_map(|url| Url::parse(url));
        let names = urls.filter_map(|url| url.host_str().map(str::to_owned));
        Sites { cors: cors.clone(), names: names.chain(hosts.iter().cloned()).collect() }
    }

    /// Restricts `routes` to programs and these sites. Browsers neither store the responses nor guess their type.
    pub fn restrict(&self, routes: Router) -> Router {
        let sites = Arc::new(self.clone());
        let check = move |request: Request, next: Next| {
            let refusal = sites.refusal(&request);
            async move {
                let mut response = match refusal {
                    None => next.run(request).await,
                    Some(text) => (StatusCode::FORBIDDEN, text).into_response(),
                };
                let headers = response.headers_mut();
                headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
                headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
                response
            }
        };
        cors::allow(self.cors.clone(), routes).layer(middleware::from_fn(check))
    }

    /// The same restriction for gRPC, which a page can send with TLS, or through a proxy that converts to HTTP/2.
    pub fn restrict_grpc(&self, services: Arc<impl Services>) -> Arc<dyn Services> {
        Arc::new(Restricted { sites: self.clone(), services })
    }

    fn refusal<B>(&self, request: &Request<B>) -> Option<String> {
        let Origins::Listed(listed) = &self.cors else { return None };
        if is_for_public_file(request) {
            return None;
        }
        let headers = request.headers();
        let is_secure = Connection::from_extensions(request.extensions()).is_secure;
        let is_trusted = |origin: &HeaderValue| {
            listed.iter().any(|it| it.as_str() == origin)
                || is_own(origin, authority(request), is_secure)
        };
        if !is_of_page(request) && !headers.get_all(ORIGIN).iter().all(is_trusted) {
            return Some(FOREIGN.to_owned());
        }
        if is_secure || headers.contains_key(RELATION) {
            return None;
        }
        // `Origin` has the name that the browser used, even if a proxy has changed `Host`.
        let page = match headers.get(ORIGIN) {
            Some(origin) => String::from_utf8_lossy(origin.as_bytes()).into_owned(),
            None if is_of_browser(request) && !is_probe(request) => {
                format!("http://{}", authority(request))
            }
            None => return None,
        };
        let is_safe =
            Url::parse(&page).is_ok_and(|url| url.scheme() == "https" || self.knows(&url));
        (!is_safe).then(|| {
            format!(
                "holdfast: this member does not know the name in {page:?}, which could belong to another site: use \
                 its address or https, or name that origin in --cors\n"
            )
        })
    }

    fn knows(&self, url: &Url) -> bool {
        match url.host() {
            Some(Host::Domain(name)) => {
                name == "localhost" || self.names.iter().any(|it| it == name)
            }
            address => address.is_some(),
        }
    }
}

struct Restricted<S> {
    sites: Sites,
    services: Arc<S>,
}

impl<S: Services> Services for Restricted<S> {
    fn call(&self, name: &str, request: Request<Body>) -> Result<GateFuture, Box<Request<Body>>> {
        // gRPC is POST, to which a browser always adds `Origin`. Other requests go on to the routes.
        if request.headers().contains_key(ORIGIN)
            && is_grpc(request.headers())
            && let Some(text) = self.sites.refusal(&request)
        {
            return Ok(GateFuture::Refused(Some(status::foreign_site(&text).into_http())));
        }
        self.services.call(name, request)
    }
}

/// The files of the web UI, and the redirects to them, contain no data. The page can then show why its calls are refused.
fn is_for_public_file<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    request.method() == Method::GET && (["/", "/ui"].contains(&path) || path.starts_with("/ui/"))
}

/// Recognizes a call of the web UI behind a proxy that changes `Host`. If the browser does not state the relation of the
/// sites, a header shows it, for which another site would need a preflight.
fn is_of_page<B>(request: &Request<B>) -> bool {
    match request.headers().get(RELATION) {
        Some(relation) => relation == "same-origin",
        None => request.headers().contains_key("holdfast-page"),
    }
}

/// Some monitors imitate a browser, and a probe reveals no data.
fn is_probe<B>(request: &Request<B>) -> bool {
    matches!(request.uri().path().split('/').nth(1), Some("health" | "livez" | "readyz"))
}

/// A browser omits `Origin` when a page reads its own site with GET. It always sends `Accept-Language`, as do a few
/// programs.
///
/// A page can replace `User-Agent`, so that header does not protect the metrics, the only data that GET returns. There,
/// Node's `fetch` proves itself by `Sec-Fetch-Mode`, which a page can set as little as [`RELATION`].
fn is_of_browser<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    headers.contains_key(ACCEPT_LANGUAGE)
        && (headers.get(USER_AGENT).is_some_and(|it| it.as_bytes().starts_with(b"Mozilla/"))
            || request.uri().path() == "/metrics" && !headers.contains_key("sec-fetch-mode"))
}

/// Whether `origin` is the site to which the request was sent. A proxy may have removed TLS on the way.
fn is_own(origin: &HeaderValue, authority: &str, is_secure: bool) -> bool {
    let schemes: &[&str] = if is_secure { &["https"] } else { &["http", "https"] };
    let mut own = schemes.iter().flat_map(|scheme| Url::parse(&format!("{scheme}://{authority}")));
    own.any(|url| url.origin().ascii_serialization() == *origin)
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
