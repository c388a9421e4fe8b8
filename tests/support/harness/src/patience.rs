//! Time limits that stand still while a member makes progress.
//!
//! A member that is slow to start or to stop, as on a busy machine, has a thread that runs or waits for a processor or a disk.
//! In one that hangs, all threads sleep.

use std::fs;
use std::time::{Duration, Instant};

/// A member that spins never sleeps, so the whole wait is at most this many times the limit.
const LONGEST_WAIT_FACTOR: u32 = 10;

/// What is left of a time limit.
#[derive(Debug)]
pub struct Patience {
    left: Duration,
    asked_at: Instant,
    began: Instant,
    longest: Duration,
}

impl Patience {
    pub fn new(limit: Duration) -> Patience {
        let now = Instant::now();
        let longest = limit.saturating_mul(LONGEST_WAIT_FACTOR);
        Patience { left: limit, asked_at: now, began: now, longest }
    }

    /// Whether to wait on. The time since the last call counts unless one of these processes is at work. Call it often.
    pub fn lasts(&mut self, pids: impl IntoIterator<Item = u32>) -> bool {
        let now = Instant::now();
        if !pids.into_iter().any(is_at_work) {
            self.left = self.left.saturating_sub(now - self.asked_at);
        }
        self.asked_at = now;
        !self.left.is_zero() && now - self.began < self.longest
    }
}

/// False on a system without Linux's `/proc`.
fn is_at_work(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.any(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['R', 'D']))
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(20);

    /// A test's own process is at work whenever it asks.
    #[test]
    fn the_limit_stands_still_for_a_process_at_work_but_not_for_ever() {
        let began = Instant::now();
        let mut patience = Patience::new(LIMIT);
        while patience.lasts([std::process::id()]) {}
        assert!(began.elapsed() >= LIMIT * LONGEST_WAIT_FACTOR);
    }

    #[test]
    fn the_limit_passes_for_a_process_that_sleeps() {
        let mut sleeper = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        crate::wait::eventually_blocking(crate::wait::SOON, "it sleeps", || {
            let name = fs::read_to_string(format!("/proc/{}/stat", sleeper.id())).unwrap();
            name.contains("(sleep) S").then_some(())
        });
        let mut patience = Patience::new(LIMIT);
        std::thread::sleep(LIMIT);
        patience.lasts([sleeper.id()]);
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        assert_eq!(patience.left, Duration::ZERO);
    }
}
