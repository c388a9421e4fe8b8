//! Passes each published event to the live watchers that want it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::index::Index;
use super::stats::{self, Counters, WatchStats};
use super::stream::WatchStream;
use super::watcher::{EventFilter, Mailbox, Mode, OfferResult, Watcher};
use holdfast_mvcc::{Event, Store};

/// See [`Hub::pause`]. The timers of the runtime have a resolution of one millisecond.
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(15);
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(5);

/// The fan-out decays by 1/16 with each publication.
const FAN_OUT_DECAY: usize = 16;

/// How many streams a round wakes before the other tasks run. Tokio polls for I/O, and resumes tasks that
/// yielded, only after 61 tasks, so waking many more at once would delay the rest.
const WAKE_UPS_PER_YIELD: usize = 64;

/// Connects the applier with all watch streams of this member. Clones share the same hub.
#[derive(Clone)]
pub struct Hub(Arc<Inner>);

struct Inner {
    store: Store,
    /// The last published revision. Written under the lock, after the watchers have received the events. So a
    /// reader finds all events up to this revision in the mailboxes.
    published: AtomicI64,
    /// How many watchers were ever created.
    next_serial: AtomicU64,
    /// How many watchers recently received the same event: a decaying maximum.
    fan_out: AtomicUsize,
    /// Notified when a stream's wake-up is deferred.
    round_due: Notify,
    live: Mutex<HubState>,
    counters: Arc<Counters>,
}

#[derive(Default)]
struct HubState {
    index: Index,
    /// Streams that wait for a revision. Each is woken and removed when its revision is published. A stream
    /// occurs at most once for each of its progress requests, whose number is limited.
    revision_waiters: Vec<(i64, Arc<Mailbox>)>,
    /// Streams that the next round wakes, without duplicates.
    deferred: Vec<Weak<Mailbox>>,
}

impl Hub {
    /// Creates a hub at the store's current revision. Call this before the applier continues.
    pub fn new(store: Store) -> Hub {
        let published = AtomicI64::new(store.revision());
        Hub(Arc::new(Inner {
            store,
            published,
            next_serial: AtomicU64::new(0),
            fan_out: AtomicUsize::new(0),
            round_due: Notify::new(),
            live: Mutex::default(),
            counters: Arc::default(),
        }))
    }

    /// Statistics about the watches of this member.
    pub fn stats(&self) -> WatchStats {
        self.0.counters.stats()
    }

    pub(super) fn counters(&self) -> &Arc<Counters> {
        &self.0.counters
    }

    /// Creates a stream without watches. An idle watch that asked for progress notifications gets one per
    /// `progress_interval`.
    pub fn stream(&self, progress_interval: Duration) -> WatchStream {
        WatchStream::new(self.clone(), progress_interval)
    }

    /// Passes the events of `revision` to the live watchers. Wakes idle streams that got events, or defers this
    /// to the next round. Never waits for a client.
    ///
    /// Only the applier calls this, in the order of revisions, for each entry, after the revision is visible in the
    /// store. A revision that was skipped to has no events.
    ///
    /// # Panics
    ///
    /// If `revision` is not higher than the last one: watchers would receive it twice.
    pub fn publish(&self, revision: i64, events: &[Event]) {
        if events.is_empty() && revision <= self.published() {
            return;
        }
        let mut live = self.lock();
        assert!(
            revision > self.published(),
            "revision {revision} is published after {}",
            self.published()
        );
        let mut offered = match events {
            [event] => live.offer_one(revision, event),
            events => live.offer_many(revision, events),
        };
        for watcher in offered.full {
            live.index.remove(&watcher);
            stats::subtract(&self.0.counters.live, 1);
        }
        self.record_fan_out(offered.watchers);
        self.set_published(&mut live, revision);
        if self.pause().is_zero() {
            end_deferrals(&offered.deferred);
        } else if !offered.deferred.is_empty() {
            live.deferred.append(&mut offered.deferred);
            self.0.round_due.notify_one();
        }
    }

    /// Updates the fan-out after an event went to this many watchers. If only some keys have many watchers,
    /// their events set the pace and the others let it decay.
    pub(super) fn record_fan_out(&self, watchers: usize) {
        let fan_out = self.0.fan_out.load(Ordering::Relaxed);
        let fan_out = watchers.max(fan_out - fan_out.div_ceil(FAN_OUT_DECAY));
        self.0.fan_out.store(fan_out, Ordering::Relaxed);
    }

