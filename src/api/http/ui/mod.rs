//! The page at `/ui/`: the files of `assets/`, which `build.rs` builds into the program.
//!
//! The files contain no data of the cluster. The page reads those through the JSON API, with its user's rights.

use axum::Router;
use axum::extract::{Path, Request};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{any, get};
use http::header::{
    ACCEPT, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, VARY, X_FRAME_OPTIONS,
};
use http::{Method, StatusCode};

use crate::api::grpc::gate;

/// The name, content type and content of each file.
const ASSETS: &[(&str, &str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));

/// Allows only the member's own files and API. Trusted types keep scripts from turning any text into HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

const PAGE: &str = "/ui/";

pub fn routes() -> Router {
    Router::new()
        .route("/ui", get(async || Redirect::temporary(PAGE)))
        .route(PAGE, get(async || asset("index.html")))
        .route("/ui/{name}", get(async |Path(name): Path<String>| asset(&name)))
}

/// The route `/`, which leads browsers to the page. For other clients it is unknown, as in etcd.
pub fn entrance() -> Router {
    let lead = async |request: Request| {
        let mut accepted = request.headers().get_all(ACCEPT).iter();
        let is_browser = accepted.any(|it| it.to_str().is_ok_and(|it| it.contains("text/html")));
        if is_browser && matches!(*request.method(), Method::GET | Method::HEAD) {
            ([(VARY, "accept")], Redirect::temporary(PAGE)).into_response()
        } else {
            gate::unknown(request).await.into_response()
        }
    };
    Router::new().route("/", any(lead))
}

fn asset(name: &str) -> Response {
    let Some((_, content_type, content)) = ASSETS.iter().find(|(known, ..)| *known == name) else {
        return (StatusCode::NOT_FOUND, "404 page not found\n").into_response();
    };
    let headers = [
        (CONTENT_TYPE, *content_type),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_FRAME_OPTIONS, "DENY"),
        (REFERRER_POLICY, "same-origin"),
    ];
    (headers, *content).into_response()
}
