//! The signals that the wrapper passes on, and those that it was started to ignore.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use futures::future::OptionFuture;
use libc::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH};
use rustix::process::{getpid, getppid};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep, sleep_until};

use super::processes;
use crate::cli::notice;

/// The signals that end a wait, or a hold without a job.
pub const ENDING: [i32; 4] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM];
/// The signals with which the system stops a process that uses a terminal. Any other one was sent on purpose.
pub const STOPPING: [i32; 3] = [libc::SIGTTIN, libc::SIGTTOU, libc::SIGTSTP];
/// The numbers of all signals on Linux. Other systems refuse those that they lack.
pub const ALL: std::ops::RangeInclusive<i32> = 1..=64;

/// Bit `N - 1` is set if signal `N` was ignored when the process started.
static IGNORED_AT_START: AtomicU64 = AtomicU64::new(0);

/// Runs before `main`, because Rust's runtime begins by ignoring SIGPIPE.
#[used]
#[cfg_attr(not(target_os = "macos"), unsafe(link_section = ".init_array"))]
#[cfg_attr(target_os = "macos", unsafe(link_section = "__DATA,__mod_init_func,mod_init_funcs"))]
static RECORD_IGNORED: extern "C" fn() = record_ignored;

extern "C" fn record_ignored() {
    for signal in ALL {
        // SAFETY: all zeros are a valid `sigaction`, and without a new action the call only reads.
        let is_ignored = unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &mut action) == 0
                && action.sa_sigaction == libc::SIG_IGN
        };
        IGNORED_AT_START.fetch_or(u64::from(is_ignored) << (signal - 1), Ordering::Relaxed);
    }
}

/// Whether the caller has started this process with `signal` ignored, as `nohup` does.
pub fn was_ignored(signal: i32) -> bool {
    IGNORED_AT_START.load(Ordering::Relaxed) >> (signal - 1) & 1 == 1
}

/// Makes this process ignore `signal`, or restores its default action. Has no effect on KILL and STOP.
pub fn set_ignored(signal: i32, is_ignored: bool) {
    // SAFETY: neither action runs any code.
    unsafe { libc::signal(signal, if is_ignored { libc::SIG_IGN } else { libc::SIG_DFL }) };
}

/// Runs `work`, during which this process discards `signal`.
pub fn ignoring<T>(signal: i32, work: impl FnOnce() -> T) -> T {
    // SAFETY: all zeros are a valid `sigaction`, and without a new action the call only reads.
    let before = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action);
        action
    };
    set_ignored(signal, true);
    let result = work();
    // SAFETY: this action was in place before.
    unsafe { libc::sigaction(signal, &before, std::ptr::null_mut()) };
    result
}

/// Runs `work`, which may then write to the terminal or change it without being in the foreground.
pub fn in_background<T>(work: impl FnOnce() -> T) -> T {
    // SAFETY: all zeros are a valid set.
    let before = unsafe {
        let (mut blocked, mut before) = std::mem::zeroed();
        libc::sigemptyset(&mut blocked);
        libc::sigaddset(&mut blocked, libc::SIGTTOU);
        libc::pthread_sigmask(libc::SIG_BLOCK, &blocked, &mut before);
        before
    };
    let result = work();
    // SAFETY: the set is initialized.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &before, std::ptr::null_mut()) };
    result
}

/// The signals that are passed on to the job.
pub fn passed() -> impl Iterator<Item = i32> {
    // systemd's watchdog sends ABRT, for a core dump of the program.
    let all = ENDING.into_iter().chain([SIGUSR1, SIGUSR2, SIGALRM, SIGWINCH, libc::SIGABRT]);
    #[cfg(target_os = "linux")]
    let all = all.chain([libc::SIGPWR]).chain(libc::SIGRTMIN()..=libc::SIGRTMAX());
    all.filter(|signal| !was_ignored(*signal))
}

/// How long a wrapper holds a signal back, so that a second copy merges with it.
///
/// A parent that leads the process group may signal first its child and then that group, as `timeout` does. Without a
/// wrapper the two nearly always merge, but a wrapper that wakes up can take the processor from the sender between them.
pub fn merge_time() -> Duration {
    let has_leading_parent = getppid().is_some_and(|it| processes::group_of(getpid()) == Some(it));
    if has_leading_parent { Duration::from_millis(100) } else { Duration::ZERO }
}

