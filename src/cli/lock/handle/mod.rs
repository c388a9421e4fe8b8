//! `locks acquire`, `locks renew` and `locks release`: a lock that outlives the command, as a pipeline needs.
//!
//! These are clients of the locks over HTTP. A waiter polls with one `request_id`, so it finds its queue entry at any
//! member. Unless `acquire` has printed its grant, it cancels that request before it exits. Later steps name the request by
//! its handle, or by the [`id`] of their pipeline.

mod calls;
mod id;

use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgGroup, Args};
use serde_json::{Value, json};
use tokio::time::Instant;

use self::calls::{Reply, post, reach};
use self::id::Continuity;
pub use self::id::PipelineId;
use super::label::LabelOption;
use super::options::{ShareOptions, whole_ttl};
use super::{EXIT_LOST, EXIT_NOT_ACQUIRED, EXIT_USAGE, default_owner, failed, signal_code};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::cluster::ClusterOptions;
use crate::cli::job::Signals;
use crate::cli::locks::waiting;
use crate::cli::output::{ValueOutput, json_line, write_out};
use crate::cli::{duration, notice};

/// The longest poll. The waiter notices a frozen member only after one.
const MAX_POLL: Duration = Duration::from_secs(10);
/// How long a member keeps the queue entry between two polls, and after the command was killed.
const KEEP: Duration = Duration::from_secs(5);

const HELP: &str = "\
Example:
  holdfast locks acquire deploy --id \"$RUN_ID\" --ttl 30m   in the first step of a pipeline
  holdfast locks renew deploy --id \"$RUN_ID\"               before each step that needs the lock
  holdfast locks release deploy --id \"$RUN_ID\"             in a last step that always runs

Without --id, acquire prints a handle, which renew and release need as --handle.

Nothing renews the lock between these commands, and nothing stops your work if it is lost.
For a single step, use holdfast lock, which does both.

Exit codes: 0 done, 74 the lock was lost or released before, 75 not acquired,
76 cluster unreachable, 1 refused, 2 wrong usage.";

/// The command line of `locks acquire`.
#[derive(Debug, Clone, Args)]
#[command(after_help = HELP)]
pub struct AcquireOptions {
    /// Name of the lock
    name: String,

    /// Id of this run of the pipeline, by which the same user can renew, release and end the wait. Prints the fencing
    /// token in place of a handle
    #[arg(long)]
    id: Option<PipelineId>,

    /// Time without a renewal after which the lock is free, as in 30m. It must exceed your longest step
    #[arg(long, value_name = "DURATION", value_parser = whole_ttl)]
    ttl: Duration,

    /// Maximum time to wait, including the first connection, as in 30s or 5m [default: unlimited]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait: Option<Duration>,

    /// Fail at once if the lock is not available
    #[arg(long = "try", conflicts_with = "wait")]
    only_try: bool,

    #[command(flatten)]
    share: ShareOptions,

    /// Name of this holder, shown to others, such as the pipeline's URL [default: HOST:PID]
    #[arg(long)]
    owner: Option<String>,

    #[command(flatten)]
    label: LabelOption,

    #[command(flatten)]
    output: ValueOutput,

    #[command(flatten)]
    cluster: ClusterOptions,
}

/// The command line of `locks renew`.
#[derive(Debug, Clone, Args)]
#[command(after_help = HELP, group = ArgGroup::new("hold").args(["id", "handle"]).required(true))]
pub struct RenewOptions {
    /// Name of the lock, with --id
    #[arg(conflicts_with = "handle")]
    name: Option<String>,

    /// The id that `locks acquire` had
    #[arg(long, requires = "name")]
    id: Option<PipelineId>,

    /// The handle that `locks acquire` printed
    #[arg(long)]
    handle: Option<String>,

    #[command(flatten)]
    output: ValueOutput,

    #[command(flatten)]
    cluster: ClusterOptions,
}

/// The exit code of a failure that was reported.
type Failed = u8;

fn exit_code(done: Result<(), Failed>) -> ExitCode {
    done.err().unwrap_or(0).into()
}

fn report(error: ClientError) -> Failed {
    failed(&error, error.exit_code())
}

