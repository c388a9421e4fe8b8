//! The watches of one client stream.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::Sleep;

use super::catch_up::{Chunk, ChunkSize, Compacted, PartialRevision, read_chunk};
use super::hub::Hub;
use super::watcher::{EventFilter, Mailbox, Mode, Watcher};
use super::{MAX_PROGRESS_REQUESTS, MAX_WATCHES_PER_STREAM, stats};
use holdfast_base::types::KeyRange;
use holdfast_fairness::budget::Charge;
use holdfast_mvcc::Event;

/// A watch in its stream and in the hub's index, apart from its keys.
const WATCH_BYTES: usize = 768;

/// The parameters of a new watch.
#[derive(Debug, Clone)]
pub struct WatchSpec {
    /// `None` lets the stream choose an id.
    pub id: Option<i64>,
    pub range: KeyRange,
    /// The first revision to deliver. Zero means the one after the current revision.
    pub start_revision: i64,
    /// Whether events contain the previous pair.
    pub prev_kv: bool,
    /// Skips puts.
    pub no_put: bool,
    /// Skips deletes.
    pub no_delete: bool,
    /// Whether the watch sends a progress notification after an interval without events.
    pub progress_notify: bool,
}

impl WatchSpec {
    /// Watches every change in `range` from `start_revision` on.
    pub fn new(range: KeyRange, start_revision: i64) -> WatchSpec {
        WatchSpec {
            id: None,
            range,
            start_revision,
            prev_kv: false,
            no_put: false,
            no_delete: false,
            progress_notify: false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Created {
    pub id: i64,
    /// The store's revision when the watch was created. Start revision 0 means the one after it.
    pub revision: i64,
}

/// Why a watch was not created. The other watches of the stream are not affected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CreateError {
    #[error("the start revision is negative")]
    NegativeStart,
    #[error("no key can be in the range")]
    EmptyRange,
    #[error("the watch id is in use on the stream")]
    DuplicateId,
    #[error("the stream has {MAX_WATCHES_PER_STREAM} watches, or the client budget is used up")]
    TooMany,
}

/// The next message for the client of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Delivery {
    /// Events of one watch: at least one event, in complete revisions and in order.
    Events { id: i64, events: Vec<Event> },
    /// The watch needs history that was compacted at `compacted`, so it has ended.
    Compacted { id: i64, compacted: i64 },
    /// All events up to `revision` were delivered, for one watch or (`None`) for the whole stream.
    Progress { id: Option<i64>, revision: i64 },
}

/// The watches of one client, used by one task. Dropping the stream ends them.
pub struct WatchStream {
    hub: Hub,
    mailbox: Arc<Mailbox>,
    watches: BTreeMap<i64, Watch>,
    next_id: i64,
    chunk_size: ChunkSize,
    /// The partial revision of the watcher at the front of the mailbox's ready list.
    partial: Option<(PartialRevision, Charge)>,
    /// For the watches.
    charge: Charge,
    /// Whether to let other tasks run first. Set after reading from the history.
    should_yield: bool,
    /// The pending progress requests, each with the store's revision at the time of the request.
    progress_requests: VecDeque<i64>,
    /// How many watchers to serve before checking again whether a progress request can be answered.
    turns_until_progress_check: usize,
    progress_interval: Duration,
    /// Runs while a watch may want progress notifications.
    progress_timer: Option<Pin<Box<Sleep>>>,
    /// Watches that were idle for an interval and need a progress notification.
    progress_due: VecDeque<Arc<Watcher>>,
}

struct Watch {
    watcher: Arc<Watcher>,
    /// As requested: zero means the revision after the watch's creation.
    start_revision: i64,
    progress_notify: bool,
}

fn watch_bytes(range: &KeyRange) -> usize {
    let end_bytes = if let KeyRange::Span { end, .. } = range { end.len() } else { 0 };
    WATCH_BYTES + range.start().len() + end_bytes
}

impl WatchStream {
    pub(super) fn new(hub: Hub, progress_interval: Duration) -> WatchStream {
        stats::add(&hub.counters().streams, 1);
        WatchStream {
            hub,
            mailbox: Arc::default(),
            charge: Charge::default(),
            watches: BTreeMap::new(),
            next_id: 0,
            chunk_size: ChunkSize::default(),
            partial: None,
            should_yield: false,
            progress_requests: VecDeque::new(),
            turns_until_progress_check: 0,
            progress_interval: progress_interval.max(Duration::from_millis(1)),
            progress_timer: None,
            progress_due: VecDeque::new(),
        }
    }

