//! How much of a resource is in use: a counting semaphore whose waiters are in a fair queue.
//!
//! A request is granted as soon as anything is free, also if it takes more. So every size passes, and delays only what
//! follows it. Each waiting request belongs to a call or an order, whose number the client budget limits.

use tokio::sync::oneshot;

use super::Resource;
use super::queue::FairQueue;
use super::units::{Nanos, Units};

/// The state of one resource. Invariant: nothing waits while something is free.
pub(super) struct Pool {
    pub capacity: Units,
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
    pub fn new(resource: Resource, capacity: Units, unit_cost: Nanos) -> Pool {
        Pool {
            capacity,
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

    pub fn has_room(&self) -> bool {
        self.in_use < self.capacity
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
