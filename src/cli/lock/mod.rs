//! `lock` and `elect`: run a command while holding a lock or leading an election.

mod fence;
pub mod handle;
mod label;
mod once;
mod options;
mod place;
mod template;
mod variables;

use std::io::{self, IsTerminal};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use futures::future::{OptionFuture, join_all};
use holdfast_client::internal::note_finished;
use holdfast_client::internal::once::Start;
use holdfast_client::{Error, Reason};
use tokio::time::{Instant, timeout};

use super::boot_time::BootTime;
use super::job::{self, HoldState, Job, Kind, Outcome, Signals, wait_until};
use super::locks::waiting;
use super::output::write_out;
use super::{login, notice, outage, run_single_threaded};
use crate::cli::client::EXIT_UNREACHABLE;
use crate::cli::client::endpoints::{Endpoints, login_required};
use holdfast_messages::pb::holdfastpb::NoteExitRequest;
use once::Admission;
pub use options::{ElectOptions, LockOptions};
use options::{HoldOptions, Mode, Wanted};
use place::{HeldPlace, ReleaseResult};

/// The lock was lost or transferred while the command ran.
const EXIT_LOST: u8 = 74;
/// Another client holds the lock.
const EXIT_NOT_ACQUIRED: u8 = 75;
const EXIT_USAGE: u8 = 2;
/// All attempts at the id of `--once` have failed or crashed.
const EXIT_EXHAUSTED: u8 = 77;
/// The job of `--once` has ended, but the record of its result is not confirmed.
const EXIT_UNRECORDED: u8 = 78;
/// The same code as in timeout(1).
const EXIT_OUT_OF_TIME: u8 = 124;
/// The same codes as in shells.
const EXIT_NOT_RUNNABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// How long the check of fences may delay the exit after a short job, and the note of its exit code.
const EXIT_DELAY: Duration = Duration::from_secs(1);

/// Runs the subcommand `lock`.
pub fn lock(options: LockOptions) -> ExitCode {
    match options.wanted() {
        Ok(wanted) => run(&wanted, &options.hold_options, options.drain.unwrap_or_default()),
        Err(reason) => run_single_threaded(async { failed(reason, EXIT_USAGE).into() }),
    }
}

/// Runs the subcommand `elect`.
pub fn elect(options: ElectOptions) -> ExitCode {
    run(&options.wanted(), &options.hold_options, Duration::ZERO)
}

/// The default name of this client, which others see.
pub fn default_owner() -> String {
    let host = rustix::system::uname();
    format!("{}:{}", host.nodename().to_string_lossy(), std::process::id())
}

fn run(wanted: &Wanted, options: &HoldOptions, drain: Duration) -> ExitCode {
    let kind = if matches!(wanted.mode, Mode::Once(_)) { Kind::Attempt } else { Kind::Plain };
    let job = (!options.command.is_empty())
        .then(|| Job::prepare(&options.command, options.policy(), kind));
    let mut is_interrupted = false;
    let code = run_single_threaded(async {
        let prepared = job.transpose().and_then(|job| {
            job.as_ref().map(Job::reaper).transpose()?.map(tokio::spawn);
            job.as_ref().map(Job::watchdog).map(tokio::spawn);
            Ok((job, Signals::new(drain)?))
        });
        ExitCode::from(match prepared {
            Ok((job, mut signals)) => {
                let code = take_turns(wanted, job, options, &mut signals).await;
                is_interrupted = code == signal_code(libc::SIGINT) && signals.has_received_ending();
                code
            }
            Err(error) => failed(format_args!("cannot supervise a command: {error}"), 1),
        })
    });
    if is_interrupted {
        job::end_as_interrupted();
    }
    code
}

fn failed(reason: impl std::fmt::Display, code: u8) -> u8 {
    notice::print(reason);
    code
}

fn signal_code(signal: i32) -> u8 {
    128 + u8::try_from(signal).unwrap_or(0)
}

/// What all turns of a command at its lock share. Only `--retry-pause` leads to more than one.
struct Call<'a> {
    wanted: &'a Wanted,
    options: &'a HoldOptions,
    wait: Option<Duration>,
    /// The end of that wait.
    deadline: Option<Instant>,
    /// A shorter outage is not reported.
    report_after: Duration,
}

