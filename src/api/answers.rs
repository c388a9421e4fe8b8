//! Undoes grants whose clients cancelled the call before they had the answer.
//!
//! A client whose deadline passes reports DEADLINE_EXCEEDED, although a grant may be on its way to it. It then resets
//! the stream of the call, as it does for any call that it cancels, and never once it has the whole answer. The HTTP/2
//! library drops this reset, because for the server the stream has ended with the answer. So the filter between the
//! connection and the library (`server/incoming/`) reports it here.
//!
//! A call cannot ask for the number of its stream. So the answer carries a mark in a header of its own, and the
//! filter finds the stream when the mark passes:
//!
//! ```text
//! call      --- answer with mark 7 ---> library ---> filter: mark 7 has stream 31 ---> client
//! undo 7   <--------------------------------------- filter: stream 31 was reset <----- client
//! ```
//!
//! The reset may also arrive while the answer waits in the library, which then drops the answer. The mark notices when
//! the library lets go of it, and the filter whether it has passed by the time all is written.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use tokio::time::Instant;

/// The header with the mark of an answer.
pub const MARK_HEADER: &str = "holdfast-answer";

/// How long the reset of an answered call is expected. A connection that confirms nothing for this long is closed.
const RESET_TIMEOUT: Duration = Duration::from_secs(30);
/// Answers on one connection that can be undone. Beyond that, the oldest cannot be undone any more.
const MAX_SENT: usize = 1_000;
/// Cancelled streams that are remembered while answers wait in the library.
const MAX_CANCELLED: usize = 10_000;

type Undo = Box<dyn FnOnce() + Send>;

/// The answers on one connection that can still be undone. Clones share them.
#[derive(Clone, Default)]
pub struct Answers(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// How many marks have not passed the filter: it looks for none while this is zero.
    queued: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether a filter follows the connection.
    has_filter: bool,
    last_mark: u64,
    /// By mark: answers that have not passed the filter.
    queued: HashMap<u64, Queued>,
    /// By the number of the stream: answers that have.
    sent: HashMap<u32, Undo>,
    /// The same streams and others, in the order in which they were answered.
    order: VecDeque<(Instant, u32)>,
    /// Streams that were cancelled while answers were queued.
    cancelled: HashSet<u32>,
    cancelled_at: Option<Instant>,
    /// Wakes the task that serves the connection.
    waker: Option<Waker>,
}

struct Queued {
    undo: Undo,
    /// The library has written the answer into its buffer, or has dropped it.
    is_released: bool,
}

