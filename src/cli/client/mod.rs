//! What the commands add to the crate `holdfast-client`, which has their connections and logins.
//!
//! [`endpoints`] explains why members do not answer, and [`Cause`] names the failures on which commands branch.

mod cause;
pub mod endpoints;

use std::time::Duration;

use holdfast_common::secrets::shown_address;
use tonic::Status;

pub use self::cause::Cause;
use holdfast_server::tls::OptionsError;

/// The pause between two attempts.
pub const RETRY_PAUSE: Duration = holdfast_client::internal::Members::RETRY_PAUSE;

pub const EXIT_UNREACHABLE: u8 = 76;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("endpoint {}: {reason}", shown_address(url))]
    Endpoint { url: String, reason: String },
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The text omits the user, because that may be a password or a token without a name.
    #[error(
        "no password for the user: pass --password or --password-file, or set ETCDCTL_PASSWORD or HOLDFAST_PASSWORD_FILE"
    )]
    NoPassword(String),
    #[error("{0}")]
    Password(String),
    #[error("the cluster is unreachable: {0}")]
    Unreachable(String),
    #[error("{}", endpoints::rejection_message(.0))]
    Refused(Status),
}

impl ClientError {
    pub fn cause(&self) -> Option<Cause> {
        match self {
            ClientError::Refused(status) => Cause::of(status),
            _ => None,
        }
    }

    pub fn exit_code(&self) -> u8 {
        if matches!(self, ClientError::Unreachable(_)) { EXIT_UNREACHABLE } else { 1 }
    }

    /// Whether the members do not provide the service.
    pub fn is_unimplemented(&self) -> bool {
        matches!(self, ClientError::Refused(status) if status.code() == tonic::Code::Unimplemented)
    }
}