/// Receives the [`passed`] signals. They no longer end this process by themselves.
pub struct Signals {
    streams: Vec<(i32, unix::Signal)>,
    has_received_ending: bool,
    last_ending: Option<i32>,
    /// How long TERM is kept from a running job.
    drain: Duration,
    drain_end: Option<Instant>,
    /// The signals for the job that wait for the end of their [`merge_time`], each at most once.
    merging: VecDeque<(i32, Instant)>,
}

impl Signals {
    pub fn new(drain: Duration) -> io::Result<Signals> {
        let stream = |signal| Ok((signal, unix::signal(SignalKind::from_raw(signal))?));
        let streams = passed().map(stream).collect::<io::Result<_>>()?;
        Ok(Signals {
            streams,
            has_received_ending: false,
            last_ending: None,
            drain,
            drain_end: None,
            merging: VecDeque::new(),
        })
    }

    /// Discards the signals that were meant for an earlier attempt.
    pub fn begin_job(&mut self) {
        self.merging.clear();
    }

    /// The next signal to pass to a running job.
    pub async fn next_for_job(&mut self) -> i32 {
        loop {
            let due = OptionFuture::from(self.merging.front().map(|(_, at)| sleep_until(*at)));
            let signal = tokio::select! {
                biased;
                signal = self.next_after_drain() => signal,
                Some(()) = due => return self.merging.pop_front().expect("it is due").0,
            };
            if self.merging.iter().all(|(earlier, _)| *earlier != signal) {
                self.merging.push_back((signal, sleep(merge_time()).deadline()));
            }
        }
    }

    /// TERM comes only at the end of the drain. A second one does not shorten that, because supervisors may send two.
    async fn next_after_drain(&mut self) -> i32 {
        loop {
            let drain_end = OptionFuture::from(self.drain_end.map(sleep_until));
            let signal = tokio::select! {
                biased;
                Some(()) = drain_end => break,
                signal = self.next() => signal,
            };
            if !self.is_delayed(signal) {
                return signal;
            }
            if self.drain_end.is_none() {
                let drain = self.drain;
                notice::print(format_args!(
                    "SIGTERM received: the command has {drain:?} to finish"
                ));
                self.drain_end = Some(sleep(drain).deadline());
            }
        }
        notice::print("the command has not finished within --drain, and is stopped");
        (self.drain, self.drain_end, self.last_ending) = (Duration::ZERO, None, Some(SIGTERM));
        SIGTERM
    }

    fn is_delayed(&self, signal: i32) -> bool {
        signal == SIGTERM && !self.drain.is_zero()
    }

    async fn next(&mut self) -> i32 {
        let signal = poll_fn(|context| {
            let mut streams = self.streams.iter_mut();
            let received = streams
                .find_map(|(signal, it)| it.poll_recv(context).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        self.has_received_ending |= ENDING.contains(&signal);
        if ENDING.contains(&signal) && !self.is_delayed(signal) {
            self.last_ending = Some(signal);
        }
        signal
    }

    /// Waits for a signal that asks this process to end, and discards all others.
    pub async fn next_ending(&mut self) -> i32 {
        loop {
            let signal = self.next().await;
            if ENDING.contains(&signal) {
                return signal;
            }
        }
    }

    /// The latest signal that has asked the job to end, including one that is still unread.
    pub async fn last_ending(&mut self) -> Option<i32> {
        // The runtime passes signals to the streams only when it polls for events, which any timer makes it do.
        sleep(Duration::from_millis(1)).await;
        while self.next().now_or_never().is_some() {}
        self.last_ending
    }

    /// Records that `signal` has interrupted the job, but maybe not this process.
    pub fn note_interruption(&mut self, signal: i32) {
        self.last_ending.get_or_insert(signal);
        self.has_received_ending = true;
    }

    /// Whether any signal so far has asked this process or its job to end.
    pub fn has_received_ending(&self) -> bool {
        self.has_received_ending
    }
}

/// Blocks `signals` and no others in this process, which must have one thread. Returns those that were blocked before.
pub fn set_blocked(signals: &libc::sigset_t) -> libc::sigset_t {
    // SAFETY: all zeros are a valid set.
    unsafe {
        let mut before = std::mem::zeroed();
        libc::sigprocmask(libc::SIG_SETMASK, signals, &mut before);
        before
    }
}

/// The set of all signals.
pub fn full_set() -> libc::sigset_t {
    // SAFETY: all zeros are a valid set.
    unsafe {
        let mut all = std::mem::zeroed();
        libc::sigfillset(&mut all);
        all
    }
}
