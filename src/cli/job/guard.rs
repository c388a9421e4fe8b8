//! The guard: the process between the wrapper and the job.
//!
//! It starts the command, and stops all processes of the job as [`Stop`] decides. It needs the wrapper only to
//! postpone the deadlines. It has its own process group, blocks all signals and writes no output, so what ends or
//! stalls the wrapper does not affect it. After a failed attempt it waits for the next, because a wrapper that has
//! threads cannot fork another guard.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, getppid, setpgid};
use serde::{Deserialize, Serialize};

use super::input::Rewind;
use super::sentinel::Sentinel;
use super::stop::{Action, Deadlines, Exit, Stop, StopPolicy};
use super::system::{Events, System};
use super::terminal::{Access, Tty};
use super::{Kind, processes, signals, spawn, systemd};
use crate::cli::boot_time::BootTime;

/// How often the guard looks whether the processes of a failed command have become daemons, which nothing reports.
const DAEMON_INTERVAL: Duration = Duration::from_millis(100);

/// The first and the longest pause between two rounds of KILL. A process may start another one while it is killed.
pub const KILL_PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_secs(1)];

/// A message from the wrapper. Each message, in both directions, is a line of JSON.
#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    /// The first message of a job. A variable without a value is removed.
    Start {
        variables: Vec<(String, Option<String>)>,
        deadlines: Deadlines,
        rewinds: Vec<Rewind>,
        access: Access,
        /// Whether another attempt may follow a failure, here or on another machine.
        may_repeat: bool,
    },
    Renewed(Deadlines),
    Lost,
    Signal(i32),
}

/// A message to the wrapper.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// The command's process has this id. It sends this itself, so that the wrapper can kill the job whenever the
    /// guard ends.
    Started(i32),
    /// The system has stopped a process of the command's group because of the terminal.
    WantsTerminal,
    /// The terminal has sent this signal to the command's group, for Ctrl-C or its like.
    Typed(i32),
    /// The command has ended after this signal to end, which may not have reached the wrapper.
    Interrupted(i32),
    /// The command has succeeded, so its other processes are left running, and the guard ends.
    Detached,
    /// The command has failed, and the processes that it has left are now stopped.
    Leftovers,
    /// The guard stops the job because of a loss or a deadline.
    Lost,
    /// This process of the job may not be signalled.
    Protected(i32),
    /// The processes that are left in this group may not be signalled.
    ProtectedGroup(i32),
    /// The last message of a job: the command could not be started.
    NotStarted { reason: String, is_missing: bool },
    /// The last message of a job: it has ended. The wait status is that of the command, if it was started.
    Ended(Option<i32>),
}

pub fn line(message: &impl Serialize) -> Vec<u8> {
    crate::cli::output::json_line(message).into_bytes()
}

