//! Finds the caller of `/v1/locks`, by password, token or certificate.
//!
//! A password comes with every renewal, and checking it is slow on purpose. So the member logs in once and keeps the
//! token, which ends when the password changes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use sha2::{Digest, Sha256};
use tonic::metadata::MetadataMap;

use super::problem::Problem;
use crate::api::grpc::callers;
use crate::node::{Caller, Credentials, LoginFailure, Node};

/// Beyond this many logins, those without a token are forgotten, or else an arbitrary one.
const MAX_LOGINS: usize = 4096;

/// Locked during a login, so that concurrent calls share it.
type Token = Arc<tokio::sync::Mutex<Option<String>>>;

/// Tokens by the hash of user and password.
#[derive(Default)]
pub struct Logins(Mutex<BTreeMap<[u8; 32], Token>>);

impl Logins {
    pub async fn caller(
        &self,
        node: &Node,
        headers: HeaderMap,
        client: &str,
    ) -> Result<Caller, Problem> {
        if !node.auth_enabled() {
            return Ok(Caller::default());
        }
        node.read_barrier().await?;
        let metadata = MetadataMap::from_headers(headers);
        let authorization = metadata.get(AUTHORIZATION.as_str()).and_then(|it| it.to_str().ok());
        let (scheme, value) = authorization.and_then(|it| it.split_once(' ')).unwrap_or_default();
        let caller = match scheme.to_ascii_lowercase().as_str() {
            "basic" => self.by_password(node, value.trim(), client).await?,
            "bearer" => node.caller(bearer(value.trim())).await?,
            _ => callers::caller(node, &metadata).await?,
        };
        caller.check_user()?;
        Ok(caller)
    }

    async fn by_password(
        &self,
        node: &Node,
        encoded: &str,
        client: &str,
    ) -> Result<Caller, Problem> {
        let login = STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let Some((user, password)) = login.as_ref().and_then(|login| login.split_once(':')) else {
            return Err(Problem::unauthenticated("the login is not USER:PASSWORD in base64"));
        };
        let mut token = self.token(encoded).lock_owned().await;
        if let Some(Ok(caller)) = token.as_ref().map(|token| node.caller_now(bearer(token))) {
            return Ok(caller);
        }
        *token = None;
        match node.log_in_from(client, user, password.to_owned()).await {
            Ok(issued) => Ok(node.caller_now(bearer(token.insert(issued)))?),
            Err(LoginFailure::Failed(failure)) => Err(failure.into()),
            Err(LoginFailure::CannotSign) => {
                Err(Problem::unavailable("this member cannot sign tokens"))
            }
            Err(_) => Err(Problem::unauthenticated("the user or the password is wrong")),
        }
    }

    fn token(&self, login: &str) -> Token {
        let mut tokens = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if tokens.len() >= MAX_LOGINS {
            tokens.retain(|_, token| !token.try_lock().is_ok_and(|token| token.is_none()));
        }
        if tokens.len() >= MAX_LOGINS {
            tokens.pop_first();
        }
        tokens.entry(Sha256::digest(login).into()).or_default().clone()
    }
}

fn bearer(token: &str) -> Credentials<'_> {
    Credentials { token: Some(token), certified: None }
}
