//! Chooses the connections to close when memory or file descriptors are used up.
//!
//! The next one always belongs to the user that is then the largest, which switches call *longest queue drop*. Closing a
//! connection ends no lease: a holder keeps its lock if it connects again in time.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use super::ledger::{Amounts, Limit, reserve_of};
use super::{Account, Budget};
use crate::payer::Payer;
use holdfast_base::mutant;
use holdfast_base::sync::locked;

/// A user gives way to another only if it has this many times as much. So two users never displace each other in turns.
pub(super) const FAR_LARGER: usize = 2;
/// A search visits all connections, so it frees this fraction at once.
const BATCH_DIVISOR: usize = 32;
/// The least time between two searches for descriptors, and after a displacement that found nothing. With 50,000
/// connections, searches without a pause would occupy a thread.
const SEARCH_PAUSE: Duration = Duration::from_millis(200);
/// A younger connection keeps its descriptor, because its client has had no time to log in and to call.
const MIN_AGE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
enum Shortage {
    Memory,
    Descriptors,
}

/// An open connection. Sizes are bytes or descriptors, as the [`Shortage`] says.
struct Candidate {
    account: Arc<Account>,
    payer: Payer,
    size: usize,
    /// What its user has when all earlier candidates are closed.
    user_size: usize,
    is_spared: bool,
    has_lasting_call: bool,
    has_session: bool,
}

impl Candidate {
    fn new(account: Arc<Account>, shortage: Shortage) -> Candidate {
        let tenancy = locked(&account.tenancy);
        let mut is_spared = account.holdings.load(Relaxed) > 0;
        let mut size = tenancy.connections();
        if shortage == Shortage::Memory {
            let covered_bytes = account.budget.covered_of(tenancy.eligible_bytes());
            size = account.charged_bytes().saturating_sub(covered_bytes);
            // Closing a session that the pool covers would free next to nothing.
            is_spared |= tenancy.session_bytes() > 0 && covered_bytes == tenancy.session_bytes();
            // Otherwise one lock would let a flood displace all other clients.
            is_spared &= !account.is_heavy();
        }
        Candidate {
            account: account.clone(),
            payer: tenancy.payer.clone(),
            size,
            user_size: 0,
            is_spared,
            has_lasting_call: tenancy.lasting_calls > 0,
            has_session: tenancy.session_bytes() > 0,
        }
    }

    /// Among the connections of one user, the lowest is closed first.
    fn rank(&self, shortage: Shortage) -> impl Ord + use<> {
        let weight = if shortage == Shortage::Memory { self.account.weight() } else { 0 };
        // The oldest idle connection is most likely forgotten, whereas the newest waiter loses least.
        let id = self.account.id;
        let order = if self.has_lasting_call { u64::MAX - id } else { id };
        (self.is_spared, Reverse(weight), order)
    }

    fn can_give_up_descriptor(&self) -> bool {
        let is_idle = self.account.open_calls.load(Relaxed) == 0;
        // A short call ends by itself, unless its client has stalled.
        let min_age =
            if is_idle || self.has_lasting_call { MIN_AGE } else { super::reservations::MAX_WAIT };
        self.account.opened_at.elapsed() >= min_age
    }
}

impl Budget {
    /// Closes the heaviest connection, if it is heavy. For a process that is short of memory despite the budget.
    pub fn shed(&self) {
        let heaviest = self.open_accounts().into_iter().min_by_key(|it| Reverse(it.weight()));
        if let Some(account) = heaviest.filter(|it| it.is_heavy()) {
            account.close("the process is about to run out of memory");
        }
    }

    /// Closes connections without a lock whenever the listeners are about to accept no more. Never returns.
    pub async fn keep_descriptors_free(self: Arc<Budget>) {
        loop {
            self.lacks_descriptors.notified().await;
            while let surplus @ 1.. = self.surplus_connections() {
                self.free_descriptors(surplus + self.sessions.max_connections() / BATCH_DIVISOR);
                tokio::time::sleep(SEARCH_PAUSE).await;
            }
        }
    }

    /// How many of the reserved descriptors are in use.
    pub(super) fn surplus_connections(&self) -> usize {
        let max = self.sessions.max_connections();
        self.sessions.connections().saturating_sub(max - reserve_of(max))
    }

