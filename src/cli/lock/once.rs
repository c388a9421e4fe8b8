//! `lock --once`: the flags, and the steps before and after the job. The record and its rules are the library's.

use std::io::{self, IsTerminal};
use std::num::NonZeroU32;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use holdfast_client::internal::once::{self, Keeping, Patience, Start, Started, Turn};
use holdfast_client::{Client, Error, Grant, Held};
use holdfast_common::once::{DEFAULT_ATTEMPTS, Expectation, Plan};
use tokio::time::{Instant, sleep, timeout};

use super::options::Mode;
use super::{Call, EXIT_DELAY, EXIT_UNRECORDED, End, failed, place, signal_code};
use crate::cli::job::{Job, Signals};
use crate::cli::locks::runs::time_text;
use crate::cli::{duration, notice};

/// With the default `--grace`, a job outlasts an outage of 39 s.
pub const DEFAULT_TTL: Duration = Duration::from_secs(60);
/// Cron mails all output, so without a terminal a caller reports only a longer outage.
pub const REPORT_OUTAGE_AFTER: Duration = Duration::from_secs(60);
/// A caller opens no session while it looks for a success, unless that takes this long. So a skip costs no commit.
const SESSIONLESS_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Args)]
pub struct OnceOptions {
    /// Run the command only if it has not yet succeeded for this ID, such as a date, on any machine
    #[arg(long, value_name = "ID", requires = "command")]
    once: Option<String>,

    /// With --once: how many attempts all machines together may make, or "unlimited". 1 means at most once [default: 3]
    #[arg(long, value_name = "N", requires = "once", value_parser = parse_attempts)]
    attempts: Option<Attempts>,

    /// With --once: after a failure, keep the lock for this long, and then queue for another attempt [default: exit]
    #[arg(long, value_name = "DURATION", requires = "once", value_parser = duration::parse)]
    retry_pause: Option<Duration>,

    /// With --once: forget the ID this long after its last attempt, as in 720h [default: never]
    #[arg(long, value_name = "DURATION", requires = "once", value_parser = duration::parse)]
    retention: Option<Duration>,

    /// With --once: raise the alert HoldfastJobMissed if the job has no success for this long, as in 26h for a nightly
    /// job. The cluster keeps it until `holdfast runs NAME --set-max-age none`
    #[arg(long, value_name = "DURATION", requires = "once", value_parser = duration::parse)]
    max_age: Option<Duration>,
}

impl OnceOptions {
    /// `None` without `--once`.
    pub fn plan(&self, name: &str) -> Option<Plan> {
        Some(Plan {
            name: name.to_owned(),
            id: self.once.clone()?,
            attempts: self.attempts.map_or(Some(DEFAULT_ATTEMPTS), |Attempts(limit)| limit),
            retry_pause: self.retry_pause,
            retention: self.retention,
        })
    }

    /// The error says why `--max-age` does not fit `plan`.
    pub fn max_age(&self, plan: &Plan) -> Result<Option<Duration>, String> {
        let Some(max_age) = self.max_age else { return Ok(None) };
        Expectation::check(&plan.name, max_age).map_err(|error| format!("--max-age: {error}"))?;
        if plan.retention.is_some_and(|retention| retention <= max_age) {
            return Err("--retention must be longer than --max-age, or the last success is forgotten too early".to_owned());
        }
        Ok(Some(max_age))
    }
}

/// `None` is unlimited.
#[derive(Debug, Clone, Copy)]
struct Attempts(Option<u32>);

fn parse_attempts(text: &str) -> Result<Attempts, String> {
    match text.parse::<NonZeroU32>() {
        Ok(limit) => Ok(Attempts(Some(limit.get()))),
        Err(_) if text == "unlimited" => Ok(Attempts(None)),
        Err(_) => Err(format!("pass a number from 1 to {}, or \"unlimited\"", u32::MAX)),
    }
}

/// How a wait has ended well.
#[allow(clippy::large_enum_variant, reason = "it is only returned, never stored")]
pub enum Admission {
    /// The job may start. With `--once`, that is recorded.
    Run(Held, Option<Start>),
    /// The id of `--once` has succeeded before.
    Skip,
}

