//! Warns of the holders and waiters that a change endangers, before it is made.
//!
//! [`search`] finds them, with [`rights`] for changes of roles, and [`findings`] describes them. The warning is only
//! advice: a search that fails or takes too long is reported, and the change is made all the same.

mod findings;
mod rights;
mod search;

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use tokio::time::timeout;

use self::findings::Findings;
pub(super) use self::rights::Narrowing;
use super::{Caller, Error, Result};
use crate::cli::client::Cause;
use crate::cli::notice;

/// The longest delay of a change, which may be urgent, as after a leaked password.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// A change that can cost clients their locks.
pub(super) enum Danger<'a> {
    NewPassword(&'a str),
    Rotation(&'a str),
    DeletedUser(&'a str),
    Rights(Narrowing<'a>),
    AuthEnabled,
    RevokedLease(i64),
    /// The `key` and `range_end` of a request. Only for a dry run, because the cluster refuses the delete.
    DeletedKeys(Bytes, Bytes),
    /// A variant of such a change that spares all locks.
    Harmless,
}

impl Danger<'_> {
    fn consequence(&self) -> Option<&'static str> {
        Some(match self {
            Danger::NewPassword(_) => {
                "each must authenticate with the new password within its TTL; --keep-old allows more time"
            }
            Danger::Rotation(_) => "each must get the new password before the old one ends",
            Danger::DeletedUser(_) => {
                "without their user they cannot renew, and end with their TTL"
            }
            Danger::Rights(_) => {
                "a lock needs readwrite, and a session that cannot write one of its keys loses all its locks"
            }
            Danger::AuthEnabled => {
                "those that were started without credentials cannot renew, and end with their TTL"
            }
            Danger::RevokedLease(_) => {
                "they end at once, so the next holder can begin while a job still runs"
            }
            Danger::DeletedKeys(..) => {
                "with --force they end at once, so the next holder can begin while a job still runs; --spare-locks keeps them"
            }
            Danger::Harmless => return None,
        })
    }

    /// Whether the change will be refused as the search was, which then needs no message of its own.
    fn is_refused_too(&self, error: &Error) -> bool {
        // It needs the right to write, and its search needs the right to read.
        let is_write = matches!(self, Danger::RevokedLease(_));
        let is_unknown = error.is(Cause::UserNotFound) || error.is(Cause::RoleNotFound);
        is_unknown || error.is(Cause::Denied) && !is_write
    }
}

// The arguments of a command that can endanger locks.
#[derive(Debug, Args)]
pub struct Risky<T: Args> {
    #[command(flatten)]
    pub(super) own: T,
    #[command(flatten)]
    pub(super) caution: Caution,
}

#[derive(Debug, Args)]
pub struct Caution {
    /// Only list the holders, waiters and records of --once that this would endanger, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

impl Caution {
    /// Prints the warning before a change.
    ///
    /// # Errors
    ///
    /// If no member can be used, as for the change itself. A dry run always ends the command here, with the
    /// exit code 0 unless its search fails.
    pub(super) async fn check(&self, caller: &mut Caller, danger: Danger<'_>) -> Result {
        caller.find_member().await?;
        let limit = caller.endpoints.time_limit();
        let limit = if self.dry_run { limit } else { limit.min(MAX_DELAY) };
        let mut findings = Findings::default();
        // A failing search must not move the change to another member.
        let mut searcher = caller.clone();
        let searched = timeout(limit, search::run(&mut searcher, &danger, &mut findings)).await;
        let searched = searched.unwrap_or_else(|_| {
            Err(format!("the search was stopped after {limit:?}; --dry-run searches for as long as --command-timeout").into())
        });
        let lines = findings.lines(searched.is_ok(), danger.consequence());
        lines.iter().for_each(notice::print);
        match (searched, self.dry_run) {
            (Ok(()), true) if lines.is_empty() => {
                notice::print("dry run: no lock would be endangered")
            }
            (Ok(()), true) => notice::print("dry run: nothing was changed"),
            (Err(error), true) => return Err(format!("cannot check all locks: {error}").into()),
            (Err(error), false) if !danger.is_refused_too(&error) => {
                notice::print(format_args!(
                    "warning: continuing without a check of all locks: {error}"
                ));
            }
            (_, false) => {}
        }
        notice::flush();
        if self.dry_run { Err(Error::new(String::new(), 0)) } else { Ok(()) }
    }
}
