//! A fixed rate: operations become due on a schedule, whether or not earlier ones were answered.
//!
//! An operation's latency counts from when it was due, so a stall shows in all operations that it delays.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// Operations that become due within this time start together, so that the generator is not woken for each.
const MIN_TICK: Duration = Duration::from_micros(200);

pub struct Schedule {
    began: Instant,
    per_second: f64,
    /// A permit for each operation that is due and has not started.
    due: Semaphore,
    started: AtomicU64,
}

impl Schedule {
    /// Starts a thread that runs until the schedule is dropped. The runtime's timers are a millisecond late.
    pub fn start(per_second: u32) -> io::Result<Arc<Schedule>> {
        let (due, started) = (Semaphore::new(0), AtomicU64::new(0));
        let schedule = Arc::new(Schedule {
            began: Instant::now(),
            per_second: per_second.into(),
            due,
            started,
        });
        let weak = Arc::downgrade(&schedule);
        std::thread::Builder::new().name("schedule".to_owned()).spawn(move || {
            let mut released = 0;
            while let Some(schedule) = weak.upgrade() {
                let due = (schedule.began.elapsed().as_secs_f64() * schedule.per_second) as u64 + 1;
                schedule.due.add_permits((due - released) as usize);
                released = due;
                let pause = schedule.due_at(due).saturating_duration_since(Instant::now());
                std::thread::sleep(pause.max(MIN_TICK));
            }
        })?;
        Ok(schedule)
    }

    fn due_at(&self, number: u64) -> Instant {
        self.began + Duration::from_secs_f64(number as f64 / self.per_second)
    }

    /// Waits for the next operation, and returns when it was due. `None` after [`Schedule::end`].
    pub async fn next(&self) -> Option<Instant> {
        self.due.acquire().await.ok()?.forget();
        Some(self.due_at(self.started.fetch_add(1, Ordering::Relaxed)))
    }

    pub fn end(&self) {
        self.due.close();
    }
}