    /// Charges the memory of the stream to the account of `charge` from now on.
    pub fn charge_to(&mut self, mut charge: Charge) {
        for watch in self.watches.values() {
            watch.watcher.state().charge = charge.sibling();
        }
        charge.resize(self.charge.bytes());
        self.charge = charge;
    }

    /// Creates a watch. If it starts in the past, [`WatchStream::next`] reads the history, and also reports if
    /// that was compacted.
    ///
    /// # Errors
    ///
    /// [`CreateError`]. The stream is unchanged.
    pub fn create(&mut self, spec: WatchSpec) -> Result<Created, CreateError> {
        if spec.start_revision < 0 {
            return Err(CreateError::NegativeStart);
        }
        if spec.range.is_empty() {
            return Err(CreateError::EmptyRange);
        }
        if spec.id.is_some_and(|id| self.watches.contains_key(&id)) {
            return Err(CreateError::DuplicateId);
        }
        if self.watches.len() >= MAX_WATCHES_PER_STREAM
            || !self.charge.grow_lasting(watch_bytes(&spec.range))
        {
            return Err(CreateError::TooMany);
        }
        let id = spec.id.unwrap_or_else(|| self.pick_id());
        let revision = self.hub.store().revision();
        let next = if spec.start_revision == 0 { revision + 1 } else { spec.start_revision };
        let filter = EventFilter {
            range: spec.range,
            puts: !spec.no_put,
            deletes: !spec.no_delete,
            prev_kv: spec.prev_kv,
        };
        let watcher = self.hub.create(id, filter, next, &self.mailbox);
        watcher.state().charge = self.charge.sibling();
        let (start_revision, progress_notify) = (spec.start_revision, spec.progress_notify);
        self.watches.insert(id, Watch { watcher, start_revision, progress_notify });
        if spec.progress_notify && self.progress_timer.is_none() {
            self.progress_timer = Some(Box::pin(tokio::time::sleep(self.progress_interval)));
        }
        Ok(Created { id, revision })
    }

    /// The id and the range of each watch.
    pub fn ranges(&self) -> impl Iterator<Item = (i64, &KeyRange)> {
        self.watches.iter().map(|(id, watch)| (*id, watch.watcher.range()))
    }

    fn pick_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Ends a watch and drops its pending events. The id can be reused. Returns false if the watch does not
    /// exist.
    pub fn cancel(&mut self, id: i64) -> bool {
        match self.watches.remove(&id) {
            Some(watch) => {
                self.hub.unregister(&watch.watcher);
                self.charge.resize(self.charge.bytes() - watch_bytes(watch.watcher.range()));
                self.partial.take_if(|(partial, _)| partial.is_for(&watch.watcher));
                true
            }
            None => false,
        }
    }

    /// Requests one [`Delivery::Progress`] for the whole stream, at the store's current revision or later. It
    /// is sent when all watches have received everything up to it, and never if the stream has no watches.
    pub fn request_progress(&mut self) {
        if self.watches.is_empty() {
            return;
        }
        let revision = self.hub.store().revision();
        if self.progress_requests.len() >= MAX_PROGRESS_REQUESTS {
            self.progress_requests.pop_back();
        }
        self.progress_requests.push_back(revision);
        self.turns_until_progress_check = 0;
        self.hub.wake_at(revision, &self.mailbox);
    }

    /// Waits for the next delivery. Serves the watches in turn. Cancel-safe.
    pub async fn next(&mut self) -> Delivery {
        loop {
            // Without this, a stream that always has events would block the other tasks.
            tokio::task::consume_budget().await;
            if std::mem::take(&mut self.should_yield) {
                tokio::task::yield_now().await;
            }
            if let Some(progress) = self.watch_progress() {
                return progress;
            }
            if self.turns_until_progress_check == 0
                && let Some(progress) = self.stream_progress()
            {
                return progress;
            }
            self.turns_until_progress_check = self.turns_until_progress_check.saturating_sub(1);
            match self.mailbox.pop() {
                Some(watcher) => {
                    if let Some(delivery) = self.serve(&watcher) {
                        return delivery;
                    }
                }
                None => {
                    // The last watcher may have caught up since the previous check.
                    if let Some(progress) = self.stream_progress() {
                        return progress;
                    }
                    self.idle().await;
                }
            }
        }
    }

