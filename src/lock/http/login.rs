//! Finds the caller of `/v1/locks`, by password, token or certificate.

use std::net::SocketAddr;

use tonic::metadata::MetadataMap;

use super::problem::Problem;
use crate::http::polled::Login;
use holdfast_base::types::LeaseId;
use holdfast_grpc::{basic, callers};
use holdfast_node::{Caller, Credentials, Node};
use holdfast_raft::replica::Failure;

/// Authenticates the request with these `headers`. `hold` is the lease that it releases.
pub async fn authenticate(
    node: &Node,
    headers: &MetadataMap,
    client: Option<SocketAddr>,
    hold: Option<LeaseId>,
) -> Result<Login, Problem> {
    // With any `Authorization` too, because this member may not have applied AuthEnable yet.
    if node.logins.auth_enabled() || callers::credentials(headers).token.is_some() {
        node.reader.read_barrier().await?;
    }
    let identity = Identity::find(node, headers, client, hold.as_slice()).await?;
    identity.login(node, hold)
}

/// What a request has proved, whichever holds it names.
pub struct Identity<'a> {
    /// After an error, a hold that remembers the token may still accept it.
    caller: Result<Caller, Failure>,
    /// Empty after a login with a password.
    credentials: Credentials<'a>,
}

impl<'a> Identity<'a> {
    /// Checks the login once, as of the state applied here. `holds` are the leases of the request's handles.
    pub async fn find(
        node: &Node,
        headers: &'a MetadataMap,
        client: Option<SocketAddr>,
        holds: &[LeaseId],
    ) -> Result<Identity<'a>, Problem> {
        let password = basic::authorization(headers.as_ref(), "basic");
        if let Some(encoded) = password.filter(|_| node.logins.auth_enabled()) {
            let caller = basic::caller(node, encoded, client, holds).await?;
            let caller = caller.map_err(Problem::unauthenticated)?;
            return Ok(Identity { caller: Ok(caller), credentials: Credentials::default() });
        }
        let credentials = match basic::authorization(headers.as_ref(), "bearer") {
            Some(token) => Credentials { token: Some(token), certified: None },
            None => callers::credentials(headers),
        };
        // A renewal counts as a use of the token, even where the hold does not need that.
        Ok(Identity { caller: node.logins.caller_now(credentials), credentials })
    }

    /// The login for each of `holds`.
    ///
    /// # Errors
    ///
    /// If the request is not authenticated for any.
    pub fn logins(
        &self,
        node: &Node,
        holds: &[LeaseId],
    ) -> Result<Vec<Result<Login, Problem>>, Problem> {
        let logins = Vec::from_iter(holds.iter().map(|hold| self.login(node, Some(*hold))));
        if !logins.iter().any(Result::is_ok) {
            self.login(node, None)?;
        }
        Ok(logins)
    }

    fn login(&self, node: &Node, hold: Option<LeaseId>) -> Result<Login, Problem> {
        let token = self.credentials.token;
        // Invented handles must not make this member verify a token again.
        let caller =
            match hold.filter(|it| token.is_some() && node.logins.session_user(*it).is_some()) {
                Some(lease) => node.logins.session_caller(self.credentials.into(), lease)?,
                None => self.caller.clone()?,
            };
        caller.check_user()?;
        // A token that was ignored is not verified, so no hold may remember it.
        let token = token.filter(|_| caller.user().is_some()).map(str::to_owned);
        Ok(Login { caller, token })
    }
}
