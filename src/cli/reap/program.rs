//! Runs the program as a child of this process, which adopts the orphans among its descendants.
//!
//! Both are in one process group, so the terminal, a shell's job control and a supervisor reach the program directly, also
//! with KILL and STOP. Only the signals for this process alone are passed on.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus};
use std::thread::sleep;
use std::time::Duration;

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::process::{self, Pid, Signal, WaitId, WaitIdOptions};

use super::folder::{Doubt, Folder, Run};
use super::witness::Inbox;
use super::{Options, free};
use crate::cli::boot_time::BootTime;
use crate::cli::job::linux::SignalFile;
use crate::cli::job::{self, processes, signals, systemd, tree};
use crate::cli::{notice, run_single_threaded};
use holdfast_base::mutant;

/// How long the processes that the program has left may take to end after TERM, and after KILL.
const TERM_TIME: Duration = Duration::from_secs(1);
const KILL_TIME: Duration = Duration::from_secs(5);
/// Another reap has the flock of a run only while it looks at it.
const FLOCK_TIME: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Runs `reap` with a program, and ends as that has.
pub fn run(options: &Options) -> ExitCode {
    signals::set_ignored(libc::SIGCHLD, false);
    let any_child = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let has_children = process::waitid(WaitId::All, any_child).err() != Some(Errno::CHILD);
    let ended = if has_children && !process::getpid().is_init() {
        // A shell has left them, as for `2> >(tee log)`. They are not the program's, so a new process takes over.
        let mut words = Vec::from_iter(std::env::args_os());
        words[0] = "/proc/self/exe".into();
        Program::start(&words, None, block_signals()).map(Program::supervise)
    } else {
        run_and_reap(options)
    };
    let code = ended.as_ref().map_or_else(
        |error| {
            notice::print(format_args!("{}: {error}", options.program[0].to_string_lossy()));
            if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }
        },
        |status| job::code(*status),
    );
    notice::flush();
    if let Some(signal) = ended.ok().and_then(|status| status.signal()) {
        end_by(signal);
    }
    code.into()
}

#[allow(clippy::disallowed_methods, reason = "commands are not simulated")]
fn run_and_reap(options: &Options) -> io::Result<ExitStatus> {
    // This may ask for the password, before the program has the terminal. `check` reports a failure.
    _ = options.cluster.login.login();
    // Before the first thread, which inherits it.
    let mask = block_signals();
    let (folder, run) = match prepare(options) {
        Ok(prepared) => prepared,
        Err(error) => {
            notice::print(format_args!(
                "warning: after a crash, locks will stay for their TTL: {error}"
            ));
            return Program::start(&options.program, None, mask).map(Program::supervise);
        }
    };
    // Before the thread, whose descriptors the witnesses would inherit.
    let program = Program::start(&options.program, Some(&run), mask);
    let (earlier, cluster) = (folder.clone(), options.cluster.clone());
    let background = std::thread::Builder::new().spawn(move || {
        run_single_threaded(async {
            tokio::join!(free::keep_ending_leases(&earlier, &cluster), free::check(&cluster));
            ExitCode::SUCCESS
        })
    });
    if let Err(error) = background {
        notice::print(format_args!("cannot free the locks of earlier runs: {error}"));
    }
    let ended = program.map(Program::supervise);
    if !end_descendants() {
        // As process 1, this must keep the descriptor until it exits.
        free::report_doubt(&folder, &run.tag, &Doubt::Running);
        std::mem::forget(run);
        return ended;
    }
    drop(run.descriptor);
    let mut collected = Ok(());
    poll(FLOCK_TIME, || {
        collected = folder.collect(&run.tag, true);
        !matches!(collected, Err(Doubt::Running))
    });
    collected.unwrap_or_else(|doubt| free::report_doubt(&folder, &run.tag, &doubt));
    _ = run_single_threaded(async {
        free::end_leases(&folder, &options.cluster).await.unwrap_or_else(notice::print);
        ExitCode::SUCCESS
    });
    ended
}

/// Collects the earlier runs, while their cgroup does not yet have the new program, and begins a new one.
fn prepare(options: &Options) -> Result<(Folder, Run), String> {
    process::set_child_subreaper(Some(process::getpid())).map_err(|error| error.to_string())?;
    let folder = Folder::open(&options.dir)?;
    for (tag, doubt) in free::sweep(&folder)? {
        free::report_doubt(&folder, &tag, &doubt);
        if !matches!(doubt, Doubt::Running) {
            // No later start has a better proof. If this fails, the next one repeats the message.
            _ = std::fs::remove_dir_all(folder.path(&tag));
        }
    }
    let run = folder.begin(options.delay);
    Ok((folder, run.map_err(|error| format!("cannot use {}: {error}", options.dir.display()))?))
}

/// Returns the signals that were blocked before.
fn block_signals() -> libc::sigset_t {
    signals::set_blocked(&signals::full_set())
}

/// The running program.
struct Program {
    process: Pid,
    inbox: Inbox,
}