/// Runs in the new process until no job can follow.
///
/// # Errors
///
/// If a system call fails. The wrapper then notices the end of the guard, and kills the job.
pub fn run(
    system: &'static dyn System,
    wrapper: UnixStream,
    command: &[OsString],
    policy: StopPolicy,
    kind: Kind,
) -> io::Result<()> {
    let mask = signals::set_blocked(&signals::full_set());
    let wrappers_id = getppid();
    let tty = Tty::open().map(Arc::new);
    setpgid(None, None)?;
    let events = system.prepare_guard()?;
    let mut wrapper = Wrapper { socket: BufReader::new(wrapper), line: Vec::new(), is_gone: false };
    while let Some(order) = wrapper.receive() {
        // Other orders were meant for the previous job.
        let Order::Start { variables, deadlines, rewinds, access, may_repeat } = order else {
            continue;
        };
        wrapper.socket.get_ref().set_nonblocking(true)?;
        if BootTime::now() >= deadlines.stop_at {
            wrapper.send(&Report::Lost);
            wrapper.send(&Report::Ended(None));
            break;
        }
        set_variables(variables);
        // Earlier signals say nothing about this job.
        while events.next_signal().is_some() {}
        let socket = wrapper.socket.get_ref().try_clone()?;
        let lent = tty.clone().filter(|_| access == Access::Foreground);
        let mut sentinel = None;
        let spawned = rewinds.iter().try_for_each(Rewind::perform).and_then(|()| {
            if access != Access::NoTerminal {
                sentinel = Some(Sentinel::start(system, &socket)?);
            }
            let invite = sentinel.as_ref().map(Sentinel::invitation).transpose()?;
            let lent = lent.clone();
            spawn::spawn(command, mask, move || {
                system.prepare_command()?;
                systemd::take_over(wrappers_id)?;
                send(&socket, &Report::Started(getpid().as_raw_pid()));
                if let Some(invite) = &invite {
                    invite()?;
                    // An interactive shell ignores these in `$(...)`. A read would then fail instead of getting the terminal.
                    signals::set_ignored(libc::SIGTTIN, false);
                    signals::set_ignored(libc::SIGTTOU, false);
                }
                if let Some(tty) = &lent {
                    // If the wrapper has just left the foreground, the job gets the terminal on demand.
                    tty.lend(getpid());
                }
                Ok(())
            })
        });
        match spawned {
            Ok(command) => {
                let mut guard = Guard {
                    wrapper: &mut wrapper,
                    system,
                    events: &*events,
                    kind,
                    may_repeat,
                    command,
                    group: Some(command),
                    status: None,
                    sentinel,
                    lent,
                    stop: Stop::new(policy, deadlines),
                    ending_signal: None,
                    exit: None,
                    daemons: None,
                    has_reported_protected: false,
                };
                guard.run()?;
                if guard.exit == Some(Exit::Detaches) {
                    break;
                }
            }
            Err(error) => {
                sentinel.map(Sentinel::finish);
                let is_missing = error.kind() == io::ErrorKind::NotFound;
                wrapper.send(&Report::NotStarted { reason: error.to_string(), is_missing });
            }
        }
        if !may_repeat {
            break;
        }
        wrapper.socket.get_ref().set_nonblocking(false)?;
    }
    Ok(())
}

fn set_variables(variables: Vec<(String, Option<String>)>) {
    for (name, value) in variables {
        // SAFETY: this process has one thread.
        unsafe {
            match value {
                Some(value) => std::env::set_var(name, value),
                None => std::env::remove_var(name),
            }
        }
    }
}

struct Guard<'a> {
    wrapper: &'a mut Wrapper,
    system: &'a dyn System,
    events: &'a dyn Events,
    kind: Kind,
    may_repeat: bool,
    command: Pid,
    /// The command's process group, as long as that exists.
    group: Option<Pid>,
    /// The command's wait status, once it has ended.
    status: Option<i32>,
    sentinel: Option<Sentinel>,
    /// The terminal, if the job has begun in its foreground.
    lent: Option<Arc<Tty>>,
    stop: Stop,
    /// The latest signal to end that this process has received itself, as in a shutdown.
    ending_signal: Option<i32>,
    /// What the end of the command has meant.
    exit: Option<Exit>,
    /// The sessions that are spared, once the others have been signalled. A session whose parent ends only then, as that
    /// of `su -c` does, has not left the job on purpose.
    daemons: Option<Vec<Pid>>,
    has_reported_protected: bool,
}