    /// Serves a watcher from the ready list: delivers its queued events, or a chunk of the history.
    fn serve(&mut self, watcher: &Arc<Watcher>) -> Option<Delivery> {
        let id = watcher.id;
        let (queued, mode) = watcher.take();
        match mode {
            Mode::Ended => None,
            Mode::Live => self.events(id, queued),
            Mode::Behind if !queued.is_empty() => {
                self.hub.try_make_live(watcher);
                self.events(id, queued)
            }
            Mode::Behind => {
                self.should_yield = true;
                let partial = self
                    .partial
                    .take()
                    .map(|(partial, _)| partial)
                    .filter(|partial| partial.is_for(watcher));
                match read_chunk(self.hub.store(), watcher, partial, &mut self.chunk_size) {
                    Ok(Chunk::Complete(read)) => {
                        self.hub.try_make_live(watcher);
                        self.events(id, read)
                    }
                    Ok(Chunk::Partial(partial)) => {
                        // The watcher stays first, because the stream stores only one partial revision.
                        let mut charge = self.charge.sibling();
                        charge.resize(partial.list_bytes());
                        self.partial = Some((partial, charge));
                        watcher.return_to_front();
                        None
                    }
                    Err(Compacted { revision }) => {
                        self.cancel(id);
                        Some(Delivery::Compacted { id, compacted: revision })
                    }
                }
            }
        }
    }

    fn events(&self, id: i64, events: Vec<Event>) -> Option<Delivery> {
        self.hub.counters().events.add(events.len() as u64);
        (!events.is_empty()).then_some(Delivery::Events { id, events })
    }

    /// Answers the oldest progress request if all watches have reached its revision.
    ///
    /// A request is dropped if a watch starts at a later revision: a client resumes all its watches after the
    /// progress revision, so that watch would start too early.
    fn stream_progress(&mut self) -> Option<Delivery> {
        if self.watches.is_empty() {
            self.progress_requests.clear();
        }
        while let Some(wanted) = self.progress_requests.front() {
            // Read this before the mailbox. Then everything up to it was delivered or is in the mailbox.
            let published = self.hub.published();
            let revision = self.mailbox.delivered_up_to(published);
            if revision < *wanted {
                // The check walks through the whole ready list, so do it once per round.
                self.turns_until_progress_check = self.mailbox.ready_len();
                return None;
            }
            self.progress_requests.pop_front();
            if self.watches.values().all(|watch| watch.start_revision <= revision) {
                return Some(Delivery::Progress { id: None, revision });
            }
        }
        None
    }

    /// Returns the next progress notification for a watch that was idle for an interval and still is.
    fn watch_progress(&mut self) -> Option<Delivery> {
        if self.progress_timer.as_mut().is_some_and(|timer| timer.now_or_never().is_some()) {
            self.end_interval();
        }
        while let Some(watcher) = self.progress_due.pop_front() {
            let revision = self.hub.published();
            let state = watcher.state();
            if state.mode == Mode::Live && state.quiet && !state.has_queued_events() {
                return Some(Delivery::Progress { id: Some(watcher.id), revision });
            }
        }
        None
    }

    fn end_interval(&mut self) {
        let mut wanted = false;
        let published = self.hub.published();
        for watch in self.watches.values().filter(|watch| watch.progress_notify) {
            wanted = true;
            // For the same reason as in `stream_progress`.
            if watch.start_revision > published {
                continue;
            }
            if std::mem::replace(&mut watch.watcher.state().quiet, true) {
                self.progress_due.push_back(watch.watcher.clone());
            }
        }
        self.progress_timer = wanted.then(|| Box::pin(tokio::time::sleep(self.progress_interval)));
    }

    #[cfg(test)]
    pub(super) fn mailbox(&self) -> &Arc<Mailbox> {
        &self.mailbox
    }

    /// Waits until the mailbox has something or the progress timer elapses.
    async fn idle(&mut self) {
        let more = self.mailbox.notified();
        match &mut self.progress_timer {
            None => more.await,
            Some(timer) => tokio::select! {
                biased;
                () = more => {}
                () = timer => self.end_interval(),
            },
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        for watch in self.watches.values() {
            self.hub.unregister(&watch.watcher);
        }
        stats::subtract(&self.hub.counters().streams, 1);
        // Breaks a reference cycle: watchers own the mailbox, and the mailbox owns the watchers in its ready
        // list.
        self.mailbox.clear();
    }
}