/// How a turn has ended, with its exit code.
#[derive(Clone, Copy)]
enum End {
    Exit(u8),
    /// The job has failed, and the command queues again.
    Retry(u8),
}

/// Returns the exit code.
async fn take_turns(
    wanted: &Wanted,
    mut job: Option<Job>,
    options: &HoldOptions,
    signals: &mut Signals,
) -> u8 {
    let endpoints = match options.cluster.open() {
        Ok(endpoints) => endpoints,
        Err(error) => return failed(error, EXIT_USAGE),
    };
    let wait = options.wait(&wanted.mode);
    let deadline = wait.and_then(|wait| Instant::now().checked_add(wait));
    let report_after = match wanted.mode {
        Mode::Once(_) if !io::stderr().is_terminal() => once::REPORT_OUTAGE_AFTER,
        _ => outage::REPORT_AFTER,
    };
    let call = Call { wanted, options, wait, deadline, report_after };
    let mut last_failure = None;
    loop {
        match wait_and_hold(&call, endpoints.clone(), job.as_mut(), signals).await {
            Ok(End::Retry(code)) if deadline.is_none_or(|at| Instant::now() < at) => {
                last_failure = Some(code)
            }
            Ok(End::Retry(code) | End::Exit(code)) => return code,
            Err(code) if signals.has_received_ending() => return code,
            // Scripts take the code of a failed wait to mean that the job has not run.
            Err(code) => return last_failure.unwrap_or(code),
        }
    }
}

/// One turn, on a session of its own. The error is the exit code of a wait that has failed.
async fn wait_and_hold(
    call: &Call<'_>,
    mut endpoints: Endpoints,
    job: Option<&mut Job>,
    signals: &mut Signals,
) -> Result<End, u8> {
    let Call { wanted, options, wait, deadline, report_after } = *call;
    let owner = options.owner.clone().unwrap_or_else(default_owner);
    let client = place::client(&endpoints, &owner, options.ttl(&wanted.mode), options.policy());
    let client = client.map_err(|error| failed(error, 1))?;
    let left = deadline.map(|at| at.saturating_duration_since(Instant::now())).or(wait);
    let patience =
        outage::Patience { wait: left, outage: options.cluster.command_timeout, report_after };
    let mut token = None;
    let acquired = tokio::select! {
        biased;
        signal = signals.next_ending() => Err(signal_code(signal)),
        Some(error) = OptionFuture::from(job.as_deref().map(Job::guard_ended)) => {
            Err(failed(format_args!("cannot supervise a command: {error}"), 1))
        }
        acquired = once::admit(&client, call, &mut token) => {
            let has_waited = wait != Some(Duration::ZERO) && deadline.is_some_and(|at| Instant::now() >= at);
            acquired.map_err(|error| not_acquired(error, wanted, options, has_waited))
        }
        error = outage::of_session(&client, &endpoints, patience) => {
            Err(failed(error, EXIT_UNREACHABLE))
        }
        never = waiting::show(endpoints.clone(), &wanted.names, &owner), if io::stderr().is_terminal() && !options.quiet => {
            match never {}
        }
    };
    match acquired {
        Ok(Admission::Run(held, start)) => {
            endpoints.share_home(&client);
            endpoints.follow(&client.status().borrow());
            let place = HeldPlace::new(client, held, wanted.clone(), options.quiet);
            Ok(hold(call, place, endpoints, job, start, signals).await)
        }
        Ok(Admission::Skip) => {
            // If this fails, the lease expires by itself. The work is done, so nothing needs attention.
            _ = client.close().await;
            Ok(End::Exit(0))
        }
        Err(code) => {
            if token.is_some() {
                endpoints.share_home(&client);
                endpoints.follow(&client.status().borrow());
            }
            place::abandon(&client).await;
            // The page shows the latest hold. Without a code, this one would hide the job's failure.
            if let Some(token) = token {
                note_exits(&endpoints, wanted, token, code).await;
            }
            Err(code)
        }
    }
}

