//! Finds out which signals were sent to the whole process group, so that the program has them already.
//!
//! A signal does not show its address, so two further processes report what they receive:
//!
//! ```text
//!                                     reap   witness in the group   witness outside it
//! kill PID                             x                                                  passed on
//! Ctrl-C, timeout, dumb-init, tini -g  x              x                                   not passed on
//! pkill holdfast, kill $(pidof ...)    x              x                     x             passed on
//! ```
//!
//! In the last row the sender picks processes one by one, and may have left the program out. Such senders go by rising or
//! falling id. The outside witness has the id between the others, so it has the signal whenever both of them have.
//!
//! Invariant: a signal is dropped only if the witness in the group, and only that one, has it from the same sender.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{self, Pid, Signal, WaitOptions};

use crate::cli::job::linux::SignalFile;
use crate::cli::job::signals::{STOPPING, merge_time};
use crate::cli::notice;

/// A witness that does not respond in this time may have been stopped with its group, and is continued.
const RESPONSE_TIME: Duration = Duration::from_millis(250);
/// After so many such times it is given up, because it must not keep signals from the program.
const MAX_DELAYS: usize = 20;
/// A flood of signals must not keep the first ones from the program.
const MAX_ROUNDS: usize = 100;

/// A signal, and its sender if that is a process in this namespace.
pub type Received = (i32, Option<Pid>);

/// The signals of this process, which blocks them all.
pub struct Inbox {
    own: SignalFile,
    /// The one in the group, and the one outside it.
    witnesses: Option<[Witness; 2]>,
}

impl Inbox {
    /// Without witnesses, all signals count as sent to this process alone.
    pub fn new(own: SignalFile) -> Inbox {
        let start = || {
            let outside = Witness::start(&own)?;
            outside.leave_group()?;
            Ok([Witness::start(&own)?, outside])
        };
        Inbox { witnesses: start().inspect_err(warn).ok(), own }
    }

    /// Waits for signals, and returns each with whether the whole group has received it. There may be none.
    pub fn receive(&mut self) -> Vec<(Received, bool)> {
        let sockets = self.witnesses.iter().flatten().map(|it| it.socket.as_fd());
        wait_for(&mut Vec::from_iter(sockets.chain([self.own.as_fd()]).map(readable)));
        let (mut own, mut witnessed) = (Vec::<Received>::new(), [BTreeMap::new(), BTreeMap::new()]);
        for round in 0..MAX_ROUNDS {
            let mut has_new = false;
            while let Some(received) = self.own.next() {
                own.retain(|(earlier, _)| !cancels(received.0, *earlier));
                own.push(received);
                has_new = true;
            }
            if round > 0 && !has_new {
                break;
            }
            if round == 0 && own.iter().any(|(signal, _)| *signal != libc::SIGCHLD) {
                std::thread::sleep(merge_time());
            }
            if let Some(Err(error)) = self.witnesses.as_ref().map(|it| ask(it, &mut witnessed)) {
                warn(&error);
                self.witnesses = None;
            }
        }
        let [mut inside, outside] = witnessed;
        let mut is_for_group = |(signal, sender): Received| {
            let key = [signal, Pid::as_raw(sender)];
            let Some(left @ 1..) = inside.get_mut(&key) else { return false };
            // Only real-time signals are counted. `timeout` sends another one twice, and relies on their merging.
            *left -= usize::from(signal >= libc::SIGRTMIN());
            !outside.contains_key(&key)
        };
        own.into_iter().map(|received| (received, is_for_group(received))).collect()
    }
}

/// Whether the kernel discards a pending signal `earlier` for `later`, as it may have done in a witness.
fn cancels(later: i32, earlier: i32) -> bool {
    let is_pair = |one, other| one == libc::SIGCONT && STOPPING.contains(&other);
    is_pair(later, earlier) || is_pair(earlier, later)
}

/// How often a witness has received each signal from each sender.
type Counts = BTreeMap<[i32; 2], usize>;

