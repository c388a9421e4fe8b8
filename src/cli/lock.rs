//! `lock` and `elect`: run a command while holding a lock or leading an election.
//!
//! If this process is killed with SIGKILL, the command keeps running without supervision, and other clients get
//! the lock when the lease expires. Fenced writes protect against that.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::duration;
use super::locks::waiting;
use super::output::{OutputOptions, json_line};
use super::session::cluster::ClusterOptions;
use super::session::{
    AcquireResult, HeldPlace, HoldState, PlaceRequest, ReleaseResult, Session, SessionError,
};
use super::supervise::{self, OnLost, RunOutcome, Signals, StopPolicy};

/// The lock was lost while the command ran.
const EXIT_LOST: u8 = 74;
/// Another client holds the lock.
const EXIT_NOT_ACQUIRED: u8 = 75;
const EXIT_UNREACHABLE: u8 = 76;
/// The same codes as in shells.
const EXIT_NOT_RUNNABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

const MAX_TTL_SECONDS: u64 = 9_000_000_000;

/// The command line of `lock`.
#[derive(Debug, Clone, Args)]
#[command(after_help = HELP)]
pub struct LockOptions {
    /// Name of the lock
    name: String,
    #[command(flatten)]
    hold_options: HoldOptions,
}

/// The command line of `elect`.
#[derive(Debug, Clone, Args)]
#[command(after_help = HELP)]
pub struct ElectOptions {
    /// Name of the election
    name: String,
    /// Value that the leader proclaims
    value: String,
    #[command(flatten)]
    hold_options: HoldOptions,
}

const HELP: &str = "\
Examples:
  holdfast lock deploy -- ./deploy.sh              wait for the lock, then run
  holdfast lock deploy --try -- ./deploy.sh        fail at once if the lock is held
  holdfast elect primary 10.0.0.7:5432 -- ./serve  run while leading

The command receives these variables: ETCD_LOCK_KEY, the key; ETCD_LOCK_REV, the revision of the
grant; HOLDFAST_FENCE, NAME=TOKEN for the metadata holdfast-fence.

Exit codes: the command's own (128 + N if signal N killed it), 74 lost, 75 not acquired,
76 cluster out of reach, 126 and 127 the command cannot be run, 1 refused, 2 wrong usage.";

/// The options that `lock` and `elect` have in common.
#[derive(Debug, Clone, Args)]
struct HoldOptions {
    /// Maximum time to wait, as in 500ms, 30s, 5m [default: unlimited]
    #[arg(long, value_parser = duration::parse)]
    wait: Option<Duration>,

    /// Fail at once if it is not available
    #[arg(long = "try", conflicts_with = "wait")]
    only_try: bool,

    /// Time after which others can take over if this process or its network fails, in whole seconds
    #[arg(long, default_value = "10s", value_parser = ttl_seconds)]
    ttl: i64,

    /// How to stop the command if the lock is lost, or may be lost
    #[arg(long, value_enum, default_value = "term")]
    on_lost: OnLost,

    /// Time between SIGTERM and SIGKILL; shorter if the lease may expire earlier
    #[arg(long, default_value = "5s", value_parser = duration::parse)]
    grace: Duration,

    #[command(flatten)]
    cluster: ClusterOptions,

    #[command(flatten)]
    output: OutputOptions,

    /// Name of this client, shown to others [default: HOST:PID]
    #[arg(long)]
    owner: Option<String>,

