//! `lease`, `alarm` and `compact`.

use std::sync::mpsc;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::danger::{Danger, Risky};
use super::keys::as_in_go;
use super::print::{Listing, base64, json_line, line, shown};
use super::{Caller, Connected, Result, wrong};
use crate::cli::client::Cause;
use crate::cli::client::endpoints::{CALL_TIMEOUT, smallest_read, unary, with_leader};
use crate::cli::notice;
use holdfast_etcd_api::lease::READABLE_ONLY;
use holdfast_messages::pb::etcdserverpb as pb;
use holdfast_messages::pb::etcdserverpb::alarm_request::AlarmAction;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;

/// While so many lines of `keep-alive` wait for standard output, further ones are dropped.
const MAX_UNPRINTED: usize = 64;

#[derive(Debug, Subcommand)]
pub enum Lease {
    /// Create a lease, for `put --lease`
    Grant(Connected<Grant>),
    /// End a lease, and delete its keys
    Revoke(Connected<Risky<Id>>),
    /// Print a lease's remaining time
    Timetolive(Connected<TimeToLive>),
    /// List the leases
    List(Connected<Listing>),
    /// Renew a lease until this command is stopped. It fails if the lease ends
    KeepAlive(Connected<KeepAlive>),
}

#[derive(Debug, Args)]
pub struct Grant {
    /// How long it lasts without a renewal
    seconds: i64,
}

#[derive(Debug, Args)]
pub struct Id {
    /// The lease, in hexadecimal
    id: String,
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go)]
pub struct TimeToLive {
    /// The lease, in hexadecimal
    id: String,
    /// Also print its keys
    #[arg(long)]
    keys: bool,
    #[command(flatten)]
    listing: Listing,
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go)]
pub struct KeepAlive {
    /// The lease, in hexadecimal
    id: String,
    /// Renew it once
    #[arg(long)]
    once: bool,
}

pub(super) fn lease_id(text: &str) -> Result<i64> {
    u64::from_str_radix(text, 16)
        .map(u64::cast_signed)
        .map_err(|_| wrong("the id of a lease is a hexadecimal number"))
}

