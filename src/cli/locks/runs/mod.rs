//! `runs`: list, check and correct the records of `lock --once` and of the libraries' `once`.

mod jobs;
mod print;
mod records;

use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, value_parser};
use holdfast_client::internal::once::unix_ms;
use holdfast_common::once::{Expectation, Record, State, check_id, check_name};
use serde_json::json;
use tonic::Code;

pub(in crate::cli) use self::print::time_text;
use self::records::{Records, Run, RunState, state_text};
use super::table::format_duration;
use super::{CommonOptions, LocksError, code, write};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::lock::default_owner;
use crate::cli::output::json_line;
use crate::cli::{duration, notice};

/// They come in one answer, of a few megabytes.
const MAX_LISTED: i64 = 10_000;
/// `locks show` is about the queue, so it has only the latest runs.
const SHOWN_WITH_LOCK: i64 = 3;

/// The command line of `runs`.
#[derive(Debug, Clone, Args)]
#[command(after_help = HELP)]
pub struct Options {
    /// Name of the lock. Without one, list all jobs, the failing ones first
    #[arg(value_parser = valid_name)]
    name: Option<String>,

    /// Only the run with this id
    #[arg(value_parser = valid_id)]
    id: Option<String>,

    /// Without NAME: only the jobs whose names begin with this
    #[arg(long, conflicts_with = "name")]
    prefix: Option<String>,

    /// Without NAME: continue the list from this cursor, which an earlier call printed
    #[arg(long, value_name = "CURSOR", value_parser = jobs::parse_cursor, conflicts_with = "name")]
    after: Option<Bytes>,

    /// List at most this many jobs, or this many runs, the latest first
    #[arg(long, value_name = "COUNT", default_value_t = 20, conflicts_with = "id")]
    #[arg(value_parser = value_parser!(i64).range(1..=MAX_LISTED))]
    limit: i64,

    /// Exit with 1 unless the last success has ended within this time, as in 26h
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, conflicts_with = "id")]
    #[arg(requires = "name")]
    max_age: Option<Duration>,

    /// Remove the record of ID, so that its next caller runs it again with all attempts
    #[arg(long, requires = "id", conflicts_with_all = ["limit", "max_age"])]
    clear: bool,

    /// Record ID as succeeded without running it, so that its callers skip it. The record never expires
    #[arg(long, requires = "id", conflicts_with_all = ["limit", "max_age", "clear"])]
    mark_done: bool,

    /// Raise the alert HoldfastJobMissed if the job has no success for this long, as in 26h. "none" ends its alerts
    #[arg(long, value_name = "DURATION", value_parser = parse_max_age, requires = "name")]
    #[arg(conflicts_with_all = ["id", "limit", "max_age"])]
    set_max_age: Option<MaxAge>,

    #[command(flatten)]
    common: CommonOptions,
}

const HELP: &str = "\
Examples:
  holdfast runs                                         each job with its last result and last success
  holdfast runs billing/nightly                         the latest runs
  holdfast runs billing/nightly --max-age 26h           also fail if the last success is older
  holdfast runs billing/nightly --set-max-age 26h       let Prometheus alert on that age
  holdfast runs billing/nightly 2030-01-31 --clear      let this id run again
  holdfast runs billing/nightly 2030-01-31 --mark-done  keep this id from running

Exit codes: 0 done, 1 no recent success, no such run, or refused, 2 wrong usage, 76 cluster unreachable.";

fn valid_name(name: &str) -> Result<String, String> {
    check_name(name).map(|()| name.to_owned())
}

fn valid_id(id: &str) -> Result<String, String> {
    check_id(id).map(|()| id.to_owned())
}

/// `None` removes it.
#[derive(Debug, Clone, Copy)]
struct MaxAge(Option<Duration>);

fn parse_max_age(text: &str) -> Result<MaxAge, String> {
    let age = (text != "none").then(|| duration::parse(text)).transpose();
    age.map(MaxAge).map_err(|error| format!("{error}, or \"none\""))
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RunsError {
    #[error("{name} has no record of the run {id}")]
    Unknown { name: String, id: String },
    #[error(
        "an attempt at {0} is running, so nothing was changed: wait for its end, or end it with `holdfast locks release`"
    )]
    Running(String),
    #[error("a caller has just changed the record of {0}: look at it before you try again")]
    Changed(String),
    #[error("--set-max-age: {0}")]
    MaxAge(String),
    #[error("{0} has stated no maximum age, so nothing was changed")]
    NoMaxAge(String),
    #[error("{0} has no recorded success")]
    NoSuccess(String),
    #[error("the last success of {name}, run {id}, has ended {age} ago, which exceeds --max-age")]
    TooOld { name: String, id: String, age: String },
    #[error(
        "the last success of {name}, run {id}, is dated {age} ahead: check the clocks of its owner and this machine"
    )]
    InFuture { name: String, id: String, age: String },
}

/// Runs the subcommand `runs`.
pub async fn run(options: Options) -> ExitCode {
    code(run_action(&options).await)
}

async fn run_action(options: &Options) -> Result<(), LocksError> {
    let Options { name: Some(name), common, .. } = options else {
        return jobs::list(options).await;
    };
    let mut records = Records::new(common.cluster.open()?, name);
    let is_json = common.output.is_json();
    if let Some(MaxAge(max_age)) = options.set_max_age {
        return set_max_age(&mut records, name, max_age, is_json).await;
    }
    let Some(id) = &options.id else { return list(&mut records, name, options).await };
    let run = records.one(id).await?;
    let changes = options.clear || options.mark_done;
    if changes && run.as_ref().is_some_and(|run| run.state == RunState::Running) {
        return Err(RunsError::Running(id.clone()).into());
    }
    if options.mark_done {
        return mark_done(&mut records, name, id, run, is_json).await;
    }
    let run = run.ok_or_else(|| RunsError::Unknown { name: name.clone(), id: id.clone() })?;
    if !options.clear {
        return write(print::format(name, &[run], is_json));
    }
    if !records.replace(id, Some(&run), None).await? {
        return Err(RunsError::Changed(run.id).into());
    }
    let state = state_text(run.state);
    write(match is_json {
        true => json_line(&json!({ "name": name, "id": id, "cleared": state })),
        false => format!("cleared the {state} run; its next caller runs it again\n"),
    })
}

