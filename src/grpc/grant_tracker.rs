//! Undoes a grant if the client cancelled the call before it received the response.
//!
//! A client whose deadline passes reports DEADLINE_EXCEEDED, even if a grant is in flight. It then sends
//! RST_STREAM, as for any cancelled call; it never does so after receiving the complete response. The HTTP/2
//! library ignores this reset, because on the server side the stream ended with the response. So the frame filter
//! between the socket and the library (`server/process/incoming/`) reports it here.
//!
//! A handler has no access to its HTTP/2 stream id. So the response carries a *mark*, a serial number in a
//! dedicated header, and the filter maps the mark to a stream when that header is written:
//!
//! ```text
//! call      -- response with mark 7 --> library ---> filter: mark 7 has stream 31 ---> client
//! undo 7   <--------------------------------------- filter: stream 31 was reset <----- client
//! ```
//!
//! The reset may also arrive while the response is still queued in the library, which then discards it. [`Mark`]
//! records when the library drops the header. If the filter has not seen that mark by the next flush, the response
//! was discarded.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use holdfast_base::sync::locked;
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::time::Instant;

/// The header that carries the mark of a response.
pub const MARK_HEADER: &str = "holdfast-answer";

/// How long after a response its reset can still arrive. A connection that acknowledges nothing for this long is
/// closed.
const RESET_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of sent grants tracked per connection. Older ones can no longer be undone.
const MAX_SENT: usize = 1_000;
/// The maximum number of cancelled streams tracked while responses are queued in the library.
const MAX_CANCELLED: usize = 10_000;

type Undo = Box<dyn FnOnce() + Send>;

/// The grants on one connection that can still be undone. Clones share their state.
#[derive(Clone, Default)]
pub struct GrantTracker(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The number of marks that the filter has not seen yet. It skips header parsing while this is zero.
    queued: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether the connection has a frame filter.
    has_filter: bool,
    last_mark: u64,
    /// Responses that the filter has not seen yet, by mark.
    queued: HashMap<u64, Queued>,
    /// Responses that were written to the connection, by stream id.
    sent: HashMap<u32, Undo>,
    /// The streams in `sent`, oldest first. May include streams that have since been cancelled.
    order: VecDeque<(Instant, u32)>,
    /// Streams that were cancelled while responses were queued.
    cancelled: HashSet<u32>,
    cancelled_at: Option<Instant>,
    /// Wakes the task that serves the connection.
    waker: Option<Waker>,
}

struct Queued {
    undo: Undo,
    /// The library has written the response into its buffer, or has dropped it.
    is_released: bool,
}

impl GrantTracker {
    /// Adds a mark to the `headers` of a response. `undo` is called if the client cancels the call before it
    /// receives the response; it must not block. Does nothing on a connection without a frame filter, such as
    /// HTTP/1.1.
    pub fn mark(&self, headers: &mut HeaderMap, undo: impl FnOnce() + Send + 'static) {
        let mark = {
            let mut state = locked(&self.0.state);
            if !state.has_filter {
                return;
            }
            state.last_mark += 1;
            let queued = Queued { undo: Box::new(undo), is_released: false };
            let mark = state.last_mark;
            state.queued.insert(mark, queued);
            self.0.queued.store(state.queued.len(), Ordering::Release);
            mark
        };
        let text = Mark { text: mark.to_string(), mark, tracker: Arc::downgrade(&self.0) };
        let value = HeaderValue::from_maybe_shared(Bytes::from_owner(text));
        let mut value = value.expect("digits are a valid header");
        // HPACK never indexes a sensitive header, so the filter always sees it as a literal.
        value.set_sensitive(true);
        headers.insert(const { HeaderName::from_static(MARK_HEADER) }, value);
    }

    /// Enables marks. Called by the filter, which must see the connection from its first byte.
    pub fn enable(&self) {
        locked(&self.0.state).has_filter = true;
    }

    /// Whether marks are waiting to pass the filter.
    pub fn has_queued_marks(&self) -> bool {
        self.0.queued.load(Ordering::Acquire) > 0
    }

    /// Records that the response with this `mark` was written on `stream`.
    pub fn on_sent(&self, mark: u64, stream: u32) {
        let mut state = locked(&self.0.state);
        let Some(Queued { undo, .. }) = state.queued.remove(&mark) else { return };
        if state.cancelled.contains(&stream) {
            self.sync_queued(state);
            return undo();
        }
        let now = Instant::now();
        state.sent.insert(stream, undo);
        state.order.push_back((now, stream));
        while let Some((at, oldest)) = state.order.front().copied()
            && (state.order.len() > MAX_SENT || now.duration_since(at) > RESET_TIMEOUT)
        {
            state.order.pop_front();
            state.sent.remove(&oldest);
        }
        self.sync_queued(state);
    }

