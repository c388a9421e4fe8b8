//! Leaves gaps between the changes of users and roles that this member proposes.
//!
//! A change makes apply reject the commands right behind it in the log. If a change were always in flight, no repetition
//! of those could succeed. So changes run in bursts, and pause after one during which a command was rejected. Every member
//! applies the rejections, so this also serves the clients of the others.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

use holdfast_base::mutant;
use holdfast_base::sync::locked;

/// Each change copies the tables when it is applied, and a renewal waits for all that are ahead of it.
const MAX_IN_FLIGHT: u32 = 32;
/// Changes may begin for this long without a pause. Other writes can be delayed as long.
const BURST: Duration = Duration::from_millis(100);
/// The shortest pause, in which a distant follower can repeat a command.
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// On a slow cluster the pause lasts this many commits: the rejection, the repetition, and one to spare.
const COMMITS_PER_PAUSE: u32 = 3;
/// A change that has waited through an outage says nothing about the time of a commit.
const MAX_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct Pacer {
    /// When the present burst ends. Changes queue for this lock.
    burst_end: tokio::sync::Mutex<Option<Instant>>,
    in_flight: Semaphore,
    /// When a pause after the finished changes would end.
    pause_end: Mutex<Option<Instant>>,
    has_rejections: AtomicBool,
}

/// Counts a change as in flight until it is dropped.
pub(super) struct Turn<'a> {
    pacer: &'a Pacer,
    began_at: Instant,
    _permit: SemaphorePermit<'a>,
}

impl Pacer {
    pub fn new() -> Pacer {
        Pacer {
            burst_end: tokio::sync::Mutex::default(),
            in_flight: Semaphore::new(MAX_IN_FLIGHT as usize),
            pause_end: Mutex::default(),
            has_rejections: AtomicBool::new(false),
        }
    }

    /// Notes that a command was rejected for its old revision.
    pub fn on_rejection(&self) {
        if mutant::is("roles-change-without-pause") {
            return;
        }
        self.has_rejections.store(true, Ordering::Relaxed);
    }

    /// Waits until the next change may be proposed.
    pub async fn turn(&self) -> Turn<'_> {
        let mut burst_end = self.burst_end.lock().await;
        if burst_end.is_none_or(|end| end <= Instant::now()) {
            if self.has_rejections.load(Ordering::Relaxed) {
                self.pause().await;
            }
            *burst_end = Some(Instant::now() + BURST);
        }
        let permit = self.in_flight.acquire().await.expect("it is never closed");
        Turn { pacer: self, began_at: Instant::now(), _permit: permit }
    }

    /// If this is cancelled, the next caller continues the same pause.
    async fn pause(&self) {
        let _all = self.in_flight.acquire_many(MAX_IN_FLIGHT).await.expect("it is never closed");
        let end = *locked(&self.pause_end);
        if let Some(end) = end {
            sleep_until(end).await;
        }
        self.has_rejections.store(false, Ordering::Relaxed);
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let pause = (COMMITS_PER_PAUSE * self.began_at.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE);
        let mut end = locked(&self.pacer.pause_end);
        *end = (*end).max(Some(Instant::now() + pause));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_pause_only_after_a_burst_with_a_rejection() {
        let pacer = Pacer::new();
        let wait_for_turn = async || {
            let began_at = Instant::now();
            pacer.turn().await.began_at - began_at
        };
        let slow = pacer.turn().await;
        sleep(BURST).await;
        assert_eq!(wait_for_turn().await, Duration::ZERO);
        pacer.on_rejection();
        assert_eq!(wait_for_turn().await, Duration::ZERO, "the second burst lasts");

        sleep(BURST).await;
        assert!(timeout(BURST, pacer.turn()).await.is_err(), "a change is in flight");
        let commit = slow.began_at.elapsed();
        drop(slow);
        assert_eq!(wait_for_turn().await, COMMITS_PER_PAUSE * commit);
        sleep(BURST).await;
        assert_eq!(wait_for_turn().await, Duration::ZERO);
    }
}
