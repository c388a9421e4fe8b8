//! Permits for a part of a resource.
//!
//! A few small writes may pass a full log as *overdrafts*, so that releases and light flows do not queue behind a flood.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use tokio::sync::oneshot;

use super::pool::{Pool, Request};
use super::queue::{ClassPath, Item};
use super::units::{Moment, Nanos, Units};
use super::{Flow, Resource, WRITE_COST};
use holdfast_base::mutant;

/// A flow's urgent overdrafts. They suffice to keep or release several locks, but a flood of releases has to queue.
pub const MAX_OVERDRAFTS: Units = Units(16);
/// The overdrafts of all flows. They add at most an eighth to the usual writes ahead of a renewal.
const MAX_ALL_OVERDRAFTS: Units = Units(128);
/// Ordinary writes leave the other half for urgent ones.
const MAX_ORDINARY_OVERDRAFTS: Units = Units(MAX_ALL_OVERDRAFTS.0 / 2);
/// A flow with at most this much in the log is not the one that has filled it.
const LIGHT_FLOW: Units = Units(8);
/// An ordinary overdraft needs room for this multiple of its flow's writes. So the more a flow has, the more it leaves for
/// flows that have nothing.
const HEADROOM_FACTOR: u64 = 4;

/// A part of a resource until this is dropped, or a place in its queue until it is granted.
pub struct Permit {
    flow: Arc<Flow>,
    pub(super) resource: Resource,
    units: Units,
    waiting: Option<Waiting>,
    /// Set if it has been in the queue, which charges its estimated cost to these classes.
    charged: Option<ClassPath>,
    is_overdraft: bool,
    is_urgent: bool,
    /// The measured cost of its work.
    pub(super) cost: Option<Nanos>,
}

struct Waiting {
    granted: oneshot::Receiver<()>,
    since: Moment,
}

impl Flow {
    /// A permit that is granted at once. A small write may exceed the limit if it is urgent, or its flow has few.
    pub fn try_take(
        self: &Arc<Self>,
        resource: Resource,
        units: Units,
        is_urgent: bool,
    ) -> Option<Permit> {
        let mut pool = self.scheduler.pool(resource);
        let is_overdraft = !pool.has_room();
        if is_overdraft {
            if resource != Resource::Log || !self.may_overdraw(&pool, units, is_urgent) {
                return None;
            }
            if is_urgent {
                self.overdrafts.add(units);
            }
            pool.overdrafts += units;
        } else {
            pool.in_use += units;
        }
        let mut permit = self.new_permit(resource, units, is_urgent);
        permit.is_overdraft = is_overdraft;
        Some(permit)
    }

    /// A place in the queue. An urgent one passes the ordinary ones of its flow.
    pub fn request(self: &Arc<Self>, resource: Resource, units: Units, is_urgent: bool) -> Permit {
        let (grant, granted) = oneshot::channel();
        let now = self.scheduler.now();
        let path = self.path();
        let mut pool = self.scheduler.pool(resource);
        let item = Item { cost: units.cost_at(pool.unit_cost), value: Request { units, grant } };
        pool.queue.push(&path, is_urgent, now, item);
        pool.waiting += 1;
        pool.dispatch();
        let mut permit = self.new_permit(resource, units, is_urgent);
        permit.waiting = Some(Waiting { granted, since: now });
        permit.charged = Some(path);
        permit
    }

    fn may_overdraw(&self, log: &Pool, units: Units, is_urgent: bool) -> bool {
        if mutant::is("priority-unbounded") && is_urgent {
            return true;
        }
        if is_urgent {
            self.overdrafts.get() + units <= MAX_OVERDRAFTS
                && log.overdrafts + units <= MAX_ALL_OVERDRAFTS
        } else {
            let own = self.writes.get() + units;
            own <= LIGHT_FLOW && log.overdrafts + own * HEADROOM_FACTOR <= MAX_ORDINARY_OVERDRAFTS
        }
    }

    /// The caller has locked the resource.
    fn new_permit(self: &Arc<Self>, resource: Resource, units: Units, is_urgent: bool) -> Permit {
        if resource == Resource::Log {
            self.writes.add(units);
        }
        Permit {
            flow: self.clone(),
            resource,
            units,
            waiting: None,
            charged: None,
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
        if let Some(Waiting { granted, since }) = &mut self.waiting {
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
        let Permit { ref flow, resource, units, .. } = *self;
        let mut pool = flow.scheduler.pool(resource);
        let is_write = resource == Resource::Log;
        if is_write {
            flow.writes.sub(units);
        }
        if self.waiting.take().is_some_and(|mut it| it.granted.try_recv().is_err()) {
            return pool.cancel();
        }
        let cost =
            self.cost.unwrap_or(if is_write { units.cost_at(WRITE_COST) } else { Nanos::ZERO });
        flow.record_usage(cost);
        if self.is_overdraft {
            if self.is_urgent {
                flow.overdrafts.sub(units);
            }
            pool.overdrafts -= units;
            return;
        }
        if let Some(path) = &self.charged {
            pool.queue.correct(path, units.cost_at(pool.unit_cost), cost);
        }
        if matches!(resource, Resource::Keeping | Resource::Runtime) {
            return flow.scheduler.spend(resource, pool, units, cost);
        }
        if let Some(path) = &self.charged {
            pool.queue.advance(&path.payer, cost);
        }
        pool.release(units);
    }
}
