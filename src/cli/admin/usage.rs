//! `usage`: what each user has, and the largest prefixes.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use prost::Message;
use serde_json::{Value, json};

use super::print::{Listing, base64, json_line, line};
use super::{Caller, Connected, Result};
use crate::cli::client::Cause;
use crate::cli::notice;
use crate::cli::table::aligned;
use holdfast_base::types::text::{byte_size, escaped};
use holdfast_messages::pb::holdfastpb::{MeasureRequest, MeasureResponse};

/// A busy member needs longer than the usual time limit to visit millions of keys.
const MIN_TIME_LIMIT: Duration = Duration::from_secs(60);

/// The name of the row for all that was made without a login.
pub(super) const NO_USER: &str = "(no user)";

#[derive(Debug, Args)]
pub struct Usage {
    /// Count only the keys below this prefix
    prefix: Option<OsString>,
    #[command(flatten)]
    listing: Listing,
}

pub(super) async fn run(command: Connected<Usage>) -> Result {
    let (Usage { prefix, listing }, mut caller) = command.open().await?;
    let request = MeasureRequest { prefix: prefix.unwrap_or_default().into_encoded_bytes().into() };
    let usage: MeasureResponse = call(&mut caller, "Measure", request).await?;
    if listing.is_json() {
        return json_line(&as_json(&usage));
    }
    usage.notes.iter().for_each(notice::print);
    line(users_table(&usage))?;
    line(prefixes_table(&usage).trim_end())
}

/// Calls a method of the Usage service, all of which may be repeated.
pub(super) async fn call<A: Message + Default + 'static>(
    caller: &mut Caller,
    method: &str,
    request: impl Message + Clone + 'static,
) -> Result<A> {
    caller.find_member().await?;
    let limit = caller.endpoints.time_limit().max(MIN_TIME_LIMIT);
    match caller.read_within(limit, &format!("/holdfast.v1.Usage/{method}"), request).await {
        Err(error) if error.is(Cause::Unimplemented) => Err(format!(
            "{} runs etcd, which does not report usage: this command needs Holdfast",
            caller.endpoints.address()
        )
        .into()),
        answer => answer,
    }
}

fn users_table(usage: &MeasureResponse) -> String {
    let rows = usage.users.iter().map(|it| {
        let name = if it.user.is_empty() { NO_USER } else { &it.user };
        let counts = [it.connections, it.sessions, it.places, it.leases].map(|it| it.to_string());
        [name.to_owned()].into_iter().chain(counts).collect()
    });
    let table = aligned(&["USER", "CONNECTIONS", "SESSIONS", "PLACES", "LEASES"], rows.collect());
    match usage.omitted_users {
        0 => table,
        omitted => format!("{table}and {omitted} more\n"),
    }
}

fn prefixes_table(usage: &MeasureResponse) -> String {
    let row = |size_bytes, keys: u64, name| vec![byte_size(size_bytes), keys.to_string(), name];
    let groups = usage.prefixes.iter().map(|it| {
        let remark = if it.is_flat { "* (without a further slash)" } else { "" };
        row(it.size_bytes, it.keys, escaped(&it.prefix) + remark)
    });
    let total = row(usage.size_bytes, usage.keys, "(all)".to_owned());
    aligned(&["SIZE", "KEYS", "PREFIX"], groups.chain([total]).collect())
}

fn as_json(usage: &MeasureResponse) -> Value {
    let users = usage.users.iter().map(|it| {
        json!({
            "user": it.user,
            "connections": it.connections,
            "sessions": it.sessions,
            "places": it.places,
            "leases": it.leases,
        })
    });
    let prefixes = usage.prefixes.iter().map(|it| {
        json!({
            "prefix": base64(&it.prefix),
            "keys": it.keys,
            "size_bytes": it.size_bytes,
            "is_flat": it.is_flat,
        })
    });
    json!({
        "users": Vec::from_iter(users),
        "omitted_users": usage.omitted_users,
        "prefixes": Vec::from_iter(prefixes),
        "keys": usage.keys,
        "size_bytes": usage.size_bytes,
        "notes": usage.notes,
    })
}
