//! The memory of idle sessions, which lies beside the two halves of the budget.
//!
//! The halves are small, because messages come in bursts and the allocator needs more than it hands out. What a session
//! and its connection always take is known and steady, so it may use most of the free memory. It is charged like
//! everything else, but as far as the *pool* covers it, it does not count against the half of the charges.
//!
//! Invariants:
//!
//! - The pool does not shrink below what it covers, so a growing store closes no session.
//! - A connection stays covered after its session has ended. Without a leader all streams end, and their clients return.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::tenancy::Tenancy;
use super::{Account, Budget, Level, Limit};
use holdfast_base::mutant;
use holdfast_base::sync::locked;

/// The most that a Session call counts here. Unusually large metadata remain an ordinary charge.
pub(super) const MAX_CALL_BYTES: usize = 20 << 10;
/// What a further session is expected to take: a call, and a connection of its own with TLS.
const SESSION_BYTES: usize = 98 << 10;
/// Other clients cannot lower the limit for sessions below this, so that idle connections do not keep all sessions out.
const MIN_LIMIT_BYTES: usize = 32 << 20;
/// The budget follows the unused memory. So many bytes of the pool take about one from the critical level of its charges.
const POOLED_PER_CHARGED_BYTE: usize = 7;

pub(super) struct Pool {
    size_bytes: AtomicUsize,
    /// The capacity of [`Limit::SessionBytes`].
    limit_bytes: AtomicUsize,
    /// The open Session calls and their connections, and the connections that have had a session.
    eligible_bytes: AtomicUsize,
    connections: AtomicUsize,
    max_connections: AtomicUsize,
}

impl Default for Pool {
    fn default() -> Pool {
        Pool {
            size_bytes: 0.into(),
            limit_bytes: usize::MAX.into(),
            eligible_bytes: 0.into(),
            connections: 0.into(),
            max_connections: usize::MAX.into(),
        }
    }
}

impl Pool {
    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes.load(Relaxed)
    }

    /// With and without sessions.
    pub fn connections(&self) -> usize {
        self.connections.load(Relaxed)
    }

    pub fn max_connections(&self) -> usize {
        self.max_connections.load(Relaxed)
    }

    /// Makes a `change`, and adapts the sums.
    pub fn follow(&self, tenancy: &mut Tenancy, change: impl FnOnce(&mut Tenancy)) {
        let sums = [&self.eligible_bytes, &self.connections];
        let parts = |it: &Tenancy| [it.eligible_bytes(), it.connections()];
        let before = parts(tenancy);
        change(tenancy);
        for ((sum, before), after) in sums.into_iter().zip(before).zip(parts(tenancy)) {
            sum.fetch_add(after.wrapping_sub(before), Relaxed);
        }
    }
}

impl Account {
    pub(super) fn begin_session(&self, call_bytes: usize) {
        self.change_tenancy(|tenancy| {
            tenancy.session_call_bytes += call_bytes;
            tenancy.has_had_session = true;
        });
    }

    pub(super) fn end_session(&self, call_bytes: usize) {
        self.change_tenancy(|tenancy| tenancy.session_call_bytes -= call_bytes);
        // Without another call it keeps no lock, and must not be preferred to a client that connects to attach.
        if self.open_calls.load(Relaxed) == 1 {
            self.uses_locks.store(false, Relaxed);
        }
    }
}

impl Budget {
    /// Gives sessions a pool of `pool_bytes`. When that is used up, the budget will have a limit of `remaining_bytes`,
    /// and sessions may take most of its charges too. The rest is for those that attach, and for other clients.
    pub fn set_session_pool(&self, pool_bytes: usize, remaining_bytes: usize) {
        let overflow_bytes = Level::Critical.of(remaining_bytes / 2);
        self.sessions.size_bytes.store(pool_bytes.max(self.pooled_bytes()), Relaxed);
        if mutant::is("pool-shrinks-below-sessions") {
            self.sessions.size_bytes.store(pool_bytes, Relaxed);
        }
        // Otherwise new sessions would displace the holders that use Hold or etcd's API.
        let other_bytes = self.bytes_of_other_clients();
        let missing_bytes = other_bytes.saturating_sub(overflow_bytes);
        let kept_bytes = other_bytes.min(overflow_bytes) + POOLED_PER_CHARGED_BYTE * missing_bytes;
        let all_bytes = pool_bytes + overflow_bytes;
        let limit_bytes = all_bytes.saturating_sub(kept_bytes).max(all_bytes.min(MIN_LIMIT_BYTES));
        self.sessions.limit_bytes.store(limit_bytes, Relaxed);
    }

    /// The charges of connections without sessions. A flood on a few connections does not count.
    fn bytes_of_other_clients(&self) -> usize {
        let steady_bytes = self.sessions.connections.load(Relaxed) * SESSION_BYTES;
        let charged_bytes = self.charged_bytes.load(Relaxed).min(steady_bytes);
        charged_bytes.saturating_sub(self.sessions.eligible_bytes.load(Relaxed))
    }