    /// Wakes the streams whose wake-up was deferred, in rounds with pauses in between. Runs forever. Each
    /// member needs one such task, otherwise events with many watchers are not delivered.
    pub async fn run_deferred_wake_ups(self) {
        let mut last_round = Instant::now();
        loop {
            self.0.round_due.notified().await;
            let due = last_round + self.pause();
            if Instant::now() < due {
                tokio::time::sleep_until(due).await;
            }
            let started_at = Instant::now();
            if self.wake_deferred().await {
                last_round = started_at;
            }
        }
    }

    /// Runs one round. Returns false if no wake-up was deferred.
    pub(super) async fn wake_deferred(&self) -> bool {
        let deferred = std::mem::take(&mut self.lock().deferred);
        for mailboxes in deferred.chunks(WAKE_UPS_PER_YIELD) {
            // Let the other tasks run first: they answer the last write and process the next one.
            tokio::task::yield_now().await;
            end_deferrals(mailboxes);
        }
        !deferred.is_empty()
    }

    /// The time between the starts of two rounds, in which streams collect events.
    ///
    /// If a thousand streams want each event, sending one message per event and stream would take most of the
    /// time, and several new events would arrive before the last stream gets the first. So the pause is a
    /// multiple of the time that waking all streams takes. After a longer idle time the first event starts a
    /// round at once. With few watchers there are no rounds, and each event wakes its streams.
    pub(super) fn pause(&self) -> Duration {
        let watchers = u32::try_from(self.0.fan_out.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
        let pause = PAUSE_PER_WATCHER.saturating_mul(watchers).min(MAX_PAUSE);
        if pause < MIN_PAUSE { Duration::ZERO } else { pause }
    }

    /// Makes every live watcher fall behind and continue from the history, after a snapshot replaced the
    /// store's content. The applier calls this before it continues.
    pub fn reset(&self) {
        let mut live = self.lock();
        for watcher in live.index.drain() {
            stats::subtract(&self.0.counters.live, 1);
            watcher.fall_behind(self.published());
        }
        self.set_published(&mut live, self.store().revision());
    }

    pub(super) fn store(&self) -> &Store {
        &self.0.store
    }

    /// The last revision whose events have reached the watchers. At most the store's revision.
    pub(super) fn published(&self) -> i64 {
        self.0.published.load(Ordering::Acquire)
    }

    /// Creates a watcher for `mailbox`. It is live if `next` was not published yet. Otherwise it is behind,
    /// and in the mailbox's ready list.
    pub(super) fn create(
        &self,
        id: i64,
        filter: EventFilter,
        next: i64,
        mailbox: &Arc<Mailbox>,
    ) -> Arc<Watcher> {
        let serial = self.0.next_serial.fetch_add(1, Ordering::Relaxed);
        let counters = self.0.counters.clone();
        stats::add(&counters.watchers, 1);
        let watcher = Watcher::new(id, serial, filter, next, mailbox.clone(), counters);
        self.try_make_live(&watcher);
        watcher
    }

    /// Makes a watcher live if it has read everything up to the last published revision. Otherwise returns it
    /// to its mailbox's ready list.
    pub(super) fn try_make_live(&self, watcher: &Arc<Watcher>) {
        // The lock blocks publications, so the watcher receives every later one.
        let mut live = self.lock();
        let mut state = watcher.state();
        if state.next > self.published() {
            state.mode = Mode::Live;
            drop(state);
            live.index.insert(watcher.clone());
            stats::add(&self.0.counters.live, 1);
        } else {
            watcher.enqueue(state);
        }
    }

    /// Ends a watcher. It receives no more events.
    pub(super) fn unregister(&self, watcher: &Watcher) {
        let mut live = self.lock();
        match watcher.end() {
            Mode::Live => {
                live.index.remove(watcher);
                stats::subtract(&self.0.counters.live, 1);
                stats::subtract(&self.0.counters.watchers, 1);
            }
            Mode::Behind => stats::subtract(&self.0.counters.watchers, 1),
            Mode::Ended => {}
        }
    }

    /// Wakes `mailbox` when `revision`, which is already visible in the store, is published.
    pub(super) fn wake_at(&self, revision: i64, mailbox: &Arc<Mailbox>) {
        let mut live = self.lock();
        if self.published() < revision {
            live.revision_waiters.push((revision, mailbox.clone()));
        }
    }

    /// For tests: how many watchers receive events as they are applied.
    pub fn live_watchers(&self) -> usize {
        self.lock().index.len()
    }

    fn set_published(&self, live: &mut HubState, revision: i64) {
        self.0.published.store(revision, Ordering::Release);
        live.revision_waiters.retain(|(expected, mailbox)| {
            let reached = *expected <= revision;
            if reached {
                mailbox.wake();
            }
            !reached
        });
    }

    fn lock(&self) -> MutexGuard<'_, HubState> {
        self.0.live.lock().expect("no thread panics with the hub locked")
    }
}