/// Takes no lock, so it also works while a restored cluster grants none. A caller that is about to start compares the
/// record's revision, so only one of the two writes succeeds.
async fn mark_done(
    records: &mut Records,
    name: &str,
    id: &str,
    run: Option<Run>,
    is_json: bool,
) -> Result<(), LocksError> {
    let before = run.as_ref().map(|run| run.state);
    if before != Some(RunState::Succeeded) {
        let now_ms = unix_ms();
        let success = Record {
            state: State::Succeeded,
            attempt: run
                .as_ref()
                .and_then(|run| run.record.as_ref().ok())
                .map_or(1, |it| it.attempt),
            owner: default_owner(),
            token: 0,
            started_ms: now_ms,
            ended_ms: Some(now_ms),
            detail: Some("marked as done".to_owned()),
        };
        if !records.replace(id, run.as_ref(), Some(success)).await? {
            return Err(RunsError::Changed(id.to_owned()).into());
        }
    }
    write(match before.map(state_text) {
        was if is_json => json_line(&json!({ "name": name, "id": id, "was": was })),
        _ if before == Some(RunState::Succeeded) => "the run has already succeeded\n".to_owned(),
        Some(was) => format!("marked the {was} run as done; its callers skip it\n"),
        None => "marked the id as done, which had no record; its callers skip it\n".to_owned(),
    })
}

async fn set_max_age(
    records: &mut Records,
    name: &str,
    max_age: Option<Duration>,
    is_json: bool,
) -> Result<(), LocksError> {
    let stored = records.expectation().await?;
    let new =
        max_age.map(|it| Expectation::check(name, it).map(|()| Expectation::new(it, unix_ms())));
    let new = new.transpose().map_err(RunsError::MaxAge)?;
    match new.map(|new| new.replacing(stored.as_deref())) {
        Some(None) => {}
        Some(value) => records.set_expectation(value).await?,
        None if stored.is_none() => return Err(RunsError::NoMaxAge(name.to_owned()).into()),
        None => records.set_expectation(None).await?,
    }
    write(match new {
        _ if is_json => {
            json_line(&json!({ "name": name, "max_age_seconds": new.map(|it| it.max_age_seconds) }))
        }
        Some(new) => format!("the job {}\n", expectation_text(new)),
        None => "removed the maximum age; a call with --max-age states it again\n".to_owned(),
    })
}

fn expectation_text(expectation: Expectation) -> String {
    let ms = expectation.max_age_seconds.saturating_mul(1_000).try_into().unwrap_or(i64::MAX);
    format!("will alert if no run succeeds for {}", format_duration(ms))
}

async fn list(records: &mut Records, name: &str, options: &Options) -> Result<(), LocksError> {
    let (runs, total) = records.latest(options.limit).await?;
    // A closed output must not hide the result of the check.
    let written = write(print::format(name, &runs, options.common.output.is_json()));
    if let Some(max_age) = options.max_age {
        let mut last = runs.into_iter().find(|run| run.state == RunState::Succeeded);
        if last.is_none() && total > options.limit {
            last = records.last_success().await?;
        }
        return check_age(name, last, max_age).map_err(LocksError::from).and(written);
    }
    if let Some(expectation) = records.expectation().await?.as_deref().and_then(Expectation::parse)
    {
        notice::print(format_args!("{name} {}", expectation_text(expectation)));
    }
    if total > options.limit {
        notice::print(format_args!(
            "these are the latest {} of {total} runs; see --limit",
            options.limit
        ));
    } else if total == 0 {
        notice::print(format_args!("{name} has no runs; `holdfast lock --once` records them"));
    }
    written
}

fn check_age(name: &str, last: Option<Run>, max_age: Duration) -> Result<(), RunsError> {
    let name = name.to_owned();
    let Some(Run { id, record: Ok(record), .. }) = last else {
        return Err(RunsError::NoSuccess(name));
    };
    let age_ms = unix_ms().saturating_sub(record.ended_ms.unwrap_or(record.started_ms));
    let age = format_duration(age_ms.saturating_abs());
    match age_ms {
        _ if Duration::from_millis(age_ms.unsigned_abs()) <= max_age => Ok(()),
        0.. => Err(RunsError::TooOld { name, id, age }),
        // Such a record would satisfy the check until its date has passed.
        _ => Err(RunsError::InFuture { name, id, age }),
    }
}

/// What `locks show` adds below the queue. Empty if `name` has no runs that the user may read.
pub(super) async fn summary(endpoints: Endpoints, name: &str) -> Result<String, ClientError> {
    match Records::new(endpoints, name).latest(SHOWN_WITH_LOCK).await {
        Ok((_, 0)) => Ok(String::new()),
        Ok((runs, total)) => Ok(format!(
            "\nlatest runs ({} of {total}; see `holdfast runs`):\n{}",
            runs.len(),
            print::format(name, &runs, false)
        )),
        Err(ClientError::Refused(status)) if status.code() == Code::PermissionDenied => {
            Ok(String::new())
        }
        Err(error) => Err(error),
    }
}