    /// Command to run. Without one, print the key and NAME=TOKEN, and hold until a signal
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Runs the subcommand `lock`.
pub async fn lock(options: LockOptions) -> ExitCode {
    run(options.name, None, options.hold_options).await
}

/// Runs the subcommand `elect`.
pub async fn elect(options: ElectOptions) -> ExitCode {
    run(options.name, Some(options.value), options.hold_options).await
}

/// The default name of this client, which others see.
pub fn default_owner() -> String {
    let host = rustix::system::uname();
    format!("{}:{}", host.nodename().to_string_lossy(), std::process::id())
}

async fn run(name: String, value: Option<String>, hold_options: HoldOptions) -> ExitCode {
    let place_request = PlaceRequest {
        name,
        value,
        ttl_seconds: hold_options.ttl,
        owner: hold_options.owner.clone().unwrap_or_else(default_owner),
        wait: if hold_options.only_try { Some(Duration::ZERO) } else { hold_options.wait },
        time_limit: hold_options.cluster.time_limit(),
    };
    let failed = |error: &dyn std::fmt::Display, code| {
        eprintln!("holdfast: {error}");
        ExitCode::from(code)
    };
    let mut signals = match Signals::new() {
        Ok(signals) => signals,
        Err(error) => return failed(&error, 1),
    };
    let name = place_request.name.clone();
    let endpoints = match hold_options.cluster.open() {
        Ok(endpoints) => endpoints,
        Err(error) => return failed(&error, 2),
    };
    let progress = waiting::show(endpoints.clone(), name.clone(), place_request.owner.clone());
    let mut session = Session::new(endpoints, place_request);
    let result = tokio::select! {
        result = session.acquire() => result,
        never = progress, if io::stderr().is_terminal() => match never {},
        signal = signals.next() => {
            session.abandon().await;
            return ExitCode::from(128 + u8::try_from(signal.as_raw()).unwrap_or(0));
        }
    };
    match result {
        Ok(AcquireResult::Granted(place)) => hold(&name, place, &hold_options, &mut signals).await,
        Ok(AcquireResult::Busy(holder)) => {
            failed(&format!("{name} not acquired: {holder}"), EXIT_NOT_ACQUIRED)
        }
        Err(error @ SessionError::Unreachable(_)) => failed(&error, EXIT_UNREACHABLE),
        Err(error) => failed(&error, 1),
    }
}

/// Runs the command while holding the lock, and releases the lock afterwards.
async fn hold(
    name: &str,
    mut place: HeldPlace,
    hold_options: &HoldOptions,
    signals: &mut Signals,
) -> ExitCode {
    let policy = StopPolicy { on_lost: hold_options.on_lost, grace: hold_options.grace };
    let mut early_signal = None;
    tokio::select! {
        () = place.wait_until_confirmed() => {}
        signal = signals.next() => early_signal = Some(signal),
    }
    if let Some(signal) = early_signal {
        place.release().await;
        return ExitCode::from(128 + u8::try_from(signal.as_raw()).unwrap_or(0));
    }
    // If the lock is already lost, do not start the command.
    let initial_state = place.state.borrow().clone();
    let outcome = match &initial_state {
        HoldState::Lost(reason) => {
            eprintln!("holdfast: the lock is lost: {reason}");
            Ok(RunOutcome::Lost)
        }
        HoldState::Held { .. } | HoldState::Unconfirmed => {
            match start_command(name, &place, hold_options) {
                Ok(child) => {
                    supervise::supervise(child, &initial_state, &mut place.state, signals, policy)
                        .await
                }
                Err(error) => Err(error),
            }
        }
    };
    let code = match &outcome {
        Ok(RunOutcome::Exited(status)) => supervise::code(*status),
        Ok(RunOutcome::Signalled) => 0,
        Ok(RunOutcome::Lost) => EXIT_LOST,
        Err(error) => {
            let program = hold_options.command.first().map(|program| program.to_string_lossy());
            eprintln!("holdfast: {}: {error}", program.unwrap_or("standard output".into()));
            if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_NOT_RUNNABLE }
        }
    };
    match place.release().await {
        ReleaseResult::Released => ExitCode::from(code),
        ReleaseResult::Gone(_) if code == EXIT_LOST => ExitCode::from(EXIT_LOST),
        ReleaseResult::Gone(reason) => {
            eprintln!("holdfast: {name} was lost before it was released: {reason}");
            ExitCode::from(EXIT_LOST)
        }
        ReleaseResult::Unknown(reason) => {
            eprintln!("holdfast: {name} stays locked until its lease expires: {reason}");
            ExitCode::from(code)
        }
    }
}

