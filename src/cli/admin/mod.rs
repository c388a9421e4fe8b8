//! The commands that take etcdctl's everyday arguments: [`keys`], [`watch`], [`members`] with [`membership`], [`accounts`] and [`upkeep`].
//!
//! Each is a few calls of etcd's API through a [`Caller`]. Those that can cost clients their locks warn with [`danger`].
//! [`usage`] has no counterpart in etcdctl.

mod accounts;
mod caller;
mod danger;
mod guarded;
mod json;
mod keys;
mod members;
mod membership;
mod print;
mod scan;
mod spare;
mod upkeep;
mod usage;
mod watch;

use std::process::ExitCode;

use clap::{Args, Subcommand};

use self::caller::Caller;
pub(super) use self::keys::with_prefix;
use super::cluster::ClusterOptions;
use super::notice;
use crate::cli::client::{Cause, ClientError};

/// The exit code of etcdctl for wrong arguments.
const EXIT_ARGUMENTS: u8 = 128;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Set the value of a key
    Put(Connected<keys::Put>),
    /// Print keys and their values
    Get(Connected<keys::Get>),
    /// Delete keys
    Del(Connected<keys::Del>),
    /// Print changes to keys as they happen
    Watch(Connected<watch::Watch>),
    /// Grant, renew, list and revoke leases
    #[command(subcommand)]
    Lease(upkeep::Lease),
    /// List, add, replace and remove members
    #[command(subcommand)]
    Member(members::Action),
    /// Transfer Raft leadership to another member
    MoveLeader(Connected<members::Named>),
    /// Manage users
    #[command(subcommand)]
    User(accounts::User),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(accounts::Role),
    /// Turn authentication on or off
    #[command(subcommand)]
    Auth(accounts::Auth),
    /// List and clear alarms
    #[command(subcommand)]
    Alarm(upkeep::Alarm),
    /// Discard the key history before a revision
    #[command(alias = "compaction")]
    Compact(Connected<upkeep::Compact>),
    /// Show each user's connections, sessions, queue entries and leases, and the largest prefixes
    #[command(after_help = "Examples:\n  holdfast usage\n  holdfast usage billing/ --json")]
    Usage(Connected<usage::Usage>),
}

// The arguments of a command, and those of its connection.
#[derive(Debug, Args)]
pub struct Connected<T: Args> {
    #[command(flatten)]
    own: T,
    #[command(flatten)]
    cluster: Box<ClusterOptions>,
}

#[derive(Debug, Args)]
pub struct Nothing {}

impl<T: Args> Connected<T> {
    async fn open(self) -> Result<(T, Caller)> {
        Ok((self.own, Caller::open(&self.cluster).await?))
    }
}

/// Why a command ends early. An empty text is not printed.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
struct Error {
    text: String,
    exit_code: u8,
    cause: Option<Cause>,
}

impl Error {
    fn new(text: String, exit_code: u8) -> Error {
        Error { text, exit_code, cause: None }
    }

    /// Whether a member has refused a call for this cause.
    fn is(&self, cause: Cause) -> bool {
        self.cause == Some(cause)
    }
}

type Result<T = ()> = std::result::Result<T, Error>;

impl From<String> for Error {
    fn from(text: String) -> Error {
        Error::new(text, 1)
    }
}

impl From<&str> for Error {
    fn from(text: &str) -> Error {
        text.to_owned().into()
    }
}

impl From<Box<dyn std::error::Error>> for Error {
    fn from(error: Box<dyn std::error::Error>) -> Error {
        error.to_string().into()
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        Error { cause: error.cause(), ..error.to_string().into() }
    }
}

fn wrong(text: &str) -> Error {
    Error::new(text.to_owned(), EXIT_ARGUMENTS)
}

pub async fn run(command: Command) -> ExitCode {
    let done = match command {
        Command::Put(it) => keys::put(it).await,
        Command::Get(it) => keys::get(it).await,
        Command::Del(it) => keys::del(it).await,
        Command::Watch(it) => watch::run(it).await,
        Command::Lease(it) => upkeep::lease(it).await,
        Command::Member(it) => members::run(it).await,
        Command::MoveLeader(it) => members::move_leader(it).await,
        Command::User(it) => accounts::user(it).await,
        Command::Role(it) => accounts::role(it).await,
        Command::Auth(it) => accounts::auth(it).await,
        Command::Alarm(it) => upkeep::alarm(it).await,
        Command::Compact(it) => upkeep::compact(it).await,
        Command::Usage(it) => usage::run(it).await,
    };
    let Err(Error { text, exit_code, .. }) = done else { return ExitCode::SUCCESS };
    if !text.is_empty() {
        notice::print(text);
    }
    exit_code.into()
}