    fn free_descriptors(&self, count: usize) {
        let mut candidates = self.candidates(Shortage::Descriptors);
        candidates.retain(|it| !it.is_spared && it.size > 0);
        // Small users do not pay while the connections of the largest are too young.
        let largest = candidates.first().map_or(0, |it| it.user_size);
        candidates.retain(|it| FAR_LARGER * it.user_size > largest && it.can_give_up_descriptor());
        for candidate in candidates.iter().take(count) {
            candidate.account.close("file descriptors are used up (ulimit -n, LimitNOFILE)");
        }
    }

    /// Closes connections if the charges exceed their half.
    pub(super) fn enforce(&self) {
        let half_bytes = self.half_bytes();
        if self.staying_bytes() <= half_bytes {
            return;
        }
        self.peak_bytes.fetch_max(self.used_bytes(), Relaxed);
        let mut candidates = self.candidates(Shortage::Memory);
        // The smallest users keep the reserve even against holders, or no administrator could get in.
        let mut reserved_bytes = 0;
        for candidate in candidates.iter_mut().rev().filter(|it| !it.is_spared) {
            reserved_bytes += candidate.size;
            candidate.is_spared = reserved_bytes <= reserve_of(half_bytes);
        }
        candidates.sort_by_key(|it| it.is_spared);
        for Candidate { account, is_spared, .. } in candidates {
            let is_precious = is_spared || account.uses_locks.load(Relaxed);
            let margin = if is_precious { 0 } else { half_bytes / BATCH_DIVISOR };
            if self.staying_bytes() <= half_bytes - margin {
                break;
            }
            account.close("the client budget is used up, and this connection is the first to go");
        }
    }

    /// Makes room for `payer`, which has `own`, at the cost of a far larger user. Returns whether it did.
    ///
    /// Otherwise the user that came first would keep nearly all. Sessions stay, because they would only attach again.
    pub(super) fn displace_for(&self, payer: &Payer, own: Amounts, limit: Limit) -> bool {
        let shortage = match limit {
            Limit::LastingBytes | Limit::SessionBytes | Limit::HoldingBytes => Shortage::Memory,
            Limit::Connections => Shortage::Descriptors,
            Limit::LockStreams | Limit::Polls => return false,
        };
        let (own_size, total_size) = match shortage {
            Shortage::Memory => (own[Limit::LastingBytes], self.charged_bytes.load(Relaxed)),
            Shortage::Descriptors => (own[Limit::Connections], self.sessions.connections()),
        };
        // The refusals of the largest user cause no search.
        if total_size <= (FAR_LARGER + 1) * own_size
            || locked(&self.searched_in_vain_at).is_some_and(|at| at.elapsed() < SEARCH_PAUSE)
        {
            return false;
        }
        let mut candidates = self.candidates(shortage);
        let largest = candidates.first().map_or(0, |it| it.user_size);
        let kept_size = (FAR_LARGER * own_size).max(largest - largest.div_ceil(BATCH_DIVISOR));
        candidates.retain(|it| it.user_size > kept_size && it.payer != *payer);
        candidates.retain(|it| it.account.holdings.load(Relaxed) == 0 && !it.has_session);
        for candidate in &candidates {
            candidate.account.close("a far smaller user needs the capacity");
        }
        if candidates.is_empty() {
            *locked(&self.searched_in_vain_at) = Some(Instant::now());
        }
        !candidates.is_empty()
    }

    /// All open connections, by descending `user_size`.
    fn candidates(&self, shortage: Shortage) -> Vec<Candidate> {
        let accounts = self.open_accounts().into_iter();
        let mut candidates = Vec::from_iter(accounts.map(|it| Candidate::new(it, shortage)));
        candidates.sort_by_cached_key(|it| it.rank(shortage));
        let mut user_sizes = BTreeMap::<Payer, usize>::new();
        for candidate in candidates.iter_mut().rev() {
            if mutant::is("eviction-ignores-users") {
                candidate.payer = Payer::default();
            }
            let user_size = user_sizes.entry(candidate.payer.clone()).or_default();
            *user_size += candidate.size;
            candidate.user_size = *user_size;
        }
        candidates.sort_by_key(|it| Reverse(it.user_size));
        candidates
    }
}
