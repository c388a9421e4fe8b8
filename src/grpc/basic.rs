//! Checks the user and password of `Authorization: Basic`, with the cache and the limits of all other logins.

use std::net::SocketAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use http::header::AUTHORIZATION;

use holdfast_base::types::LeaseId;
use holdfast_node::{Caller, LoginFailure, Node};
use holdfast_raft::replica::Failure;

/// What follows `scheme` in the header `Authorization`.
pub fn authorization<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a str> {
    let (given, value) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    given.eq_ignore_ascii_case(scheme).then(|| value.trim())
}

/// The caller with this login, as of the state applied here, or why the login is wrong. `holds` are the leases whose
/// secret handles the caller has presented.
pub async fn caller(
    node: &Node,
    encoded: &str,
    client: Option<SocketAddr>,
    holds: &[LeaseId],
) -> Result<Result<Caller, &'static str>, Failure> {
    let login = STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let Some((user, password)) = login.as_ref().and_then(|login| login.split_once(':')) else {
        return Ok(Err("the credentials are not USER:PASSWORD in base64"));
    };
    let is_own = |lease: &LeaseId| node.logins.session_user(*lease).as_deref() == Some(user);
    let hold = holds.iter().copied().find(is_own);
    match node.logins.caller_by_password(client, hold, user, password).await {
        Ok(caller) => Ok(Ok(caller)),
        Err(LoginFailure::Failed(failure)) => Err(failure),
        Err(_) => Ok(Err("the user or the password is wrong")),
    }
}
