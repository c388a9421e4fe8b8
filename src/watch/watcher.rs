//! One watch from the publisher's side, and the mailbox of its stream.
//!
//! Lock order: hub, watcher, ready list of a mailbox.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;

use super::stats::{self, Counters};
use super::{EVENT_OVERHEAD_BYTES, QUEUE_BYTES};
use holdfast_base::mutant;
use holdfast_base::types::KeyRange;
use holdfast_fairness::budget::{Charge, Level, SMALL_BYTES};
use holdfast_mvcc::Event;

/// Which events a watch wants.
#[derive(Debug, Clone)]
pub struct EventFilter {
    pub range: KeyRange,
    pub puts: bool,
    pub deletes: bool,
    pub prev_kv: bool,
}

impl EventFilter {
    /// Returns the event in the form that this watch wants, or `None` if it does not want it. The key must be
    /// in its range.
    pub fn apply(&self, event: &Event) -> Option<Event> {
        let wanted = if event.record.is_tombstone() { self.deletes } else { self.puts };
        wanted.then(|| Event {
            record: event.record.clone(),
            prev: if self.prev_kv { event.prev.clone() } else { None },
        })
    }
}

/// The size of an event in a queue.
pub fn event_bytes(event: &Event) -> usize {
    let prev = event.prev.as_ref().map_or(0, |prev| prev.key().len() + prev.value().len());
    EVENT_OVERHEAD_BYTES + event.record.key().len() + event.record.value().len() + prev
}

pub struct Watcher {
    pub id: i64,
    serial: u64,
    pub filter: EventFilter,
    pub mailbox: Arc<Mailbox>,
    counters: Arc<Counters>,
    /// The index among the watchers of the same range. Protected by the hub's lock.
    slot: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// In the hub's index: receives every published event.
    Live,
    /// Not in the index: its stream reads the history for it.
    Behind,
    Ended,
}

pub struct State {
    pub mode: Mode,
    /// The first revision that was neither delivered nor queued. Not updated while the watcher is live and
    /// receives no events.
    pub next: i64,
    /// Events of complete revisions, in order.
    queue: Vec<Event>,
    queue_bytes: usize,
    /// For the part of the queue that found a backlog in the stream. It may keep compacted records in memory.
    pub charge: Charge,
    /// Whether the watcher is in its mailbox's ready list, or about to be added.
    in_ready_list: bool,
    /// Whether no event was delivered since the last progress interval.
    pub quiet: bool,
}

/// The result of offering events to a live watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferResult {
    Done,
    /// The stream was idle, and its wake-up is deferred: the caller must schedule a call to
    /// [`Mailbox::end_deferral`].
    Deferred,
    /// The stream's queue is full. The watcher is now behind and must be removed from the index.
    Full,
}

impl State {
    pub fn has_queued_events(&self) -> bool {
        !self.queue.is_empty()
    }
}

impl Watcher {
    /// Creates a watcher that is behind and not in its mailbox's ready list.
    pub fn new(
        id: i64,
        serial: u64,
        filter: EventFilter,
        next: i64,
        mailbox: Arc<Mailbox>,
        counters: Arc<Counters>,
    ) -> Arc<Watcher> {
        let state = State {
            mode: Mode::Behind,
            next,
            queue: Vec::new(),
            queue_bytes: 0,
            charge: Charge::default(),
            in_ready_list: false,
            quiet: true,
        };
        let slot = AtomicUsize::new(usize::MAX);
        Arc::new(Watcher { id, serial, filter, mailbox, counters, slot, state: Mutex::new(state) })
    }

    /// A number that increases with each watcher of the hub.
    pub fn serial(&self) -> u64 {
        self.serial
    }

    pub fn range(&self) -> &KeyRange {
        &self.filter.range
    }

    pub fn slot(&self) -> usize {
        self.slot.load(Ordering::Relaxed)
    }

    pub fn set_slot(&self, slot: usize) {
        self.slot.store(slot, Ordering::Relaxed);
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics with a watcher locked")
    }