fn open(cluster: &ClusterOptions) -> Result<Endpoints, Failed> {
    cluster.open().map_err(|error| failed(error, EXIT_USAGE))
}

/// Prints the grant, or its `field` alone.
fn print(grant: &Value, field: &str, output: &ValueOutput) -> Result<(), Failed> {
    let line = match &grant[field] {
        _ if output.is_json() => json_line(grant),
        Value::String(text) => format!("{text}\n"),
        number => format!("{number}\n"),
    };
    write_out(&line).map_err(|error| failed(format_args!("standard output: {error}"), 1))
}

/// Runs the subcommand `locks acquire`.
pub async fn acquire(options: AcquireOptions) -> ExitCode {
    exit_code(acquire_or_cancel(&options).await)
}

async fn acquire_or_cancel(options: &AcquireOptions) -> Result<(), Failed> {
    let mode = options.share.mode().map_err(|reason| failed(reason, EXIT_USAGE))?;
    let (owner, ttl_seconds) =
        (options.owner.clone().unwrap_or_else(default_owner), options.ttl.as_secs());
    let (request_id, owner, printed) = match &options.id {
        Some(id) => (id.request_id(), id::tagged(&owner, ttl_seconds)?, "token"),
        None => (new_request_id(), owner, "handle"),
    };
    let mut endpoints = open(&options.cluster)?;
    let mut signals = Signals::new(Duration::ZERO).map_err(|error| failed(error, 1))?;
    let wait = if options.only_try { Some(Duration::ZERO) } else { options.wait };
    let deadline = wait.and_then(|wait| Instant::now().checked_add(wait));
    // Only a cluster that has responded can have a queue entry. Until then, the endpoints may simply be wrong.
    let patience = wait.filter(|_| options.cluster.command_timeout.is_none()).unwrap_or_default();
    let patience = patience.max(endpoints.time_limit());
    tokio::select! {
        biased;
        signal = signals.next_ending() => return Err(signal_code(signal)),
        reached = reach(&mut endpoints, patience) => reached.map_err(report)?,
    }

    let request = terms(&options.name, ttl_seconds, &owner, mode.share(), &request_id);
    let (names, observer) = ([options.name.clone()], endpoints.clone());
    let granted = tokio::select! {
        biased;
        signal = signals.next_ending() => Err(signal_code(signal)),
        granted = poll(&mut endpoints, &request, &owner, deadline, options) => granted,
        never = waiting::show(observer, &names, &owner) => match never {},
    };
    let done = match (granted, signals.last_ending().await) {
        (Ok(_), Some(signal)) => Err(signal_code(signal)),
        (granted, _) => granted.and_then(|grant| print(&grant, printed, &options.output)),
    };
    if done.is_err() {
        let limit = endpoints.time_limit();
        let cancelled = post(&mut endpoints, "cancel", || request.clone(), Duration::ZERO, limit);
        // A member that refuses this has refused the request itself.
        if let Err(error @ ClientError::Unreachable(_)) = cancelled.await {
            notice::print(format_args!(
                "a queue entry may remain until --ttl has passed, and `holdfast locks show` lists it: {error}"
            ));
        }
    }
    done
}

/// The fields that identify a request.
fn terms(name: &str, ttl_seconds: u64, owner: &str, share: (u32, u32), request_id: &str) -> Value {
    json!({
        "name": name, "ttl_seconds": ttl_seconds, "owner": owner,
        "weight": share.0, "limit": share.1, "request_id": request_id,
    })
}

