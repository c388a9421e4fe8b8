//! The wrapper's side of a job: it starts the guard, sends it the deadlines, and kills the job if the guard fails.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::panic::AssertUnwindSafe;
use std::process::ExitStatus;
use std::time::Duration;

use futures::future::OptionFuture;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::watch;

use super::guard::{self, KILL_PAUSES, Order, Report};
use super::input::{Input, UsedUp};
use super::stop::Deadlines;
use super::system::{self, System};
use super::terminal::{Access, Terminal};
use super::{
    HoldState, Kind, Outcome, Signals, StopPolicy, processes, signals, systemd, wait_until,
};
use crate::cli::notice;

/// A job that can be started. If this is dropped, the guard ends.
pub struct Job {
    socket: std::os::unix::net::UnixStream,
    /// Dropped after the socket.
    guard: GuardProcess,
    system: &'static dyn System,
    policy: StopPolicy,
    command: Vec<OsString>,
    /// The processes that the wrapper has inherited from its caller, such as the logger in `2> >(logger)`.
    inherited: Vec<Pid>,
    /// The process group of the command, if that has succeeded.
    detached: Option<Pid>,
    is_guarded: bool,
    /// As the first run has found it.
    input: Option<Input>,
    is_running: watch::Sender<bool>,
}

impl Job {
    /// Starts the guard for `command`. Call this before the process has other threads or a runtime.
    pub fn prepare(command: &[OsString], policy: StopPolicy, kind: Kind) -> io::Result<Job> {
        // If it is ignored, the end of a child is not reported.
        signals::set_ignored(libc::SIGCHLD, false);
        let system = system::current();
        system.prepare_wrapper()?;
        let has_children = processes::reap(|_, _| {});
        let inherited =
            if has_children { system.descendants(None, &|_| false) } else { Vec::new() };
        let (socket, guards_socket) = std::os::unix::net::UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        // SAFETY: the process has one thread, so the child may do anything.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                drop(socket);
                let run =
                    AssertUnwindSafe(|| guard::run(system, guards_socket, command, policy, kind));
                let has_failed = !matches!(std::panic::catch_unwind(run), Ok(Ok(())));
                // SAFETY: the child must not return into the wrapper's code.
                unsafe { libc::_exit(has_failed.into()) }
            }
            id => {
                let guard = GuardProcess(Pid::from_raw(id).expect("it is positive"));
                Ok(Job {
                    socket,
                    guard,
                    system,
                    policy,
                    command: command.to_vec(),
                    inherited,
                    detached: None,
                    is_guarded: true,
                    input: None,
                    is_running: watch::Sender::new(false),
                })
            }
        }
    }

    /// Returns a task that collects the wrapper's children, which as process 1 include all orphans of a container.
    /// It also continues the guard if that is stopped.
    pub fn reaper(&self) -> io::Result<impl Future<Output = ()> + use<>> {
        let (guard, mut changes) = (self.guard.0, unix::signal(SignalKind::child())?);
        Ok(async move {
            loop {
                processes::reap(|child, status| {
                    if child == guard && status.stopped() {
                        // This fails only if it has ended meanwhile.
                        _ = kill_process(guard, Signal::CONT);
                    }
                });
                changes.recv().await;
            }
        })
    }

    /// Returns a task that notifies systemd's watchdog whenever the job does not run.
    pub fn watchdog(&self) -> impl Future<Output = ()> + use<> {
        systemd::feed_watchdog(self.is_running.subscribe())
    }

    /// Waits until the guard has ended, or cannot be observed. The job can then no longer be run.
    pub async fn guard_ended(&self) -> io::Error {
        let read = async { UnixStream::from_std(self.socket.try_clone()?)?.read(&mut [0]).await };
        // The guard sends nothing before the job starts.
        read.await.err().unwrap_or_else(|| io::Error::other("the process lock-guard has ended"))
    }

    /// Runs the job with `variables` added or removed, and stops it when `state` requires that.
    ///
    /// On return, only these processes remain: those that outlive a successful command, and the daemons of a failed one
    /// unless `may_repeat` is set.
    pub async fn run(
        &mut self,
        variables: Vec<(String, Option<String>)>,
        may_repeat: bool,
        state: watch::Receiver<HoldState>,
        signals: &mut Signals,
    ) -> Outcome {
        let policy = self.policy;
        let socket = self.socket.try_clone().and_then(UnixStream::from_std);
        let (mut socket, terminal) = match socket.and_then(|it| Ok((it, Terminal::open()?))) {
            Ok(opened) => opened,
            Err(error) => {
                return Outcome::NotStarted { reason: error.to_string(), is_missing: false };
            }
        };
        if let Some(warning) = self.system.warning() {
            notice::print(warning);
        }
        let rewinds = self.input.as_ref().map(Input::rewinds).unwrap_or_default();
        self.input.get_or_insert_with(|| Input::mark(&self.command));
        let (reports, orders) = socket.split();
        let access = terminal.as_ref().map_or(Access::NoTerminal, Terminal::access);
        let mut progress = Progress {
            terminal,
            command: None,
            is_lost: false,
            is_detached: false,
            interruption: None,
        };
        let start = |deadlines| Order::Start { variables, deadlines, rewinds, access, may_repeat };
        signals.begin_job();
        self.is_running.send_replace(true);
        let reported = tokio::select! {
            biased;
            reported = progress.follow(reports, &state) => reported,
            never = send_orders(orders, start, policy, state.clone(), signals) => match never {},
            () = wait_until(state.clone(), |state| policy.deadlines(state.since, state.ttl).kill_at) => {
                progress.report_loss(&state);
                None
            }
        };
        self.is_running.send_replace(false);
        self.is_guarded = reported.is_some() && !progress.is_detached;
        self.detached = progress.command.filter(|_| progress.is_detached);
        let outcome = match reported {
            Some(outcome) => outcome,
            None => {
                if !progress.is_lost {
                    notice::print("the process lock-guard has ended, so the job is killed");
                }
                self.kill_all(progress.command).await;
                Outcome::Exited(ExitStatus::from_raw(libc::SIGKILL))
            }
        };
        let signal = if let Outcome::Exited(status) = &outcome { status.signal() } else { None };
        if let Some(terminal) = progress.terminal {
            let is_interrupted = signal == Some(libc::SIGINT) && !signals.has_received_ending();
            terminal.close(progress.command, is_interrupted);
        }
        if let Some(signal) = progress.interruption {
            signals.note_interruption(signal);
        }
        if progress.is_lost { Outcome::Lost } else { outcome }
    }

    /// Makes sure that a failed attempt has left at most daemons, and returns whether the job can run again. The guard
    /// has stopped the rest, unless it took the attempt for a success before it received the order to stop.
    pub async fn clear_failed(&self) -> bool {
        if !self.is_guarded {
            self.kill_all(self.detached).await;
        }
        self.is_guarded
    }

    /// Fails if a further run could get less input than the first.
    pub fn check_input(&self) -> Result<(), UsedUp> {
        self.input.as_ref().map_or(Ok(()), Input::check)
    }

    /// Kills the guard and the job, whose `command` leads a process group, and waits until they are gone.
    async fn kill_all(&self, mut command: Option<Pid>) {
        let [mut pause, longest_pause] = KILL_PAUSES;
        loop {
            let found =
                self.system.descendants(Some(self.guard.0), &|it| self.inherited.contains(&it));
            command = command.filter(|group| processes::has_processes(*group));
            processes::signal(&found, command, &[Signal::KILL]);
            if found.is_empty() && command.is_none() {
                return;
            }
            tokio::time::sleep(pause).await;
            pause = Duration::min(pause * 2, longest_pause);
        }
    }
}

