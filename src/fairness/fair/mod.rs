//! The scheduler: shares a member's time among its clients by hierarchical fair queuing, and keeps some for consensus.
//!
//! All work for a client belongs to the [`Flow`] of its connection, and needs a [`Permit`] for a [`Resource`]. While a
//! resource is used up, each [`Payer`] gets an equal part of it, and each flow an equal part of its payer's.
//! Consensus and apply belong to no flow, and so never wait here. `src/fairness/README.md` gives an overview.
//!
//! | module | |
//! | --- | --- |
//! | [`units`] | the types for time, virtual time and amounts |
//! | [`flow`] | who is charged |
//! | [`queue`] | which waiting work is next |
//! | [`pool`] | how much of a resource is in use |
//! | [`permit`] | taking and returning a part of it |
//! | [`task`] | the time of the runtime's threads, and of those beside it |
//! | [`priority`] | how much priority the tasks have that keep locks |
//! | [`accept`] | when the next connection is accepted |
//! | [`upkeep`] | long work pauses beside writes |
//! | [`overload`] | who the largest consumer is |

mod accept;
mod flow;
mod overload;
mod permit;
mod pool;
mod priority;
mod queue;
mod task;
#[cfg(test)]
mod tests;
mod units;
mod upkeep;

use std::sync::{Arc, Mutex, MutexGuard};

pub use accept::ACCEPTS_PER_TURN;
pub use flow::Flow;
pub use permit::{MAX_OVERDRAFTS, Permit};
pub use task::{Purpose, current, end_step, inherit, on_thread, set_payer, set_purpose};
pub use units::Units;

use self::flow::{FlowKey, Registry};
use self::pool::Pool;
use self::queue::Class;
use self::units::{Moment, Nanos};
use crate::payer::Payer;
use holdfast_base::clock::Clock;
use holdfast_base::sync::locked;

/// The writes in flight. They keep disk and network busy, and a renewal behind them waits for about 10 ms of processor time.
pub const WRITE_UNITS: Units = Units(1_024);
/// What a member spends on one of them. It is not measured, because consensus and apply serve many flows at once.
const WRITE_COST: Nanos = Nanos::from_micros(10);
/// Clients occupy each thread of the runtime for a multiple of this time, before consensus runs again. It is long enough
/// for many calls, and far shorter than the interval of heartbeats.
const QUANTUM: Nanos = Nanos::from_millis(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// Time on the runtime's threads for keeping locks, in one turn. A unit is a nanosecond.
    Keeping,
    /// The same for all other work.
    Runtime,
    /// Writes between their proposal and their apply. A unit is a small write.
    Log,
    /// Threads for large reads and answers. A unit is a thread.
    Reading,
    /// The same for checking passwords.
    Passwords,
}

/// The length of the arrays that a [`Resource`] indexes.
const RESOURCES: usize = 5;

pub struct Scheduler {
    clock: Arc<dyn Clock>,
    pools: [Mutex<Pool>; RESOURCES],
    flows: Mutex<Registry<FlowKey, Flow>>,
    payers: Mutex<Registry<Payer, Class>>,
    throttled_until: Mutex<Option<Moment>>,
    pace: Mutex<upkeep::Pace>,
    overload: Mutex<overload::Detector>,
}

impl Scheduler {
    /// For the current runtime.
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Scheduler> {
        let runtime = tokio::runtime::Handle::try_current();
        let workers = runtime.map_or(1, |it| it.metrics().num_workers()) as u64;
        let quantum = QUANTUM.of_runtime() * workers;
        let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
        // Neither kind of blocking work may take all cores from the runtime.
        let threads = Units((cores / 2).max(1));
        let pools = [
            // Only hundreds of connections fill this, and shorter turns would cost them a quarter of their rate.
            Pool::new(Resource::Keeping, quantum * 12, Nanos(1)),
            // Any flood fills this, and each step of a heartbeat or a renewal then waits for it.
            Pool::new(Resource::Runtime, quantum * 2, Nanos(1)),
            Pool::new(Resource::Log, WRITE_UNITS, WRITE_COST),
            // The estimate matters little, because the measured cost replaces it.
            Pool::new(Resource::Reading, threads, QUANTUM),
            Pool::new(Resource::Passwords, threads, QUANTUM),
        ];
        Arc::new(Scheduler {
            clock,
            pools: pools.map(Mutex::new),
            flows: Mutex::new(Registry::new()),
            payers: Mutex::new(Registry::new()),
            throttled_until: Mutex::default(),
            pace: Mutex::default(),
            overload: Mutex::default(),
        })
    }

    /// How many permits for `resource` are not granted yet.
    pub fn waiting(&self, resource: Resource) -> usize {
        self.pool(resource).waiting
    }

    fn pool(&self, resource: Resource) -> MutexGuard<'_, Pool> {
        locked(&self.pools[resource as usize])
    }

    fn now(&self) -> Moment {
        Moment(self.clock.monotonic().as_nanos() as u64)
    }
}
