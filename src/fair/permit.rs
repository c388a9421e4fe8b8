//! Permits for a part of a resource.
//!
//! A permit is granted as soon as anything is free, also if it takes more. So every size passes, and delays only what
//! follows it. Each waiting permit belongs to a call or an order, whose number the client budget limits.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use tokio::sync::oneshot;

use super::queue::{FairQueue, Item, Payers};
use super::{Flow, Resource, Scheduler, WRITE_NANOS};

/// How many units a connection may have beyond a supply, to keep or release its locks.
pub const MAX_OVERDRAFTS: u64 = 16;
/// How many all connections may have together.
const MAX_ALL_OVERDRAFTS: u64 = 128;
/// A connection with at most this many units in the log is not the one that has filled it.
const MODEST_UNITS: u64 = 8;
/// Supplies stay small for this long after the member was stopped, because all work in them then takes much longer.
const SHRUNK_NANOS: u64 = 2_000_000_000;

/// The state of one resource. Invariant: nothing waits while something is free.
pub(super) struct Supply {
    pub capacity: u64,
    pub least: u64,
    free: i64,
    /// Units beyond the supply. They take nothing from it, so that the queue still advances.
    overdrafts: u64,
    /// Until when only `least` is offered.
    shrunk_until: Option<u64>,
    /// The expected cost of one unit.
    unit_nanos: u64,
    queue: FairQueue<(u64, oneshot::Sender<()>)>,
    pub waiting: usize,
    /// Items of the queue whose permits were dropped.
    cancelled: usize,
    /// The nanoseconds that the present turn has used. Only the runtime's resources have turns.
    pub spent: u64,
    /// Whether a task was spawned to end the turn.
    pub is_turn_ending: bool,
}

impl Supply {
    pub fn new(resource: Resource, sizes: RangeInclusive<u64>, unit_nanos: u64) -> Supply {
        let (least, capacity) = sizes.into_inner();
        let (free, queue) = (capacity.cast_signed(), FairQueue::new(resource));
        Supply {
            capacity,
            least,
            free,
            unit_nanos,
            queue,
            overdrafts: 0,
            shrunk_until: None,
            waiting: 0,
            cancelled: 0,
            spent: 0,
            is_turn_ending: false,
        }
    }

    pub fn offered(&self) -> u64 {
        if self.shrunk_until.is_some() { self.least } else { self.capacity }
    }

    pub fn has_room(&self) -> bool {
        self.free > (self.capacity - self.offered()).cast_signed()
    }

    /// Call [`Supply::add`] next.
    pub fn grow_if_due(&mut self, scheduler: &Scheduler) {
        self.shrunk_until.take_if(|until| *until < scheduler.now());
    }

    /// Changes what is free, and grants permits for it.
    pub fn add(&mut self, units: i64) {
        self.free += units;
        while self.has_room()
            && let Some((units, grant)) = self.queue.pop()
        {
            match grant.send(()) {
                Ok(()) => {
                    (self.free, self.waiting) = (self.free - units.cast_signed(), self.waiting - 1)
                }
                Err(()) => self.cancelled -= 1,
            }
        }
    }

    fn cancel(&mut self) {
        (self.waiting, self.cancelled) = (self.waiting - 1, self.cancelled + 1);
        if self.cancelled > self.waiting {
            self.queue.retain(|(_, grant)| !grant.is_closed());
            self.cancelled = 0;
        }
    }
}

/// A part of a resource until this is dropped, or a place in its queue until it is granted.
pub struct Permit {
    flow: Arc<Flow>,
    pub(super) resource: Resource,
    units: u64,
    /// Its grant, and since when it waits.
    waiting: Option<(oneshot::Receiver<()>, u64)>,
    /// Set if it has been in the queue, which has charged them.
    payers: Option<Payers>,
    is_overdraft: bool,
    is_urgent: bool,
    /// The measured cost of its work.
    pub(super) cost: Option<u64>,
}

impl Scheduler {
    pub(super) fn was_stopped(&self) -> bool {
        self.supply(Resource::Log).shrunk_until.is_some_and(|until| self.now() <= until)
    }