/// Starts the command. Without a command, prints what is held.
fn start_command(
    name: &str,
    place: &HeldPlace,
    hold_options: &HoldOptions,
) -> io::Result<Option<tokio::process::Child>> {
    let fence = format!("{name}={}", place.token);
    let key = String::from_utf8_lossy(&place.key).into_owned();
    if hold_options.command.is_empty() {
        let mut out = io::stdout();
        let text = match hold_options.output.is_json() {
            true => json_line(&json!({
                "name": name, "key": key, "token": place.token, "revision": place.revision, "fence": fence,
            })),
            false => format!("{key}\n{fence}\n"),
        };
        out.write_all(text.as_bytes())?;
        out.flush()?;
        return Ok(None);
    }
    let environment = [
        ("ETCD_LOCK_KEY", key),
        ("ETCD_LOCK_REV", place.revision.to_string()),
        ("HOLDFAST_FENCE", fence),
    ];
    supervise::start(&hold_options.command, &environment).map(Some)
}

fn ttl_seconds(text: &str) -> Result<i64, String> {
    let ttl = duration::parse(text)?;
    let seconds = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
    match i64::try_from(seconds) {
        Ok(whole) if (1..=MAX_TTL_SECONDS).contains(&seconds) => Ok(whole),
        _ => Err(format!("it is not between 1s and {MAX_TTL_SECONDS}s")),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct LockLine {
        #[command(flatten)]
        options: LockOptions,
    }

    #[derive(Parser)]
    struct ElectLine {
        #[command(flatten)]
        options: ElectOptions,
    }

    fn lock(arguments: &[&str]) -> Result<LockOptions, clap::Error> {
        let arguments = std::iter::once(&"lock").chain(arguments);
        LockLine::try_parse_from(arguments).map(|line| line.options)
    }

    #[test]
    fn everything_after_the_dashes_is_the_command() {
        let options = lock(&["jobs", "--ttl", "30s", "--", "sh", "--try", "-c"]).unwrap();
        assert_eq!(options.name, "jobs");
        assert_eq!(options.hold_options.ttl, 30);
        assert!(!options.hold_options.only_try);
        assert_eq!(options.hold_options.command, ["sh", "--try", "-c"]);
        assert!(lock(&["jobs", "sh"]).is_err());
        assert!(lock(&["jobs"]).unwrap().hold_options.command.is_empty());
    }

    #[test]
    fn try_and_wait_are_mutually_exclusive() {
        assert!(lock(&["jobs", "--try"]).unwrap().hold_options.only_try);
        let waits = lock(&["jobs", "--wait", "1.5s"]).unwrap().hold_options.wait;
        assert_eq!(waits, Some(Duration::from_millis(1500)));
        assert!(lock(&["jobs", "--try", "--wait", "1s"]).is_err());
    }

    #[test]
    fn an_election_has_a_value() {
        let line = ["elect", "db", "host:1", "--on-lost", "kill", "--", "true"];
        let options = ElectLine::try_parse_from(line).map(|line| line.options).unwrap();
        assert_eq!((options.name.as_str(), options.value.as_str()), ("db", "host:1"));
        assert_eq!(options.hold_options.on_lost, OnLost::Kill);
        assert!(ElectLine::try_parse_from(["elect", "db", "--", "true"]).is_err());
    }

    #[test]
    fn a_ttl_is_rounded_up_to_whole_seconds() {
        assert_eq!(ttl_seconds("1500ms"), Ok(2));
        assert!(ttl_seconds("0").is_err());
        assert!(ttl_seconds("10000000000s").is_err());
    }
}
