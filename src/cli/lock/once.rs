//! `lock --once`: the flags, and the steps before and after the job. The record and its rules are the library's.

use std::time::Duration;

use clap::{Args, value_parser};
use holdfast_client::internal::once::{self, DEFAULT_ATTEMPTS, Plan, Started, Turn};
use holdfast_client::{Client, Error, Held};
use tokio::time::Instant;

use super::options::{Mode, Wanted};
use super::{EXIT_UNRECORDED, failed, place, signal_code};
use crate::cli::job::Signals;
use crate::cli::{duration, notice};

/// With the default `--grace`, a job outlasts an outage of 39 s.
pub const DEFAULT_TTL: Duration = Duration::from_secs(60);
/// Cron mails all output, so without a terminal a reserve reports only a longer outage.
pub const REPORT_OUTAGE_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Args)]
pub struct OnceOptions {
    /// Run the command only if it has not yet succeeded for this ID, such as a date, on any machine
    #[arg(long, value_name = "ID", requires = "command")]
    once: Option<String>,

    /// With --once: how many attempts all machines together may make. 1 means at most once [default: 3]
    #[arg(long, value_name = "N", requires = "once", value_parser = value_parser!(u32).range(1..))]
    attempts: Option<u32>,

    /// With --once: forget the ID this long after its last attempt, as in 720h [default: never]
    #[arg(long, value_name = "DURATION", requires = "once", value_parser = duration::parse)]
    retention: Option<Duration>,
}

impl OnceOptions {
    /// `None` without `--once`.
    pub fn plan(&self, name: &str) -> Option<Plan> {
        Some(Plan {
            name: name.to_owned(),
            id: self.once.clone()?,
            attempts: self.attempts.unwrap_or(DEFAULT_ATTEMPTS),
            retention: self.retention,
        })
    }
}

/// How a wait has ended well.
#[allow(clippy::large_enum_variant, reason = "it is only returned, never stored")]
pub enum Admission {
    /// The job may start. With `--once`, that is recorded.
    Run(Held, Option<Started>),
    /// The id of `--once` has succeeded before.
    Skip,
}

/// Waits for the lock until `deadline`, and with `--once` consults the record.
pub async fn admit(
    client: &Client,
    wanted: &Wanted,
    deadline: Option<Instant>,
) -> Result<Admission, Error> {
    let mut unused = Vec::new();
    loop {
        let held = place::acquire(client, wanted, deadline).await?;
        let Mode::Once(plan) = &wanted.mode else { return Ok(Admission::Run(held, None)) };
        match once::begin(&held, plan, &unused).await? {
            Turn::Started(started) => return Ok(Admission::Run(held, Some(started))),
            Turn::Succeeded { .. } => return Ok(Admission::Skip),
            Turn::Lost if deadline.is_none_or(|at| Instant::now() < at) => {
                unused.push(held.token())
            }
            Turn::Lost => return Err(once::lost_after_wait()),
        }
    }
}

/// Records that the job has ended with `code`, and returns the exit code of this process.
pub async fn finish(
    started: Started,
    mut code: u8,
    is_out_of_time: bool,
    signals: &mut Signals,
) -> u8 {
    let failure = match (code, signals.last_ending()) {
        _ if is_out_of_time => Some("stopped by --max-time".to_owned()),
        (0, None) => None,
        // Many programs exit with 0 after they have given up their work in good order.
        (0, Some(signal)) => {
            code = signal_code(signal);
            Some(format!("stopped by signal {signal}"))
        }
        _ => Some(format!("exit code {code}")),
    };
    let two_signals = async {
        signals.next_ending().await;
        notice::print(
            "the job has ended, and its result is being recorded; another signal gives that up",
        );
        signals.next_ending().await;
    };
    let reason = tokio::select! {
        biased;
        recorded = started.finish(failure, None) => match recorded {
            Ok(()) => return code,
            Err(error) => error.to_string(),
        },
        () = two_signals => format!("the exit code {code} may not be recorded, so the job can run again"),
    };
    failed(reason, EXIT_UNRECORDED)
}
