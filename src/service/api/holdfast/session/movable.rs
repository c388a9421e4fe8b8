//! The streams on this member whose clients can be asked to move.
//!
//! Move, KeepSpare and Stay are added where the responses leave, so neither the leader nor the ledger sees them. At most
//! one of each waits for a client.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt, stream};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::stay::Arrivals;
use holdfast_member::node::locked;
use holdfast_rpc::pb::holdfastpb::SessionResponse;
use holdfast_rpc::pb::holdfastpb::session_response::{KeepSpare, Move, Response, Stay};
use holdfast_state::metrics::Counter;

/// The distance between the keys of consecutive streams: 2^64 divided by the golden ratio. It mixes the clients of all
/// applications, so that one which ignores Move does not get all requests of a trial. It is odd, so no key repeats.
pub(super) const KEY_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Default)]
pub(crate) struct MovableStreams {
    state: Mutex<State>,
    requests: Arc<Counter>,
    rush: Notify,
}

#[derive(Default)]
struct State {
    slots: BTreeMap<u64, Arc<Slot>>,
    newest_key: u64,
    asked_key: u64,
    /// The member stops, so each further stream is asked at once.
    is_leaving: bool,
    /// See [`stay`](super::stay).
    is_needed: bool,
    arrivals: Arrivals,
}

#[derive(Default)]
struct Slot {
    request: Mutex<Option<Move>>,
    spare: Mutex<Option<KeepSpare>>,
    stay: Mutex<Option<Stay>>,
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

    /// `responses` and, between Attached and Closed, this member's requests.
    pub(super) fn add(
        self: Arc<Self>,
        mut responses: impl Stream<Item = SessionResponse> + Unpin,
    ) -> impl Stream<Item = SessionResponse> {
        if locked(&self.state).arrivals.add(Instant::now()) {
            self.rush.notify_one();
        }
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

    /// The keys of the next `count` streams. All streams take turns.
    pub(super) fn choose(&self, count: u64) -> Vec<u64> {
        let State { slots, asked_key, .. } = &mut *locked(&self.state);
        let later = slots.range((Excluded(*asked_key), Unbounded));
        let in_turn = later.chain(slots.range(..=*asked_key)).map(|(key, _)| *key);
        let keys = Vec::from_iter(in_turn.take(count as usize));
        *asked_key = keys.last().copied().unwrap_or(*asked_key);
        keys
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
            *locked(&slot.request) = Some(Move { stopping: state.is_leaving });
            slot.task.wake();
        }
    }

    /// The keys of up to `count` streams, which stay the same while no stream begins or ends.
    pub(super) fn first(&self, count: usize) -> Vec<u64> {
        locked(&self.state).slots.keys().take(count).copied().collect()
    }

    /// Like [`MovableStreams::ask`], for a spare connection.
    pub(super) fn ask_for_spare(&self, keys: &[u64], request: KeepSpare) {
        let state = locked(&self.state);
        for slot in keys.iter().filter_map(|key| state.slots.get(key)) {
            *locked(&slot.spare) = Some(request);
            slot.task.wake();
        }
    }

    /// Returns when there has been a rush of new streams since the last call.
    pub(super) async fn rush(&self) {
        self.rush.notified().await;
    }

    pub(super) fn is_needed(&self) -> bool {
        locked(&self.state).is_needed
    }

    /// Returns the keys of all streams. Each sends Stay with its next message, or when it is woken.
    pub(super) fn set_needed(&self, needed: bool) -> Vec<u64> {
        let mut state = locked(&self.state);
        state.is_needed = needed;
        for slot in state.slots.values() {
            *locked(&slot.stay) = Some(Stay { needed });
        }
        state.slots.keys().copied().collect()
    }

    pub(super) fn wake(&self, keys: &[u64]) {
        let state = locked(&self.state);
        for slot in keys.iter().filter_map(|key| state.slots.get(key)) {
            slot.task.wake();
        }
    }

    fn register(self: &Arc<Self>) -> Registration {
        let mut state = locked(&self.state);
        let key = state.newest_key.wrapping_add(KEY_STEP);
        let request = Mutex::new(state.is_leaving.then_some(Move { stopping: true }));
        let stay = Mutex::new(state.is_needed.then_some(Stay { needed: true }));
        let slot = Arc::new(Slot { request, stay, ..Slot::default() });
        state.newest_key = key;
        state.slots.insert(key, slot.clone());
        Registration { all: self.clone(), key, slot }
    }
}

impl Registration {
    fn take(&self, context: &Context<'_>) -> Option<Response> {
        self.slot.task.register(context.waker());
        if let Some(request) = locked(&self.slot.request).take() {
            self.all.requests.increment();
            return Some(Response::Move(request));
        }
        if let Some(stay) = locked(&self.slot.stay).take() {
            return Some(Response::Stay(stay));
        }
        locked(&self.slot.spare).take().map(Response::KeepSpare)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        locked(&self.all.state).slots.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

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

    #[test]
    fn no_stream_is_chosen_again_before_all_others() {
        let all = Arc::<MovableStreams>::default();
        let _open = Vec::from_iter((0..10).map(|_| all.register()));
        let chosen = Vec::from_iter((0..5).flat_map(|_| all.choose(4)));
        assert_eq!(BTreeSet::from_iter(&chosen[..10]).len(), 10);
        assert_eq!(chosen[..10], chosen[10..]);
    }
}
