//! Converts the responses of a gRPC call into HTTP with JSON.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue, WWW_AUTHENTICATE};
use http::{HeaderMap, StatusCode};
use tonic::{Code, Status};

use holdfast_etcd_api::numbered::WRITE_FINAL;
use holdfast_grpc::large;
use holdfast_grpc::status;
use holdfast_messages::pb::holdfastpb::Reason;
use holdfast_messages::reason;

use super::MAX_INLINE_BYTES;
use super::messages::Messages;
use super::write::{escaped, write};
use holdfast_messages::pb::schema::Message;

async fn to_json(kind: &'static Message, message: Bytes) -> Result<String, Status> {
    let is_small = message.len() <= MAX_INLINE_BYTES;
    let write = move || {
        // Base64 makes bytes a third longer, and field names are longer than field numbers.
        let mut json = String::with_capacity(message.len() * 3 / 2 + 64);
        write(kind, &message, &mut json).map_err(|_| status::mismatched_reply())?;
        Ok(json)
    };
    if is_small { write() } else { large::run(move |_| write()).await? }
}

/// One line of a stream.
async fn line(kind: &'static Message, next: Result<Bytes, Status>) -> String {
    let written = match next {
        Ok(message) => to_json(kind, message).await,
        Err(status) => Err(status),
    };
    match written {
        Ok(mut json) => {
            // In place, because the message may be large.
            json.insert_str(0, "{\"result\":");
            json + "}\n"
        }
        Err(status) => format!("{{\"error\":{}}}\n", error(&status)),
    }
}

/// The response of a call with a single response message.
///
/// # Errors
///
/// The error of the call.
pub async fn unary(
    headers: &HeaderMap,
    mut messages: Messages,
    kind: &'static Message,
) -> Result<Response, Status> {
    let message = messages.next().await.unwrap_or_else(|| Err(status::mismatched_reply()))?;
    // The call has succeeded only if no error follows the message.
    if let Some(after) = messages.next().await {
        after?;
    }
    Ok((metadata(headers), Body::from(to_json(kind, message).await?)).into_response())
}

/// The responses of a streaming call, one per line. The HTTP status is that of the first.
pub async fn stream(
    headers: &HeaderMap,
    mut messages: Messages,
    kind: &'static Message,
) -> Response {
    let Some(first) = messages.next().await else { return Response::new(Body::empty()) };
    let (code, mut headers) = match &first {
        Ok(_) => (StatusCode::OK, metadata(headers)),
        Err(status) => (http_status(status), json_header()),
    };
    // nginx would otherwise hold the lines back until its buffer is full.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    let first = line(kind, first).await;
    let rest = stream::unfold(messages, move |mut messages| async move {
        Some((line(kind, messages.next().await?).await, messages))
    });
    let lines = stream::iter([first]).chain(rest).map(Ok::<_, Infallible>);
    (code, headers, Body::from_stream(lines)).into_response()
}

/// The response for a failed call.
pub fn from_status(status: &Status) -> Response {
    let mut response =
        (http_status(status), json_header(), Body::from(error(status))).into_response();
    pass_own(status.metadata().as_ref(), response.headers_mut());
    if response.status() == StatusCode::UNAUTHORIZED
        && let Ok(reason) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, reason);
    }
    response
}

/// The error for a client whose certificate names a user while authentication is enabled. The text is etcd's.
pub fn no_login_by_certificate() -> Response {
    let text = "CommonName of client sending a request against gateway will be ignored and not used as \
                expected\n";
    (StatusCode::BAD_REQUEST, text).into_response()
}

fn error(status: &Status) -> String {
    let (code, message) = (status.code() as i32, escaped(status.message()));
    let reason =
        reason::reason_of(status).map(|it| format!(",\"reason\":\"{}\"", it.as_str_name()));
    // Clients of etcd 3.5 read `error`, and later ones `message`.
    format!(
        "{{\"error\":{message},\"code\":{code},\"message\":{message}{}}}",
        reason.unwrap_or_default()
    )
}

fn json_header() -> HeaderMap {
    HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))])
}

/// The headers of a successful response: the metadata of the call, including that of our lock services.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut passed = json_header();
    for (name, value) in headers.iter().filter(|(name, _)| !name.as_str().starts_with("grpc-")) {
        let name = HeaderName::try_from(format!("grpc-metadata-{name}"));
        passed.append(name.expect("a prefixed header name is valid"), value.clone());
    }
    pass_own(headers, &mut passed);
    passed
}

/// Passes on, without a prefix, the metadata by which a client decides whether to repeat a write.
fn pass_own(metadata: &HeaderMap, headers: &mut HeaderMap) {
    for name in [WRITE_FINAL, reason::REASON] {
        headers
            .extend(metadata.get(name).map(|value| (HeaderName::from_static(name), value.clone())));
    }
}

fn http_status(status: &Status) -> StatusCode {
    match status.code() {
        // The code for a caller without a token is etcd's INVALID_ARGUMENT.
        _ if reason::reason_of(status) == Some(Reason::Unauthenticated) => StatusCode::UNAUTHORIZED,
        Code::Ok => StatusCode::OK,
        // The client closed the request. This status code has no constant.
        Code::Cancelled => StatusCode::from_u16(499).expect("the status code has three digits"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