/// Performs the deferred wake-up of these streams, if they still exist.
fn end_deferrals(deferred: &[Weak<Mailbox>]) {
    deferred.iter().filter_map(Weak::upgrade).for_each(|mailbox| mailbox.end_deferral());
}

/// The combined result of offering a revision's events to the watchers.
#[derive(Default)]
struct OfferSummary {
    /// How many watchers the events were offered to.
    watchers: usize,
    /// Watchers that fell behind.
    full: Vec<Arc<Watcher>>,
    /// Streams whose wake-up is deferred.
    deferred: Vec<Weak<Mailbox>>,
}

impl OfferSummary {
    fn record(&mut self, watcher: &Arc<Watcher>, result: OfferResult) {
        self.watchers += 1;
        match result {
            OfferResult::Done => {}
            OfferResult::Deferred => self.deferred.push(Arc::downgrade(&watcher.mailbox)),
            OfferResult::Full => self.full.push(watcher.clone()),
        }
    }
}

impl HubState {
    fn offer_one(&self, revision: i64, event: &Event) -> OfferSummary {
        let mut offered = OfferSummary::default();
        self.index.visit(event.record.key(), |watcher| {
            offered.record(watcher, watcher.offer(revision, [event].into_iter()));
        });
        offered
    }

    /// As [`HubState::offer_one`], for several events. Each watcher gets all of its events at once, so a stream
    /// never sees a part of a revision.
    fn offer_many(&self, revision: i64, events: &[Event]) -> OfferSummary {
        let matches = self.matches(events);
        let mut offers = Vec::new();
        for Match { watchers, runs } in matches.values() {
            offers.extend(watchers.iter().map(|watcher| (watcher, runs)));
        }
        offers.sort_unstable_by_key(|(watcher, _)| watcher.serial());
        let mut offered = OfferSummary::default();
        for (watcher, runs) in offers {
            let events = runs.iter().flat_map(|run| &events[run.clone()]);
            offered.record(watcher, watcher.offer(revision, events));
        }
        offered
    }

    /// By the serial of the first watcher.
    fn matches(&self, events: &[Event]) -> BTreeMap<u64, Match<'_>> {
        let mut matches = BTreeMap::new();
        for (order, event) in events.iter().enumerate() {
            self.index.visit_groups(event.record.key(), |watchers| {
                let empty = || Match { watchers, runs: Vec::new() };
                let runs = &mut matches.entry(watchers[0].serial()).or_insert_with(empty).runs;
                match runs.last_mut() {
                    Some(run) if run.end == order => run.end += 1,
                    _ => runs.push(order..order + 1),
                }
            });
        }
        matches
    }
}

/// The watchers of one range, and the positions of their events in a revision. A delete and the end of a lease have their
/// events in the order of keys, so each takes one run, however many keys and watchers it concerns.
struct Match<'a> {
    watchers: &'a [Arc<Watcher>],
    runs: Vec<Range<usize>>,
}

#[cfg(test)]
mod tests {
    use crate::WatchSpec;
    use crate::testing::{Fixture, all};

    #[test]
    fn matching_a_large_revision_takes_no_memory_for_each_event_and_watcher() {
        let mut fixture = Fixture::new();
        (0..100).for_each(|number| _ = fixture.put(&number.to_string(), ""));
        let mut stream = fixture.stream();
        (0..20).for_each(|_| _ = stream.create(WatchSpec::new(all(), 0)).unwrap());
        let live = fixture.hub.lock();
        let matches = live.matches(&fixture.history);
        let sizes = matches.values().map(|it| (it.watchers.len(), it.runs.len(), it.runs[0].len()));
        assert_eq!(Vec::from_iter(sizes), [(20, 1, 100)]);
    }
}
