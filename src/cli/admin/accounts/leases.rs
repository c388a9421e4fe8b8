//! `user revoke-leases`: ends the leases that a user has at its start, except those with the records of jobs.

use clap::Args;

use super::calls::roles_of;
use crate::cli::admin::print::line;
use crate::cli::admin::usage::{NO_USER, call};
use crate::cli::admin::{Connected, Result};
use crate::cli::client::Cause;
use crate::cli::notice;
use holdfast_base::types::text::{escaped, printable};
use holdfast_messages::pb::holdfastpb::{
    RevokeLeasesRequest, RevokeLeasesResponse, UserLeasesRequest, UserLeasesResponse,
};
use holdfast_server::api::holdfast::usage::MAX_REVOKED_LEASES;

#[derive(Debug, Args)]
pub struct Revocation {
    /// The user, which may have been deleted, or "(no user)" for the leases that were created without credentials
    name: String,
    /// Only list the holders and waiters that this would remove, and change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn revoke(command: Connected<Revocation>) -> Result {
    let (Revocation { mut name, dry_run }, mut caller) = command.open().await?;
    // An unset variable of a script must not end the locks of all callers without a login.
    if name.is_empty() {
        return Err(format!("the name is empty; pass a user, or '{NO_USER}'").into());
    }
    let request = UserLeasesRequest { user: name.clone() };
    let mut found: UserLeasesResponse = call(&mut caller, "UserLeases", request).await?;
    if found.lock_leases.is_empty() && found.other_leases.is_empty() && found.spared == 0 {
        match roles_of(&mut caller, &name).await {
            Ok(_) => {}
            Err(error) if !error.is(Cause::UserNotFound) => return Err(error),
            // Only now, because a real user may have this name.
            Err(_) if name == NO_USER => {
                name.clear();
                found = call(&mut caller, "UserLeases", UserLeasesRequest::default()).await?;
            }
            // A mistyped name must not look like a success.
            Err(_) => {
                return Err(format!("{} is not a user and has no leases", printable(&name)).into());
            }
        }
    }
    let total = found.lock_leases.len() + found.other_leases.len();
    let (mut revoked, mut spared) = (0, found.spared);
    warn(&found);
    if dry_run {
        return line(format!("Leases to revoke: {total}\nRecords of jobs to spare: {spared}"));
    }
    // In this order, no job can still write its record to a lease between that lease's check and its end.
    for leases in [&found.lock_leases, &found.other_leases] {
        for part in leases.chunks(MAX_REVOKED_LEASES) {
            let request = RevokeLeasesRequest { user: name.clone(), leases: part.to_vec() };
            let answer = call(&mut caller, "RevokeLeases", request).await;
            let answer: RevokeLeasesResponse = answer.map_err(|error| {
                format!(
                    "{error}; at least {revoked} of {total} leases were revoked: repeat the command"
                )
            })?;
            revoked += answer.revoked;
            spared += answer.spared;
        }
    }
    line(format!("Leases revoked: {revoked}\nRecords of jobs spared: {spared}"))
}

fn warn(found: &UserLeasesResponse) {
    let UserLeasesResponse { holders, waiters, places, .. } = found;
    if places.is_empty() {
        return;
    }
    notice::print(format_args!(
        "warning: this takes locks away (holders: {holders}, waiters: {waiters}):"
    ));
    for place in places {
        let role = if place.holds { "holder" } else { "waiter" };
        let text = format!("  {}: {role} {}", escaped(&place.name), printable(&place.owner));
        notice::print(text.trim_end());
    }
    if let more @ 1.. = (holders + waiters).saturating_sub(places.len() as u64) {
        notice::print(format_args!("  and {more} more; see `holdfast locks`"));
    }
    notice::print("they end at once, so the next holder can begin while a job still runs");
    notice::flush();
}
