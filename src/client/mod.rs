//! Connections to a cluster as its client, for the commands and for discovery.
//!
//! [`endpoints`] tries the members in turn, [`login`] adds the user's token to each call, and [`tls`] has the options
//! for encrypted connections. Locks are held through the crate `holdfast-client`, with the same options.

pub mod endpoints;
pub mod identity;
pub mod login;
pub mod password;
pub mod tls;

use std::time::Duration;

use tonic::Status;

use crate::tls::TlsError;

/// The pause between two attempts.
pub const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("endpoint {0}: write http:// or https://")]
    Scheme(String),
    #[error("endpoint {url}: {reason}")]
    Endpoint { url: String, reason: String },
    #[error("TLS: {0}")]
    Tls(#[from] TlsError),
    #[error(
        "no password for user {0}: give --password or --password-file, or set ETCDCTL_PASSWORD"
    )]
    NoPassword(String),
    #[error("{0}")]
    Password(String),
    #[error("the cluster is out of reach: {0}")]
    Unreachable(String),
    #[error("{}", endpoints::rejection_message(.0))]
    Refused(Status),
}

impl ClientError {
    /// Whether the members do not provide the service.
    pub fn is_unimplemented(&self) -> bool {
        matches!(self, ClientError::Refused(status) if status.code() == tonic::Code::Unimplemented)
    }
}
