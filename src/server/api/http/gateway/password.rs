//! Lets a JSON request log in with a password, by replacing that with a voucher for the services.
//!
//! A browser adds a password that it remembers to any site's form, which `--cors '*'` lets pass. So a password counts only
//! with the content type of JSON, which no form has.
//!
//! A request whose password does not count continues as it is, because the header may be meant for a proxy. The services
//! take it for an invalid token.

use axum::body::Body;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Request};
use tonic::Status;

use holdfast_fairness::budget::CallKind;
use holdfast_grpc::connection::Connection;
use holdfast_grpc::request_head::is_json;
use holdfast_grpc::{basic, status};
use holdfast_messages::pb::schema::Method;
use holdfast_node::Node;
use holdfast_raft::replica::Failure;

/// The other headers in which a request can have a token.
const TOKEN_HEADERS: [&str; 2] = ["grpc-metadata-token", "grpc-metadata-authorization"];

/// The encoded login of a request that has no token.
pub fn presented(headers: &HeaderMap) -> Option<&str> {
    let has_token = TOKEN_HEADERS.iter().any(|name| headers.contains_key(*name));
    basic::authorization(headers, "basic").filter(|_| !has_token)
}

/// Replaces the password in `request`, if it has one. If that does not count, returns the error for a call that turns
/// out to need a login.
///
/// # Errors
///
/// If the password could not be checked. The call has then not begun.
pub async fn exchange(
    node: &Node,
    method: &Method,
    request: &mut Request<Body>,
) -> Result<Option<Status>, Status> {
    // Authenticate has its own password, and one request must not test two.
    let is_needed = node.logins.auth_enabled() && method.name != "Authenticate";
    let Some(encoded) = presented(request.headers()).filter(|_| is_needed).map(str::to_owned)
    else {
        return Ok(None);
    };
    if !is_json(request.headers()) {
        return Ok(Some(status::refused_password(
            "a password needs Content-Type: application/json",
        )));
    }
    // The leader checks the login of a session, and only this member would accept the voucher.
    if method.name == "Listen" {
        return Ok(Some(status::refused_password(
            "a session needs a token from /v3/auth/authenticate instead of a password",
        )));
    }
    let connection = Connection::from_extensions(request.extensions());
    connection.memory.admit(CallKind::default())?;
    if *node.replica.watch_leaderless().borrow() {
        return Err(Failure::NoLeader.into());
    }
    node.reader.read_barrier().await?;
    if !node.logins.auth_enabled() {
        return Ok(None);
    }
    let caller = match basic::caller(node, &encoded, connection.peer, &[]).await? {
        Ok(caller) => caller,
        Err(cause) => return Ok(Some(status::refused_password(cause))),
    };
    let voucher = node.logins.voucher(&caller).expect("the caller has logged in with a password");
    let mut voucher = HeaderValue::try_from(voucher).expect("a voucher is ASCII");
    voucher.set_sensitive(true);
    request.headers_mut().insert(AUTHORIZATION, voucher);
    Ok(None)
}