/// Reports `error`, and returns the exit code. If the command `has_waited` for all its time, an alarm or a limit
/// has only kept it from finding out who holds the lock. With `--once` it has kept the job from running anywhere.
fn not_acquired(error: Error, wanted: &Wanted, options: &HoldOptions, has_waited: bool) -> u8 {
    match error {
        Error::Busy(_) if options.quiet => options.busy_exit_code,
        Error::Busy(busy) => {
            let name = String::from_utf8_lossy(&busy.name);
            let holder = place::holder_text(busy.holder.clone(), busy.position);
            failed(format_args!("{name} not acquired: {holder}"), options.busy_exit_code)
        }
        Error::Refused {
            reason: Reason::NoSpace | Reason::Corrupt | Reason::TooManyRequests,
            ..
        } if has_waited && !matches!(wanted.mode, Mode::Once(_)) => {
            failed(format_args!("{} not acquired: {error}", wanted.text()), EXIT_NOT_ACQUIRED)
        }
        // Neither `--quiet` nor `--busy-exit-code` hides what an operator has done.
        Error::Lost(loss) => failed(
            format_args!("{} not acquired: its queue entry was {}", wanted.text(), loss.reason),
            EXIT_NOT_ACQUIRED,
        ),
        Error::Exhausted(_) => failed(error, EXIT_EXHAUSTED),
        Error::Unavailable(_) => failed(error, EXIT_UNREACHABLE),
        Error::Unauthenticated(_) if !options.cluster.login.has_user() => {
            failed(login_required(), 1)
        }
        error => failed(error, 1),
    }
}

/// Runs the job while holding the lock, and releases the lock afterwards.
async fn hold(
    call: &Call<'_>,
    place: HeldPlace,
    endpoints: Endpoints,
    mut job: Option<&mut Job>,
    start: Option<Start>,
    signals: &mut Signals,
) -> End {
    let Call { wanted, options, .. } = *call;
    let hold_until = options.hold_at_least.map(|length| BootTime::now() + length);
    let fence_check = tokio::spawn(fence::warn_if_ignored(endpoints.clone()));
    let (token, mut is_out_of_time) = (place.grant.token(), false);
    let started = start.map(Start::begin_work);
    let outcome = match &mut job {
        Some(job) => {
            let mut variables = variables::for_job(&place.grant, &wanted.mode);
            let mut may_repeat = false;
            if let (Mode::Once(plan), Some(started)) = (&wanted.mode, &started) {
                variables.extend(variables::for_attempt(&plan.id, started.attempt()));
                may_repeat = plan.has_attempt_after(started.attempt());
            }
            let removed = login::VARIABLES.into_iter().filter(|_| !options.keep_login);
            variables.extend(removed.map(|name| (name.to_owned(), None)));
            let mut running = pin!(job.run(variables, may_repeat, place.state.clone(), signals));
            match timeout(options.max_time.unwrap_or(Duration::MAX), &mut running).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    notice::print("the command has reached --max-time, and is stopped");
                    is_out_of_time = true;
                    place.stop_job();
                    running.await
                }
            }
        }
        None => hold_without_job(&place, call, signals).await,
    };
    let (name, has_yielded, mut code_if_lost) =
        (wanted.text(), place.state.borrow().yields, EXIT_LOST);
    // An attempt that has lost its lock has no result.
    let started = started.filter(|_| !matches!(outcome, Outcome::Lost));
    let is_lost = matches!(outcome, Outcome::Lost) && !has_yielded;
    if !matches!(outcome, Outcome::Lost) {
        note_finished(&place.grant);
    }
    let code = match outcome {
        // The job has not finished its work, whatever its own code says.
        Outcome::Exited(_) if has_yielded && !is_out_of_time => EXIT_LOST,
        Outcome::Exited(status) => {
            let code = if is_out_of_time { EXIT_OUT_OF_TIME } else { job::code(status) };
            if let Some(hold_until) = hold_until.filter(|_| !signals.has_received_ending()) {
                // A loss after the job's end does not affect its work.
                if place.state.borrow().loss.is_none() && !hold_until.remaining().is_zero() {
                    code_if_lost = code;
                }
                let end = |state: &HoldState| {
                    if state.loss.is_some() || state.yields && !is_out_of_time {
                        state.since
                    } else {
                        hold_until
                    }
                };
                tokio::select! {
                    () = wait_until(place.state.clone(), end) => {}
                    _ = signals.next_ending() => {}
                }
            }
            code
        }
        Outcome::Lost => EXIT_LOST,
        Outcome::NotStarted { reason, is_missing } => {
            let program =
                options.command.first().map_or("standard output".into(), |it| it.to_string_lossy());
            let code = if is_missing { EXIT_NOT_FOUND } else { EXIT_NOT_RUNNABLE };
            failed(format_args!("{program}: {reason}"), code)
        }
    };
    let has_result = started.is_some();
    let end = match (&wanted.mode, job, started) {
        (Mode::Once(plan), Some(job), Some(started)) => {
            let grant = &place.grant;
            let ended = once::Ended { plan, grant, job, started, code, is_out_of_time };
            ended.finish(call, signals).await
        }
        _ => End::Exit(code),
    };
    let (End::Exit(code) | End::Retry(code)) = end;
    let exit_code = (code != EXIT_LOST && !options.command.is_empty()).then_some(code);
    // The check prints its result itself.
    let (released, _) =
        tokio::join!(place.release(is_lost, exit_code), timeout(EXIT_DELAY, fence_check));
    match released {
        ReleaseResult::Unknown(reason) => {
            notice::print(format_args!("{name} stays locked until its lease expires: {reason}"));
        }
        _ if code == EXIT_LOST => {}
        // For a result, the fence of its record has decided whether the lock lasted long enough.
        ReleaseResult::Gone(reason) if !has_result => {
            notice::print(format_args!("{name} was lost before it was released: {reason}"));
            return End::Exit(code_if_lost);
        }
        ReleaseResult::Released { has_noted_exit: true } => {}
        _ if exit_code.is_none() => {}
        _ => note_exits(&endpoints, wanted, token, code).await,
    }
    end
}