impl Answers {
    /// Adds a mark to the `headers` of an answer. `undo` is called if the client cancels the call before it has the
    /// answer; it must not block. Does nothing where no filter follows the connection, as over HTTP/1.1.
    pub fn mark(&self, headers: &mut HeaderMap, undo: impl FnOnce() + Send + 'static) {
        let mark = {
            let mut state = self.state();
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
        let text = Mark { text: mark.to_string(), mark, answers: Arc::downgrade(&self.0) };
        let value = HeaderValue::from_maybe_shared(Bytes::from_owner(text));
        let mut value = value.expect("digits are a valid header");
        // So the header compression spells it out each time.
        value.set_sensitive(true);
        headers.insert(MARK_HEADER, value);
    }

    /// A filter follows the connection from its first byte on.
    pub fn follow(&self) {
        self.state().has_filter = true;
    }

    /// Whether marks are waiting to pass the filter.
    pub fn has_queued_marks(&self) -> bool {
        self.0.queued.load(Ordering::Acquire) > 0
    }

    /// The answer with this `mark` goes to the client on `stream`.
    pub fn sent(&self, mark: u64, stream: u32) {
        let mut state = self.state();
        let Some(Queued { undo, .. }) = state.queued.remove(&mark) else { return };
        if state.cancelled.contains(&stream) {
            self.settle(state);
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
        self.settle(state);
    }

    /// The client has cancelled the call on `stream`. `waker`: of the task that serves the connection.
    pub fn cancelled(&self, stream: u32, waker: &Waker) {
        let mut state = self.state();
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

    /// All that the library had in its buffer has passed the filter.
    pub fn flushed(&self) {
        let mut state = self.state();
        let lost = state.queued.extract_if(|_, queued| queued.is_released);
        let lost: Vec<Queued> = lost.map(|(_, queued)| queued).collect();
        // The library drops answers of cancelled calls only.
        let is_cancelled = state.was_cancelled();
        self.settle(state);
        if is_cancelled {
            lost.into_iter().for_each(|queued| (queued.undo)());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state()
    }

    /// After a change of what is queued.
    fn settle(&self, mut state: MutexGuard<'_, State>) {
        self.0.queued.store(state.queued.len(), Ordering::Release);
        if state.queued.is_empty() {
            state.cancelled.clear();
        }
    }
}

impl fmt::Debug for Answers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state();
        f.debug_struct("Answers")
            .field("queued", &state.queued.len())
            .field("sent", &state.sent.len())
            .finish()
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Whether any call was cancelled lately.
    fn was_cancelled(&self) -> bool {
        self.cancelled_at.is_some_and(|at| at.elapsed() <= RESET_TIMEOUT)
    }
}

/// The value of the header. The library drops it when it writes the answer into its buffer, or drops the answer.
struct Mark {
    text: String,
    mark: u64,
    answers: Weak<Shared>,
}

impl AsRef<[u8]> for Mark {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        let Some(answers) = self.answers.upgrade() else { return };
        let mut state = answers.state();
        let Some(queued) = state.queued.get_mut(&self.mark) else { return };
        queued.is_released = true;
        // The connection may be idle by now, and nothing would be written any more.
        let waker = if state.was_cancelled() { state.waker.clone() } else { None };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An answer, and whether it is undone.
    fn answer(answers: &Answers) -> (HeaderMap, Arc<AtomicUsize>) {
        let (mut headers, undone) = (HeaderMap::new(), Arc::new(AtomicUsize::new(0)));
        let count = undone.clone();
        answers.mark(&mut headers, move || _ = count.fetch_add(1, Ordering::Relaxed));
        (headers, undone)
    }

    #[test]
    fn an_answer_that_the_library_drops_is_undone_when_its_call_was_cancelled() {
        for is_cancelled in [true, false] {
            let answers = Answers::default();
            answers.follow();
            let (headers, undone) = answer(&answers);
            if is_cancelled {
                answers.cancelled(5, Waker::noop());
            }
            answers.flushed();
            assert_eq!(undone.load(Ordering::Relaxed), 0, "it may still be sent");
            drop(headers);
            answers.flushed();
            assert_eq!(undone.load(Ordering::Relaxed), usize::from(is_cancelled));
            assert!(!answers.has_queued_marks());
        }
    }

    #[test]
    fn an_answer_that_leaves_after_the_cancellation_is_undone() {
        let answers = Answers::default();
        answers.follow();
        let ((_first, first), (_second, second)) = (answer(&answers), answer(&answers));
        answers.cancelled(5, Waker::noop());
        answers.sent(1, 3);
        answers.sent(2, 5);
        assert_eq!([&first, &second].map(|undone| undone.load(Ordering::Relaxed)), [0, 1]);
        answers.cancelled(3, Waker::noop());
        assert_eq!(first.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn a_connection_remembers_a_bounded_number_of_answers() {
        let answers = Answers::default();
        answers.follow();
        let streams = 1..=MAX_SENT as u32 + 1;
        let undone: Vec<_> = streams
            .clone()
            .map(|stream| {
                let (_headers, undone) = answer(&answers);
                answers.sent(u64::from(stream), stream);
                undone
            })
            .collect();
        streams.for_each(|stream| answers.cancelled(stream, Waker::noop()));
        let undone: Vec<_> = undone.iter().map(|undone| undone.load(Ordering::Relaxed)).collect();
        assert_eq!((undone[0], undone[1..].iter().sum::<usize>()), (0, MAX_SENT));
    }
}