struct GuardProcess(Pid);

impl Drop for GuardProcess {
    /// Waits for the guard, which ends when its socket is closed. It would be left as a zombie in a container whose
    /// process 1 collects none.
    fn drop(&mut self) {
        // This fails if it was already collected.
        _ = waitpid(Some(self.0), WaitOptions::UNTRACED);
    }
}

/// What the guard has reported so far.
struct Progress {
    terminal: Option<Terminal>,
    command: Option<Pid>,
    is_lost: bool,
    is_detached: bool,
    interruption: Option<i32>,
}

impl Progress {
    /// Reads reports until the job has ended. Returns `None` if the guard ends first.
    async fn follow(
        &mut self,
        reports: ReadHalf<'_>,
        state: &watch::Receiver<HoldState>,
    ) -> Option<Outcome> {
        let mut lines = BufReader::new(reports).lines();
        loop {
            let served = self.terminal.as_mut().zip(self.command).map(|(it, job)| it.serve(job));
            let line = tokio::select! {
                line = lines.next_line() => line.ok()??,
                Some(never) = OptionFuture::from(served) => match never {},
            };
            match serde_json::from_str(&line).ok()? {
                Report::Started(id) => self.command = Pid::from_raw(id),
                Report::WantsTerminal => self.terminal.iter_mut().for_each(Terminal::on_stopped),
                Report::Typed(signal) => {
                    self.terminal.iter_mut().for_each(|it| it.on_typed(signal))
                }
                Report::Interrupted(signal) => self.interruption = Some(signal),
                Report::Detached => self.is_detached = true,
                Report::Leftovers => {
                    notice::print(
                        "the command has failed, so the processes that it has left are stopped",
                    );
                }
                Report::Lost => self.report_loss(state),
                Report::Protected(id) => notice::print(format_args!(
                    "process {id} of the job may not be signalled by this user; waiting until it ends"
                )),
                Report::ProtectedGroup(id) => notice::print(format_args!(
                    "process group {id} of the job may not be signalled by this user; waiting until it ends"
                )),
                Report::NotStarted { reason, is_missing } => {
                    return Some(Outcome::NotStarted { reason, is_missing });
                }
                Report::Ended(status) => {
                    return Some(
                        status.map(ExitStatus::from_raw).map_or(Outcome::Lost, Outcome::Exited),
                    );
                }
            }
        }
    }

    fn report_loss(&mut self, state: &watch::Receiver<HoldState>) {
        if !std::mem::replace(&mut self.is_lost, true) {
            state.borrow().print_loss();
        }
    }
}

/// Starts the job, and then passes renewals, the loss, a transfer and signals to the guard.
async fn send_orders(
    mut socket: WriteHalf<'_>,
    start: impl FnOnce(Deadlines) -> Order,
    policy: StopPolicy,
    mut state: watch::Receiver<HoldState>,
    signals: &mut Signals,
) -> Infallible {
    let deadlines = |state: &HoldState| policy.deadlines(state.since, state.ttl);
    let mut order = start(deadlines(&state.borrow()));
    state.mark_changed();
    let (mut transfers, mut has_yielded) = (state.clone(), false);
    loop {
        // If the guard has ended, its reports end too.
        _ = socket.write_all(&guard::line(&order)).await;
        order = tokio::select! {
            signal = signals.next_for_job() => Order::Signal(signal),
            Ok(_) = transfers.wait_for(|state| state.yields), if !has_yielded => {
                has_yielded = true;
                Order::Signal(libc::SIGTERM)
            }
            Ok(()) = state.changed() => {
                let state = state.borrow_and_update();
                if state.loss.is_some() { Order::Lost } else { Order::Renewed(deadlines(&state)) }
            }
        };
    }
}
