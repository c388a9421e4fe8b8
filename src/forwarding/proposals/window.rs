//! Limits the bytes of writes in flight to what the network carries in a short time.
//!
//! Entries are committed in order, so a renewal waits for all bytes before it in the log. The window is what was
//! applied in the last [`PERIOD`]. One write at a time may exceed it, so that any size passes:
//!
//! ```text
//! write ---> fits? --- yes ---------------------------> [ window    ] ---> log ---> applied
//!              `------ no ---> [ wait in order ] -----> [ one write ] ---> log ---> applied
//! ```
//!
//! On a fast network the window is far larger than the writes in flight. On a slow one, a renewal waits for
//! [`MIN_BYTES`] and one large request. The leader counts the writes of all members, a follower its own.
//!
//! The write that frees room admits those that wait. If each of them woke the next, a flood's writes would need a turn of the
//! scheduler each, and another client would wait behind them for seconds.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use holdfast_base::mutant;
use holdfast_base::sync::locked;

/// Longer than a write through a follower takes with round trips of 200 ms, or the window could not grow there.
const PERIOD: Duration = Duration::from_millis(500);
/// The smallest window. It has room for a burst of small writes on an idle cluster.
const MIN_BYTES: u64 = 256 << 10;

#[derive(Default)]
pub(crate) struct Window {
    state: Mutex<State>,
}

struct Waiter {
    bytes: u64,
    admitted: oneshot::Sender<Share>,
}

#[derive(Default)]
struct State {
    /// Without the write that exceeds the window.
    in_flight_bytes: u64,
    is_exceeded: bool,
    /// Empty unless the window is exceeded. Their number is limited by the write limit and by the members.
    waiters: VecDeque<Waiter>,
    /// The present period is ended only when the size of the window is needed, so it can be longer.
    period_start: Option<Instant>,
    period_bytes: u64,
    /// The bytes per [`PERIOD`] in the previous period.
    previous_bytes: u64,
}

impl State {
    fn fits(&mut self, bytes: u64) -> bool {
        let wanted = self.in_flight_bytes + bytes;
        if mutant::is("window-unlimited") {
            return true;
        }
        if wanted <= MIN_BYTES {
            return true;
        }
        let now = Instant::now();
        let elapsed = self.period_start.map_or(Duration::MAX, |start| now - start);
        if elapsed >= PERIOD {
            let bytes = std::mem::take(&mut self.period_bytes);
            self.previous_bytes = (bytes as f64 * PERIOD.div_duration_f64(elapsed)) as u64;
            self.period_start = Some(now);
        }
        wanted <= self.previous_bytes.max(self.period_bytes)
    }
}

/// The bytes of a write in flight. Drop it when the write is applied or lost.
pub(crate) struct Share {
    window: Arc<Window>,
    bytes: u64,
    exceeds: bool,
    entered_at: Instant,
}

impl Window {
    /// `None` if `bytes` do not fit now.
    pub fn try_enter(self: &Arc<Self>, bytes: u64) -> Option<Share> {
        self.take(&mut locked(&self.state), bytes, false)
    }

    /// Waits until `bytes` fit, or no other write exceeds the window.
    pub async fn enter(self: &Arc<Self>, bytes: u64) -> Share {
        let (admitted, share) = oneshot::channel();
        {
            let mut state = locked(&self.state);
            if let Some(share) = self.take(&mut state, bytes, true) {
                return share;
            }
            state.waiters.retain(|it| !it.admitted.is_closed());
            state.waiters.push_back(Waiter { bytes, admitted });
        }
        share.await.expect("a waiter stays until it is admitted")
    }

    /// Removes the first waiters, as far as they have room.
    fn admit_waiters(self: &Arc<Self>, state: &mut State) -> Vec<(Waiter, Share)> {
        let mut admitted = Vec::new();
        while let Some(waiter) = state.waiters.pop_front() {
            if waiter.admitted.is_closed() {
                continue;
            }
            let Some(share) = self.take(state, waiter.bytes, true) else {
                state.waiters.push_front(waiter);
                break;
            };
            admitted.push((waiter, share));
        }
        admitted
    }

    fn take(self: &Arc<Self>, state: &mut State, bytes: u64, may_exceed: bool) -> Option<Share> {
        let exceeds = !state.fits(bytes);
        if !exceeds {
            state.in_flight_bytes += bytes;
        } else if !may_exceed || std::mem::replace(&mut state.is_exceeded, true) {
            return None;
        }
        Some(Share { window: self.clone(), bytes, exceeds, entered_at: Instant::now() })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        // A write that took longer than a period counts in part, or one large write would make room for another.
        let part = PERIOD.div_duration_f64(self.entered_at.elapsed().max(PERIOD));
        let mut state = locked(&self.window.state);
        match self.exceeds {
            true => state.is_exceeded = false,
            false => state.in_flight_bytes -= self.bytes,
        }
        state.period_bytes += (self.bytes as f64 * part) as u64;
        let admitted = self.window.admit_waiters(&mut state);
        // Unlocked first, because the share of a waiter that has just gone is dropped here.
        drop(state);
        for (waiter, share) in admitted {
            _ = waiter.admitted.send(share);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const LARGE: u64 = 1 << 20;

    /// Enters large writes until one has to wait.
    fn fill(window: &Arc<Window>) -> Vec<Share> {
        std::iter::from_fn(|| window.enter(LARGE).now_or_never()).take(100).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_follows_the_speed_of_the_link() {
        let window = Arc::<Window>::default();
        let mut counts = Vec::new();
        for took_ms in [10, 10, 10, 10, 60_000, 10_000, 10_000] {
            let in_flight = fill(&window);
            counts.push(in_flight.len());
            tokio::time::sleep(Duration::from_millis(took_ms)).await;
            assert!(window.try_enter(100 * LARGE).is_none(), "it may begin a period");
        }
        assert_eq!(counts, [1, 2, 4, 8, 16, 1, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn small_writes_pass_a_large_one_that_waits_and_cannot_starve_it() {
        let window = Arc::<Window>::default();
        let first = window.enter(LARGE).await;
        let mut second = std::pin::pin!(window.enter(LARGE));
        assert!((&mut second).now_or_never().is_none());
        let _small = window.try_enter(MIN_BYTES).expect("the large write is beside the window");
        tokio::time::sleep(20 * PERIOD).await;
        drop(first);
        assert!(window.enter(1).now_or_never().is_none(), "it is not its turn");
        assert!(second.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_does_not_wait_until_those_before_it_have_run() {
        let window = Arc::<Window>::default();
        let in_flight = [window.enter(MIN_BYTES).await, window.enter(1).await];
        let mut writes = Vec::from_iter((0..100).map(|_| window.enter(1).boxed()));
        assert!(writes.iter_mut().all(|write| write.now_or_never().is_none()));
        drop(in_flight);
        assert!(writes.pop().expect("there are some").now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_write_keeps_neither_its_place_nor_its_room() {
        let window = Arc::<Window>::default();
        let first = window.enter(LARGE).await;
        let mut writes = [(); 3].map(|()| window.enter(100 * LARGE).boxed());
        assert!(writes.iter_mut().all(|write| write.now_or_never().is_none()));
        for _ in 0..100 {
            assert!(window.enter(LARGE).now_or_never().is_none());
        }
        assert_eq!(locked(&window.state).waiters.len(), writes.len() + 1);
        let [waiting, admitted, mut last] = writes;
        drop((waiting, first));
        assert!((&mut last).now_or_never().is_none());
        drop(admitted);
        assert!(last.now_or_never().is_some());
    }
}
