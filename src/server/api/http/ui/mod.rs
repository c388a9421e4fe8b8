//! The page at `/ui/`: the files of `assets/`, which are built into the program.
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

use holdfast_grpc::gate;

macro_rules! assets {
    ($($content_type:literal: $($name:literal),+;)+) => {
        &[$($(($name, $content_type, include_bytes!(concat!("assets/", $name))),)+)+]
    };
}

/// The name, content type and content of each file.
const ASSETS: &[(&str, &str, &[u8])] = assets! {
    "text/html; charset=utf-8": "index.html";
    "image/svg+xml": "icon.svg";
    "text/css; charset=utf-8": "parts.css", "shell.css", "table.css", "theme.css", "timeline.css";
    "text/javascript; charset=utf-8": "api.js", "bytes.js", "dom.js", "feed.js", "format.js", "keyboard.js",
        "main.js", "parts.js", "places.js", "read-cluster.js", "read-keys.js", "read-locks.js", "read-runs.js",
        "read-usage.js", "release.js", "route.js", "runs.js", "shell.js", "text.js", "timeline.js", "view-cluster.js",
        "view-jobs.js", "view-keys.js", "view-lock.js", "view-locks.js", "view-login.js", "view-usage.js";
};

/// Allows only the member's own files and API. Trusted types keep scripts from turning any text into HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

/// Relative, because a proxy may serve the member below a path.
const PAGE: &str = "ui/";

pub fn routes() -> Router {
    Router::new()
        .route("/ui", get(async || Redirect::temporary(PAGE)))
        .route("/ui/", get(async || asset("index.html")))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_page_is_served() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/api/http/ui/assets");
        for file in std::fs::read_dir(folder).unwrap() {
            let name = file.unwrap().file_name().into_string().unwrap();
            // Editors leave other files.
            if matches!(name.split_once('.'), Some((_, "html" | "svg" | "css" | "js"))) {
                assert_eq!(asset(&name).status(), StatusCode::OK, "add {name} to ASSETS");
            }
        }
    }
}
