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

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::node::locked;
use holdfast_state::mutant;

/// Longer than a write through a follower takes with round trips of 200 ms, or the window could not grow there.
const PERIOD: Duration = Duration::from_millis(500);
/// The smallest window. It has room for a burst of small writes on an idle cluster.
const MIN_BYTES: u64 = 256 << 10;

#[derive(Default)]
pub(in crate::node) struct Window {
    state: Mutex<State>,
    /// Held by the first of the writes that wait. Their number is limited by the write limit and by the members.
    turn: tokio::sync::Mutex<()>,
    freed: Notify,
}

#[derive(Default)]
struct State {
    /// Without the write that exceeds the window.
    in_flight_bytes: u64,
    is_exceeded: bool,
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
pub(in crate::node) struct Share {
    window: Arc<Window>,
    bytes: u64,
    exceeds: bool,
    entered_at: Instant,
}

impl Window {
    /// `None` if `bytes` do not fit now.
    pub fn try_enter(self: &Arc<Self>, bytes: u64) -> Option<Share> {
        self.take(bytes, false)
    }

    /// Waits until `bytes` fit, or no other write exceeds the window.
    pub async fn enter(self: &Arc<Self>, bytes: u64) -> Share {
        if let Some(share) = self.try_enter(bytes) {
            return share;
        }
        let _turn = self.turn.lock().await;
        loop {
            if let Some(share) = self.take(bytes, true) {
                return share;
            }
            self.freed.notified().await;
        }
    }

    fn take(self: &Arc<Self>, bytes: u64, may_exceed: bool) -> Option<Share> {
        let mut state = locked(&self.state);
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
        drop(state);
        self.window.freed.notify_one();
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
}