/// Waits for the lock, and with `--once` consults the record. If that fails or is cancelled under the lock, `token` is
/// left with the token of that hold.
pub(super) async fn admit(
    client: &Client,
    call: &Call<'_>,
    token: &mut Option<i64>,
) -> Result<Admission, Error> {
    let Call { wanted, options, deadline, .. } = *call;
    let Mode::Once(plan) = &wanted.mode else {
        return Ok(Admission::Run(place::acquire(client, wanted, deadline).await?, None));
    };
    let reading = async {
        let success = once::find_success(client, plan, time_left(deadline)).await?;
        // The work matters more than its alert, and the next call tries again.
        if let Some(max_age) = wanted.max_age
            && let Err(error) = store_max_age(client, &plan.name, max_age).await
        {
            notice::print(format_args!("warning: --max-age was not stored: {error}"));
        }
        Ok::<_, Error>(success)
    };
    let mut reading = pin!(reading);
    let read = match timeout(SESSIONLESS_TIME, &mut reading).await {
        Ok(read) => read,
        Err(_) => {
            // This opens the session, whose state reports and limits the outage.
            client.is_connected();
            reading.await
        }
    };
    if let Some(success) = read? {
        return Ok(skip(plan, success.ended_ms));
    }
    let mut patience = Patience::new(client, plan, time_left(deadline), options.has_chosen_wait());
    let mut unused = Vec::new();
    loop {
        let acquire = || place::acquire(client, wanted, deadline);
        let held = patience.outlast_alarms(client, plan, acquire).await?;
        *token = Some(held.token());
        let turn = match once::begin(&held, plan, &unused, &patience).await {
            Ok(turn) => turn,
            Err(error) => {
                // If this fails, the end of the session frees the lock.
                _ = timeout(EXIT_DELAY, held.release()).await;
                return Err(error);
            }
        };
        *token = None;
        match turn {
            Turn::Started(start) => return Ok(Admission::Run(held, Some(start))),
            Turn::Succeeded(success) => return Ok(skip(plan, success.ended_ms)),
            Turn::Lost if !time_left(deadline).is_zero() => unused.push(held.token()),
            Turn::Lost => return Err(once::lost_after_wait()),
        }
    }
}

async fn store_max_age(client: &Client, name: &str, max_age: Duration) -> Result<(), Error> {
    let key = Expectation::key(name);
    let stored = client.get(&key).await?;
    match Expectation::new(max_age, once::unix_ms()).replacing(stored.as_deref()) {
        Some(value) => client.put(key, value).await.map(drop),
        None => Ok(()),
    }
}

fn skip(plan: &Plan, ended_ms: i64) -> Admission {
    if io::stderr().is_terminal() {
        let time = Some(ended_ms).filter(|it| *it > 0).and_then(time_text);
        let when = time.map_or("earlier".to_owned(), |time| format!("at {time}"));
        notice::print(format_args!(
            "{plan} succeeded {when}, so it is skipped; `{}` lets it run again",
            plan.clear_command()
        ));
    }
    Admission::Skip
}

fn time_left(deadline: Option<Instant>) -> Duration {
    deadline.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()))
}

/// An attempt whose command has ended under the lock.
pub struct Ended<'a> {
    pub plan: &'a Plan,
    pub grant: &'a Grant,
    pub job: &'a Job,
    pub started: Started,
    pub code: u8,
    pub is_out_of_time: bool,
}

impl Ended<'_> {
    /// Judges and records the result, and pauses if the call may try again.
    pub(super) async fn finish(self, call: &Call<'_>, signals: &mut Signals) -> End {
        let Ended { plan, grant, job, started, code, is_out_of_time } = self;
        let (code, failure) = match (code, signals.last_ending().await) {
            _ if is_out_of_time => (code, Some("stopped by --max-time".to_owned())),
            (0, None) => (0, None),
            // Many programs exit with 0 after they have given up their work in good order.
            (0, Some(signal)) => (signal_code(signal), Some(format!("stopped by signal {signal}"))),
            _ => (code, Some(format!("exit code {code}"))),
        };
        let (attempt, can_retry) =
            (started.attempt(), failure.is_some() && job.clear_failed().await);
        if let Err(reason) = record(started, failure, code, call, signals).await {
            return End::Exit(failed(reason, EXIT_UNRECORDED));
        }
        let is_ending = signals.last_ending().await.is_some() || signals.has_received_ending();
        let pause = match plan.pause_after(attempt) {
            Some(pause) if can_retry && !is_ending => pause,
            _ => return End::Exit(code),
        };
        let left = time_left(call.deadline);
        let (end, next) = match job.check_input() {
            _ if pause >= left => {
                (End::Exit(code), "the wait leaves no time for another".to_owned())
            }
            Err(used_up) => {
                (End::Exit(code), format!("this call makes no other, because {used_up}"))
            }
            Ok(()) => (End::Retry(code), format!("queueing again in {pause:?}")),
        };
        notice::print(format_args!("attempt {attempt} has failed with exit code {code}; {next}"));
        // The pause also keeps the other callers from using up the attempts at once.
        tokio::select! {
            biased;
            signal = signals.next_ending() => End::Exit(signal_code(signal)),
            _ = once::pause(grant, pause.min(left)) => end,
        }
    }
}

async fn record(
    started: Started,
    failure: Option<String>,
    code: u8,
    call: &Call<'_>,
    signals: &mut Signals,
) -> Result<(), String> {
    let two_signals = async {
        signals.next_ending().await;
        notice::print(
            "the job has ended, and its result is being recorded; send another signal to abort that",
        );
        signals.next_ending().await;
    };
    let report_delay = async {
        sleep(call.report_after).await;
        notice::print("the job has ended, but its result is not recorded yet; still trying");
        std::future::pending().await
    };
    let recorded = started.finish(failure, call.wait.unwrap_or(Duration::MAX), Keeping::default());
    tokio::select! {
        biased;
        recorded = recorded => recorded.map_err(|error| error.to_string()),
        () = two_signals => Err(format!("the exit code {code} may not be recorded, so the job can run again")),
        never = report_delay => never,
    }
}
