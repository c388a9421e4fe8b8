//! What one connection occupies, apart from large messages.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use tokio::time::Instant;

use super::tenancy::Tenancy;
use super::{Backlog, Budget, Holding, Level, Limit};
use holdfast_base::sync::locked;

/// Set in `Account::charged` once the connection is closed. In one atomic with the sum, so that each change
/// counts either before or after the closing.
const CLOSED: usize = 1 << (usize::BITS - 1);

/// A connection is heavy if it has more than this fraction of what all may have. On the smallest member that is
/// about 30 streams, which an ordinary client does not reach.
const HEAVY_DIVISOR: usize = 64;

/// A connection with up to this many calls is refused only if it is heavy, so that a flood does not shut out a client
/// that makes one call after another.
const FEW_CALLS: usize = 16;

/// A connection that has used locks or leases counts this many times less when one must be closed, because its
/// client may lose its place in a queue.
const LOCK_USER_DIVISOR: usize = 8;

/// The part of a [`Budget`] that belongs to one connection.
pub struct Account {
    pub(super) budget: Arc<Budget>,
    pub(super) id: u64,
    pub(super) peer: Option<SocketAddr>,
    charged: AtomicUsize,
    pub(super) open_calls: AtomicUsize,
    pub(super) uses_locks: AtomicBool,
    pub(super) backlog: Arc<Backlog>,
    pub(super) tenancy: Mutex<Tenancy>,
    /// The number of its [`Holding`]s.
    pub(super) holdings: AtomicUsize,
    pub(super) opened_at: Instant,
    /// The task that serves the connection.
    task: AtomicWaker,
}

impl Account {
    /// Opens the account of a connection from `peer`.
    pub fn open(
        budget: &Arc<Budget>,
        peer: Option<SocketAddr>,
        backlog: Arc<Backlog>,
    ) -> Arc<Account> {
        let mut accounts = locked(&budget.accounts);
        accounts.next_id += 1;
        let account = Arc::new(Account {
            budget: budget.clone(),
            id: accounts.next_id,
            peer,
            charged: AtomicUsize::new(0),
            open_calls: AtomicUsize::new(0),
            uses_locks: AtomicBool::new(false),
            backlog,
            tenancy: Mutex::default(),
            holdings: AtomicUsize::new(0),
            opened_at: Instant::now(),
            task: AtomicWaker::new(),
        });
        accounts.open.insert(account.id, Arc::downgrade(&account));
        account
    }

    /// An empty charge to this account.
    pub fn charge(self: &Arc<Account>) -> Charge {
        Charge { account: Some(self.clone()), bytes: 0, is_lasting: false }
    }

    pub fn charged_bytes(&self) -> usize {
        self.charged.load(Relaxed) & !CLOSED
    }

    /// Ready when the connection must be closed. Only one task may wait for it.
    pub fn poll_closed(&self, context: &Context<'_>) -> Poll<()> {
        self.task.register(context.waker());
        if self.is_closed() { Poll::Ready(()) } else { Poll::Pending }
    }

    pub fn is_closed(&self) -> bool {
        self.charged.load(Relaxed) & CLOSED != 0
    }

    pub(super) fn is_heavy(&self) -> bool {
        self.charged_bytes() > self.budget.half_bytes() / HEAVY_DIVISOR
    }

    /// Whether further work must be refused, if it is refused from `level` on.
    pub(super) fn is_refused_at(&self, level: Level) -> bool {
        self.budget.is_at(level)
            && (self.is_heavy() && !self.is_crowded_by_another()
                || self.is_closed()
                || self.budget.is_at(Level::Overdrawn) && self.open_calls.load(Relaxed) > FEW_CALLS)
    }

    /// Counts a refusal by [`Account::is_refused_at`]. One of lasting work may be a leak, so the log names its user.
    pub(super) fn note_refusal(&self, is_lasting: bool) {
        self.budget.refused_calls.increment();
        if is_lasting {
            let reason = "the memory for clients is short, and its connection is among the largest";
            tracing::warn!(user = %self.payer(), reason, "refused new work of a user");
        }
    }

    /// Whether the connection must read in small steps, so that its calls are refused before they add up.
    pub fn is_throttled(&self) -> bool {
        self.budget.is_at(Level::Critical) && (self.is_heavy() || self.budget.is_at(Level::Full))
    }

