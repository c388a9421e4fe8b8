//! Runs the program as the only child of this process, which adopts the orphans among its descendants.
//!
//! Both are in one process group, so the terminal and a shell's job control treat them as one program.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus};
use std::thread::sleep;
use std::time::Duration;

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::process::{self, Pid, Signal, WaitId, WaitIdOptions};

use super::folder::{Doubt, Folder, Run};
use super::{Options, free};
use crate::cli::boot_time::BootTime;
use crate::cli::job::{self, processes, signals, tree};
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
        supervise(&words, None, block_signals())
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
            return supervise(&options.program, None, mask);
        }
    };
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
    let ended = supervise(&options.program, Some(&run), mask);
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

/// All signals but those with which a terminal stops the whole process group.
fn handled_signals() -> libc::sigset_t {
    let mut set = signals::full_set();
    for signal in signals::STOPPING {
        // SAFETY: the set is initialized.
        unsafe { libc::sigdelset(&mut set, signal) };
    }
    set
}

/// Returns the signals that were blocked before.
fn block_signals() -> libc::sigset_t {
    signals::set_blocked(&handled_signals())
}

/// Starts `words` with the signal `mask`, and passes signals on until that process ends.
fn supervise(
    words: &[OsString],
    run: Option<&Run>,
    mask: libc::sigset_t,
) -> io::Result<ExitStatus> {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).envs(run.map(|run| ("HOLDFAST_REAP", run.variable())));
    let descriptor = run.map(|run| run.descriptor.as_raw_fd());
    let parent = process::getpid();
    let before_exec = move || {
        // This passes on KILL.
        process::set_parent_process_death_signal(Some(Signal::KILL))?;
        if process::getppid() != Some(parent) {
            return Err(Errno::SRCH.into());
        }
        signals::ALL.for_each(|signal| signals::set_ignored(signal, signals::was_ignored(signal)));
        signals::set_blocked(&mask);
        // SAFETY: `run` keeps the descriptor open.
        let descriptor = descriptor.map(|number| unsafe { BorrowedFd::borrow_raw(number) });
        Ok(descriptor.map_or(Ok(()), |it| fcntl_setfd(it, FdFlags::empty()))?)
    };
    // SAFETY: these are plain system calls, and nothing is allocated.
    let child = Pid::from_child(&unsafe { command.pre_exec(before_exec) }.spawn()?);
    let (handled, mut ended) = (handled_signals(), None);
    loop {
        processes::reap(|process, status| {
            if process == child && !status.stopped() {
                ended = Some(ExitStatus::from_raw(status.as_raw()));
            }
        });
        if let Some(status) = ended {
            return Ok(status);
        }
        // SAFETY: all zeros are a valid `siginfo_t`, and the set is initialized. Its sender is a plain number.
        let (signal, is_from_kernel, sender) = unsafe {
            let mut info = std::mem::zeroed();
            let signal = libc::sigwaitinfo(&handled, &mut info);
            (signal, info.si_code == libc::SI_KERNEL, info.si_pid())
        };
        let is_for_program = match signal {
            -1 | libc::SIGCHLD | libc::SIGPIPE => false,
            // The terminal has sent it to the whole process group.
            libc::SIGINT | libc::SIGQUIT | libc::SIGWINCH if is_from_kernel => false,
            _ => sender != child.as_raw_pid(),
        };
        if is_for_program {
            // SAFETY: the call takes only numbers. The child is not collected, so its id is still its own.
            unsafe { libc::kill(child.as_raw_pid(), signal) };
        }
    }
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
    let mut others = signals::full_set();
    // SAFETY: the set is initialized, and `raise` takes only a number.
    unsafe {
        libc::sigdelset(&mut others, signal);
        signals::set_blocked(&others);
        libc::raise(signal);
    }
}
