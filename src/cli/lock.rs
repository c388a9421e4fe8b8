//! `lock` and `elect`: run a command while holding a lock or leading an election.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures::future::OptionFuture;
use serde_json::json;
use tokio::time::timeout;

use super::boot_time::BootTime;
use super::cluster::ClusterOptions;
use super::job::{self, Job, OnLost, Outcome, Signals, StopPolicy};
use super::locks::waiting;
use super::output::{OutputOptions, json_line};
use super::session::{
    AcquireResult, Grant, HeldPlace, HoldState, PlaceRequest, ReleaseResult, Waiter, fence,
    wait_until,
};
use super::{duration, notice, run_single_threaded};
use crate::client::ClientError;
use crate::client::login;

/// The lock was lost while the command ran.
const EXIT_LOST: u8 = 74;
/// Another client holds the lock.
const EXIT_NOT_ACQUIRED: u8 = 75;
const EXIT_UNREACHABLE: u8 = 76;
/// The same codes as in shells.
const EXIT_NOT_RUNNABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

const MAX_TTL_SECONDS: u64 = 9_000_000_000;

/// How long the check of fences may delay the exit after a short job.
const FENCE_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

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
  holdfast lock daily --try --hold-at-least 5m -- ./report
                                                   run on only one of the machines with this cron line
  holdfast elect primary 10.0.0.7:5432 -- ./serve  run while leading

The command receives these variables: ETCD_LOCK_KEY, the key; ETCD_LOCK_REV, the revision of the
grant; HOLDFAST_FENCE, NAME=TOKEN for the metadata holdfast-fence. ETCDCTL_USER and
ETCDCTL_PASSWORD are removed, unless --keep-login is given.

Signals are passed on to the command. After SIGTERM or the loss of the lock, every process that it
has started gets SIGTERM, then SIGKILL after --grace. In a systemd unit set KillMode=mixed, or they
get SIGTERM from systemd too.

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

    /// Keep the lock for this long after the grant, also if the command has ended earlier
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "command")]
    hold_at_least: Option<Duration>,

    /// Pass ETCDCTL_USER and ETCDCTL_PASSWORD on to the command
    #[arg(long)]
    keep_login: bool,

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

impl HoldOptions {
    fn policy(&self) -> StopPolicy {
        StopPolicy { on_lost: self.on_lost, grace: self.grace }
    }
}

/// Runs the subcommand `lock`.
pub fn lock(options: LockOptions) -> ExitCode {
    run(options.name, None, options.hold_options)
}

/// Runs the subcommand `elect`.
pub fn elect(options: ElectOptions) -> ExitCode {
    run(options.name, Some(options.value), options.hold_options)
}

/// The default name of this client, which others see.
pub fn default_owner() -> String {
    let host = rustix::system::uname();
    format!("{}:{}", host.nodename().to_string_lossy(), std::process::id())
}

fn run(name: String, value: Option<String>, options: HoldOptions) -> ExitCode {
    let place_request = PlaceRequest {
        name,
        value,
        ttl_seconds: options.ttl,
        owner: options.owner.clone().unwrap_or_else(default_owner),
        wait: if options.only_try { Some(Duration::ZERO) } else { options.wait },
        outage_limit: options.cluster.command_timeout,
    };
    let job =
        (!options.command.is_empty()).then(|| Job::prepare(&options.command, options.policy()));
    run_single_threaded(async {
        let prepared = job.transpose().and_then(|job| {
            job.as_ref().map(Job::reaper).transpose()?.map(tokio::spawn);
            Ok((job, Signals::new()?))
        });
        ExitCode::from(match prepared {
            Ok((job, mut signals)) => {
                wait_and_hold(place_request, job, &options, &mut signals).await
            }
            Err(error) => failed(format_args!("cannot supervise a command: {error}"), 1),
        })
    })
}

fn failed(reason: impl std::fmt::Display, code: u8) -> u8 {
    notice::print(reason);
    code
}

/// Returns the exit code.
async fn wait_and_hold(
    place_request: PlaceRequest,
    job: Option<Job>,
    options: &HoldOptions,
    signals: &mut Signals,
) -> u8 {
    let name = place_request.name.clone();
    let endpoints = match options.cluster.open() {
        Ok(endpoints) => endpoints,
        Err(error) => return failed(error, 2),
    };
    let progress = waiting::show(endpoints.clone(), name.clone(), place_request.owner.clone());
    let mut waiter = Waiter::new(endpoints, place_request);
    let result = tokio::select! {
        biased;
        signal = signals.next_ending() => {
            waiter.abandon().await;
            return 128 + u8::try_from(signal).unwrap_or(0);
        }
        Some(error) = OptionFuture::from(job.as_ref().map(Job::guard_ended)) => {
            waiter.abandon().await;
            return failed(format_args!("cannot supervise a command: {error}"), 1);
        }
        result = waiter.acquire() => result,
        never = progress, if io::stderr().is_terminal() => match never {},
    };
    match result {
        Ok(AcquireResult::Granted(place)) => hold(&name, place, job, options, signals).await,
        Ok(AcquireResult::Busy(holder)) => {
            failed(format_args!("{name} not acquired: {holder}"), EXIT_NOT_ACQUIRED)
        }
        Err(error @ ClientError::Unreachable(_)) => failed(error, EXIT_UNREACHABLE),
        Err(error @ ClientError::Ended(_)) => failed(error, EXIT_LOST),
        Err(error) => failed(error, 1),
    }
}

