//! Reservations for large messages: granted in order, and taken back from clients that stall.
//!
//! A reservation is at risk only while other calls wait. It then has [`GRACE_TICKS`], and after that its message
//! must move at a pace that completes it within [`TRANSFER_TICKS`]. Time is counted in ticks of a task, so a member
//! that is paused or overloaded does not blame its clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::oneshot;

use super::{Account, Budget, Exhausted};
use holdfast_base::sync::locked;

/// How often transfers are judged while calls wait. Short beside the grace, so that its end is noticed in time.
const TICK: Duration = Duration::from_millis(100);
/// A transfer may stall for this long, which outlasts a few retransmissions of TCP.
const GRACE_TICKS: usize = 20;
/// The further time that a whole message earns. With the grace it is below [`MAX_WAIT`].
const TRANSFER_TICKS: usize = 100;
/// A connection has this many times as long if only its own calls wait.
const OWN_WAITERS_FACTOR: usize = 5;

/// How long a call waits before it is refused: longer than a reservation can be kept from it.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(15);

/// The memory of the process is checked after reservations of this size. The allocator keeps what is freed, and
/// may not be able to use it for the next message.
const CHECK_INTERVAL_BYTES: usize = 16 << 20;

/// A waiting request has up to one flow-control window of unread frames. So one may wait for each four windows
/// in the budget's other half.
const BYTES_PER_WAITING_REQUEST: usize = 512 << 10;
/// The waiting requests of one connection must leave most of its window to those that are admitted.
const MAX_WAITING_REQUESTS: usize = 256;

#[derive(Default)]
pub(super) struct Queue {
    next_id: u64,
    reserved_bytes: usize,
    unchecked_bytes: usize,
    granted: BTreeMap<u64, Entry>,
    /// In order of arrival.
    waiting: BTreeMap<u64, (Entry, oneshot::Sender<()>)>,
    waiting_requests: usize,
    /// Whether the task that counts ticks is running.
    has_task: bool,
}

struct Entry {
    account: Arc<Account>,
    bytes: usize,
    is_request: bool,
    progress: Arc<Progress>,
}

#[derive(Default)]
struct Progress {
    ticks: AtomicUsize,
    /// The size of the message while the client sends or receives it, and zero while the member works on it.
    total_bytes: AtomicUsize,
    moved_bytes: AtomicUsize,
}

impl Progress {
    fn allowed_ticks(&self) -> usize {
        let (moved_bytes, total_bytes) =
            (self.moved_bytes.load(Relaxed), self.total_bytes.load(Relaxed));
        let earned = (TRANSFER_TICKS * moved_bytes.min(total_bytes)).checked_div(total_bytes);
        GRACE_TICKS + earned.unwrap_or(TRANSFER_TICKS)
    }
}

/// Whether `bytes` more may be reserved. What exceeds a half of `limit_bytes` is left to [`Budget::check`].
fn fits(reserved_bytes: usize, bytes: usize, limit_bytes: usize) -> bool {
    reserved_bytes + bytes.min(limit_bytes / 2) <= limit_bytes
}

impl Queue {
    pub fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }

    pub fn waiting_calls(&self) -> usize {
        self.waiting.len()
    }

    /// Grants what fits, in order.
    pub fn admit(&mut self, limit_bytes: usize) {
        while let Some(first) = self.waiting.first_entry()
            && fits(self.reserved_bytes, first.get().0.bytes, limit_bytes)
        {
            let (id, (entry, granted)) = first.remove_entry();
            self.waiting_requests -= usize::from(entry.is_request);
            self.grant(id, entry);
            // If the call has ended, dropping its reservation removes the entry.
            _ = granted.send(());
        }
    }

    fn grant(&mut self, id: u64, entry: Entry) {
        self.reserved_bytes += entry.bytes;
        self.granted.insert(id, entry);
    }

    /// Counts a tick. Returns the connections to close: those that are overdue, as far as the waiters need it.
    fn tick(&self) -> Vec<Arc<Account>> {
        let waiters = || self.waiting.values().map(|(entry, _)| entry);
        let first = waiters().next().map(|entry| entry.account.id);
        let only = first.filter(|id| waiters().all(|entry| entry.account.id == *id));
        let mut missing_bytes: usize = waiters().map(|entry| entry.bytes).sum();
        let mut overdue = Vec::new();
        for Entry { account, bytes, progress, .. } in self.granted.values() {
            let factor = if only == Some(account.id) { OWN_WAITERS_FACTOR } else { 1 };
            let ticks = progress.ticks.fetch_add(1, Relaxed);
            if missing_bytes > 0 && ticks >= factor * progress.allowed_ticks() {
                missing_bytes = missing_bytes.saturating_sub(*bytes);
                overdue.push(account.clone());
            }
        }
        overdue
    }
}

/// Memory for one large message, or a place in the queue for it, until this is dropped.
pub(super) struct Reservation {
    account: Arc<Account>,
    id: u64,
    bytes: usize,
    progress: Arc<Progress>,
}

impl Reservation {
    /// Reserves `bytes` if they fit now, even if other calls wait.
    pub fn take(account: &Arc<Account>, bytes: usize) -> Result<Reservation, Exhausted> {
        let budget = &account.budget;
        let mut queue = locked(&budget.queue);
        if !fits(queue.reserved_bytes, bytes, budget.half_bytes()) {
            return Err(Exhausted::Busy);
        }
        let (reservation, entry) = Reservation::new(&mut queue, account, bytes, false);
        queue.grant(reservation.id, entry);
        drop(queue);
        budget.check(bytes).map(|()| reservation)
    }