pub(super) async fn lease(action: Lease) -> Result {
    match action {
        Lease::Grant(command) => {
            let (Grant { seconds }, mut caller) = command.open().await?;
            let made: pb::LeaseGrantResponse = caller
                .administer("Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: seconds, id: 0 })
                .await?;
            line(format!("lease {:016x} granted with TTL({}s)", made.id, made.ttl))
        }
        Lease::Revoke(command) => {
            let id = lease_id(&command.own.own.id)?;
            let (Risky { caution, .. }, mut caller) = command.open().await?;
            caution.check(&mut caller, Danger::RevokedLease(id)).await?;
            caller.change("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id }).await?;
            line(format!("lease {id:016x} revoked"))
        }
        Lease::Timetolive(command) => time_to_live(command).await,
        Lease::List(command) => list(command).await,
        Lease::KeepAlive(command) => keep_alive(command).await,
    }
}

async fn time_to_live(command: Connected<TimeToLive>) -> Result {
    let id = lease_id(&command.own.id)?;
    let (TimeToLive { keys, listing, .. }, mut caller) = command.open().await?;
    let request = pb::LeaseTimeToLiveRequest { id, keys };
    let found: pb::LeaseTimeToLiveResponse = caller.read("Lease/LeaseTimeToLive", request).await?;
    if listing.is_json() {
        return json_line(&json!({
            "id": format!("{id:016x}"),
            "ttl_seconds": found.granted_ttl,
            "left_seconds": found.ttl,
            "keys": keys.then(|| Vec::from_iter(found.keys.iter().map(|key| base64(key)))),
        }));
    }
    if found.ttl < 0 {
        return line(format!("lease {id:016x} already expired"));
    }
    let attached = keys.then(|| {
        format!(", attached keys([{}])", Vec::from_iter(found.keys.iter().map(shown)).join(" "))
    });
    line(format!(
        "lease {id:016x} granted with TTL({}s), remaining({}s){}",
        found.granted_ttl,
        found.ttl,
        attached.unwrap_or_default()
    ))
}

async fn list(command: Connected<Listing>) -> Result {
    let (listing, mut caller) = command.open().await?;
    let found = match caller.read("Lease/LeaseLeases", ()).await {
        Err(error) if error.is(Cause::Denied) => readable_leases(&mut caller).await?,
        found => found?,
    };
    let ids = Vec::from_iter(found.leases.iter().map(|lease| format!("{:016x}", lease.id)));
    if listing.is_json() {
        return json_line(&json!({ "leases": ids }));
    }
    line(format!("found {} leases", ids.len()))?;
    ids.iter().try_for_each(line)
}

/// etcd refuses this call as it refuses the whole list.
async fn readable_leases(caller: &mut Caller) -> Result<pb::LeaseLeasesResponse> {
    let call = |channel| {
        let mut request = Request::new(());
        request.metadata_mut().insert(READABLE_ONLY, MetadataValue::from_static("1"));
        unary(channel, "Lease/LeaseLeases", request)
    };
    let limit = caller.endpoints.time_limit();
    let found = caller.endpoints.call_with_attempts_of(limit, limit, call).await?;
    notice::print(
        "other users' sessions, and leases with keys that you may not read, are not listed",
    );
    Ok(found)
}

#[allow(clippy::disallowed_methods, reason = "commands are not simulated")]
async fn keep_alive(command: Connected<KeepAlive>) -> Result {
    let (KeepAlive { id, once }, caller) = command.open().await?;
    let (id, mut endpoints) = (lease_id(&id)?, caller.endpoints);
    let (mut attempt, mut limit) = (CALL_TIMEOUT, endpoints.time_limit());
    let renew = |channel| {
        let request = with_leader(futures::stream::iter([pb::LeaseKeepAliveRequest { id }]));
        async move {
            let answer = LeaseClient::new(channel)
                .lease_keep_alive(request)
                .await?
                .into_inner()
                .message()
                .await?;
            answer
                .map(Response::new)
                .ok_or_else(|| Status::unavailable("the member has ended the stream"))
        }
    };
    // A full pipe or a stopped terminal must delay neither a renewal nor the report of the lease's end.
    let (lines, unprinted) = mpsc::sync_channel::<String>(MAX_UNPRINTED);
    let mut printer = tokio::task::spawn_blocking(move || unprinted.into_iter().try_for_each(line));
    loop {
        let searching = endpoints.clone();
        let renewed = tokio::select! {
            renewed = endpoints.call_with_attempts_of(attempt, limit, renew) => renewed?,
            successor = searching.successor() => {
                let new = successor.name;
                return Err(format!("lease {id:016x} is lost: the cluster {new} has replaced its own").into());
            }
        };
        let seconds @ 1.. = renewed.ttl else {
            return Err(format!("lease {id:016x} has expired or was revoked").into());
        };
        let text = format!("lease {id:016x} keepalived with TTL({seconds})");
        if once {
            return line(text);
        }
        // If the printer has failed, its error follows below.
        _ = lines.try_send(text);
        limit = Duration::from_secs(seconds.unsigned_abs());
        attempt = CALL_TIMEOUT.min(limit / 3);
        if let Ok(failed) = tokio::time::timeout(limit / 3, &mut printer).await {
            return failed.expect("printing does not panic");
        }
    }
}

#[derive(Debug, Subcommand)]
pub enum Alarm {
    /// List the raised alarms
    List(Connected<Listing>),
    /// Clear all alarms, and print them
    Disarm(Connected<Listing>),
}

pub(super) async fn alarm(action: Alarm) -> Result {
    let clears = matches!(action, Alarm::Disarm(_));
    let (Alarm::List(command) | Alarm::Disarm(command)) = action;
    let (listing, mut caller) = command.open().await?;
    let mut alarms = Vec::new();
    for raised in caller.read::<pb::AlarmResponse>("Maintenance/Alarm", ()).await?.alarms {
        if clears {
            let request = pb::AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: raised.member_id,
                alarm: raised.alarm,
            };
            caller.change("Maintenance/Alarm", request).await?;
        }
        let (member, name) = (raised.member_id, raised.alarm().as_str_name());
        if listing.is_json() {
            alarms.push(json!({ "member": format!("{member:x}"), "alarm": name }));
        } else {
            line(format!("memberID:{member} alarm:{name}"))?;
        }
    }
    if listing.is_json() { json_line(&json!({ "alarms": alarms })) } else { Ok(()) }
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go)]
pub struct Compact {
    /// The oldest revision to keep, or `now` for the current one
    revision: String,
    /// No effect in Holdfast, which frees the quota at once. etcd waits until it has removed the history
    #[arg(long)]
    physical: bool,
}

pub(super) async fn compact(command: Connected<Compact>) -> Result {
    let (Compact { revision, physical }, mut caller) = command.open().await?;
    let revision = match revision.as_str() {
        "now" => {
            let read: pb::RangeResponse =
                caller.read("KV/Range", smallest_read().into_inner()).await?;
            read.header.unwrap_or_default().revision
        }
        number => number.parse().map_err(|_| wrong("pass a revision, or `now`"))?,
    };
    caller.change("KV/Compact", pb::CompactionRequest { revision, physical }).await?;
    line(format!("compacted revision {revision}"))
}
