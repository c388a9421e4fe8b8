//! Starts calls in small groups, so that thousands of them do not delay the rest of the member.
//!
//! By default a member runs all its tasks on one thread, in FIFO order. A renewal or a heartbeat passes through
//! about ten tasks, and during a burst it would queue behind every client call at each of them. So only
//! [`CALLS_PER_TURN`] calls start per *turn*, one pass through the scheduler's run queue. The others wait here.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::FutureExt;
use tokio::sync::oneshot;

use crate::mutant;

/// How many calls may start before other tasks get to run. This many take a few milliseconds.
const CALLS_PER_TURN: usize = 64;
/// Detecting the end of a turn needs a background task, so it is spawned only after this many calls.
const SPAWN_AFTER_CALLS: usize = 8;

#[derive(Clone, Default)]
pub struct CallTurns {
    turn: Arc<Mutex<Turn>>,
}

#[derive(Default)]
struct Turn {
    calls: usize,
    /// Whether the task that starts new turns is running.
    has_task: bool,
    waiting: VecDeque<oneshot::Sender<()>>,
}

impl CallTurns {
    /// Returns `Ok` if a call may start now, or else a future that completes when it may.
    pub fn next(&self) -> Result<(), impl Future<Output = ()> + use<>> {
        let mut turn = self.lock();
        if turn.calls < CALLS_PER_TURN && turn.waiting.is_empty() || mutant::is("calls-at-once") {
            turn.calls += 1;
            if turn.calls >= SPAWN_AFTER_CALLS && !std::mem::replace(&mut turn.has_task, true) {
                tokio::spawn(self.clone().run_turns());
            }
            return Ok(());
        }
        let (sender, waiting) = oneshot::channel();
        turn.waiting.push_back(sender);
        // The sender is dropped only if the runtime stops.
        Err(waiting.map(drop))
    }

    fn lock(&self) -> MutexGuard<'_, Turn> {
        self.turn.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a new turn whenever all tasks that were ready have run, until there are no more calls.
    async fn run_turns(self) {
        loop {
            tokio::task::yield_now().await;
            let mut turn = self.lock();
            if turn.calls == 0 && turn.waiting.is_empty() {
                turn.has_task = false;
                return;
            }
            turn.calls = 0;
            while turn.calls < CALLS_PER_TURN
                && let Some(next) = turn.waiting.pop_front()
            {
                // A client that has cancelled its call does not count.
                turn.calls += usize::from(next.send(()).is_ok());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_the_calls() {
        const CALLS: usize = 10_000;
        let (turns, started) = (CallTurns::default(), Arc::new(AtomicUsize::new(0)));
        let calls: Vec<_> = (0..CALLS)
            .map(|_| {
                let (turns, started) = (turns.clone(), started.clone());
                tokio::spawn(async move {
                    if let Err(turn) = turns.next() {
                        turn.await;
                    }
                    started.fetch_add(1, Ordering::Relaxed);
                })
            })
            .collect();
        for _ in 0..10 {
            tokio::spawn(async {}).await.unwrap();
        }
        let meanwhile = started.load(Ordering::Relaxed);
        assert!(meanwhile < CALLS / 4, "{meanwhile}");
        for call in calls {
            call.await.unwrap();
        }
        assert_eq!(started.load(Ordering::Relaxed), CALLS);
    }
}