    /// The rank among the connections to close. An idle one loses least by it, a lock's holder most.
    pub(super) fn weight(&self) -> usize {
        let factor = if self.open_calls.load(Relaxed) == 0 { 2 } else { 1 };
        let divisor = if self.uses_locks.load(Relaxed) { LOCK_USER_DIVISOR } else { 1 };
        // What the pool covers would free nothing for other clients.
        let session_bytes = locked(&self.tenancy).session_bytes();
        self.charged_bytes().saturating_sub(session_bytes) * factor / divisor
    }

    pub(super) fn add(&self, bytes: usize) {
        let budget = &self.budget;
        if self.charged.fetch_add(bytes, Relaxed) & CLOSED != 0 {
            budget.closing_bytes.fetch_add(bytes, Relaxed);
        }
        if budget.charged_bytes.fetch_add(bytes, Relaxed) + bytes > budget.half_bytes() {
            budget.enforce();
        }
    }

    pub(super) fn release(&self, bytes: usize) {
        self.budget.charged_bytes.fetch_sub(bytes, Relaxed);
        if self.charged.fetch_sub(bytes, Relaxed) & CLOSED != 0 {
            self.budget.closing_bytes.fetch_sub(bytes, Relaxed);
        }
    }

    pub(super) fn close(&self, reason: &'static str) {
        let charged = self.charged.fetch_or(CLOSED, Relaxed);
        if charged & CLOSED != 0 {
            return;
        }
        self.budget.closing_bytes.fetch_add(charged, Relaxed);
        self.budget.closed_connections.increment();
        self.change_tenancy(|tenancy| tenancy.is_evicted = true);
        self.task.wake();
        tracing::warn!(
            client = self.peer.map(display),
            user = %self.payer(),
            reason,
            budget_bytes = self.budget.limit_bytes(),
            "closed a client's connection to free resources; see what each user has with `holdfast usage`, or raise \
             this member's limit"
        );
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        locked(&self.budget.accounts).open.remove(&self.id);
    }
}

/// Memory that counts against an [`Account`] until this is dropped. The default has no account and no limit.
#[derive(Default)]
pub struct Charge {
    account: Option<Arc<Account>>,
    bytes: usize,
    /// Whether it counts towards the share of the account's user.
    is_lasting: bool,
}

impl Charge {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// An empty charge to the same account.
    pub fn sibling(&self) -> Charge {
        Charge { account: self.account.clone(), bytes: 0, is_lasting: false }
    }

    /// See [`Account::holding`].
    pub fn holding(&self) -> Option<Holding> {
        self.account.as_ref().map(Account::holding)
    }

    /// Sets the size, for memory that is in use already. That may close connections, including this one.
    pub fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if let Some(account) = self.account.as_ref().filter(|_| self.is_lasting) {
            account.change_tenancy(|it| it.lasting_bytes = it.lasting_bytes + bytes - before);
        }
        match &self.account {
            Some(account) if bytes > before => account.add(bytes - before),
            Some(account) if bytes < before => account.release(before - bytes),
            _ => {}
        }
    }

    /// Adds `bytes` if all charges then stay within `level`. Returns whether it did.
    pub fn grow_within(&mut self, level: Level, bytes: usize) -> bool {
        let fits = self.account.as_ref().is_none_or(|account| {
            account.budget.counted_bytes() + bytes <= account.budget.bytes_at(level)
        });
        if fits {
            self.resize(self.bytes + bytes);
        }
        fits
    }

    /// Adds `bytes` for something that lasts, such as a watch. Returns false if the connection or its user may have no more.
    pub fn grow_lasting(&mut self, bytes: usize) -> bool {
        if let Some(account) = &self.account {
            if account.is_refused_at(Level::Tight) {
                account.note_refusal(true);
                return false;
            }
            if account.budget.check_share(&account.payer(), Limit::LastingBytes).is_err() {
                return false;
            }
            if !self.is_lasting {
                account.change_tenancy(|it| it.lasting_bytes += self.bytes);
                self.is_lasting = true;
            }
        }
        self.resize(self.bytes + bytes);
        true
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}
