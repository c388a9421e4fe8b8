//! Cross-origin resource sharing (CORS): the headers with which a browser shows responses to the scripts of other sites.
//!
//! The headers are set on every response except those of gRPC, because no script can send gRPC requests: a browser
//! uses HTTP/2 only with TLS, and the preflight request for another origin fails.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::Response;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    HeaderValue, ORIGIN,
};
use http::{HeaderMap, Method};

/// The allowed origins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origins {
    All,
    /// In the form that browsers send: lower case, without the default port.
    Listed(Vec<String>),
}

impl Origins {
    /// The value of the response header. `None` if the request's origin is not allowed.
    fn allowed(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        match self {
            Origins::All => Some(HeaderValue::from_static("*")),
            Origins::Listed(origins) => {
                let origin = headers.get(ORIGIN)?;
                origins.iter().any(|listed| listed.as_str() == origin).then(|| origin.clone())
            }
        }
    }
}

/// Adds the CORS headers to all responses of `routes`, and answers OPTIONS requests for any path.
pub(super) fn allow(origins: Origins, routes: Router) -> Router {
    let origins = Arc::new(origins);
    routes.layer(middleware::from_fn(move |request: Request, next: Next| {
        let allowed = origins.allowed(request.headers());
        async move {
            let mut response = if request.method() == Method::OPTIONS {
                Response::new(Body::empty())
            } else {
                next.run(request).await
            };
            if let Some(origin) = allowed {
                let fixed = HeaderValue::from_static;
                let headers = response.headers_mut();
                headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
                headers
                    .insert(ACCESS_CONTROL_ALLOW_METHODS, fixed("POST, GET, OPTIONS, PUT, DELETE"));
                headers.insert(
                    ACCESS_CONTROL_ALLOW_HEADERS,
                    fixed("accept, content-type, authorization"),
                );
            }
            response
        }
    }))
}