/// Runs the job while holding the lock, and releases the lock afterwards. Returns the exit code.
async fn hold(
    name: &str,
    place: HeldPlace,
    job: Option<Job>,
    options: &HoldOptions,
    signals: &mut Signals,
) -> u8 {
    let hold_until = options.hold_at_least.map(|length| BootTime::now() + length);
    let fence_check = tokio::spawn(fence::warn_if_ignored(place.endpoints.clone()));
    let outcome = match job {
        Some(job) => {
            job.run(variables(name, &place.grant, options), place.state.clone(), signals).await
        }
        None => hold_without_job(name, &place, options, signals).await,
    };
    let mut code_if_lost = EXIT_LOST;
    let code = match outcome {
        Outcome::Exited(status) => {
            if let Some(hold_until) = hold_until.filter(|_| !signals.has_received_ending()) {
                // A loss after the job's end does not affect its work.
                if place.state.borrow().loss.is_none() && !hold_until.remaining().is_zero() {
                    code_if_lost = job::code(status);
                }
                let end =
                    |state: &HoldState| if state.loss.is_some() { state.since } else { hold_until };
                tokio::select! {
                    () = wait_until(place.state.clone(), end) => {}
                    _ = signals.next_ending() => {}
                }
            }
            job::code(status)
        }
        Outcome::Lost => EXIT_LOST,
        Outcome::NotStarted { reason, is_missing } => {
            let program =
                options.command.first().map_or("standard output".into(), |it| it.to_string_lossy());
            let code = if is_missing { EXIT_NOT_FOUND } else { EXIT_NOT_RUNNABLE };
            failed(format_args!("{program}: {reason}"), code)
        }
    };
    // The check prints its result itself.
    let (released, _) = tokio::join!(place.release(), timeout(FENCE_CHECK_TIMEOUT, fence_check));
    match released {
        ReleaseResult::Released => code,
        ReleaseResult::Gone(_) if code == EXIT_LOST => code,
        ReleaseResult::Gone(reason) => {
            failed(format_args!("{name} was lost before it was released: {reason}"), code_if_lost)
        }
        ReleaseResult::Unknown(reason) => {
            failed(format_args!("{name} stays locked until its lease expires: {reason}"), code)
        }
    }
}

/// The variables that the job gains, and those that it loses, which have no value.
fn variables(name: &str, grant: &Grant, options: &HoldOptions) -> Vec<(String, Option<String>)> {
    let added = [
        ("ETCD_LOCK_KEY", Some(String::from_utf8_lossy(&grant.key).into_owned())),
        ("ETCD_LOCK_REV", Some(grant.revision.to_string())),
        ("HOLDFAST_FENCE", Some(format!("{name}={}", grant.token))),
    ];
    let removed =
        login::VARIABLES.into_iter().filter(|_| !options.keep_login).map(|name| (name, None));
    added.into_iter().chain(removed).map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Prints what is held, and waits for a signal or the loss of the lock.
async fn hold_without_job(
    name: &str,
    place: &HeldPlace,
    options: &HoldOptions,
    signals: &mut Signals,
) -> Outcome {
    let Grant { key, token, revision } = &place.grant;
    let (key, fence) = (String::from_utf8_lossy(key), format!("{name}={token}"));
    let text = match options.output.is_json() {
        true => json_line(&json!({
            "name": name, "key": key, "token": token, "revision": revision, "fence": fence,
        })),
        false => format!("{key}\n{fence}\n"),
    };
    let mut out = io::stdout();
    if let Err(error) = out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        return Outcome::NotStarted { reason: error.to_string(), is_missing: false };
    }
    let end = |state: &HoldState| match state.loss {
        Some(_) => state.since,
        None => options.policy().deadlines(state.since, state.ttl).stop_at,
    };
    tokio::select! {
        () = wait_until(place.state.clone(), end) => {
            place.state.borrow().print_loss();
            Outcome::Lost
        }
        _ = signals.next_ending() => Outcome::Exited(Default::default()),
    }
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