/// Adds the exit code to the history of each lock.
async fn note_exits(endpoints: &Endpoints, wanted: &Wanted, token: i64, code: u8) {
    let notes = wanted.names.iter().map(async |name| {
        let request = NoteExitRequest { name: name.clone().into(), token, code: code.into() };
        let mut endpoints = endpoints.clone().with_timeout(Duration::ZERO);
        endpoints.call::<()>("/holdfast.v1.Journal/NoteExit", request).await
    });
    // If this fails, the history only lacks the code.
    _ = timeout(EXIT_DELAY, join_all(notes)).await;
}

/// Prints what is held, and waits for a signal, a transfer or the loss of the lock.
#[allow(clippy::disallowed_methods, reason = "commands are not simulated")]
async fn hold_without_job(place: &HeldPlace, call: &Call<'_>, signals: &mut Signals) -> Outcome {
    let Call { wanted, options, .. } = *call;
    if io::stderr().is_terminal() && !options.quiet {
        let name = wanted.text();
        let is_guess = matches!(name.as_str(), "list" | "ls");
        let hint = if is_guess { "; to list the locks, run `holdfast locks`" } else { "" };
        notice::print(format_args!("holding {name} until Ctrl-C{hint}"));
    }
    let text = variables::output(&place.grant, options.output.is_json());
    // A full pipe or a stopped terminal must delay neither a renewal nor the report of a loss.
    let printed = tokio::task::spawn_blocking(move || write_out(&text));
    let end = |state: &HoldState| match state.is_over() {
        true => state.since,
        false => options.policy().deadlines(state.since, state.ttl).stop_at,
    };
    tokio::select! {
        () = wait_until(place.state.clone(), end) => {
            let state = place.state.borrow();
            if !state.yields {
                state.print_loss();
            }
            Outcome::Lost
        }
        Ok(Err(error)) = printed => Outcome::NotStarted { reason: error.to_string(), is_missing: false },
        _ = signals.next_ending() => Outcome::Exited(Default::default()),
    }
}
