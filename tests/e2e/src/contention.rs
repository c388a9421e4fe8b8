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
            let (mut before, mut worst) = (Ticks::read(&HashMap::new()), Contention::default());
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let now = Ticks::read(&before.own);
                worst = Contention {
                    cores: now.cores,
                    taken: now.taken_since(&before).max(worst.taken),
                };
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
    /// Of programs that are not nice, and of other virtual machines.
    used: f64,
    own: HashMap<u32, Process>,
}

#[derive(Clone, Copy, Default)]
struct Process {
    parent: u32,
    ticks: f64,
    ended_children_ticks: f64,
}

impl Ticks {
    fn read(known: &HashMap<u32, Process>) -> Ticks {
        let stat = fs::read_to_string("/proc/stat").expect("/proc can be read");
        let ticks =
            Vec::from_iter(stat.split_whitespace().skip(1).take(8).flat_map(str::parse::<f64>));
        let [user, _nice, system, _idle, _disk, _irq, _soft_irq, stolen] = ticks[..] else {
            panic!("/proc/stat begins with eight numbers");
        };
        let cores = stat.lines().skip(1).filter(|line| line.starts_with("cpu")).count() as f64;
        Ticks {
            cores,
            all: ticks.iter().sum(),
            used: user + system + stolen,
            own: own_processes(known),
        }
    }

    /// The cores that other programs have used.
    fn taken_since(&self, before: &Ticks) -> f64 {
        let whole =
            |it: &Ticks| it.own.values().map(|it| it.ticks + it.ended_children_ticks).sum::<f64>();
        let growth = |(pid, now): (&u32, &Process)| {
            now.ticks - before.own.get(pid).map_or(0.0, |it| it.ticks)
        };
        // The first sum falls when an orphan ends, and the second lacks all that have ended.
        let own = (whole(self) - whole(before)).max(self.own.iter().map(growth).sum());
        self.cores * (self.used - before.used - own) / (self.all - before.all)
    }
}

/// This program with its descendants, also the `known` ones that are orphans now, and the kernel. The cells of a matrix
/// count as one program.
fn own_processes(known: &HashMap<u32, Process>) -> HashMap<u32, Process> {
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
        let line = std::iter::successors(Some(pid), |pid| Some(processes.get(pid)?.parent));
        line.take(processes.len())
            .any(|it| it == root || known.contains_key(&it) || has_kernel && it == KERNEL)
    };
    processes.iter().filter(|(pid, _)| is_own(**pid)).map(|(pid, it)| (*pid, *it)).collect()
}

/// `None` if it has ended.
fn process(pid: u32) -> Option<Process> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = Vec::from_iter(stat.rsplit_once(") ")?.1.split(' '));
    let sum = |range| {
        Some(
            fields
                .get::<std::ops::Range<usize>>(range)?
                .iter()
                .flat_map(|it| it.parse::<f64>())
                .sum(),
        )
    };
    Some(Process {
        parent: fields[1].parse().ok()?,
        ticks: sum(11..13)?,
        ended_children_ticks: sum(13..15)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_an_orphan_is_no_load_of_others() {
        let ticks = |all, used, own: &[(u32, f64)]| {
            let own =
                own.iter().map(|&(pid, ticks)| (pid, Process { ticks, ..Process::default() }));
            Ticks { cores: 2.0, all, used, own: own.collect() }
        };
        let before = ticks(0.0, 0.0, &[(10, 100.0), (11, 1500.0)]);
        assert_eq!(ticks(1000.0, 600.0, &[(10, 700.0)]).taken_since(&before), 0.0);
        assert_eq!(ticks(1000.0, 850.0, &[(10, 700.0)]).taken_since(&before), 0.5);
    }

    #[test]
    fn a_machine_is_busy_if_the_run_has_less_than_most_of_two_cores() {
        let is_busy = |cores, taken| Contention { cores, taken }.excuse().is_some();
        assert!(is_busy(2.0, 0.6) && is_busy(1.0, 0.3) && is_busy(16.0, 15.0));
        assert!(!is_busy(2.0, 0.4) && !is_busy(1.0, 0.1) && !is_busy(16.0, 12.0));
        assert_eq!(Contention::default().excuse(), None);
    }
}
