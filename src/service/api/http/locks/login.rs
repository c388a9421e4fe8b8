//! Finds the caller of `/v1/locks`, by password, token or certificate.

use std::net::SocketAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::AUTHORIZATION;
use tonic::metadata::MetadataMap;

use super::problem::Problem;
use crate::api::grpc::callers;
use holdfast_member::concurrency::polled::Login;
use holdfast_member::node::{Caller, Credentials, LoginFailure, Node};
use holdfast_state::types::LeaseId;

/// Authenticates the request with these `headers`. `hold` is the lease that it renews or releases.
pub async fn authenticate(
    node: &Node,
    headers: &MetadataMap,
    client: Option<SocketAddr>,
    hold: Option<LeaseId>,
) -> Result<Login, Problem> {
    let mut credentials = callers::credentials(headers);
    // With any `Authorization` too, because this member may not have applied AuthEnable yet.
    if node.auth_enabled() || credentials.token.is_some() {
        node.read_barrier().await?;
    }
    let authorization = headers.get(AUTHORIZATION.as_str()).and_then(|it| it.to_str().ok());
    let (scheme, value) = authorization.and_then(|it| it.split_once(' ')).unwrap_or_default();
    if scheme.eq_ignore_ascii_case("basic") && node.auth_enabled() {
        let caller = by_password(node, value.trim(), client, hold).await?;
        return Ok(Login { caller, token: None });
    }
    if scheme.eq_ignore_ascii_case("bearer") {
        credentials = Credentials { token: Some(value.trim()), certified: None };
    }
    let caller = match hold {
        Some(lease) => {
            // A renewal counts as a use of the token, even where the hold does not need that.
            _ = node.caller_now(credentials);
            node.session_caller(credentials, lease)?
        }
        None => node.caller_now(credentials)?,
    };
    caller.check_user()?;
    // A token that was ignored is not verified, so no hold may remember it.
    let token = credentials.token.filter(|_| caller.user().is_some()).map(str::to_owned);
    Ok(Login { caller, token })
}

async fn by_password(
    node: &Node,
    encoded: &str,
    client: Option<SocketAddr>,
    hold: Option<LeaseId>,
) -> Result<Caller, Problem> {
    let login = STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let Some((user, password)) = login.as_ref().and_then(|login| login.split_once(':')) else {
        return Err(Problem::unauthenticated("the login is not USER:PASSWORD in base64"));
    };
    match node.caller_by_password(client, hold, user, password).await {
        Ok(caller) => Ok(caller),
        Err(LoginFailure::Failed(failure)) => Err(failure.into()),
        Err(_) => Err(Problem::unauthenticated("the user or the password is wrong")),
    }
}
