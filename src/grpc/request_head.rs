//! What the head of a request must satisfy before any service receives it, on the ports for clients and members.
//!
//! gRPC is HTTP/2 and POST only. Requests with other content types pass, so each port must keep those away from its
//! gRPC services: the generated servers look only at the path.

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};

use super::status;
use crate::call_metrics;
use holdfast_fairness::fair::Purpose;

/// The limit of a request's headers, counted as in HTTP/2: names, values, and [`FIELD_OVERHEAD_BYTES`] for each.
pub const MAX_METADATA_BYTES: usize = 512 << 10;
const FIELD_OVERHEAD_BYTES: usize = 32;

/// The most digits of a `grpc-timeout`.
const MAX_TIMEOUT_DIGITS: usize = 8;

/// The response to a request that must not be served. Its status is in the headers.
pub fn refusal<B, R: Default>(request: &Request<B>) -> Option<Response<R>> {
    let headers = request.headers();
    let is_grpc = is_grpc(headers);
    let fields = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    let bytes = fields.sum::<usize>() + headers.len() * FIELD_OVERHEAD_BYTES;
    let (code, status) = if bytes > MAX_METADATA_BYTES {
        // Some gRPC clients ignore the status of a response that is not 200.
        let code =
            if is_grpc { StatusCode::OK } else { StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE };
        (code, status::metadata_too_large(MAX_METADATA_BYTES))
    } else if !is_grpc {
        return None;
    } else if request.version() != Version::HTTP_2 {
        (StatusCode::HTTP_VERSION_NOT_SUPPORTED, status::grpc_without_http2())
    } else if request.method() != Method::POST {
        (StatusCode::METHOD_NOT_ALLOWED, status::grpc_without_post())
    } else if !headers.get_all(&call_metrics::GRPC_TIMEOUT).iter().all(is_timeout) {
        (StatusCode::BAD_REQUEST, status::malformed_grpc_timeout())
    } else {
        return None;
    };
    let mut response = status.into_http();
    *response.status_mut() = code;
    Some(response)
}

/// Whether the content type is that of gRPC. `application/grpc-web` is another protocol.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    let rest = content_type.and_then(|it| it.strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// Stricter than [`call_metrics::timeout`], which also reads the header of JSON requests.
fn is_timeout(value: &HeaderValue) -> bool {
    let text = value.as_bytes();
    call_metrics::timeout(text).is_some()
        && text[0].is_ascii_digit()
        && text.len() <= MAX_TIMEOUT_DIGITS + 1
}

/// Whether a call of gRPC or plain HTTP may renew, attach or release, and so goes first.
pub fn purpose(path: &str) -> Purpose {
    match path.rsplit_once('/').map_or(path, |(_, method)| method) {
        "Session" | "LeaseKeepAlive" | "LeaseRevoke" | "Unlock" | "Resign" | "Release"
        | "ReportCrash" | "Listen" | "Send" => Purpose::Keeping,
        "keepalive" | "renew" | "revoke" | "unlock" | "resign" | "release" => Purpose::Keeping,
        _ => Purpose::Other,
    }
}

/// Whether a call may depend on the entries that this member has applied. A follower only forwards a session.
pub fn reads_own_state(path: &str) -> bool {
    path != "/holdfast.v1.Locks/Session" && !path.starts_with("/holdfast.v1.Channels/")
}

/// Whether the content type is JSON. No form of another site can have it, even in a browser that sends no origin.
pub fn is_json(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|it| it.to_str().ok());
    let media_type = content_type.and_then(|it| it.split(';').next()).unwrap_or_default();
    media_type.trim().eq_ignore_ascii_case("application/json")
}
