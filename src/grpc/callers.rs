//! Authenticates callers by token or certificate, and determines their permissions.
//!
//! The token is in the metadata `token`, or in `authorization` with or without the prefix `Bearer `. Without a
//! token, the name in the client's certificate is used if the operator has enabled that. Both are ignored while
//! authentication is disabled.
//!
//! A command is proposed on behalf of the caller, and its permissions are checked when it is applied
//! (`state_machine/auth/`). The permissions of a read are checked here, with the tables at the time of the read.

use http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use tonic::metadata::MetadataMap;

use super::connection::Connection;
use holdfast_node::{Caller, Credentials, Node};
use holdfast_raft::replica::Failure;

/// The user in the caller's certificate, set by the gate for the services. Clients cannot set this header.
static CERTIFICATE_USER: HeaderName = HeaderName::from_static("holdfast-certified");
static TOKEN: HeaderName = HeaderName::from_static("token");

/// Sets the header of the user in the connection's certificate, and overwrites any value from the client.
pub fn set_certificate_user<B>(request: &mut Request<B>) {
    let connection = request.extensions().get::<Connection>();
    let user = connection.and_then(|connection| connection.user.clone());
    let headers = request.headers_mut();
    match user.map(|user| HeaderValue::from_bytes(user.as_bytes())) {
        Some(Ok(name)) => _ = headers.insert(&CERTIFICATE_USER, name),
        // A name that is not a valid header value belongs to no user.
        Some(Err(_)) => _ = headers.insert(&CERTIFICATE_USER, HeaderValue::from_static("")),
        None => _ = headers.remove(&CERTIFICATE_USER),
    }
}

/// Notes the host of a call whose token will end with an old password.
pub fn note_old_token<B>(node: &Node, request: &Request<B>) {
    if node.logins.is_rotating()
        && let Some(token) = token_in(request.headers())
        && let Some(peer) = request.extensions().get::<Connection>().and_then(|it| it.peer)
    {
        node.logins.note_token_use(token, peer.ip());
    }
}

pub fn credentials(metadata: &MetadataMap) -> Credentials<'_> {
    let certified = metadata.as_ref().get(&CERTIFICATE_USER);
    let certified = certified.map(|user| std::str::from_utf8(user.as_bytes()).unwrap_or_default());
    Credentials { token: token(metadata), certified }
}

fn token(metadata: &MetadataMap) -> Option<&str> {
    token_in(metadata.as_ref())
}

fn token_in(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(&TOKEN).or_else(|| headers.get(header::AUTHORIZATION))?;
    // No valid token has such characters.
    let text = value.to_str().unwrap_or("?");
    Some(text.strip_prefix("Bearer ").unwrap_or(text))
}

/// Returns the caller that sent `metadata`, according to this member's possibly stale auth state.
///
/// # Errors
///
/// [`Failure::InvalidToken`] if the token is unknown or has expired.
pub async fn caller(node: &Node, metadata: &MetadataMap) -> Result<Caller, Failure> {
    node.logins.caller(credentials(metadata)).await
}

/// As [`caller`], with permissions that are not older than the call. For reads without a proposal; call
/// `Logins::check_auth_unchanged` after the read.
pub async fn up_to_date(node: &Node, metadata: &MetadataMap) -> Result<Caller, Failure> {
    node.logins.catch_up_with_token(token(metadata)).await?;
    if node.logins.auth_enabled() {
        node.reader.read_barrier().await?;
    }
    caller(node, metadata).await
}

/// As [`caller`], but without waiting. For calls that have already waited with [`wait_for_token`].
pub fn caller_now(node: &Node, metadata: &MetadataMap) -> Result<Caller, Failure> {
    node.logins.caller_now(credentials(metadata))
}

/// Waits for a token that this member does not know yet.
pub async fn wait_for_token(node: &Node, metadata: &MetadataMap) {
    // If this member cannot catch up, the lookup of the token fails.
    _ = node.logins.catch_up_with_token(token(metadata)).await;
}

/// Rejects callers that are not administrators.
pub async fn admin(node: &Node, metadata: &MetadataMap) -> Result<(), Failure> {
    caller(node, metadata).await?.check_admin()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Returns the user of a request that claims to be root in its header, on a connection of this `user`.
    fn certified(user: Option<&str>) -> Option<String> {
        let mut request = Request::new(());
        request.headers_mut().append(&CERTIFICATE_USER, HeaderValue::from_static("root"));
        request.headers_mut().append(&CERTIFICATE_USER, HeaderValue::from_static("root"));
        let connection = Connection { user: user.map(Arc::from), ..Connection::default() };
        request.extensions_mut().insert(connection);
        set_certificate_user(&mut request);
        let metadata = MetadataMap::from_headers(request.headers().clone());
        assert!(metadata.get_all(CERTIFICATE_USER.as_str()).iter().count() <= 1);
        credentials(&metadata).certified.map(str::to_owned)
    }

    #[test]
    fn a_token_may_come_as_a_bearer_token() {
        let found = |name: &'static str, value: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert(name, value.parse().unwrap());
            token(&metadata).map(str::to_owned)
        };
        assert_eq!(found("token", "a.1").as_deref(), Some("a.1"));
        assert_eq!(found("authorization", "a.1").as_deref(), Some("a.1"));
        assert_eq!(found("authorization", "Bearer a.1").as_deref(), Some("a.1"));
        assert_eq!(found("cookie", "a.1"), None);
    }

    #[test]
    fn a_client_cannot_forge_the_certificate_user_header() {
        assert_eq!(certified(None), None);
        assert_eq!(certified(Some("alice")).as_deref(), Some("alice"));
        assert_eq!(certified(Some("")).as_deref(), Some(""));
        assert_eq!(certified(Some("a\nb")).as_deref(), Some(""));
    }
}
