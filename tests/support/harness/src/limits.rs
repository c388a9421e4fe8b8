//! Limits on how long a cluster lives, and on how many members run at once.

use std::process::Child;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::thread::ThreadId;
use std::time::Duration;

use crate::{Patience, Process};

/// How many members may run at once in one test process, for each core. More would make elections late, which is not
/// what tests look for. Under nextest each test is a process, and `.config/nextest.toml` limits them.
const MEMBERS_PER_CORE: usize = 2;

/// How long a cluster may live before its members are killed, so that a call without a deadline of
/// its own fails instead of hanging.
const MAX_LIFETIME: Duration = Duration::from_secs(120);

const WATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Kills the registered processes at a deadline, which stands still while they make progress.
#[derive(Debug)]
pub struct Watchdog {
    guarded: Arc<Mutex<Vec<Weak<Mutex<Child>>>>>,
    postpone: Sender<Duration>,
}

impl Watchdog {
    pub fn start() -> Watchdog {
        let (postpone, times) = channel();
        let watchdog = Watchdog { guarded: Arc::default(), postpone };
        let guarded = watchdog.guarded.clone();
        std::thread::spawn(move || {
            let children = || {
                let guarded = guarded.lock().expect("not poisoned");
                Vec::from_iter(guarded.iter().filter_map(Weak::upgrade))
            };
            let pid = |child: Arc<Mutex<Child>>| child.lock().expect("not poisoned").id();
            let mut patience = Patience::new(MAX_LIFETIME);
            while patience.lasts(children().into_iter().map(pid)) {
                match times.recv_timeout(WATCH_INTERVAL) {
                    Ok(time) => patience = Patience::new(time),
                    Err(RecvTimeoutError::Disconnected) => return,
                    Err(RecvTimeoutError::Timeout) => {}
                }
            }
            eprintln!("the test takes too long: killing its members");
            for child in children() {
                child.lock().expect("not poisoned").kill().expect("a child can be killed");
            }
        });
        watchdog
    }

    pub fn guard(&self, process: &Process) {
        self.guarded.lock().expect("not poisoned").push(process.handle());
    }

    pub fn postpone(&self, time: Duration) {
        // The send fails if the watchdog has already fired.
        let _ = self.postpone.send(time);
    }
}

/// A permit to run some members, returned on drop.
#[derive(Debug)]
pub struct MemberPermit(ThreadId, usize);

static RUNNING: Mutex<Vec<(ThreadId, usize)>> = Mutex::new(Vec::new());
static FREED: Condvar = Condvar::new();

impl MemberPermit {
    /// Blocks until `size` more members may run, or until none runs at all. Each test has a thread of its own.
    ///
    /// A single member neither waits nor counts, because it cannot lose an election. A test's second cluster does
    /// not wait either: the deadlines of its first one would pass, and two such tests would wait for each other.
    pub fn take(size: usize) -> MemberPermit {
        let wanted = if size == 1 { 0 } else { size };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let thread = std::thread::current().id();
        let must_wait = |running: &mut Vec<(ThreadId, usize)>| {
            let members: usize = running.iter().map(|(_, members)| members).sum();
            wanted > 0
                && members > 0
                && members + wanted > cores * MEMBERS_PER_CORE
                && running.iter().all(|(holder, _)| *holder != thread)
        };
        let running = RUNNING.lock().expect("not poisoned");
        FREED.wait_while(running, must_wait).expect("not poisoned").push((thread, wanted));
        MemberPermit(thread, wanted)
    }
}

impl Drop for MemberPermit {
    fn drop(&mut self) {
        let mut running = RUNNING.lock().expect("not poisoned");
        let own = running.iter().position(|permit| *permit == (self.0, self.1));
        running.swap_remove(own.expect("it was taken"));
        FREED.notify_all();
    }
}
