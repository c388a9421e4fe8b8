//! The streams on this member whose clients can be asked to move.
//!
//! Move is added where the responses leave, so neither the leader nor the ledger sees it. A stream gets at most one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt, stream};

use holdfast_base::metrics::Counter;
use holdfast_base::sync::locked;
use holdfast_messages::pb::holdfastpb::SessionResponse;
use holdfast_messages::pb::holdfastpb::session_response::{Move, Response};

#[derive(Default)]
pub struct MovableStreams {
    state: Mutex<State>,
    requests: Arc<Counter>,
}

#[derive(Default)]
struct State {
    slots: BTreeMap<u64, Arc<Slot>>,
    newest_key: u64,
    /// The member stops, so each further stream is asked at once.
    is_leaving: bool,
}

struct Slot {
    is_move_due: AtomicBool,
    task: AtomicWaker,
}

/// Lists a stream until it is dropped.
struct Registration {
    all: Arc<MovableStreams>,
    key: u64,
    slot: Arc<Slot>,
}

impl MovableStreams {
    /// `requests` counts each Move that is sent.
    pub fn new(requests: Arc<Counter>) -> MovableStreams {
        MovableStreams { requests, ..MovableStreams::default() }
    }

    pub(super) fn count(&self) -> u64 {
        locked(&self.state).slots.len() as u64
    }

    /// `responses` and, between Attached and Closed, this member's request to move.
    pub(super) fn add(
        self: Arc<Self>,
        mut responses: impl Stream<Item = SessionResponse> + Unpin,
    ) -> impl Stream<Item = SessionResponse> {
        let mut registration: Option<Registration> = None;
        stream::poll_fn(move |context| {
            if let Some(request) = registration.as_ref().and_then(|it| it.take(context)) {
                return Poll::Ready(Some(SessionResponse { response: Some(request) }));
            }
            let next = std::task::ready!(responses.poll_next_unpin(context));
            match next.as_ref().map(|it| &it.response) {
                Some(Some(Response::Attached(_))) => registration = Some(self.register()),
                Some(Some(Response::Closed(_))) | None => registration = None,
                Some(_) => {}
            }
            Poll::Ready(next)
        })
    }

    /// The keys of all present streams. Later ones are asked to leave as soon as they are attached.
    pub(super) fn begin_leaving(&self) -> Vec<u64> {
        let mut state = locked(&self.state);
        state.is_leaving = true;
        state.slots.keys().copied().collect()
    }

    /// Asks those of the streams with `keys` that are still open.
    pub(super) fn ask(&self, keys: &[u64]) {
        let state = locked(&self.state);
        for slot in keys.iter().filter_map(|key| state.slots.get(key)) {
            slot.is_move_due.store(true, Ordering::Release);
            slot.task.wake();
        }
    }

    fn register(self: &Arc<Self>) -> Registration {
        let mut state = locked(&self.state);
        state.newest_key += 1;
        let key = state.newest_key;
        let slot =
            Arc::new(Slot { is_move_due: state.is_leaving.into(), task: AtomicWaker::new() });
        state.slots.insert(key, slot.clone());
        Registration { all: self.clone(), key, slot }
    }
}

impl Registration {
    fn take(&self, context: &Context<'_>) -> Option<Response> {
        self.slot.task.register(context.waker());
        if !self.slot.is_move_due.swap(false, Ordering::Acquire) {
            return None;
        }
        self.all.requests.increment();
        Some(Response::Move(Move { stopping: true }))
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        locked(&self.all.state).slots.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_stream_is_asked_only_between_attached_and_closed() {
        let all = Arc::<MovableStreams>::default();
        all.begin_leaving();
        let mut expected = vec![
            Response::Granted(Default::default()),
            Response::Attached(Default::default()),
            Response::Closed(Default::default()),
        ];
        let sent = stream::iter(expected.clone()).map(|it| SessionResponse { response: Some(it) });
        let mut responses = all.clone().add(sent.chain(stream::pending()));
        let received =
            Vec::from_iter(std::iter::from_fn(|| responses.next().now_or_never()??.response));
        expected.insert(2, Response::Move(Move { stopping: true }));
        assert_eq!((received, all.count()), (expected, 0));
    }
}