    /// Records how many connections the listeners accept.
    pub fn set_max_connections(&self, count: usize) {
        self.sessions.max_connections.store(count, Relaxed);
    }

    /// The charges that the pool covers.
    pub fn pooled_bytes(&self) -> usize {
        self.sessions.eligible_bytes.load(Relaxed).min(self.sessions.size_bytes.load(Relaxed))
    }

    /// How much the pool covers of `eligible_bytes`. If it is too small, it covers the same fraction of all.
    pub(super) fn covered_of(&self, eligible_bytes: usize) -> usize {
        let all_bytes = self.sessions.eligible_bytes.load(Relaxed);
        let size_bytes = self.sessions.size_bytes.load(Relaxed);
        if all_bytes <= size_bytes {
            return eligible_bytes;
        }
        (eligible_bytes as u128 * size_bytes as u128 / all_bytes as u128) as usize
    }

    /// For how many further sessions there are memory and file descriptors.
    pub fn room_for_sessions(&self) -> usize {
        let pool = &self.sessions;
        let open_bytes = locked(&self.ledger).total[Limit::SessionBytes];
        let by_memory = pool.limit_bytes().saturating_sub(open_bytes) / SESSION_BYTES;
        by_memory.min(pool.max_connections().saturating_sub(pool.connections()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::budget::{CallKind, CallMemory, Charge};

    const MIB: usize = 1 << 20;
    const CONNECTION_BYTES: usize = 80 << 10;

    struct Client {
        account: Arc<Account>,
        connection: Charge,
        call: CallMemory,
    }

    /// A client with a stream that uses locks.
    fn holder(budget: &Arc<Budget>) -> Client {
        let account = Account::open(budget, None, Arc::default());
        let mut connection = account.charge();
        connection.resize(CONNECTION_BYTES);
        account.set_connection_bytes(CONNECTION_BYTES);
        let call = CallMemory::begin(&account, 2 << 10);
        let kind = CallKind { is_lasting: true, uses_locks: true, ..CallKind::default() };
        assert!(call.admit(kind).is_ok() || account.is_closed());
        Client { account, connection, call }
    }

    fn sessions(budget: &Arc<Budget>, count: usize) -> Vec<Client> {
        (0..count).map(|_| holder(budget)).inspect(|it| it.call.count_as_session()).collect()
    }

    fn budget() -> Arc<Budget> {
        let budget = Budget::fixed(16 * MIB);
        budget.set_session_pool(91 * MIB, 16 * MIB);
        budget
    }

    #[test]
    fn the_announced_sessions_fit_and_stay_when_the_pool_shrinks_or_their_streams_end() {
        let budget = budget();
        assert_eq!(budget.room_for_sessions(), 1_024);
        let mut clients = sessions(&budget, 1_024);
        assert_eq!(budget.room_for_sessions(), 0);
        clients.extend(sessions(&budget, 1));
        assert!(clients[1_024].call.check_share().is_err());

        budget.set_session_pool(0, 16 * MIB);
        budget.set_limit_bytes(16 * MIB);
        clients.iter_mut().for_each(|it| it.call = CallMemory::default());
        budget.set_limit_bytes(16 * MIB);
        assert_eq!(budget.closed_connections.get(), 0);

        clients.into_iter().for_each(|it| it.account.set_connection_bytes(0));
        assert_eq!((budget.used_bytes(), budget.pooled_bytes()), (0, 0));
    }

    #[test]
    fn the_pool_covers_nothing_else_and_idle_sessions_are_closed_last() {
        let budget = budget();
        let mut clients = sessions(&budget, 100);
        let others = Vec::from_iter((0..100).map(|_| holder(&budget)));
        assert!(others.iter().any(|it| it.account.is_closed()));
        clients[99].connection.resize(9 * MIB);
        assert_eq!(clients.iter().position(|it| it.account.is_closed()), Some(99));
    }

    #[test]
    fn connections_whose_sessions_have_ended_make_room_for_new_ones() {
        let budget = budget();
        let mut former = sessions(&budget, 1_024);
        former.iter_mut().for_each(|it| it.call = CallMemory::default());
        let present = sessions(&budget, 300);
        assert_eq!(present[299].call.check_share(), Ok(()));
        assert!(former.iter().any(|it| it.account.is_closed()));
        assert!(present.iter().all(|it| !it.account.is_closed()));
    }

    #[test]
    fn new_sessions_displace_no_other_holder() {
        let budget = budget();
        let _others = Vec::from_iter((0..50).map(|_| holder(&budget)));
        budget.set_session_pool(91 * MIB, 16 * MIB);
        assert_eq!(budget.room_for_sessions(), 1_024 - 50);
        let _clients = sessions(&budget, budget.room_for_sessions());
        assert_eq!(budget.closed_connections.get(), 0);
    }

    #[test]
    fn file_descriptors_limit_sessions_too() {
        let budget = budget();
        budget.set_max_connections(50);
        let _clients = (holder(&budget), sessions(&budget, 9));
        assert_eq!(budget.room_for_sessions(), 40);
    }
}
