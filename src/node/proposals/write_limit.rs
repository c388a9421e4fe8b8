//! Admission control: limits the number of writes in flight.
//!
//! Entries are applied in order, so a renewal or an unlock takes as long as everything that was proposed before it. That
//! is why only [`CAPACITY`] writes are in flight at once, and all others wait here in the order of their arrival.
//! Commands that renew or release something do not wait:
//!
//! ```text
//! put, txn, grant, lock ---> [ wait in order ] ---> [ CAPACITY ] ---> log ---> applied
//! renew, revoke, unlock ------------------------------------------> log ---> applied
//! ```
//!
//! Leases are therefore renewed in time under any write load. A write that would time out in the queue is
//! rejected up front, while it is still certain to have had no effect.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::window::Share;
use crate::machine::{
    Command, DeleteRange, Enqueue, Fenced, Join, KvWrite, Txn, TxnOp, View, WriteFrom,
};
use crate::mutant;
use crate::node::{Failure, Node, locked};
use crate::types::{KeyRange, LeaseId};

/// The limit of writes in flight: 1,024 small writes, or 8 MiB. It is enough to keep disk and network busy, and takes
/// a tenth of a second on a slow machine.
const CAPACITY: u32 = 1024;
/// A write takes one unit of [`CAPACITY`], plus one per this many bytes.
const BYTES_PER_UNIT: u64 = 8 << 10;

/// Writes that may wait, and their bytes. At either limit, further ones are rejected.
const MAX_WAITING: usize = 100_000;
const MAX_WAITING_BYTES: u64 = 256 << 20;

/// The pace of the queue is measured over at least this time.
const WINDOW: Duration = Duration::from_millis(250);
/// A longer gap between admissions indicates a leader change rather than a slow queue, and restarts the
/// measurement.
const MAX_ADMISSION_GAP: Duration = Duration::from_secs(2);

/// Rejections are delayed by this long, because many clients retry immediately and each rejection has a cost.
const REJECTION_PAUSE: Duration = Duration::from_millis(100);

/// Counts a write as in flight until it is dropped.
pub(crate) struct Permit {
    _units: OwnedSemaphorePermit,
    _bytes: Option<Share>,
}

#[cfg(test)]
impl From<OwnedSemaphorePermit> for Permit {
    fn from(units: OwnedSemaphorePermit) -> Permit {
        Permit { _units: units, _bytes: None }
    }
}

pub(in crate::node) struct WriteLimit {
    capacity: Arc<Semaphore>,
    queue: Mutex<Queue>,
}

impl Default for WriteLimit {
    fn default() -> WriteLimit {
        WriteLimit {
            capacity: Arc::new(Semaphore::new(CAPACITY as usize)),
            queue: Mutex::default(),
        }
    }
}

/// The writes that wait, and how fast they are admitted. Times are on the monotonic clock.
#[derive(Debug, Default)]
struct Queue {
    calls: usize,
    bytes: u64,
    /// Time from one admission to the next in the last window; zero if not known.
    pace: Duration,
    window_start: Duration,
    admitted_in_window: u32,
    last_admitted: Duration,
    /// Whether the operator was warned since the queue was last empty.
    is_reported: bool,
}

impl Queue {
    fn join(&mut self, bytes: u64, now: Duration) {
        if self.calls == 0 {
            *self = Queue { window_start: now, last_admitted: now, ..Queue::default() };
        }
        self.calls += 1;
        self.bytes += bytes;
    }

    fn on_admitted(&mut self, now: Duration) {
        if now.saturating_sub(self.last_admitted) > MAX_ADMISSION_GAP {
            (self.window_start, self.admitted_in_window) = (now, 0);
        }
        self.last_admitted = now;
        self.admitted_in_window += 1;
        let took = now.saturating_sub(self.window_start);
        if took >= WINDOW {
            self.pace = took / self.admitted_in_window;
            (self.window_start, self.admitted_in_window) = (now, 0);
        }
    }

    /// How long a write that arrives now will probably wait.
    fn expected_wait(&self) -> Duration {
        self.pace.saturating_mul(u32::try_from(self.calls).unwrap_or(u32::MAX))
    }
}

/// A write in the queue, until it is admitted or its caller gives up.
struct QueueSlot<'a> {
    queue: &'a Mutex<Queue>,
    bytes: u64,
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        let mut queue = locked(self.queue);
        queue.calls -= 1;
        queue.bytes -= self.bytes;
    }
}

impl Node {
    /// Waits until `command` may be proposed. It counts as in flight until the permit is dropped.
    ///
    /// # Errors
    ///
    /// [`Failure::TooManyRequests`] if it would wait for more than half of the time that a call may take.
    pub(super) async fn admit(&self, command: &Command) -> Result<Option<Permit>, Failure> {
        let bytes = command.growth_bytes();
        let Some(units) = self.take_units(command, bytes).await? else { return Ok(None) };
        let window = &self.proposals.window;
        let share = match window.try_enter(bytes) {
            None if must_wait(command, || self.view()) => Some(window.enter(bytes).await),
            share => share,
        };
        Ok(Some(Permit { _units: units, _bytes: share }))
    }

    /// The result of [`Node::admit`], unless `command` would have to wait.
    pub(super) fn admit_at_once(&self, command: &Command) -> Option<Option<Permit>> {
        let (bytes, capacity) = (command.growth_bytes(), &self.proposals.write_limit.capacity);
        let units = capacity.clone().try_acquire_many_owned(units_of(bytes)).ok();
        match units.and_then(|units| Some((units, self.proposals.window.try_enter(bytes)?))) {
            Some((units, share)) => Some(Some(Permit { _units: units, _bytes: Some(share) })),
            None => (!must_wait(command, || self.view())).then_some(None),
        }
    }

