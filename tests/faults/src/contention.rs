//! Measures how much of the machine other programs take during a run. A missed deadline says little if they took too much.
//!
//! The run's own load does not count, or a member that spins would excuse itself.

use std::collections::HashMap;
use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A little longer than the shortest deadline.
const INTERVAL: Duration = Duration::from_secs(5);
/// The deadlines are meant for two cores. Other programs may take a quarter of those.
const CORES: f64 = 2.0;
const LEAST_SHARE: f64 = 0.75;
/// The parent of the kernel's threads, which do the work of the run's disks and networks.
const KERNEL: u32 = 2;

/// The worst interval of a run, in cores.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Contention {
    pub cores: f64,
    pub taken: f64,
}

impl Contention {
    /// Why deadlines cannot be judged, if the machine was busy.
    pub fn excuse(self) -> Option<String> {
        let Contention { cores, taken } = self;
        (cores - taken < LEAST_SHARE * cores.min(CORES)).then(|| {
            format!("the machine was busy: other programs took {taken:.1} of its {cores} cores")
        })
    }
}

pub struct Monitor {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Contention>,
}

impl Monitor {
    pub fn start() -> Monitor {
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let (mut before, mut worst) = (Ticks::read(), Contention::default());
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let now = Ticks::read();
                let taken = now.cores * (now.others - before.others) / (now.all - before.all);
                worst = Contention { cores: now.cores, taken: taken.max(worst.taken) };
                before = now;
            }
            worst
        });
        Monitor { stop, thread }
    }

    pub fn finish(self) -> Contention {
        drop(self.stop);
        self.thread.join().expect("/proc can be read")
    }
}

/// The time of all processors since the boot.
struct Ticks {
    cores: f64,
    all: f64,
    /// Of other programs that are not nice, and of other virtual machines.
    others: f64,
}

impl Ticks {
    fn read() -> Ticks {
        let stat = fs::read_to_string("/proc/stat").expect("/proc can be read");
        let ticks =
            Vec::from_iter(stat.split_whitespace().skip(1).take(8).flat_map(str::parse::<f64>));
        let [user, _nice, system, _idle, _disk, _irq, _soft_irq, stolen] = ticks[..] else {
            panic!("/proc/stat begins with eight numbers");
        };
        let cores = stat.lines().skip(1).filter(|line| line.starts_with("cpu")).count() as f64;
        Ticks { cores, all: ticks.iter().sum(), others: user + system + stolen - own_ticks() }
    }
}

/// The time of this program with all its descendants, and of the kernel. The cells of a matrix count as one program.
fn own_ticks() -> f64 {
    let folders = fs::read_dir("/proc").expect("/proc can be read").flatten();
    let pids = folders.filter_map(|folder| folder.file_name().to_str()?.parse().ok());
    let processes = HashMap::<u32, _>::from_iter(pids.filter_map(|pid| Some((pid, process(pid)?))));
    let parent = std::os::unix::process::parent_id();
    let is_cell = fs::read_link(format!("/proc/{parent}/exe")).ok() == std::env::current_exe().ok();
    let root = if is_cell { parent } else { std::process::id() };
    // In a namespace of pids, that number is an ordinary process.
    let has_kernel =
        fs::read_to_string(format!("/proc/{KERNEL}/comm")).is_ok_and(|it| it == "kthreadd\n");
    let is_own = |pid: u32| {
        let line = std::iter::successors(Some(pid), |pid| Some(processes.get(pid)?.0));
        line.take(processes.len()).any(|it| it == root || has_kernel && it == KERNEL)
    };
    processes.iter().filter(|(pid, _)| is_own(**pid)).map(|(_, (_, ticks))| ticks).sum()
}

/// The parent, and the time of the process with that of its ended children. `None` if it has ended.
fn process(pid: u32) -> Option<(u32, f64)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = Vec::from_iter(stat.rsplit_once(") ")?.1.split(' '));
    let ticks = fields.get(11..15)?.iter().flat_map(|it| it.parse::<f64>()).sum();
    Some((fields[1].parse().ok()?, ticks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_busy_if_the_run_has_less_than_most_of_two_cores() {
        let is_busy = |cores, taken| Contention { cores, taken }.excuse().is_some();
        assert!(is_busy(2.0, 0.6) && is_busy(1.0, 0.3) && is_busy(16.0, 15.0));
        assert!(!is_busy(2.0, 0.4) && !is_busy(1.0, 0.1) && !is_busy(16.0, 12.0));
        assert_eq!(Contention::default().excuse(), None);
    }
}
