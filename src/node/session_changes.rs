//! Notifies the stream of each session of the requests that an entry has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;

use futures::task::AtomicWaker;

use super::Node;
use holdfast_base::sync::locked;
use holdfast_base::types::LeaseId;
use holdfast_state_machine::{Effect, ExpiredLease, Machine};

/// The streams of sessions on this member, by lease and a number of their own.
#[derive(Default)]
pub(crate) struct SessionChanges {
    streams: Mutex<BTreeMap<(LeaseId, u64), Arc<Inbox>>>,
    next_number: AtomicU64,
}

#[derive(Default)]
struct Inbox {
    /// Each request is here at most once, however often it has changed.
    ids: Mutex<BTreeSet<u64>>,
    /// Those of them that were removed because the lease had run out.
    expired: Mutex<BTreeSet<u64>>,
    has_session_changed: AtomicBool,
    /// The task of the stream, which is the only one that waits here.
    task: AtomicWaker,
}

/// The requests of one session that have changed. It stops collecting when dropped.
pub struct ChangedRequests<'a> {
    all: &'a SessionChanges,
    key: (LeaseId, u64),
    inbox: Arc<Inbox>,
}

impl SessionChanges {
    pub(super) fn on_expiry(&self, machine: &Machine, requests: &[(ExpiredLease, u64)]) {
        let streams = locked(&self.streams);
        for (lease, id) in
            requests.iter().filter(|(lease, id)| machine.request(lease.id, *id).is_none())
        {
            for (_, inbox) in streams.range((lease.id, 0)..=(lease.id, u64::MAX)) {
                locked(&inbox.expired).insert(*id);
            }
        }
    }

    pub(super) fn on_effects(&self, effects: &[Effect]) {
        let mut streams = None;
        // Grants come last among the effects. Their streams go first, because the next holder waits for nothing else.
        for effect in effects.iter().rev() {
            let &Effect::RequestChanged { lease, id } = effect else { continue };
            let streams = streams.get_or_insert_with(|| locked(&self.streams));
            for (_, inbox) in streams.range((lease, 0)..=(lease, u64::MAX)) {
                match id {
                    0 => inbox.has_session_changed.store(true, Ordering::Release),
                    id => _ = locked(&inbox.ids).insert(id),
                }
                inbox.task.wake();
            }
        }
    }
}

impl Inbox {
    async fn until(&self, is_met: impl Fn() -> bool) {
        let met = std::future::poll_fn(|context| {
            // First, or a change right after the check would wake no task.
            self.task.register(context.waker());
            if is_met() { Poll::Ready(()) } else { Poll::Pending }
        });
        met.await;
    }
}

impl Node {
    /// Collects the changes from now on. It misses those of an installed snapshot, which a leader never receives.
    pub fn changed_requests(&self, lease: LeaseId) -> ChangedRequests<'_> {
        let all = &self.sessions;
        let key = (lease, all.next_number.fetch_add(1, Ordering::Relaxed));
        let inbox = Arc::<Inbox>::default();
        locked(&all.streams).insert(key, inbox.clone());
        ChangedRequests { all, key, inbox }
    }
}

impl ChangedRequests<'_> {
    pub fn take(&self) -> BTreeSet<u64> {
        std::mem::take(&mut locked(&self.inbox.ids))
    }

    /// Whether request `id` was removed because the lease had run out. True only once.
    pub fn take_expiry(&self, id: u64) -> bool {
        locked(&self.inbox.expired).remove(&id)
    }

    /// Returns when [`ChangedRequests::take`] has something.
    pub async fn any(&self) {
        if holdfast_base::mutant::is("session-renewed-overtakes-loss") {
            return std::future::pending().await;
        }
        self.inbox.until(|| !locked(&self.inbox.ids).is_empty()).await;
    }

    /// Returns when the session was attached or has ended since the last call.
    pub async fn session_changed(&self) {
        self.inbox.until(|| self.inbox.has_session_changed.swap(false, Ordering::Acquire)).await;
    }
}

impl Drop for ChangedRequests<'_> {
    fn drop(&mut self) {
        locked(&self.all.streams).remove(&self.key);
    }
}