    /// Records that the client cancelled the call on `stream`. `waker` wakes the connection's task.
    pub fn on_cancelled(&self, stream: u32, waker: &Waker) {
        let mut state = locked(&self.0.state);
        if let Some(undo) = state.sent.remove(&stream) {
            drop(state);
            return undo();
        }
        state.cancelled_at = Some(Instant::now());
        state.waker = Some(waker.clone());
        if !state.queued.is_empty() && state.cancelled.len() < MAX_CANCELLED {
            state.cancelled.insert(stream);
        }
    }

    /// Called once the library's whole buffer has passed the filter. Undoes the grants that the library discarded.
    pub fn on_flush(&self) {
        let mut state = locked(&self.0.state);
        let discarded = state.queued.extract_if(|_, queued| queued.is_released);
        let discarded: Vec<Queued> = discarded.map(|(_, queued)| queued).collect();
        // The library drops responses of cancelled calls only.
        let is_cancelled = state.has_recent_cancellation();
        self.sync_queued(state);
        if is_cancelled {
            discarded.into_iter().for_each(|queued| (queued.undo)());
        }
    }

    /// Updates the counter and releases the lock. Call this after removing from `queued`.
    fn sync_queued(&self, mut state: MutexGuard<'_, State>) {
        self.0.queued.store(state.queued.len(), Ordering::Release);
        if state.queued.is_empty() {
            state.cancelled.clear();
        }
    }
}

impl State {
    /// Whether any call was cancelled within [`RESET_TIMEOUT`].
    fn has_recent_cancellation(&self) -> bool {
        self.cancelled_at.is_some_and(|at| at.elapsed() <= RESET_TIMEOUT)
    }
}

/// The value of the header. The library drops it when it writes the response into its buffer, or drops the response.
struct Mark {
    text: String,
    mark: u64,
    tracker: Weak<Shared>,
}

impl AsRef<[u8]> for Mark {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        let Some(tracker) = self.tracker.upgrade() else { return };
        let mut state = locked(&tracker.state);
        let Some(queued) = state.queued.get_mut(&self.mark) else { return };
        queued.is_released = true;
        // Wake the connection's task: it may be idle by now, and would never flush again.
        let waker = if state.has_recent_cancellation() { state.waker.clone() } else { None };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A response, and whether it is undone.
    fn answer(tracker: &GrantTracker) -> (HeaderMap, Arc<AtomicUsize>) {
        let (mut headers, undone) = (HeaderMap::new(), Arc::new(AtomicUsize::new(0)));
        let count = undone.clone();
        tracker.mark(&mut headers, move || _ = count.fetch_add(1, Ordering::Relaxed));
        (headers, undone)
    }

    #[test]
    fn an_answer_that_the_library_drops_is_undone_when_its_call_was_cancelled() {
        for is_cancelled in [true, false] {
            let tracker = GrantTracker::default();
            tracker.enable();
            let (headers, undone) = answer(&tracker);
            if is_cancelled {
                tracker.on_cancelled(5, Waker::noop());
            }
            tracker.on_flush();
            assert_eq!(undone.load(Ordering::Relaxed), 0, "it may still be sent");
            drop(headers);
            tracker.on_flush();
            assert_eq!(undone.load(Ordering::Relaxed), usize::from(is_cancelled));
            assert!(!tracker.has_queued_marks());
        }
    }

    #[test]
    fn an_answer_that_leaves_after_the_cancellation_is_undone() {
        let tracker = GrantTracker::default();
        tracker.enable();
        let ((_first, first), (_second, second)) = (answer(&tracker), answer(&tracker));
        tracker.on_cancelled(5, Waker::noop());
        tracker.on_sent(1, 3);
        tracker.on_sent(2, 5);
        assert_eq!([&first, &second].map(|undone| undone.load(Ordering::Relaxed)), [0, 1]);
        tracker.on_cancelled(3, Waker::noop());
        assert_eq!(first.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn a_connection_remembers_a_bounded_number_of_answers() {
        let tracker = GrantTracker::default();
        tracker.enable();
        let streams = 1..=MAX_SENT as u32 + 1;
        let undone: Vec<_> = streams
            .clone()
            .map(|stream| {
                let (_headers, undone) = answer(&tracker);
                tracker.on_sent(u64::from(stream), stream);
                undone
            })
            .collect();
        streams.for_each(|stream| tracker.on_cancelled(stream, Waker::noop()));
        let undone: Vec<_> = undone.iter().map(|undone| undone.load(Ordering::Relaxed)).collect();
        assert_eq!((undone[0], undone[1..].iter().sum::<usize>()), (0, MAX_SENT));
    }
}