    /// Offers a live watcher all events of `revision` in its range. Called under the hub's lock.
    pub fn offer<'a>(
        self: &Arc<Watcher>,
        revision: i64,
        events: impl Iterator<Item = &'a Event>,
    ) -> OfferResult {
        let mut state = self.state();
        if revision < state.next {
            return OfferResult::Done;
        }
        let (mut bytes, mut count) = (0, 0);
        for event in events.filter_map(|event| self.filter.apply(event)) {
            bytes += event_bytes(&event);
            state.queue.push(event);
            count += 1;
            if bytes > QUEUE_BYTES {
                // The queue is full and will be dropped, so the other events do not matter.
                break;
            }
        }
        if bytes == 0 {
            return OfferResult::Done;
        }
        stats::add(&self.counters.pending_events, count);
        state.queue_bytes += bytes;
        let queued_bytes = self.mailbox.queued_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if queued_bytes > QUEUE_BYTES
            || queued_bytes > SMALL_BYTES && !state.charge.grow_within(Level::Half, bytes)
        {
            // Everything before the queued events was delivered.
            state.next = state.queue[0].record.mod_revision().main;
            if mutant::is("watch-forgets-its-queue") {
                state.next = revision + 1;
            }
            state.mode = Mode::Behind;
            self.clear(&mut state);
            self.enqueue(state);
            return OfferResult::Full;
        }
        if mark_ready(state) && self.mailbox.push_deferred(self.clone()) {
            OfferResult::Deferred
        } else {
            OfferResult::Done
        }
    }

    /// Makes a live watcher read the history after `published`. It must have been removed from the index. Its
    /// queued events remain.
    pub fn fall_behind(self: &Arc<Watcher>, published: i64) {
        let mut state = self.state();
        state.mode = Mode::Behind;
        state.next = state.next.max(published + 1);
        self.enqueue(state);
    }

    /// Adds the watcher to its mailbox's ready list, unless it is already there, and wakes the stream.
    pub fn enqueue(self: &Arc<Watcher>, state: MutexGuard<'_, State>) {
        if mark_ready(state) {
            self.mailbox.push(self.clone());
        }
    }

    /// Returns a watcher that is behind, and was just taken from the ready list, to the front of that list.
    pub fn return_to_front(self: &Arc<Watcher>) {
        self.state().in_ready_list = true;
        self.mailbox.push_front(self.clone());
    }

    /// Returns the queued events and the mode of a watcher that was just taken from the ready list.
    pub fn take(&self) -> (Vec<Event>, Mode) {
        let mut state = self.state();
        state.in_ready_list = false;
        let events = std::mem::take(&mut state.queue);
        stats::subtract(&self.counters.pending_events, events.len());
        self.clear(&mut state);
        if !events.is_empty() {
            state.quiet = false;
        }
        (events, state.mode)
    }

    /// Ends the watcher and drops its queue. Returns its previous mode. Called under the hub's lock.
    pub fn end(&self) -> Mode {
        let mut state = self.state();
        self.clear(&mut state);
        std::mem::replace(&mut state.mode, Mode::Ended)
    }

    /// The first revision that was not delivered to the stream. Only for a watcher in the ready list.
    fn first_undelivered(&self) -> i64 {
        let state = self.state();
        match (state.queue.first(), state.mode) {
            (Some(event), _) => event.record.mod_revision().main,
            (None, Mode::Behind) => state.next,
            (None, Mode::Live | Mode::Ended) => i64::MAX,
        }
    }

    fn clear(&self, state: &mut State) {
        let events = std::mem::take(&mut state.queue);
        stats::subtract(&self.counters.pending_events, events.len());
        state.charge.resize(0);
        let bytes = std::mem::take(&mut state.queue_bytes);
        self.mailbox.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// Marks the watcher as being in the ready list. Returns whether the caller has to add it.
fn mark_ready(mut state: MutexGuard<'_, State>) -> bool {
    !std::mem::replace(&mut state.in_ready_list, true)
}

/// The queue of watchers that a stream has to serve.
///
/// A stream sleeps only after [`Mailbox::pop`] returned nothing. If the ready list was empty, adding the next
/// watcher wakes the stream or schedules a deferred wake-up. Otherwise a deferred wake-up is already
/// scheduled. Either way, no wake-up is lost.
#[derive(Default)]
pub struct Mailbox {
    ready_list: Mutex<ReadyList>,
    /// Notified when the ready list has a watcher to serve, and for progress.
    ready: Notify,
    /// The size of all queues of the stream's watchers. Only the publisher adds to it, under the hub's lock. So
    /// it exceeds the limit only while an event is being offered.
    queued_bytes: AtomicUsize,
}

#[derive(Default)]
struct ReadyList {
    /// Watchers with queued events, and watchers that are behind. Each occurs at most once, and they are served
    /// in turn.
    watchers: VecDeque<Arc<Watcher>>,
    /// Whether the wake-up of the stream is deferred. Adding a watcher that is behind ends the deferral.
    is_deferred: bool,
    /// Whether [`Mailbox::end_deferral`] will be called.
    is_wake_scheduled: bool,
}

impl Mailbox {
    /// Adds a watcher that has only new events. Returns true if the caller must schedule a call to
    /// [`Mailbox::end_deferral`].
    fn push_deferred(&self, watcher: Arc<Watcher>) -> bool {
        let mut ready_list = self.lock();
        ready_list.watchers.push_back(watcher);
        // The watcher is served together with those that are already in the ready list.
        if ready_list.watchers.len() > 1 {
            return false;
        }
        ready_list.is_deferred = true;
        !std::mem::replace(&mut ready_list.is_wake_scheduled, true)
    }

    /// Ends the deferral and wakes the stream. Called once per scheduled wake-up.
    pub fn end_deferral(&self) {
        let mut ready_list = self.lock();
        ready_list.is_wake_scheduled = false;
        let was_deferred = std::mem::take(&mut ready_list.is_deferred);
        drop(ready_list);
        if was_deferred {
            self.wake();
        }
    }

    /// Adds a watcher and wakes the stream, even if its wake-up was deferred.
    fn push(&self, watcher: Arc<Watcher>) {
        let mut ready_list = self.lock();
        ready_list.watchers.push_back(watcher);
        let was_deferred = std::mem::take(&mut ready_list.is_deferred);
        let first = ready_list.watchers.len() == 1;
        drop(ready_list);
        if first || was_deferred {
            self.wake();
        }
    }

    /// As [`Mailbox::push`], but at the front. Only called by the stream itself, which is awake.
    fn push_front(&self, watcher: Arc<Watcher>) {
        let mut ready_list = self.lock();
        ready_list.watchers.push_front(watcher);
        ready_list.is_deferred = false;
    }

    pub fn wake(&self) {
        self.ready.notify_one();
    }

    /// Returns when the ready list may have a watcher or a progress notification may be due. Cancel-safe: no
    /// wake-up is lost.
    pub async fn notified(&self) {
        self.ready.notified().await;
    }

    /// Takes the next watcher to serve. `None` if the ready list is empty or the wake-up is deferred.
    pub fn pop(&self) -> Option<Arc<Watcher>> {
        let mut ready_list = self.lock();
        if ready_list.is_deferred { None } else { ready_list.watchers.pop_front() }
    }

    pub fn ready_len(&self) -> usize {
        self.lock().watchers.len()
    }

    /// The revision up to which the stream has received everything. Before the call, everything up to
    /// `published` must have been offered to the live watchers.
    pub fn delivered_up_to(&self, published: i64) -> i64 {
        // Copies the ready list, because a watcher's lock must be taken before the list's.
        let ready_list = self.lock().watchers.clone();
        ready_list.iter().map(|watcher| watcher.first_undelivered() - 1).fold(published, i64::min)
    }

    #[cfg(test)]
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes.load(Ordering::Relaxed)
    }

    pub fn clear(&self) {
        self.lock().watchers.clear();
    }

    fn lock(&self) -> MutexGuard<'_, ReadyList> {
        self.ready_list.lock().expect("no thread panics with a mailbox locked")
    }
}
