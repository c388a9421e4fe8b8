//! `lease`, `alarm` and `compact`.

use std::sync::mpsc;
use std::time::Duration;

use clap::{Args, Subcommand};
use tonic::{Response, Status};

use super::keys::as_in_go;
use super::print::line;
use super::{Connected, Nothing, Result, wrong};
use crate::client::endpoints::{CALL_TIMEOUT, with_leader};
use crate::pb::etcdserverpb::alarm_request::AlarmAction;
use crate::pb::etcdserverpb::{self as pb, lease_client::LeaseClient};

/// While so many lines of `keep-alive` wait for standard output, further ones are dropped.
const MAX_UNPRINTED: usize = 64;

#[derive(Debug, Subcommand)]
pub enum Lease {
    /// Create a lease, for `put --lease`
    Grant(Connected<Grant>),
    /// End a lease, and delete its keys
    Revoke(Connected<Id>),
    /// Print how long a lease still lasts
    Timetolive(Connected<TimeToLive>),
    /// List the leases
    List(Connected<Nothing>),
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
                .write("Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: seconds, id: 0 }, &[])
                .await?;
            line(format!("lease {:016x} granted with TTL({}s)", made.id, made.ttl))
        }
        Lease::Revoke(command) => {
            let id = lease_id(&command.own.id)?;
            command
                .open()
                .await?
                .1
                .change("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id })
                .await?;
            line(format!("lease {id:016x} revoked"))
        }
        Lease::Timetolive(command) => {
            let (id, keys) = (lease_id(&command.own.id)?, command.own.keys);
            let found: pb::LeaseTimeToLiveResponse = command
                .open()
                .await?
                .1
                .read("Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id, keys })
                .await?;
            if found.ttl < 0 {
                return line(format!("lease {id:016x} already expired"));
            }
            let attached = keys.then(|| {
                format!(", attached keys([{}])", String::from_utf8_lossy(&found.keys.join(&b' ')))
            });
            line(format!(
                "lease {id:016x} granted with TTL({}s), remaining({}s){}",
                found.granted_ttl,
                found.ttl,
                attached.unwrap_or_default()
            ))
        }
        Lease::List(command) => {
            let found: pb::LeaseLeasesResponse =
                command.open().await?.1.read("Lease/LeaseLeases", ()).await?;
            line(format!("found {} leases", found.leases.len()))?;
            found.leases.iter().try_for_each(|lease| line(format!("{:016x}", lease.id)))
        }
        Lease::KeepAlive(command) => keep_alive(command).await,
    }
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
    List(Connected<Nothing>),
    /// Clear all alarms, and print them
    Disarm(Connected<Nothing>),
}

pub(super) async fn alarm(action: Alarm) -> Result {
    let clears = matches!(action, Alarm::Disarm(_));
    let (Alarm::List(command) | Alarm::Disarm(command)) = action;
    let (_, mut caller) = command.open().await?;
    for raised in caller.read::<pb::AlarmResponse>("Maintenance/Alarm", ()).await?.alarms {
        if clears {
            let request = pb::AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: raised.member_id,
                alarm: raised.alarm,
            };
            caller.change("Maintenance/Alarm", request).await?;
        }
        line(format!("memberID:{} alarm:{}", raised.member_id, raised.alarm().as_str_name()))?;
    }
    Ok(())
}

#[derive(Debug, Args)]
#[command(mut_args = as_in_go)]
pub struct Compact {
    /// The oldest revision to keep, or `now` for the present one
    revision: String,
    /// Wait until the member has freed the space
    #[arg(long)]
    physical: bool,
}

pub(super) async fn compact(command: Connected<Compact>) -> Result {
    let (Compact { revision, physical }, mut caller) = command.open().await?;
    let revision = match revision.as_str() {
        "now" => {
            let read = crate::client::endpoints::smallest_read().into_inner();
            caller
                .read::<pb::RangeResponse>("KV/Range", read)
                .await?
                .header
                .unwrap_or_default()
                .revision
        }
        number => number.parse().map_err(|_| wrong("give a revision, or `now`"))?,
    };
    caller.change("KV/Compact", pb::CompactionRequest { revision, physical }).await?;
    line(format!("compacted revision {revision}"))
}