    async fn take_units(
        &self,
        command: &Command,
        bytes: u64,
    ) -> Result<Option<OwnedSemaphorePermit>, Failure> {
        let units = units_of(bytes);
        let limit = &self.proposals.write_limit;
        if let Ok(permit) = limit.capacity.clone().try_acquire_many_owned(units) {
            return Ok(Some(permit));
        }
        if !must_wait(command, || self.view()) && !mutant::is("renewals-queue") {
            return Ok(None);
        }
        let Some(place) = self.join_queue(bytes) else {
            tokio::time::sleep(REJECTION_PAUSE).await;
            return Err(Failure::TooManyRequests);
        };
        let permit = limit.capacity.clone().acquire_many_owned(units).await;
        let permit = permit.expect("the semaphore is never closed");
        locked(&limit.queue).on_admitted(self.clock.monotonic());
        drop(place);
        Ok(Some(permit))
    }

    fn join_queue(&self, bytes: u64) -> Option<QueueSlot<'_>> {
        let mut queue = locked(&self.proposals.write_limit.queue);
        let wait = queue.expected_wait();
        if wait > self.limits.call_timeout / 2
            || queue.calls >= MAX_WAITING
            || queue.bytes + bytes > MAX_WAITING_BYTES
        {
            self.meters().writes_rejected.increment();
            if !std::mem::replace(&mut queue.is_reported, true) {
                tracing::warn!(
                    waiting = queue.calls,
                    expected_wait_ms = wait.as_millis() as u64,
                    "this member is overloaded: rejecting writes that would wait too long; leases are still renewed"
                );
            }
            return None;
        }
        queue.join(bytes, self.clock.monotonic());
        Some(QueueSlot { queue: &self.proposals.write_limit.queue, bytes })
    }

    /// Takes the entire write capacity until the permit is dropped.
    #[cfg(test)]
    pub fn occupy_write_limit(&self) -> OwnedSemaphorePermit {
        self.proposals
            .write_limit
            .capacity
            .clone()
            .try_acquire_many_owned(CAPACITY)
            .expect("no write is in flight")
    }

    /// How many writes wait to be proposed.
    pub(in crate::node) fn writes_waiting(&self) -> usize {
        locked(&self.proposals.write_limit.queue).calls
    }
}

fn units_of(bytes: u64) -> u32 {
    u32::try_from(1 + bytes / BYTES_PER_UNIT).unwrap_or(CAPACITY).min(CAPACITY)
}

/// Whether `command` must queue when the limit is reached. Renewals and releases bypass the queue, because
/// other clients depend on them. So does deleting a single leased key, which is probably a lock or a
/// registration.
pub(super) fn must_wait(command: &Command, view: impl Fn() -> View) -> bool {
    // If the queue key already exists, its owner is rejoining after a lost connection and bypasses the limit.
    let exists = |place: &Enqueue| view().get(&place.key()).is_some();
    let has_lease = |key: &[u8]| view().get(key).is_some_and(|pair| pair.lease() != LeaseId::NONE);
    let write = match command {
        Command::DeleteRange(delete) => return !deletes_one(delete, &has_lease),
        Command::Txn(txn) => return !releases(txn, &has_lease),
        Command::Fenced(write)
        | Command::WriteFrom(WriteFrom { write, .. })
        | Command::FencedShared { write: WriteFrom { write, .. }, .. } => write,
        Command::JoinWithClaim(claimed) => return !exists(claimed.enqueue()),
        Command::Join(Join { enqueue, .. }) | Command::Enqueue(enqueue) => return !exists(enqueue),
        _ => return command.growth_bytes() > 0,
    };
    let Fenced { write, .. } = write;
    match write {
        KvWrite::Put(_) => true,
        KvWrite::DeleteRange(delete) => !deletes_one(delete, &has_lease),
        KvWrite::Txn(txn) => !releases(txn, &has_lease),
    }
}

fn deletes_one(delete: &DeleteRange, is_wanted: &impl Fn(&[u8]) -> bool) -> bool {
    matches!(&delete.range, KeyRange::One(key) if is_wanted(key))
}

/// Whether the only write in `txn` deletes one leased key, which is how some client lock recipes unlock.
fn releases(txn: &Txn, has_lease: &impl Fn(&[u8]) -> bool) -> bool {
    let mut writes =
        txn.success.iter().chain(&txn.failure).filter(|op| !matches!(op, TxnOp::Range(_)));
    match (writes.next(), writes.next()) {
        (Some(TxnOp::DeleteRange(delete)), None) => deletes_one(delete, has_lease),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A queue of `calls` that has admitted one call each millisecond for a while.
    fn steady(calls: usize) -> Queue {
        let mut queue = Queue::default();
        (0..calls).for_each(|_| queue.join(1, Duration::ZERO));
        (1..=300).for_each(|nth| queue.on_admitted(MS * nth));
        queue
    }

    #[test]
    fn the_expected_wait_grows_with_the_queue() {
        assert_eq!(
            [steady(10), steady(2_000)].map(|queue| queue.expected_wait()),
            [10 * MS, 2_000 * MS]
        );
    }

    #[test]
    fn a_change_of_leader_does_not_count_as_a_slow_queue() {
        let mut queue = steady(1_000);
        (0..200).for_each(|nth| queue.on_admitted(MS * (9_000 + nth)));
        assert_eq!(queue.expected_wait(), 1_000 * MS);
    }

    #[test]
    fn an_earlier_overload_is_forgotten_once_nothing_waits() {
        let mut queue = steady(0);
        assert_ne!(queue.pace, Duration::ZERO);
        queue.join(1, 400 * MS);
        assert_eq!(queue.expected_wait(), Duration::ZERO);
    }
}
