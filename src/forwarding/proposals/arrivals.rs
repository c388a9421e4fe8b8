//! Group commit: a member reads the calls that have arrived before it appends or forwards those that are ready.
//!
//! An entry costs the cluster about as much as ten commands. Without this, the first call that a member reads would leave at once,
//! while its sockets still had the next ones. Nothing here sleeps: a pass only lets the other tasks run.

use std::time::Duration;

use tokio::task::yield_now;

use super::Router;

/// With fewer open calls the member is nearly idle, so a pass would bring none.
const MIN_OPEN_CALLS: usize = 3;
/// So many are worth an entry.
const ENOUGH_CALLS: usize = 128;
/// Each pass adds to the latency of the calls that are ready, and saves less than the one before.
const MAX_PASSES: usize = 4;
/// No pass begins after this time, because renewals may be among the ready calls. On an overloaded member it is two full turns.
const MAX_DELAY: Duration = Duration::from_millis(24);

impl Router {
    /// Lets the calls that have arrived join those that `ready` counts.
    pub(super) async fn read_arrivals(&self, ready: impl Fn() -> usize) {
        if self.calls.count() >= MIN_OPEN_CALLS {
            read_while_calls_come(ready, || self.replica.clock.monotonic()).await;
        }
    }
}

async fn read_while_calls_come(ready: impl Fn() -> usize, now: impl Fn() -> Duration) {
    let (until, mut before) = (now() + MAX_DELAY, 0);
    for _ in 0..MAX_PASSES {
        let count = ready();
        if count == before || count >= ENOUGH_CALLS || now() > until {
            return;
        }
        before = count;
        // The runtime polls the sockets in the first, and runs the tasks of their calls in the second.
        yield_now().await;
        yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// How many passes are made, if these numbers of calls are ready before each, and each takes `pass_time`.
    async fn passes(counts: &[usize], pass_time: Duration) -> u32 {
        let yields = Cell::new(0);
        let ready = || counts[yields.get() as usize / 2];
        let mut reading =
            std::pin::pin!(read_while_calls_come(ready, || pass_time * yields.get() / 2));
        while futures::poll!(&mut reading).is_pending() {
            yields.update(|it| it + 1);
        }
        yields.get() / 2
    }

    #[tokio::test]
    async fn passes_end_when_one_brings_no_call_and_are_bounded() {
        let quick = Duration::ZERO;
        assert_eq!(passes(&[0], quick).await, 0);
        assert_eq!(passes(&[1, 1], quick).await, 1);
        assert_eq!(passes(&[1, 9, 9], quick).await, 2);
        assert_eq!(passes(&[1, 500], quick).await, 1);
        assert_eq!(passes(&[1, 2, 3, 4, 5], quick).await, 4);
        assert_eq!(passes(&[1, 2], Duration::from_millis(25)).await, 1);
    }
}
