//! How much of a resource is in use: a counting semaphore whose waiters are in a fair queue.
//!
//! A request is granted as soon as anything is free, also if it takes more. So every size passes, and delays only what
//! follows it. Each waiting request belongs to a call or an order, whose number the client budget limits.
//!
//! A member is *throttled* when the kernel stops its threads, as at a container's limit of processor time. All work then
//! takes much longer, so the pools shrink.

use std::ops::RangeInclusive;

use tokio::sync::oneshot;

use super::queue::FairQueue;
use super::units::{Moment, Nanos, Units};
use super::{Resource, Scheduler};

/// Pools stay small for this long after a thread was stopped. It spans many periods of a container's limit, which are
/// 100 ms by default, so they do not grow between two stops.
const THROTTLED_FOR: Nanos = Nanos::from_secs(2);

/// The state of one resource. Invariant: nothing waits while something is free.
pub(super) struct Pool {
    pub capacity: Units,
    pub throttled_capacity: Units,
    throttled_until: Option<Moment>,
    /// Includes the time that the present turn has spent.
    pub in_use: Units,
    /// Granted beyond the limit. They are not part of `in_use`, so that the queue still advances.
    pub overdrafts: Units,
    /// The estimated cost of one unit.
    pub unit_cost: Nanos,
    pub queue: FairQueue<Request>,
    pub waiting: usize,
    /// Requests in the queue whose permits were dropped.
    cancelled: usize,
    /// What the present turn has used. Only the runtime's resources have turns.
    pub spent: Units,
    /// Whether a task was spawned to end the turn.
    pub is_turn_ending: bool,
}

pub(super) struct Request {
    pub units: Units,
    pub grant: oneshot::Sender<()>,
}

impl Pool {
    /// `capacities` reach from that of a throttled member to the usual one.
    pub fn new(resource: Resource, capacities: RangeInclusive<Units>, unit_cost: Nanos) -> Pool {
        Pool {
            capacity: *capacities.end(),
            throttled_capacity: *capacities.start(),
            throttled_until: None,
            in_use: Units::ZERO,
            overdrafts: Units::ZERO,
            unit_cost,
            queue: FairQueue::new(resource),
            waiting: 0,
            cancelled: 0,
            spent: Units::ZERO,
            is_turn_ending: false,
        }
    }

    pub fn limit(&self) -> Units {
        if self.throttled_until.is_some() { self.throttled_capacity } else { self.capacity }
    }

    pub fn has_room(&self) -> bool {
        self.in_use < self.limit()
    }

    /// Call [`Pool::release`] next.
    pub fn grow_if_due(&mut self, scheduler: &Scheduler) {
        self.throttled_until.take_if(|until| *until < scheduler.now());
    }

    pub fn release(&mut self, units: Units) {
        self.in_use -= units;
        self.dispatch();
    }

    /// Grants requests while there is room.
    pub fn dispatch(&mut self) {
        while self.has_room()
            && let Some(request) = self.queue.pop()
        {
            if request.grant.send(()).is_ok() {
                self.in_use += request.units;
                self.waiting -= 1;
            } else {
                self.cancelled -= 1;
            }
        }
    }

    /// Counts a request whose receiver was dropped. Such requests are removed once they are the majority.
    pub fn cancel(&mut self) {
        self.waiting -= 1;
        self.cancelled += 1;
        if self.cancelled > self.waiting {
            self.queue.retain(|request| !request.grant.is_closed());
            self.cancelled = 0;
        }
    }
}

impl Scheduler {
    pub(super) fn is_throttled(&self) -> bool {
        self.pool(Resource::Log).throttled_until.is_some_and(|until| self.now() <= until)
    }

    /// A thread of the runtime was kept from running.
    pub(super) fn note_throttling(&self) {
        let now = self.now();
        for resource in [Resource::Keeping, Resource::Runtime, Resource::Log] {
            self.pool(resource).throttled_until = Some(now + THROTTLED_FOR);
        }
    }
}
