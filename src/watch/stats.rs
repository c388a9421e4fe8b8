//! Statistics about watches: how many exist, and how far they are behind.

use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_base::metrics::Counter;

/// The number of watches and events of this member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchStats {
    pub streams: usize,
    pub watchers: usize,
    /// Watchers that are behind and read the history.
    pub slow_watchers: usize,
    /// Events in the queues of streams.
    pub pending_events: usize,
    /// The total number of events passed to streams.
    pub events: u64,
}

/// Counters shared by the hub, its streams and its watchers.
#[derive(Debug, Default)]
pub struct Counters {
    pub streams: AtomicUsize,
    pub watchers: AtomicUsize,
    pub live: AtomicUsize,
    pub pending_events: AtomicUsize,
    pub events: Counter,
}

impl Counters {
    pub fn stats(&self) -> WatchStats {
        let watchers = self.watchers.load(Ordering::Relaxed);
        WatchStats {
            streams: self.streams.load(Ordering::Relaxed),
            watchers,
            // The two counters are not read at the same moment, so their difference could be negative.
            slow_watchers: watchers.saturating_sub(self.live.load(Ordering::Relaxed)),
            pending_events: self.pending_events.load(Ordering::Relaxed),
            events: self.events.get(),
        }
    }
}

pub fn add(count: &AtomicUsize, by: usize) {
    count.fetch_add(by, Ordering::Relaxed);
}

pub fn subtract(count: &AtomicUsize, by: usize) {
    count.fetch_sub(by, Ordering::Relaxed);
}