impl Guard<'_> {
    fn run(&mut self) -> io::Result<()> {
        let mut has_reported_loss = false;
        let [mut kill_pause, longest_kill_pause] = KILL_PAUSES;
        loop {
            self.handle_orders();
            // The wrapper's caller continues now, and would be suspended for using the terminal.
            if let Some(tty) = self.lent.take_if(|_| self.wrapper.is_gone) {
                tty.take_back(Some(self.command));
            }
            self.handle_signals();
            let now = BootTime::now();
            // Before the command's end is handled: after a deadline it has not ended in time.
            let due = self.stop.on_time(now);
            let has_ended = self.handle_children(now);
            if self.stop.is_lost() && !std::mem::replace(&mut has_reported_loss, true) {
                self.wrapper.send(&Report::Lost);
            }
            if has_ended {
                self.wrapper.send(&Report::Ended(self.status));
                return Ok(());
            }
            due.into_iter().for_each(|action| self.perform(action));
            if due == Some(Action::Kill) {
                // By now, the processes that were killed have been collected.
                if kill_pause == longest_kill_pause {
                    let group = self.group.filter(|group| processes::is_protected(*group));
                    self.report_protected(group.map(|it| Report::ProtectedGroup(it.as_raw_pid())));
                }
                self.wait(now + kill_pause)?;
                kill_pause = longest_kill_pause.min(kill_pause * 2);
            } else if self.spares_daemons() {
                self.wait(self.stop.next_time().min(now + DAEMON_INTERVAL))?;
            } else {
                self.wait(self.stop.next_time())?;
            }
        }
    }

    /// Collects the processes that have ended. Returns whether the job has ended.
    fn handle_children(&mut self, now: BootTime) -> bool {
        let mut changes = Vec::new();
        processes::reap(|child, status| match child {
            // After the command's end, another process may get its id.
            _ if child == self.command && self.status.is_none() => changes.push(status),
            _ => drop(self.sentinel.take_if(|it| it.process() == child && !status.stopped())),
        });
        let stop_signal = changes.last().and_then(|status| status.stopping_signal());
        // The sentinel misses a command that suspends only itself.
        if stop_signal.is_some_and(|signal| signals::STOPPING.contains(&signal)) {
            self.wrapper.send(&Report::WantsTerminal);
        }
        if let Some(status) = changes.pop().filter(|status| !status.stopped()) {
            self.status = Some(status.as_raw());
            let to_group = self.sentinel.take().and_then(Sentinel::finish);
            // The signal that has ended the command may have arrived here since the last look.
            self.handle_signals();
            let interruption = self.ending_signal.or(to_group);
            if let Some(signal) = interruption {
                self.wrapper.send(&Report::Interrupted(signal));
            }
            // A script that handles a signal reports it in its exit code.
            let reports_signal =
                status.exit_status().is_some_and(|code| signals::ENDING.contains(&(code - 128)));
            let exit = match self.kind {
                Kind::Plain if status.signaled() || reports_signal || to_group.is_some() => {
                    Exit::EndsJob
                }
                Kind::Attempt if interruption.is_some() => Exit::EndsJob,
                _ if status.exit_status() != Some(0) => Exit::Fails,
                _ => Exit::Detaches,
            };
            self.exit = Some(self.stop.on_exit(exit, now));
            if self.exit == Some(Exit::Detaches) {
                self.wrapper.send(&Report::Detached);
                return true;
            }
        }
        self.group = self.group.filter(|group| processes::has_processes(*group));
        if self.status.is_none() {
            return false;
        }
        let has_only_daemons = || self.group.is_none() && self.members(&self.daemons()).is_empty();
        !self.system.has_leftovers(self.group) || self.spares_daemons() && has_only_daemons()
    }

    /// After a signal or a loss, a daemon looks the same as a worker whose parent has just ended. A worker in a session of
    /// its own always looks like a server, and must not run beside the next attempt.
    fn spares_daemons(&self) -> bool {
        !self.may_repeat && self.exit == Some(Exit::Fails)
    }

    /// The sessions that are spared: those that have no parent in the job's own session.
    fn daemons(&self) -> Vec<Pid> {
        if !self.spares_daemons() {
            return Vec::new();
        }
        self.daemons.clone().unwrap_or_else(|| {
            let own = processes::session_of(None);
            let apart = self.system.descendants(None, &|it| processes::session_of(Some(it)) == own);
            let sessions = apart.into_iter().filter_map(|it| processes::session_of(Some(it)));
            sessions.filter(|session| Some(*session) != own).collect()
        })
    }

    /// The processes of the job, without the sessions `daemons`.
    fn members(&self, daemons: &[Pid]) -> Vec<Pid> {
        let is_daemon =
            |it| processes::session_of(Some(it)).is_some_and(|it| daemons.contains(&it));
        self.system.descendants(Some(self.command), &is_daemon)
    }

    fn handle_orders(&mut self) {
        while let Some(order) = self.wrapper.receive() {
            match order {
                Order::Renewed(deadlines) => self.stop.deadlines = deadlines,
                Order::Signal(signal) => self.pass(signal),
                Order::Lost => self.stop.on_lost(BootTime::now()),
                Order::Start { .. } => unreachable!("the wrapper starts one job at a time"),
            }
        }
        if self.wrapper.is_gone {
            self.stop.on_lost(BootTime::now());
        }
    }

    /// Passes on what the job sends to its parent. Signals from outside are only noted, because whatever signals the
    /// guard also signals the wrapper.
    fn handle_signals(&mut self) {
        while let Some((signal, sender)) = self.events.next_signal() {
            if !signals::passed().any(|passed| passed == signal) {
                continue;
            }
            if signals::ENDING.contains(&signal) {
                self.ending_signal = Some(signal);
            }
            if sender.is_some_and(|sender| self.system.is_in_job(sender, self.group)) {
                self.pass(signal);
            }
        }
    }

    fn pass(&mut self, signal: i32) {
        let action = self.stop.on_signal(signal, BootTime::now());
        self.perform(action);
    }

    fn perform(&mut self, action: Action) {
        // A stopped process could not use its grace period.
        const TERM: &[Signal] = &[Signal::TERM, Signal::CONT];
        // After the command's end, another process may get its id.
        let command = self.status.is_none().then_some(self.command);
        let protected = match action {
            Action::Pass(libc::SIGTERM) => processes::signal(command.as_slice(), None, TERM),
            Action::Pass(signal) => return pass_to(command.map(Pid::as_raw_pid), signal),
            Action::PassToGroup(signal) => {
                return pass_to(self.group.map(|it| -it.as_raw_pid()), signal);
            }
            Action::TerminateOthers if self.system.finds_all() => {
                let mut others = self.members(&[]);
                others.retain(|process| Some(*process) != command);
                processes::signal(&others, None, TERM)
            }
            Action::Terminate | Action::TerminateOthers | Action::Kill => {
                let daemons = self.daemons();
                let found = self.members(&daemons);
                if self.exit == Some(Exit::Fails) && self.daemons.replace(daemons).is_none() {
                    self.wrapper.send(&Report::Leftovers);
                }
                let signals = if action == Action::Kill { &[Signal::KILL] } else { TERM };
                processes::signal(&found, self.group, signals)
            }
        };
        self.report_protected(protected.map(|process| Report::Protected(process.as_raw_pid())));
    }

    /// Sends only the first such report of a job.
    fn report_protected(&mut self, report: Option<Report>) {
        if let Some(report) = report.filter(|_| !self.has_reported_protected) {
            self.has_reported_protected = true;
            self.wrapper.send(&report);
        }
    }

    /// Waits for an order, a signal, or `time`.
    fn wait(&self, time: BootTime) -> io::Result<()> {
        // A closed socket is always readable.
        let socket = (!self.wrapper.is_gone).then(|| self.wrapper.socket.get_ref());
        self.events.wait(socket, time)
    }
}

/// Sends any `signal`, also a real-time one, to a process, or to the group whose negative id is `target`.
fn pass_to(target: Option<i32>, signal: i32) {
    if let Some(target) = target {
        // SAFETY: the call takes only numbers. It fails if the target has just ended.
        unsafe { libc::kill(target, signal) };
    }
}

/// The connection to the wrapper.
struct Wrapper {
    socket: BufReader<UnixStream>,
    /// The beginning of a message.
    line: Vec<u8>,
    is_gone: bool,
}

impl Wrapper {
    /// The next message; `None` if there is none yet, or the wrapper has ended.
    fn receive(&mut self) -> Option<Order> {
        let read = self.socket.read_until(b'\n', &mut self.line);
        if read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return None;
        }
        let order = serde_json::from_slice(&std::mem::take(&mut self.line)).ok();
        self.is_gone |= order.is_none();
        order
    }

    fn send(&mut self, report: &Report) {
        send(self.socket.get_ref(), report);
    }
}

/// Never blocks. It fails only if the wrapper has ended or stalls, and the deadlines cover both.
pub fn send(mut socket: &UnixStream, report: &Report) {
    _ = socket.write_all(&line(report));
}