#[allow(clippy::disallowed_methods, reason = "commands are not simulated")]
fn new_request_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Repeats `request` until it is granted, through any outage unless `deadline` or `--command-timeout` ends the wait.
async fn poll(
    endpoints: &mut Endpoints,
    request: &Value,
    owner: &str,
    deadline: Option<Instant>,
    options: &AcquireOptions,
) -> Result<Value, Failed> {
    let AcquireOptions { name, ttl, cluster, .. } = options;
    let left = || deadline.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
    // The lease must outlast a poll at a frozen member.
    let longest = MAX_POLL.min(*ttl / 3);
    let label = options.label.text();
    let fields = |longest: Duration| {
        let (mut fields, left) = (request.clone(), left());
        if !label.is_empty() {
            fields["label"] = label.as_str().into();
        }
        fields["wait_seconds"] = longest.min(left).as_secs_f64().into();
        if !left.is_zero() {
            fields["keep_place_seconds"] = KEEP.min(*ttl).as_secs_f64().into();
        }
        fields
    };
    let mut continuity = options.id.as_ref().map(|_| Continuity::new(name, owner));
    let mut is_outage_reported = false;
    loop {
        let send = async |endpoints: &mut Endpoints, longest: Duration| {
            let limit = endpoints.time_limit();
            post(endpoints, "acquire", || fields(longest), longest.min(left()), limit).await
        };
        let reply = match &mut continuity {
            Some(continuity) => continuity.poll(endpoints, longest, send).await,
            None => send(endpoints, longest).await,
        };
        match reply {
            Ok(Reply::Done(grant)) => return Ok(grant),
            Ok(Reply::Busy(_)) if !left().is_zero() => is_outage_reported = false,
            Ok(Reply::Busy(queue)) => {
                let text = format_args!("{name} not acquired: {}", queue_text(&queue));
                return Err(failed(text, EXIT_NOT_ACQUIRED));
            }
            Ok(Reply::Lost(reason)) => {
                let text = format_args!("{name} not acquired: its queue entry was {reason}");
                return Err(failed(text, EXIT_NOT_ACQUIRED));
            }
            Err(error @ ClientError::Unreachable(_))
                if !left().is_zero() && cluster.command_timeout.is_none() =>
            {
                if !std::mem::replace(&mut is_outage_reported, true) {
                    notice::print(format_args!("{error}; still trying"));
                }
            }
            Err(error) => return Err(report(error)),
        }
    }
}

fn queue_text(queue: &Value) -> String {
    let holder = &queue["holder"];
    let label = waiting::label_text(holder["label"].as_str().unwrap_or_default());
    match holder["owner"].as_str() {
        None => format!("it has no holder, {} ahead in the queue", queue["ahead"]),
        Some("") => format!("held with token {}{label}", holder["token"]),
        Some(owner) => format!("held by {owner}{label}, token {}", holder["token"]),
    }
}

/// Runs the subcommand `locks renew`.
pub async fn renew(RenewOptions { name, id, handle, output, cluster }: RenewOptions) -> ExitCode {
    let renewed = async {
        let mut endpoints = open(&cluster)?;
        let grant = match (handle, name.zip(id)) {
            (Some(handle), _) => confirm(&mut endpoints, &handle).await?,
            (None, Some((name, id))) => id.renew(&mut endpoints, &name).await?,
            (None, None) => unreachable!("the flags require a handle, or a name and an id"),
        };
        print(&grant, "token", &output)
    };
    exit_code(renewed.await)
}

/// Runs the subcommand `locks release --id`.
pub async fn release_all(name: &str, id: &PipelineId, cluster: &ClusterOptions) -> ExitCode {
    exit_code(async { id.release(&mut open(cluster)?, name).await }.await)
}

/// Runs the subcommand `locks release --handle`.
pub async fn release(handle: &str, cluster: &ClusterOptions) -> ExitCode {
    let released = async {
        let mut endpoints = open(cluster)?;
        // The release cannot report a loss itself: when it is repeated, it may find that its first copy has ended the hold.
        confirm(&mut endpoints, handle).await?;
        by_handle(&mut endpoints, "release", handle).await.map(drop)
    };
    exit_code(released.await)
}

/// Renews the hold, and returns its grant.
async fn confirm(endpoints: &mut Endpoints, handle: &str) -> Result<Value, Failed> {
    match by_handle(endpoints, "renew", handle).await? {
        Reply::Done(grant) => Ok(grant),
        Reply::Busy(_) | Reply::Lost(_) => Err(failed(
            "the lock is no longer held: it has expired, was released, or was taken away; `holdfast locks history NAME` says which",
            EXIT_LOST,
        )),
    }
}

async fn by_handle(endpoints: &mut Endpoints, verb: &str, handle: &str) -> Result<Reply, Failed> {
    // A handle that has passed through a file can end with a line break.
    let fields = || json!({ "handle": handle.trim() });
    let limit = endpoints.time_limit();
    post(endpoints, verb, fields, Duration::ZERO, limit).await.map_err(report)
}
