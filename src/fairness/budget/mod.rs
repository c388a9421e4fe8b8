//! The client budget: a bound on the memory that the clients of a member occupy.
//!
//! The budget has two halves, so that no amount of large messages delays a small call:
//!
//! | half | for | when it fills up |
//! | --- | --- | --- |
//! | [`Charge`]s, [`account`] | connections, calls, watches, small messages, unread frames | see [`Level`] |
//! | reservations, [`reservations`] | large requests and answers, before they are allocated | calls wait in order, and connections that stall are closed |
//!
//! Idle [`sessions`] have a pool beside the halves.
//!
//! Each connection has an [`Account`], and each call on it a [`CallMemory`]. [`Backlog`] estimates what the HTTP
//! library buffers. Closing a connection is the only way to free those buffers, so it is the last resort of both
//! halves.
//!
//! An account belongs to a user ([`tenancy`]). The [`ledger`] sums what each user keeps open, [`shares`] refuses the new
//! work of the largest, and [`eviction`] closes its connections. `src/fairness/README.md` explains the design.
//!
//! Invariants:
//!
//! - A charge never waits.
//! - An account's tenancy is locked before the ledger, and neither is locked while a connection is closed.
//! - A call does not wait for a reservation while it keeps the one of its request, so waiters cannot block each other.
//! - One reservation may exceed the budget if the process has the memory, so a lone call is served.

mod account;
mod backlog;
mod call;
mod eviction;
mod ledger;
mod reservations;
mod sessions;
mod shares;
mod status;
mod tenancy;

#[cfg(test)]
mod share_tests;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::Notify;
use tokio::time::Instant;

pub use self::account::{Account, Charge};
pub use self::backlog::Backlog;
pub use self::call::{CallKind, CallMemory, SMALL_BYTES, Unsent};
pub use self::ledger::Limit;
pub use self::shares::MAX_LOCK_STREAMS;
pub use self::tenancy::Holding;

use self::ledger::Ledger;
use self::reservations::Queue;
use holdfast_base::metrics::Counter;
use holdfast_base::sync::locked;

/// Whether the process can allocate this many more bytes.
pub type HasRoom = dyn Fn(usize) -> bool + Send + Sync;

/// Why memory was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exhausted {
    /// Other calls use the budget. A later attempt may succeed.
    Busy,
    /// The caller's user has its share of this limit.
    OverShare(Limit),
    /// The process lacks the memory for one message that needs this much.
    TooLarge { bytes: usize },
}

/// How much of their half the charges use, in eighths, and what happens from there on.
#[derive(Debug, Clone, Copy)]
pub enum Level {
    /// Messages of medium size need a reservation, and watches with a backlog read the history instead.
    Half = 4,
    /// Streams wait until their messages are sent. Heavy connections get no further streams, watches and waiters.
    Tight = 6,
    /// Heavy connections get no further calls, except those that release or renew something.
    Critical = 7,
    /// The heaviest connections of the largest user are closed.
    Full = 8,
    /// The calls of closed connections are slow to end, so every connection with many calls counts as heavy.
    Overdrawn = 12,
}

impl Level {
    fn of(self, half_bytes: usize) -> usize {
        half_bytes / 8 * self as usize
    }
}

/// The budget of one member.
pub struct Budget {
    half_bytes: AtomicUsize,
    charged_bytes: AtomicUsize,
    /// The part of `charged_bytes` that belongs to closed connections, and is about to be freed.
    closing_bytes: AtomicUsize,
    /// The highest use since [`Budget::take_peak_bytes`].
    peak_bytes: AtomicUsize,
    accounts: Mutex<Accounts>,
    queue: Mutex<Queue>,
    sessions: sessions::Pool,
    ledger: Mutex<Ledger>,
    /// When a displacement last found no connection to close.
    searched_in_vain_at: Mutex<Option<Instant>>,
    lacks_descriptors: Notify,
    has_room: Box<HasRoom>,
    pub refused_calls: Counter,
    pub closed_connections: Counter,
}

#[derive(Default)]
struct Accounts {
    next_id: u64,
    /// Oldest first.
    open: BTreeMap<u64, Weak<Account>>,
}

impl Budget {
    pub fn new(limit_bytes: usize, has_room: Box<HasRoom>) -> Arc<Budget> {
        Arc::new(Budget {
            half_bytes: AtomicUsize::new(limit_bytes / 2),
            charged_bytes: AtomicUsize::new(0),
            closing_bytes: AtomicUsize::new(0),
            peak_bytes: AtomicUsize::new(0),
            accounts: Mutex::default(),
            queue: Mutex::default(),
            sessions: sessions::Pool::default(),
            ledger: Mutex::default(),
            searched_in_vain_at: Mutex::default(),
            lacks_descriptors: Notify::new(),
            has_room,
            refused_calls: Counter::default(),
            closed_connections: Counter::default(),
        })
    }

    /// A budget that ignores how much memory the process has.
    pub fn fixed(limit_bytes: usize) -> Arc<Budget> {
        Budget::new(limit_bytes, Box::new(|_| true))
    }

    pub fn limit_bytes(&self) -> usize {
        2 * self.half_bytes()
    }

    /// Changes the limit. Closes connections if their charges exceed the new one.
    pub fn set_limit_bytes(&self, bytes: usize) {
        self.half_bytes.store(bytes / 2, Relaxed);
        locked(&self.queue).admit(self.half_bytes());
        self.enforce();
    }

    /// The sum of all charges and reservations, without what the pool of sessions covers.
    pub fn used_bytes(&self) -> usize {
        self.counted_bytes() + locked(&self.queue).reserved_bytes()
    }

    /// The highest use since the previous call, as far as reservations and closed connections have recorded it.
    pub fn take_peak_bytes(&self) -> usize {
        let used_bytes = self.used_bytes();
        self.peak_bytes.swap(used_bytes, Relaxed).max(used_bytes)
    }

    /// How many calls wait for a reservation.
    pub fn waiting_calls(&self) -> usize {
        locked(&self.queue).waiting_calls()
    }

    /// Whether the charges have reached `level`.
    pub fn is_at(&self, level: Level) -> bool {
        self.counted_bytes() > self.bytes_at(level)
    }

    fn half_bytes(&self) -> usize {
        self.half_bytes.load(Relaxed)
    }

    fn bytes_at(&self, level: Level) -> usize {
        level.of(self.half_bytes())
    }

    /// The charges that count against their half.
    fn counted_bytes(&self) -> usize {
        self.charged_bytes.load(Relaxed).saturating_sub(self.pooled_bytes())
    }

    /// The charges of open connections.
    fn staying_bytes(&self) -> usize {
        // Both counters change in two steps, so either may briefly be ahead.
        let closing_bytes = self.closing_bytes.load(Relaxed).cast_signed().max(0).cast_unsigned();
        self.counted_bytes().saturating_sub(closing_bytes)
    }

    /// How many connections each user has.
    pub fn connections_by_user(&self) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        for account in self.open_accounts() {
            let tenancy = locked(&account.tenancy);
            if tenancy.connections() > 0 {
                *counts.entry(tenancy.payer.to_string()).or_default() += 1;
            }
        }
        counts
    }

    /// Oldest first.
    fn open_accounts(&self) -> Vec<Arc<Account>> {
        // Dropping an account takes the lock, so none is dropped in this statement.
        let mut all: Vec<_> =
            locked(&self.accounts).open.values().filter_map(Weak::upgrade).collect();
        all.retain(|account| !account.is_closed());
        all
    }

    fn refuse(&self, reason: Exhausted) -> Exhausted {
        self.refused_calls.increment();
        reason
    }
}