fn ask(witnesses: &[Witness; 2], counts: &mut [Counts; 2]) -> io::Result<()> {
    // The kernel signals a group under a lock that this call needs too. So the first one waits until the witness has
    // each signal that this process has taken, and the second one does the reverse.
    let await_senders = || witnesses[1].leave_group();
    await_senders()?;
    witnesses.iter().zip(counts).try_for_each(|(witness, counts)| witness.collect(counts))?;
    await_senders()
}

fn warn(error: &io::Error) {
    notice::print(format_args!(
        "warning: a signal to the whole process group will reach the program twice, because the process \
         reap-witness does not run: {error}"
    ));
}

struct Witness {
    process: Pid,
    socket: UnixStream,
}

impl Witness {
    fn start(signals: &SignalFile) -> io::Result<Witness> {
        let (socket, its_socket) = UnixStream::pair()?;
        socket.set_read_timeout(Some(RESPONSE_TIME))?;
        // SAFETY: the child makes only system calls, and allocates nothing.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                drop(socket);
                // reap notices a failure by the closed socket.
                _ = report_signals(signals, &its_socket);
                // SAFETY: the child must not return into the code of reap.
                unsafe { libc::_exit(0) }
            }
            id => Ok(Witness { process: Pid::from_raw(id).expect("it is positive"), socket }),
        }
    }

    fn leave_group(&self) -> io::Result<()> {
        Ok(process::setpgid(Some(self.process), None)?)
    }

    /// Adds all signals that the witness has received since the last call.
    fn collect(&self, counts: &mut Counts) -> io::Result<()> {
        (&self.socket).write_all(&[0])?;
        let mut delays = 0;
        loop {
            // The witness writes each record in one piece.
            let mut record = [[0; 4]; 2];
            let read = (&self.socket).read_exact(record.as_flattened_mut());
            match read.map(|()| record.map(i32::from_ne_bytes)) {
                Ok([0, _]) => return Ok(()),
                Ok(key) => *counts.entry(key).or_default() += 1,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && delays < MAX_DELAYS => {
                    delays += 1;
                    self.signal(Signal::CONT);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns whether the witness is still a child. Once it is collected, another process may get its id.
    fn signal(&self, signal: Signal) -> bool {
        use process::WaitIdOptions as Options;
        let peek = Options::EXITED | Options::NOHANG | Options::NOWAIT;
        process::waitid(process::WaitId::Pid(self.process), peek).is_ok()
            && process::kill_process(self.process, signal).is_ok()
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        if self.signal(Signal::KILL) {
            // This cannot fail for a child.
            _ = process::waitpid(Some(self.process), WaitOptions::empty());
        }
    }
}

/// Runs in the witness until `reap` ends. Writes a record for each signal at once, so that none is later taken for a new
/// one. Responds to each byte with a record of zeros.
fn report_signals(signals: &SignalFile, mut reap: &UnixStream) -> io::Result<()> {
    // A stopped witness would not notice the closed socket.
    process::set_parent_process_death_signal(Some(Signal::KILL))?;
    rustix::thread::set_name(c"reap-witness")?;
    loop {
        let mut sources = [reap.as_fd(), signals.as_fd()].map(readable);
        wait_for(&mut sources);
        let is_asked = !sources[0].revents().is_empty();
        if is_asked {
            reap.read_exact(&mut [0])?;
        }
        let received = std::iter::from_fn(|| signals.next());
        for (signal, sender) in received.chain(is_asked.then_some((0, None))) {
            reap.write_all([signal, Pid::as_raw(sender)].map(i32::to_ne_bytes).as_flattened())?;
        }
    }
}

fn readable(source: BorrowedFd<'_>) -> PollFd<'_> {
    PollFd::from_borrowed_fd(source, PollFlags::IN)
}

fn wait_for(sources: &mut [PollFd<'_>]) {
    // It fails only if it is interrupted or lacks memory, and each caller then finds nothing and waits again.
    _ = poll(sources, None);
}
