//! Runs the engine on a thread that can be abandoned, because sled loops forever on a leaf that is intact but outdated or
//! misplaced.
//!
//! Elapsed time cannot tell such a loop from a slow disk, and the CPU time of a batch cannot tell it from a large batch. So the
//! engine marks each access to a single key as [`brief`], and only the CPU time within one of those counts. A thread that waits
//! for the disk, or is throttled, uses none.

use std::cell::OnceCell;
use std::io;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, SendError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::defect::{catch_panic, malfunction};
use holdfast_base::thread::{cpu_time, demote};

/// No sample counts for more than this interval, because the pause of a virtual machine can appear as CPU time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// Counts the beginnings and ends of brief operations on a watched thread, so it is odd during one.
    static MARKS: OnceCell<Arc<AtomicU64>> = const { OnceCell::new() };
}

/// Runs `operation`, which needs far less than a second of CPU time unless the engine has a defect.
pub fn brief<T>(operation: impl FnOnce() -> T) -> T {
    let mark = || MARKS.with(|it| _ = it.get().map(|marks| marks.fetch_add(1, Ordering::Relaxed)));
    mark();
    let _end = mem::DropGuard::new((), |()| mark());
    operation()
}

/// Runs one job at a time on a watched thread.
pub struct Watchdog {
    /// The CPU time after which a brief operation counts as endless.
    limit: Duration,
    /// `None` until a job needs it.
    thread: Option<Watched>,
}

struct Watched {
    jobs: mpsc::Sender<Box<dyn FnOnce() + Send>>,
    handle: JoinHandle<()>,
    marks: Arc<AtomicU64>,
}

impl Watchdog {
    pub fn new(limit: Duration) -> Watchdog {
        Watchdog { limit, thread: None }
    }

    /// Returns the result of `job`.
    ///
    /// # Errors
    ///
    /// A defect if the job panics or spins. A spinning job keeps all that it owns, and its result is never dropped.
    pub fn run<T: Send + 'static>(
        &mut self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let thread = self.thread.take().map_or_else(Watched::spawn, Ok)?;
        let (done, result) = mpsc::channel();
        let job = move || {
            if let Err(SendError(abandoned)) = done.send(catch_panic(job)) {
                // Closing an engine would write into a directory that another state has replaced.
                mem::forget(abandoned);
            }
        };
        thread.jobs.send(Box::new(job)).expect("the thread catches panics, so it runs");
        let (mut spin, mut before) = (Duration::ZERO, None);
        while spin < self.limit {
            match result.recv_timeout(SAMPLE_INTERVAL) {
                Ok(result) => {
                    self.thread = Some(thread);
                    return result;
                }
                Err(RecvTimeoutError::Disconnected) => unreachable!("each job sends a result"),
                Err(RecvTimeoutError::Timeout) => {}
            }
            let now = thread.sample();
            spin = match (mem::replace(&mut before, now), now) {
                (Some((earlier, since)), Some((operation, time))) if earlier == operation => {
                    spin + time.saturating_sub(since).min(SAMPLE_INTERVAL)
                }
                _ => Duration::ZERO,
            };
        }
        let priority = if demote(&thread.handle) { "spare CPU time" } else { "a CPU" };
        Err(malfunction(format!(
            "the engine makes no progress: it has spent {:?} of CPU time on one key, and its abandoned thread may use \
             {priority} until this member restarts",
            self.limit
        )))
    }
}

impl Watched {
    #[allow(clippy::disallowed_methods, reason = "a simulation's writer runs its engine inline")]
    fn spawn() -> io::Result<Watched> {
        let (jobs, queue) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        let marks = Arc::<AtomicU64>::default();
        let own = marks.clone();
        let handle = thread::Builder::new().name("state-engine".to_owned()).spawn(move || {
            MARKS.with(|marks| _ = marks.get_or_init(|| own));
            queue.into_iter().for_each(|job| job());
        })?;
        Ok(Watched { jobs, handle, marks })
    }

    /// The number of the brief operation that runs, and the thread's CPU time.
    fn sample(&self) -> Option<(u64, Duration)> {
        let operation = Some(self.marks.load(Ordering::Relaxed)).filter(|marks| marks % 2 == 1);
        operation.zip(cpu_time(&self.handle))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::sync::atomic::AtomicBool;

    use super::*;
    use crate::defect::is_defect;

    const LIMIT: Duration = Duration::from_millis(50);

    #[test]
    fn an_endless_operation_is_a_defect_and_later_jobs_run() {
        let (mut watchdog, is_over) = (Watchdog::new(LIMIT), Arc::new(AtomicBool::new(false)));
        let ends = is_over.clone();
        let endless = watchdog.run(move || {
            brief(|| while !ends.load(Ordering::Relaxed) {});
            Ok(())
        });
        assert!(is_defect(&endless.unwrap_err()));
        assert_eq!(watchdog.run(|| Ok(7)).unwrap(), 7);
        is_over.store(true, Ordering::Relaxed);
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "the job must outlast several samples")]
    fn neither_a_slow_disk_nor_a_long_job_is_a_defect() {
        let job = || {
            let time = 4 * SAMPLE_INTERVAL;
            brief(|| thread::sleep(time));
            let began = std::time::Instant::now();
            while began.elapsed() < time {
                brief(|| (0..1_000).for_each(|_| std::hint::spin_loop()));
            }
            while began.elapsed() < 2 * time {}
            Ok(())
        };
        Watchdog::new(LIMIT).run(job).unwrap();
    }
}
