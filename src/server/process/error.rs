//! Errors that prevent a member from starting, or stop it.

use std::path::PathBuf;

use super::incoming::TooFewFiles;
use super::{srv, wal_dir};
use crate::config::{Address, ConfigError};
use crate::process::discovery::RegistryError;
use crate::tls::TlsError;
use holdfast_backup::force_new_cluster::ForceError;
use holdfast_node::{JwtError, bootstrap};

#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(
        "cannot listen on {address}: {source}; stop what uses it, or choose another with {flag}"
    )]
    Listen { address: Address, source: std::io::Error, flag: &'static str },
    #[error(
        "{} has the data of an etcd member, and starting now would create an empty cluster: {advice}, \
         or remove the etcd data",
        file.display()
    )]
    EtcdData { file: PathBuf, advice: String },
    #[error(
        "data dir {}: user {user} may not write there: make that user the owner (`chown {user}`), or run \
         this as another user (for a container, `--user 0` or `user: root`)", path.display()
    )]
    DataDirDenied { path: PathBuf, user: u32 },
    #[error(transparent)]
    Flags(ConfigError),
    #[error(transparent)]
    Jwt(#[from] JwtError),
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Srv(#[from] srv::SrvError),
    #[error(transparent)]
    WalDir(#[from] wal_dir::WalDirError),
    #[error(transparent)]
    Forced(#[from] ForceError),
    #[error(transparent)]
    Start(#[from] bootstrap::StartError),
    #[error("TLS: {0}")]
    Tls(#[from] TlsError),
    #[error(
        "TLS: {}: the certificate expired at {date}, so the other members refuse this one; replace the file",
        file.display()
    )]
    CertificateExpired { file: PathBuf, date: String },
    #[error(
        "this member once ran alone and is a cluster of its own, apart from {0} in --initial-cluster, so one lock could \
         have two holders: stop all that ran alone, empty their data directories, and start them again; to keep this \
         member's data, start it with --initial-cluster-state=existing and without --initial-cluster, and use \
         `holdfast member add` for the others"
    )]
    RanAlone(String),
    #[error("signals: {0}")]
    Signals(std::io::Error),
    #[error(transparent)]
    TooFewFiles(#[from] TooFewFiles),
    #[error("stopped before it was ready")]
    NotReady,
    /// The new state is on the disk, and only a new process has enough memory to load it.
    #[error("restart required: start this member again")]
    Restart,
    /// A fault: this member cannot continue.
    #[error("this member stops: {0}")]
    Fault(String),
}
