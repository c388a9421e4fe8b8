//! `locks` and `elections`: show holders, waiters and proclaimed values, release locks by force, and transfer
//! leadership.

mod history;

mod pages;
mod readable;
pub mod runs;
mod table;
pub mod transfer;
pub mod waiting;
mod waits;

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use tonic::Code;

use self::pages::{PagedTable, Pages};
use super::cluster::ClusterOptions;
use super::lock::{default_owner, handle};
use super::output::{OutputOptions, json_line, write_out};
use super::{notice, outage};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::{Endpoints, MAX_RESPONSE_BYTES, reason, with_leader};
use holdfast_base::types::text::escaped;
use holdfast_messages::pb::etcdserverpb::{RangeRequest, RangeResponse};
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::{
    ForceReleaseRequest, GetRequest, GetResponse, Kind, Lock, Place, WatchRequest, WatchResponse,
};
pub use table::{SHARED_LIMIT, holders, owner_text};

/// Concurrent requests for single keys.
const MAX_CONCURRENT_REQUESTS: usize = 32;

/// The command line of `locks`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true, after_help = LOCKS_HELP)]
pub struct Options {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    common: CommonOptions,
}

const LOCKS_HELP: &str = "\
Examples:
  holdfast locks                  all locks and elections: the same as holdfast locks ls
  holdfast locks show deploy      one lock, with its holders and waiters
  holdfast locks history deploy   who has held it, and how that ended
  holdfast locks waits            the longest waits, with the holders that cause them
  holdfast locks losses           the holders that have recently lost a lock
  holdfast locks release deploy --token 52 --reason 'host is gone'
  holdfast locks acquire deploy --id 42 --ttl 30m   take it for several steps of a pipeline";

const RELEASE_USAGE: &str = "holdfast locks release <NAME> --id <ID> [OPTIONS]
       holdfast locks release --handle <HANDLE> [OPTIONS]
       holdfast locks release <NAME> --token <TOKEN> --reason <REASON> [OPTIONS]";

