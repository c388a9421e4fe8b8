//! The limit of open connections on a group of listeners, and what happens when it is reached.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use holdfast_base::sync::locked;
use holdfast_grpc::connection::Tracked;

/// The minimum interval between warnings that the limit is reached.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WhenFull {
    /// New connections wait, unanswered, until another closes. The open ones may have watches and locks.
    Wait,
    /// The oldest connection is closed, so that no number of idle ones can keep a probe waiting.
    CloseOldest,
}

pub struct ConnectionLimit {
    permits: Arc<Semaphore>,
    when_full: WhenFull,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The connections that may be closed, oldest first.
    evictable: VecDeque<Weak<CancellationToken>>,
    warned_at: Option<Instant>,
}

/// Counts a connection against the limit until it is dropped.
pub struct Permit {
    permit: OwnedSemaphorePermit,
    /// Cancelled when the connection must make room.
    eviction: Option<Arc<CancellationToken>>,
}

impl ConnectionLimit {
    pub fn new(connections: usize, when_full: WhenFull) -> Arc<ConnectionLimit> {
        let permits = Arc::new(Semaphore::new(connections));
        Arc::new(ConnectionLimit { permits, when_full, state: Mutex::default() })
    }

    /// Runs `accept` and finds a place for its connection.
    pub async fn admit<S>(&self, accept: impl Future<Output = S>) -> (S, Permit) {
        if self.when_full == WhenFull::Wait {
            let permit = self.permit().await;
            return (accept.await, Permit { permit, eviction: None });
        }
        let stream = accept.await;
        let permit = self.permit().await;
        let eviction = Arc::new(CancellationToken::new());
        let mut state = locked(&self.state);
        state.evictable.retain(|open| open.strong_count() > 0);
        state.evictable.push_back(Arc::downgrade(&eviction));
        (stream, Permit { permit, eviction: Some(eviction) })
    }

    async fn permit(&self) -> OwnedSemaphorePermit {
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            return permit;
        }
        self.make_room();
        self.permits.clone().acquire_owned().await.expect("the semaphore is never closed")
    }

    fn make_room(&self) {
        let mut state = locked(&self.state);
        let mut evictable = std::iter::from_fn(|| state.evictable.pop_front());
        if let Some(oldest) = evictable.find_map(|open| open.upgrade()) {
            oldest.cancel();
        }
        if state.warned_at.is_some_and(|warned_at| warned_at.elapsed() < WARNING_INTERVAL) {
            return;
        }
        state.warned_at = Some(Instant::now());
        match self.when_full {
            WhenFull::Wait => tracing::warn!(
                "connection limit reached, no file descriptors to spare: new connections wait until \
                 one closes; raise the limit (ulimit -n, LimitNOFILE) or find their user with `holdfast usage`"
            ),
            WhenFull::CloseOldest => tracing::warn!(
                "connection limit of --listen-metrics-urls reached: each new connection closes the oldest; \
                 find the client that opens so many"
            ),
        }
    }
}

impl Permit {
    /// Runs `work`. Returns `None` if the connection must make room before it completes.
    pub async fn unless_evicted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        match &self.eviction {
            Some(eviction) => eviction.run_until_cancelled(work).await,
            None => Some(work.await),
        }
    }

    pub fn give_to<S>(self, mut stream: Tracked<S>) -> Tracked<S> {
        (stream.permit, stream.eviction) = (Some(self.permit), self.eviction);
        stream
    }
}
