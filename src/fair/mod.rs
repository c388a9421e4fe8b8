//! The scheduler: shares a member's time fairly among its clients, and keeps some for consensus.
//!
//! All work for a client belongs to the [`Flow`] of its connection, and needs a [`Permit`] for a [`Resource`]. While a
//! resource is used up, flows take turns by what they have cost: first their users, then the connections of each user.
//! Consensus and apply belong to no flow, and so never wait here.
//!
//! | module | |
//! | --- | --- |
//! | [`queue`] | whose turn is next |
//! | [`permit`] | how much of a resource is in use |
//! | [`task`] | the time of the runtime's threads, and of those beside it |
//! | [`gather`] | the writes of several turns share an entry |
//! | [`newcomers`] | when the next connection is accepted |
//! | [`upkeep`] | long work pauses beside writes |
//! | [`overload`] | who the largest consumer is |

mod gather;
mod newcomers;
mod overload;
mod permit;
mod queue;
mod task;
#[cfg(test)]
mod tests;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

pub use newcomers::ACCEPTS_PER_TURN;
pub use permit::{MAX_OVERDRAFTS, Permit};
pub use task::{Purpose, current, end_step, inherit, is_starved, on_thread, set_purpose, set_user};

use self::permit::Supply;
use self::queue::{Payers, Share};
use crate::clock::Clock;

/// The writes in flight. They keep disk and network busy, and a renewal behind them waits for about 10 ms of processor time.
pub const WRITE_UNITS: u64 = 1_024;
/// What a member spends on one of them.
const WRITE_NANOS: u64 = 10_000;
/// Clients occupy each thread of the runtime for a multiple of this time, before consensus runs again.
const TURN_NANOS: u64 = 1_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// Nanoseconds on the runtime's threads for keeping locks, in one turn.
    Keeping,
    /// The same for all other work.
    Runtime,
    /// Units of writes between their proposal and their apply.
    Log,
    /// Threads for large reads and answers.
    Reading,
    /// Threads that check passwords.
    Passwords,
}

const RESOURCES: usize = 5;

pub struct Scheduler {
    clock: Arc<dyn Clock>,
    supplies: [Mutex<Supply>; RESOURCES],
    flows: Mutex<Registry<Flow>>,
    users: Mutex<Registry<Share>>,
    pace: Mutex<upkeep::Pace>,
    overload: Mutex<overload::Detector>,
}

impl Scheduler {
    /// For the current runtime.
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Scheduler> {
        let runtime = tokio::runtime::Handle::try_current();
        let turn = TURN_NANOS * runtime.map_or(1, |it| it.metrics().num_workers()) as u64;
        let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
        let threads = (cores / 2).max(1);
        let supplies = [
            // Only hundreds of connections fill this, and shorter turns would cost them a quarter of their rate.
            Supply::new(Resource::Keeping, 3 * turn..=12 * turn, 1),
            Supply::new(Resource::Runtime, turn..=2 * turn, 1),
            Supply::new(Resource::Log, WRITE_UNITS / 8..=WRITE_UNITS, WRITE_NANOS),
            Supply::new(Resource::Reading, threads..=threads, TURN_NANOS),
            Supply::new(Resource::Passwords, threads..=threads, TURN_NANOS),
        ];
        let (flows, users, pace, overload) = Default::default();
        Arc::new(Scheduler {
            clock,
            supplies: supplies.map(Mutex::new),
            flows,
            users,
            pace,
            overload,
        })
    }

    /// The flow of the connection from `address`, at this member or at one that forwards its sessions.
    pub fn flow(self: &Arc<Self>, address: &str) -> Arc<Flow> {
        let user = self.user("");
        lock(&self.flows).get(address, |id| Flow {
            scheduler: self.clone(),
            payers: Mutex::new([user, Arc::new(Share::new(id, address, self.now()))]),
            step_nanos: AtomicU64::new(0),
            starts_paid_at: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            overdrafts: AtomicU64::new(0),
        })
    }

    /// The user of the connection from `address`, if that has a flow.
    pub fn user_at(&self, address: &str) -> Option<String> {
        let flow = lock(&self.flows).by_name.get(address)?.upgrade()?;
        let [user, _] = flow.payers();
        Some(user.name.to_string())
    }

    /// How many permits for `resource` are not granted yet.
    pub fn waiting(&self, resource: Resource) -> usize {
        self.supply(resource).waiting
    }

    fn user(&self, name: &str) -> Arc<Share> {
        lock(&self.users).get(name, |id| Share::new(id, name, self.now()))
    }

    fn supply(&self, resource: Resource) -> MutexGuard<'_, Supply> {
        lock(&self.supplies[resource as usize])
    }

    /// In nanoseconds, like all times and costs here.
    fn now(&self) -> u64 {
        self.clock.monotonic().as_nanos() as u64
    }
}

/// The work of one connection.
pub struct Flow {
    scheduler: Arc<Scheduler>,
    /// The user of its latest call, and the connection as a part of that user. Callers without a login count as one
    /// user, whose name is empty.
    payers: Mutex<Payers>,
    /// What its ordinary calls have lately taken for a step.
    step_nanos: AtomicU64,
    /// When it will have earned the priority of the tasks that it has begun.
    starts_paid_at: AtomicU64,
    /// The units of its permits for the log, and those by which its urgent ones exceed the supply.
    writes: AtomicU64,
    overdrafts: AtomicU64,
}

impl Flow {
    fn payers(&self) -> Payers {
        lock(&self.payers).clone()
    }

    fn set_user(&self, name: &str) {
        let [user, connection] = &mut *lock(&self.payers);
        if *user.name != *name {
            (*user, *connection) =
                (self.scheduler.user(name), Arc::new(connection.for_another_user()));
        }
    }

    fn count(&self, nanos: u64) {
        lock(&self.payers).iter().for_each(|it| _ = it.used.fetch_add(nanos, Relaxed));
    }
}

/// Values by name, as long as they are in use.
struct Registry<T> {
    by_name: BTreeMap<Box<str>, Weak<T>>,
    last_id: u64,
    /// Unused names are removed when there are this many names.
    sweep_at: usize,
}

impl<T> Default for Registry<T> {
    fn default() -> Self {
        Registry { by_name: BTreeMap::new(), last_id: 0, sweep_at: 0 }
    }
}

impl<T> Registry<T> {
    fn get(&mut self, name: &str, make: impl FnOnce(u64) -> T) -> Arc<T> {
        if let Some(found) = self.by_name.get(name).and_then(Weak::upgrade) {
            return found;
        }
        if self.by_name.len() >= self.sweep_at {
            self.by_name.retain(|_, value| value.strong_count() > 0);
            self.sweep_at = 2 * self.by_name.len();
        }
        self.last_id += 1;
        let made = Arc::new(make(self.last_id));
        self.by_name.insert(name.into(), Arc::downgrade(&made));
        made
    }

    fn all(&self) -> Vec<Arc<T>> {
        self.by_name.values().filter_map(Weak::upgrade).collect()
    }
}

/// No code of a client runs under these locks, so its panic leaves them consistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