    /// A thread of the runtime was kept from running.
    pub(super) fn note_stop(&self) {
        for resource in [Resource::Keeping, Resource::Runtime, Resource::Log] {
            self.supply(resource).shrunk_until = Some(self.now() + SHRUNK_NANOS);
        }
    }
}

impl Flow {
    /// A permit that is granted at once. A small write may exceed the supply if it is urgent, or its connection has few.
    pub fn try_take(
        self: &Arc<Self>,
        resource: Resource,
        units: u64,
        is_urgent: bool,
    ) -> Option<Permit> {
        let mut supply = self.scheduler.supply(resource);
        let is_overdraft = !supply.has_room();
        if is_overdraft {
            let mut may_exceed = match is_urgent {
                true => {
                    self.overdrafts.load(Relaxed) + units <= MAX_OVERDRAFTS
                        && supply.overdrafts + units <= MAX_ALL_OVERDRAFTS
                }
                false => {
                    // The more it has, the more it leaves for connections that have nothing.
                    let own = self.writes.load(Relaxed) + units;
                    own <= MODEST_UNITS && supply.overdrafts + 4 * own <= MAX_ALL_OVERDRAFTS / 2
                }
            };
            if crate::mutant::is("priority-unbounded") {
                may_exceed |= is_urgent;
            }
            if !(may_exceed && resource == Resource::Log) {
                return None;
            }
            self.overdrafts.fetch_add(units * u64::from(is_urgent), Relaxed);
            supply.overdrafts += units;
        } else {
            supply.free -= units.cast_signed();
        }
        self.writes.fetch_add(units * u64::from(resource == Resource::Log), Relaxed);
        Some(Permit {
            flow: self.clone(),
            resource,
            units,
            waiting: None,
            payers: None,
            is_overdraft,
            is_urgent,
            cost: None,
        })
    }

    /// A place in the queue. An urgent one passes the ordinary ones of its connection.
    pub fn request(self: &Arc<Self>, resource: Resource, units: u64, is_urgent: bool) -> Permit {
        let ((grant, granted), now, payers) =
            (oneshot::channel(), self.scheduler.now(), self.payers());
        let mut supply = self.scheduler.supply(resource);
        let item = Item { cost: units * supply.unit_nanos, value: (units, grant) };
        supply.queue.push(&payers, is_urgent, now, item);
        self.writes.fetch_add(units * u64::from(resource == Resource::Log), Relaxed);
        supply.waiting += 1;
        supply.add(0);
        let waiting = Some((granted, now));
        Permit {
            flow: self.clone(),
            resource,
            units,
            waiting,
            payers: Some(payers),
            is_overdraft: false,
            is_urgent,
            cost: None,
        }
    }
}

impl Permit {
    pub async fn granted(mut self) -> Permit {
        std::future::poll_fn(|context| self.poll_granted(context)).await;
        self
    }

    pub(super) fn poll_granted(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Some((granted, since)) = &mut self.waiting {
            ready!(granted.poll_unpin(context))
                .expect("the queue keeps a permit until it is granted");
            self.flow.scheduler.note_wait(*since);
            self.waiting = None;
        }
        Poll::Ready(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let (flow, resource, units) = (&self.flow, self.resource, self.units);
        let mut supply = flow.scheduler.supply(resource);
        flow.writes.fetch_sub(units * u64::from(resource == Resource::Log), Relaxed);
        if self.waiting.take().is_some_and(|(mut granted, _)| granted.try_recv().is_err()) {
            return supply.cancel();
        }
        let cost =
            self.cost.unwrap_or(if resource == Resource::Log { units * WRITE_NANOS } else { 0 });
        flow.count(cost);
        if self.is_overdraft {
            flow.overdrafts.fetch_sub(units * u64::from(self.is_urgent), Relaxed);
            return supply.overdrafts -= units;
        }
        let excess = cost.cast_signed() - (units * supply.unit_nanos).cast_signed();
        self.payers.iter().for_each(|payers| supply.queue.correct(payers, excess));
        if matches!(resource, Resource::Keeping | Resource::Runtime) {
            return flow.scheduler.spend(resource, supply, units, cost);
        }
        if let Some([user, _]) = &self.payers {
            supply.queue.advance(user, cost);
        }
        supply.grow_if_due(&flow.scheduler);
        supply.add(units.cast_signed());
    }
}