    /// Reserves `bytes` after the calls that wait already. Cancel-safe.
    pub async fn wait(
        account: &Arc<Account>,
        bytes: usize,
        is_request: bool,
    ) -> Result<Reservation, Exhausted> {
        let budget = &account.budget;
        let limit_bytes = budget.half_bytes();
        // It would block the queue in vain.
        if bytes > limit_bytes && !(budget.has_room)(bytes.saturating_sub(budget.used_bytes())) {
            return Err(Exhausted::TooLarge { bytes });
        }
        let (sender, granted) = oneshot::channel();
        let reservation = {
            let mut queue = locked(&budget.queue);
            let max = (limit_bytes / BYTES_PER_WAITING_REQUEST).clamp(1, MAX_WAITING_REQUESTS);
            if is_request && queue.waiting_requests >= max {
                return Err(Exhausted::Busy);
            }
            let (reservation, entry) = Reservation::new(&mut queue, account, bytes, is_request);
            queue.waiting_requests += usize::from(is_request);
            queue.waiting.insert(reservation.id, (entry, sender));
            queue.admit(limit_bytes);
            if !queue.waiting.is_empty() && !std::mem::replace(&mut queue.has_task, true) {
                tokio::spawn(budget.clone().close_stalled());
            }
            reservation
        };
        granted.await.expect("the sender is kept as long as the reservation waits");
        budget.check(bytes).map(|()| reservation)
    }

    fn new(
        queue: &mut Queue,
        account: &Arc<Account>,
        bytes: usize,
        is_request: bool,
    ) -> (Reservation, Entry) {
        queue.next_id += 1;
        let (account, progress) = (account.clone(), Arc::<Progress>::default());
        let entry =
            Entry { account: account.clone(), bytes, is_request, progress: progress.clone() };
        (Reservation { account, id: queue.next_id, bytes, progress }, entry)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size without waiting.
    ///
    /// # Errors
    ///
    /// If it grows and does not fit. The caller must then drop the reservation.
    pub fn resize(&mut self, bytes: usize) -> Result<(), Exhausted> {
        let (budget, before) = (&self.account.budget, self.bytes);
        let mut queue = locked(&budget.queue);
        let other_bytes = queue.reserved_bytes - before;
        // Most requests need a little more when they are decoded.
        if bytes > before + before / 8 && !fits(other_bytes, bytes, budget.half_bytes()) {
            return Err(Exhausted::Busy);
        }
        queue.granted.get_mut(&self.id).expect("only granted ones are returned").bytes = bytes;
        (queue.reserved_bytes, self.bytes) = (other_bytes + bytes, bytes);
        queue.admit(budget.half_bytes());
        drop(queue);
        if bytes > before { budget.check(bytes - before) } else { Ok(()) }
    }

    /// The client must now send or receive `total_bytes`. Zero: the member has to act.
    pub fn begin_transfer(&self, total_bytes: usize) {
        self.progress.ticks.store(0, Relaxed);
        self.progress.moved_bytes.store(0, Relaxed);
        self.progress.total_bytes.store(total_bytes, Relaxed);
    }

    pub fn advance(&self, bytes: usize) {
        self.progress.moved_bytes.fetch_add(bytes, Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let budget = &self.account.budget;
        let mut queue = locked(&budget.queue);
        if let Some(entry) = queue.granted.remove(&self.id) {
            queue.reserved_bytes -= entry.bytes;
        } else if let Some((entry, _)) = queue.waiting.remove(&self.id) {
            queue.waiting_requests -= usize::from(entry.is_request);
        }
        queue.admit(budget.half_bytes());
    }
}

impl Budget {
    /// Checks that the process really has the `bytes` that were just reserved.
    fn check(&self, bytes: usize) -> Result<(), Exhausted> {
        let mut queue = locked(&self.queue);
        let (reserved_bytes, limit_bytes) = (queue.reserved_bytes, self.half_bytes());
        queue.unchecked_bytes = queue.unchecked_bytes.saturating_add(bytes);
        let is_due = reserved_bytes > limit_bytes || queue.unchecked_bytes >= CHECK_INTERVAL_BYTES;
        drop(queue);
        if is_due {
            if !(self.has_room)(bytes) {
                let is_oversized = bytes > limit_bytes / 2;
                return Err(if is_oversized {
                    Exhausted::TooLarge { bytes }
                } else {
                    Exhausted::Busy
                });
            }
            locked(&self.queue).unchecked_bytes = 0;
        }
        self.peak_bytes.fetch_max(reserved_bytes + self.counted_bytes(), Relaxed);
        Ok(())
    }

    /// Closes connections that keep a reservation too long, until no call waits.
    async fn close_stalled(self: Arc<Budget>) {
        loop {
            tokio::time::sleep(TICK).await;
            let overdue = {
                let mut queue = locked(&self.queue);
                if queue.waiting.is_empty() {
                    queue.has_task = false;
                    return;
                }
                queue.tick()
            };
            for account in overdue {
                account.close("it sends or reads a large message too slowly, and other calls wait");
            }
        }
    }
}
