//! Starts calls in small groups, so that thousands of them do not delay the rest of the member.
//!
//! By default all tasks of a member run on one thread, each after those that were ready before it. A renewal or a
//! heartbeat passes through about ten tasks. If all clients call at once, it would wait for all these calls at each of
//! the ten. So only [`CALLS_PER_TURN`] calls start in one turn of the thread, and the others wait here.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::FutureExt;
use tokio::sync::oneshot;

use crate::mutant;

/// Calls that start before the other tasks have their turn. They take some milliseconds.
const CALLS_PER_TURN: usize = 64;
/// Turns are counted after this many calls, because that costs a task.
const UNCOUNTED: usize = 8;

#[derive(Clone, Default)]
pub struct CallTurns {
    turn: Arc<Mutex<Turn>>,
}

#[derive(Default)]
struct Turn {
    calls: usize,
    /// Whether a task notices the end of this turn.
    is_counted: bool,
    waiting: VecDeque<oneshot::Sender<()>>,
}

impl CallTurns {
    /// Whether a call may start now. If not, it may when the future completes.
    pub fn next(&self) -> Result<(), impl Future<Output = ()> + use<>> {
        let mut turn = self.lock();
        if turn.calls < CALLS_PER_TURN && turn.waiting.is_empty() || mutant::is("calls-at-once") {
            turn.calls += 1;
            if turn.calls >= UNCOUNTED && !std::mem::replace(&mut turn.is_counted, true) {
                tokio::spawn(self.clone().count());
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
    async fn count(self) {
        loop {
            tokio::task::yield_now().await;
            let mut turn = self.lock();
            if turn.calls == 0 && turn.waiting.is_empty() {
                turn.is_counted = false;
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