impl Program {
    /// Starts `words` with the signal `mask`.
    fn start(words: &[OsString], run: Option<&Run>, mask: libc::sigset_t) -> io::Result<Program> {
        let (signals, (mut socket, childs_socket)) = (SignalFile::open()?, UnixStream::pair()?);
        let parent = process::getpid();
        // SAFETY: the only other thread is that of `notice`, which takes no lock that the child needs.
        let process = match unsafe { libc::fork() } {
            -1 => return Err(io::Error::last_os_error()),
            0 => {
                let Err(error) = become_program(words, run, mask, parent, &childs_socket);
                // This fails only if the parent has ended.
                _ = (&childs_socket)
                    .write_all(&error.raw_os_error().unwrap_or(libc::EINVAL).to_ne_bytes());
                // SAFETY: the child must not return into the code of reap.
                unsafe { libc::_exit(1) }
            }
            id => Pid::from_raw(id).expect("it is positive"),
        };
        drop(childs_socket);
        // An earlier witness could report a signal that the program has missed, and a later one miss a signal that the
        // program has handled. So the child waits for them.
        let (inbox, mut error) = (Inbox::new(signals), [0; size_of::<i32>()]);
        match socket.write_all(&[0]).and_then(|()| socket.read_exact(&mut error)) {
            Ok(()) => Err(io::Error::from_raw_os_error(i32::from_ne_bytes(error))),
            // The child has closed its socket by running the program, or by ending.
            Err(_) => Ok(Program { process, inbox }),
        }
    }

    /// Passes signals on until the program ends.
    fn supervise(mut self) -> ExitStatus {
        let (mut ended, mut is_stopped, mut stop_signal) = (None, false, None);
        loop {
            processes::reap(|process, status| match status.stopped() {
                _ if process != self.process => {}
                true => is_stopped = true,
                false => ended = Some(ExitStatus::from_raw(status.as_raw())),
            });
            if let Some(status) = ended {
                return status;
            }
            let continued = WaitIdOptions::CONTINUED | WaitIdOptions::NOHANG;
            is_stopped &= matches!(process::waitid(WaitId::Pid(self.process), continued), Ok(None));
            // A shell waits for this process to stop. But it must run while a program that handles the signal does.
            if let Some(signal) = stop_signal.take_if(|_| is_stopped) {
                raise(signal);
            }
            for ((signal, sender), is_for_group) in self.inbox.receive() {
                if signals::STOPPING.contains(&signal) {
                    stop_signal = Some(signal);
                } else if signal == libc::SIGCONT {
                    stop_signal = None;
                }
                self.pass_on(signal, sender, is_for_group);
            }
        }
    }

    fn pass_on(&self, signal: i32, sender: Option<Pid>, is_for_group: bool) {
        let own = process::getpid();
        let has_it = is_for_group && processes::group_of(self.process) == processes::group_of(own);
        // A write to a closed pipe counts as a signal from this process.
        let is_from_inside = sender == Some(self.process) || sender == Some(own);
        if !has_it && !is_from_inside && signal != libc::SIGCHLD {
            // SAFETY: the call takes only numbers. The child is not collected, so its id is still its own.
            unsafe { libc::kill(self.process.as_raw_pid(), signal) };
        }
    }
}

/// Runs in the new process, and replaces it by `words` once `parent` has written a byte to `socket`.
fn become_program(
    words: &[OsString],
    run: Option<&Run>,
    mask: libc::sigset_t,
    parent: Pid,
    mut socket: &UnixStream,
) -> io::Result<Infallible> {
    // This passes on KILL.
    process::set_parent_process_death_signal(Some(Signal::KILL))?;
    if process::getppid() != Some(parent) {
        return Err(Errno::SRCH.into());
    }
    socket.read_exact(&mut [0])?;
    systemd::take_over(Some(parent))?;
    run.map(|run| fcntl_setfd(&run.descriptor, FdFlags::empty())).transpose()?;
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).envs(run.map(|run| ("HOLDFAST_REAP", run.variable())));
    let restore_signals = move || {
        signals::ALL.for_each(|signal| signals::set_ignored(signal, signals::was_ignored(signal)));
        signals::set_blocked(&mask);
        Ok(())
    };
    // SAFETY: these are plain system calls.
    Err(unsafe { command.pre_exec(restore_signals) }.exec())
}

/// Returns whether this process has no child left, and so no descendant.
fn end_descendants() -> bool {
    if mutant::is("reap-ignores-children") {
        return true;
    }
    let have_ended = || !processes::reap(|_, _| {});
    let send = |signals| _ = processes::signal(&tree::descendants(&|_| false), None, signals);
    if have_ended() {
        return true;
    }
    send(&[Signal::TERM, Signal::CONT][..]);
    poll(TERM_TIME, have_ended)
        || poll(KILL_TIME, || {
            send(&[Signal::KILL]);
            have_ended()
        })
}

/// Returns whether `is_done` has become true within `limit`.
fn poll(limit: Duration, mut is_done: impl FnMut() -> bool) -> bool {
    let deadline = BootTime::now() + limit;
    while !is_done() {
        if deadline.remaining().is_zero() {
            return false;
        }
        sleep(POLL_INTERVAL);
    }
    true
}

/// Shells and systemd treat a signal differently from an exit code. Returns only in process 1.
fn end_by(signal: i32) {
    // The core dump that matters is the program's. At worst there is a second one.
    _ = process::set_dumpable_behavior(process::DumpableBehavior::NotDumpable);
    signals::set_ignored(signal, false);
    raise(signal);
}

/// Lets `signal` take its effect on this process, which blocks all signals.
fn raise(signal: i32) {
    let mut others = signals::full_set();
    // SAFETY: the set is initialized, and `raise` takes only a number.
    unsafe {
        libc::sigdelset(&mut others, signal);
        libc::raise(signal);
    }
    signals::set_blocked(&others);
    block_signals();
}