#[derive(Debug, Clone, Subcommand)]
enum Action {
    /// List locks and elections, one line per holder
    #[command(visible_alias = "list")]
    Ls {
        /// Only names with this prefix
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// Show one lock with its holders and waiters
    Show {
        /// Name of the lock
        name: String,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// Show one lock now and after each change, until a signal
    Watch {
        /// Name of the lock
        name: String,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// Show the past holders and waiters of one lock, newest first, and how each ended
    History {
        /// Name of the lock
        name: String,
        /// At most this many [default: all that the cluster keeps]
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
        limit: Option<u32>,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// List the locks whose waiters have waited longest, with their holders. Standbys do not count
    Waits {
        /// Only names with this prefix
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// List the last 200 holders that have lost a lock, newest first, and how
    Losses {
        /// Only names with this prefix
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// Wait for a lock, and exit with it. The lock stays until it is released or --ttl has passed
    Acquire(handle::AcquireOptions),
    /// Extend the lock of an id or a handle by its --ttl, and print its fencing token
    Renew(handle::RenewOptions),
    /// Release your own lock by its id or handle, or remove any holder or waiter by force. That holder may still be working
    #[command(override_usage = RELEASE_USAGE)]
    Release {
        /// The id that `locks acquire` had. Ends all its holds and waits at this lock, and exits with 0 even if there are none
        #[arg(long, conflicts_with_all = ["handle", "token", "reason", "by"])]
        id: Option<handle::PipelineId>,
        /// The handle that `locks acquire` printed. The exit code is 74 if the lock was lost or released before
        #[arg(long, conflicts_with_all = ["name", "token", "reason", "by"])]
        handle: Option<String>,
        /// Name of the lock
        #[arg(required_unless_present = "handle")]
        name: Option<String>,
        /// Token of the holder or waiter, as `locks show` prints it. No other client is affected
        #[arg(long, required_unless_present_any = ["handle", "id"])]
        token: Option<i64>,
        /// Reason, which is recorded and sent to that client
        #[arg(long, required_unless_present_any = ["handle", "id"])]
        reason: Option<String>,
        /// Name of the person or program that releases the lock, also recorded [default: HOST:PID]
        #[arg(long)]
        by: Option<String>,
        #[command(flatten)]
        common: CommonOptions,
    },
}

/// The command line of `elections`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct ElectionsOptions {
    #[command(subcommand)]
    action: Option<ElectionsAction>,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Debug, Clone, Subcommand)]
enum ElectionsAction {
    /// List elections, one per line
    #[command(visible_alias = "list")]
    Ls {
        /// Only names with this prefix
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// Make a waiting candidate the leader, by asking those ahead of it to yield
    Transfer(transfer::Options),
}

#[derive(Debug, Clone, Args)]
struct CommonOptions {
    #[command(flatten)]
    output: OutputOptions,

    #[command(flatten)]
    cluster: ClusterOptions,
}

#[derive(Debug, thiserror::Error)]
enum LocksError {
    #[error(transparent)]
    Session(#[from] ClientError),
    #[error("stale token {token}: {now}")]
    Stale { token: i64, now: String },
    #[error(transparent)]
    Transfer(#[from] transfer::TransferError),
    #[error(transparent)]
    Runs(#[from] runs::RunsError),
    #[error("standard output: {0}")]
    Output(#[from] io::Error),
}

/// Runs the subcommand `locks`. The exit code is 1 if a request is rejected.
pub async fn run(options: Options) -> ExitCode {
    let all = Action::Ls { prefix: String::new(), common: options.common };
    run_action(options.action.unwrap_or(all)).await.unwrap_or_else(|error| code(Err(error)))
}

/// Runs the subcommand `elections`.
pub async fn elections(options: ElectionsOptions) -> ExitCode {
    let all = ElectionsAction::Ls { prefix: String::new(), common: options.common };
    code(match options.action.unwrap_or(all) {
        ElectionsAction::Ls { prefix, common } => list_elections(prefix, &common).await,
        ElectionsAction::Transfer(options) => transfer::run(options).await,
    })
}

fn code(done: Result<(), LocksError>) -> ExitCode {
    match done {
        Ok(()) => ExitCode::SUCCESS,
        // The reader of the output has stopped early, which is not an error.
        Err(LocksError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            ExitCode::SUCCESS
        }
        Err(LocksError::Session(error)) if error.is_unimplemented() => {
            notice::print(
                "the endpoint is etcd or its proxy, which lacks Holdfast's API for locks and jobs: connect to members of Holdfast",
            );
            ExitCode::FAILURE
        }
        Err(error) => {
            notice::print(&error);
            if let LocksError::Session(error) = error { error.exit_code() } else { 1 }.into()
        }
    }
}

async fn run_action(action: Action) -> Result<ExitCode, LocksError> {
    let done = match action {
        Action::Ls { prefix, common } => {
            let mut endpoints = common.cluster.open()?;
            let (mut pages, mut table) = (Pages::new(prefix), PagedTable::default());
            while let Some(locks) = pages.next(&mut endpoints).await? {
                print(&locks, common.output.is_json(), |locks| {
                    table.page(table::format_locks(locks))
                })?;
            }
            Ok(())
        }
        Action::Show { name, common } => {
            let mut endpoints = common.cluster.open()?;
            let lock = get(&mut endpoints, &name).await?;
            let locks = with_values(&endpoints, vec![lock]).await?;
            print_with_value(&locks, common.output.is_json(), |locks| {
                locks.iter().map(|(lock, value)| table::format_places(lock, value)).collect()
            })?;
            if !common.output.is_json() {
                write(runs::summary(endpoints, &name).await?)?;
            }
            Ok(())
        }
        Action::Watch { name, common } => {
            let endpoints = common.cluster.open()?;
            watch(endpoints, &name, common.output.is_json()).await
        }
        Action::History { name, limit, common } => {
            let mut endpoints = common.cluster.open()?;
            history::print(&mut endpoints, &name, limit.unwrap_or(0), common.output.is_json()).await
        }
        Action::Waits { prefix, common } => {
            waits::print(&mut common.cluster.open()?, prefix, common.output.is_json()).await
        }
        Action::Losses { prefix, common } => {
            history::print_losses(&mut common.cluster.open()?, prefix, common.output.is_json())
                .await
        }
        Action::Acquire(options) => return Ok(handle::acquire(options).await),
        Action::Renew(options) => return Ok(handle::renew(options).await),
        Action::Release { handle: Some(handle), common, .. } => {
            return Ok(handle::release(&handle, &common.cluster).await);
        }
        Action::Release { name: Some(name), id: Some(id), common, .. } => {
            return Ok(handle::release_all(&name, &id, &common.cluster).await);
        }
        Action::Release {
            name: Some(name),
            token: Some(token),
            reason: Some(reason),
            by,
            common,
            ..
        } => {
            let mut endpoints = common.cluster.open()?;
            let by = by.unwrap_or_else(default_owner);
            release(&mut endpoints, &name, token, reason, by, &common).await
        }
        Action::Release { .. } => {
            unreachable!("the flags require a handle, an id, or all of the others")
        }
    };
    done.map(|()| ExitCode::SUCCESS)
}

async fn get(endpoints: &mut Endpoints, name: &str) -> Result<Lock, ClientError> {
    let request = GetRequest { name: name.to_owned().into() };
    let found: GetResponse = endpoints.call("/holdfast.v1.Locks/Get", request).await?;
    Ok(found.lock.unwrap_or_default())
}

/// Removes the holder or waiter with this token from the queue, and prints its owner.
async fn release(
    endpoints: &mut Endpoints,
    name: &str,
    token: i64,
    reason: String,
    by: String,
    common: &CommonOptions,
) -> Result<(), LocksError> {
    let before = get(endpoints, name).await?;
    let request = ForceReleaseRequest { name: name.to_owned().into(), token, by, reason };
    match endpoints.call::<()>("/holdfast.v1.Locks/ForceRelease", request).await {
        Err(ClientError::Refused(status)) if status.code() == Code::FailedPrecondition => {
            let lock = get(endpoints, name).await?;
            let (name, others) = (escaped(name.as_bytes()), table::other_holders_text(&lock));
            let now = match &lock.holder {
                Some(holder) => {
                    let (owner, token) = (owner_text(holder), holder.token);
                    format!("{name} is held by {owner}, token {token}{others}")
                }
                None => format!("nobody holds {name}"),
            };
            return Err(LocksError::Stale { token, now });
        }
        released => released?,
    };
    let holder = table::holders(&before).iter().find(|place| place.token == token);
    let place = holder.or_else(|| before.waiters.iter().find(|place| place.token == token));
    let owner = place.map_or_else(|| format!("the client with token {token}"), owner_text);
    let text = match common.output.is_json() {
        true => json_line(&json!({ "name": name, "token": token, "taken_from": owner })),
        false if holder.is_some() => format!("taken from {owner}\n"),
        false => format!("removed {owner} from the queue\n"),
    };
    write(text)
}

async fn list_elections(prefix: String, common: &CommonOptions) -> Result<(), LocksError> {
    let mut endpoints = common.cluster.open()?;
    let (mut pages, mut table) = (Pages::of_elections(prefix), PagedTable::default());
    while let Some(mut locks) = pages.next(&mut endpoints).await? {
        let leads = |it: &Place| !table::is_shared(it) && table::kind(it) == Kind::Election;
        locks.retain(|lock| lock.holder.as_ref().is_some_and(leads));
        let elections = with_values(&endpoints, locks).await?;
        // The header waits for the first rows, which decide its widths.
        if !elections.is_empty() || pages.is_complete() {
            print_with_value(&elections, common.output.is_json(), |it| {
                table.page(table::format_elections(it))
            })?;
        }
    }
    Ok(())
}

/// A lock and the value that its holder proclaims. Empty if there is none or the caller may not read it.
type LockWithValue = (Lock, Bytes);

async fn with_values(
    endpoints: &Endpoints,
    locks: Vec<Lock>,
) -> Result<Vec<LockWithValue>, ClientError> {
    let each = stream::iter(locks).map(|lock| {
        let mut endpoints = endpoints.clone();
        async move {
            let Some(holder) = &lock.holder else { return Ok((lock, Bytes::new())) };
            if holder.key.is_empty() || holder.value_omitted == Some(false) {
                let value = holder.value.clone();
                return Ok((lock, value));
            }
            let request = RangeRequest { key: holder.key.clone(), ..RangeRequest::default() };
            let value = match endpoints.call::<RangeResponse>("KV/Range", request).await {
                Ok(found) => found.kvs.into_iter().next().map_or_else(Bytes::new, |kv| kv.value),
                Err(ClientError::Refused(status)) if status.code() == Code::PermissionDenied => {
                    Bytes::new()
                }
                Err(error) => return Err(error),
            };
            Ok((lock, value))
        }
    });
    each.buffered(MAX_CONCURRENT_REQUESTS).try_collect().await
}

/// Prints the lock after each change until a signal ends the process. If the member fails, the next endpoint is
/// used and prints the current state again.
async fn watch(mut endpoints: Endpoints, name: &str, json: bool) -> Result<(), LocksError> {
    let mut was_plain = false;
    let mut on_change = |lock: Lock| {
        print(&[lock], json, |locks| {
            let text = table::format_locks(locks);
            // A state with shared holders or a label has more columns, so it gets a header of its own.
            let is_plain = locks[0]
                .holder
                .as_ref()
                .is_none_or(|it| !table::is_shared(it) && it.label.is_empty());
            match std::mem::replace(&mut was_plain, is_plain) && is_plain {
                true => text.split_once('\n').map_or("", |(_, rows)| rows).to_owned(),
                false => text,
            }
        })
    };
    loop {
        let opened = endpoints.call_with_retry(endpoints.time_limit(), |channel| {
            let request = WatchRequest { name: name.to_owned().into(), ..Default::default() };
            let mut locks = LocksClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
            async move { locks.watch(with_leader(request)).await }
        });
        let why = match opened.await {
            Err(error @ ClientError::Unreachable(_)) if endpoints.has_met_stray() => {
                let successor = endpoints.inquire().await.filter(|it| it.may_follow);
                outage::follow(&mut endpoints, &successor.ok_or(error)?.name);
                continue;
            }
            opened => follow(&mut endpoints, opened?, &mut on_change).await?,
        };
        notice::print(format_args!("reopening the watch: {why}"));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Prints all received states until the stream ends. Returns why it ended. `endpoints` has then switched.
async fn follow(
    endpoints: &mut Endpoints,
    mut responses: tonic::Streaming<WatchResponse>,
    on_change: &mut impl FnMut(Lock) -> Result<(), LocksError>,
) -> Result<String, LocksError> {
    let address = endpoints.address().to_owned();
    let why = loop {
        match outage::beside(endpoints, responses.try_next()).await? {
            Some(Ok(Some(response))) => response.lock.map_or(Ok(()), &mut *on_change)?,
            Some(Ok(None)) => break "the stream ended".to_owned(),
            Some(Err(status)) => break reason(&status),
            None => return Ok(format!("{address}: it does not respond, or has no leader")),
        }
    };
    endpoints.rotate();
    Ok(format!("{address}: {why}"))
}

fn print(
    locks: &[Lock],
    is_json: bool,
    table: impl FnOnce(&[Lock]) -> String,
) -> Result<(), LocksError> {
    write(match is_json {
        true => locks.iter().map(|lock| json_line(&table::json(lock))).collect(),
        false => table(locks),
    })
}

fn print_with_value(
    locks: &[LockWithValue],
    is_json: bool,
    table: impl FnOnce(&[LockWithValue]) -> String,
) -> Result<(), LocksError> {
    let json = |(lock, value): &LockWithValue| {
        let mut json = table::json(lock);
        if lock.holder.is_some() {
            json["holder"]["value"] = String::from_utf8_lossy(value).into();
            json["holders"][0] = json["holder"].clone();
        }
        json_line(&json)
    };
    write(if is_json { locks.iter().map(json).collect() } else { table(locks) })
}

fn write(text: String) -> Result<(), LocksError> {
    Ok(write_out(&text)?)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::tests::parse_without_variables;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn parse(arguments: &[&str]) -> Result<Options, clap::Error> {
        let arguments = std::iter::once(&"locks").chain(arguments);
        parse_without_variables::<Line>(arguments).map(|line| line.options)
    }

    #[test]
    fn a_release_names_the_token_and_a_reason() {
        assert!(parse(&["release", "a", "--token", "5", "--reason", "stuck"]).is_ok());
        assert!(parse(&["release", "a", "--reason", "stuck"]).is_err());
        assert!(parse(&["release", "a", "--token", "5"]).is_err());
        assert!(parse(&["release", "--handle", "h"]).is_ok());
        assert!(parse(&["release", "a", "--handle", "h"]).is_err());
    }

    #[test]
    fn an_id_needs_the_name_and_excludes_a_handle() {
        for verb in ["renew", "release"] {
            assert!(parse(&[verb, "a", "--id", "1"]).is_ok());
            assert!(parse(&[verb, "a"]).is_err());
            assert!(parse(&[verb, "--id", "1"]).is_err());
            assert!(parse(&[verb, "--id", "1", "--handle", "h"]).is_err());
        }
        assert!(parse(&["release", "a", "--id", "1", "--token", "5"]).is_err());
    }

    #[test]
    fn without_a_subcommand_all_locks_are_listed() {
        let options = parse(&["--json"]).unwrap();
        assert!(options.action.is_none() && options.common.output.is_json());
        let Some(Action::Ls { prefix, common }) = parse(&["ls", "-w", "json"]).unwrap().action
        else {
            panic!("it is ls");
        };
        assert_eq!((prefix.as_str(), common.output.is_json()), ("", true));
    }
}
