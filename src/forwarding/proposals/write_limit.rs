//! What a write costs in the log, and whether it waits for room there.
//!
//! Entries are applied in order, so a renewal or an unlock takes as long as everything that was proposed before it. That
//! is why the scheduler limits the writes in flight. The member's own commands, such as renewals, never wait. Neither do
//! the first few with which a client releases something.
//!
//! A command that copies stored values is measured before it is proposed, and the writes ahead of it may still enlarge
//! them. So each such value counts as at least a third of the largest request. Whatever happens meanwhile, the writes in
//! flight then store at most three times the limit, or the most that one transaction may copy (`machine/txn_limit.rs`).
//!
//! A write that waits too long is rejected while it is still certain to have had no effect.

use std::ops::Deref;
use std::sync::Arc;

use super::window::{Share, Window};
use crate::proposals::auth_table::AuthTable;
use holdfast_base::mutant;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_fairness::fair::{self, Flow, Resource, Units};
use holdfast_mvcc::{DeleteRange, Txn, TxnOp, View};
use holdfast_raft::replica::{Failure, Replica};
use holdfast_state_machine::{
    Auth, Command, Cost, CostSource, KeyCreator, KvWrite, Machine, Principal, STEPS_PER_WRITE,
};

/// A write takes one unit, and one more for this many bytes, or for the steps of a small write.
const BYTES_PER_UNIT: u64 = 8 << 10;
/// A copied value counts as at least the largest request divided by this. With the default, 16 are in flight.
const MAX_UNDERESTIMATE: u64 = 3;

/// Counts a write as in flight until it is dropped.
pub struct Permit {
    _units: fair::Permit,
    _bytes: Option<Share>,
}

#[cfg(test)]
impl From<fair::Permit> for Permit {
    fn from(units: fair::Permit) -> Permit {
        Permit { _units: units, _bytes: None }
    }
}

/// Makes writes wait while too many are in flight.
pub struct WriteLimit {
    replica: Arc<Replica>,
    auth: Arc<AuthTable>,
    pub(super) window: Arc<Window>,
}

impl WriteLimit {
    pub fn new(replica: Arc<Replica>, auth: Arc<AuthTable>) -> WriteLimit {
        WriteLimit { replica, auth, window: Default::default() }
    }

    /// The cost of `command` in the present state of this member.
    pub fn cost(&self, principal: Option<&Principal>, command: &Command) -> Cost {
        command.cost(principal, self)
    }

    /// Waits until `commands`, which have this `cost` together, may be proposed. They count as in flight until the permit is dropped.
    ///
    /// # Errors
    ///
    /// [`Failure::TooManyRequests`] after half of the time that a call may take, unless it releases something or `is_patient`.
    pub async fn admit(
        &self,
        commands: &[Command],
        cost: Cost,
        is_patient: bool,
    ) -> Result<Option<Permit>, Failure> {
        let waits = || {
            if mutant::is("renewals-queue") {
                return true;
            }
            commands.iter().any(|it| must_wait(it, || self.replica.view()))
        };
        let Some(flow) =
            fair::current().or_else(|| waits().then(|| self.replica.scheduler().flow("")))
        else {
            return Ok(None);
        };
        let bytes = cost.entry_bytes.max(cost.growth_bytes);
        let units = units(commands.len(), cost, self.replica.limits.max_request_bytes);
        let units = match try_take(&flow, units, waits) {
            Some(units) => units,
            None if is_patient || !waits() => {
                flow.request(Resource::Log, units, !waits()).granted().await
            }
            None => {
                let granted = flow.request(Resource::Log, units, false).granted();
                // Boxed, so that the future of every write stays small.
                let granted =
                    Box::pin(tokio::time::timeout(self.replica.limits.call_timeout / 2, granted))
                        .await;
                granted
                    .inspect_err(|_| self.replica.meters().writes_rejected.increment())
                    .or(Err(Failure::TooManyRequests))?
            }
        };
        let window = &self.window;
        let share = match window.try_enter(bytes) {
            None if waits() => Some(window.enter(bytes).await),
            share => share,
        };
        Ok(Some(Permit { _units: units, _bytes: share }))
    }

    /// For tests: takes the entire write capacity until the permit is dropped.
    pub fn occupy_write_limit(&self) -> fair::Permit {
        self.replica
            .scheduler()
            .flow("")
            .try_take(Resource::Log, fair::WRITE_UNITS, false)
            .expect("there is room")
    }

    /// How many writes wait to be proposed.
    pub fn writes_waiting(&self) -> usize {
        self.replica.scheduler().waiting(Resource::Log)
    }
}

impl CostSource for WriteLimit {
    fn view(&self) -> View {
        self.replica.view()
    }

    fn auth(&self) -> Arc<Auth> {
        self.auth.table.load_full()
    }

    fn machine(&self) -> impl Deref<Target = Machine> {
        self.replica.machine()
    }
}

fn units(commands: usize, cost: Cost, max_request_bytes: usize) -> Units {
    let assumed_bytes = cost.rewrites * max_request_bytes as u64 / MAX_UNDERESTIMATE;
    let bytes = cost.entry_bytes.max(cost.growth_bytes).max(assumed_bytes) + cost.rebuilt_bytes;
    Units(commands as u64 + bytes / BYTES_PER_UNIT + cost.steps / STEPS_PER_WRITE)
}

fn try_take(flow: &Arc<Flow>, units: Units, waits: impl Fn() -> bool) -> Option<fair::Permit> {
    let ordinary = flow.try_take(Resource::Log, units, false);
    ordinary.or_else(|| flow.try_take(Resource::Log, units, !waits()))
}

/// Whether `command` must queue when the limit is reached. Renewals and releases bypass the queue, because
/// other clients depend on them. So does deleting a single leased key, which is probably a lock or a
/// registration.
pub(super) fn must_wait(command: &Command, view: impl Fn() -> View) -> bool {
    let write = match command.key_creator() {
        Some(KeyCreator::Write(write)) => write,
        // If the queue key already exists, its owner is rejoining after a lost connection and bypasses the limit.
        Some(KeyCreator::Join(join)) => return view().get(&join.key()).is_none(),
        Some(KeyCreator::Enter { .. }) | None => return command.growth_bytes() > 0,
    };
    let has_lease = |key: &[u8]| view().get(key).is_some_and(|pair| pair.lease() != LeaseId::NONE);
    match &write.op {
        KvWrite::Put(_) => true,
        KvWrite::DeleteRange(delete) | KvWrite::DeleteData(delete) => {
            !deletes_one(delete, &has_lease)
        }
        KvWrite::Txn(txn) => !releases(txn, &has_lease),
    }
}

fn deletes_one(delete: &DeleteRange, is_wanted: &impl Fn(&[u8]) -> bool) -> bool {
    matches!(&delete.range, KeyRange::One(key) if is_wanted(key))
}

/// Whether the only write in `txn` deletes one leased key, which is how some client lock recipes unlock.
fn releases(txn: &Txn, has_lease: &impl Fn(&[u8]) -> bool) -> bool {
    let mut writes =
        txn.success.iter().chain(&txn.failure).filter(|op| !matches!(op, TxnOp::Range(_)));
    match (writes.next(), writes.next()) {
        (Some(TxnOp::DeleteRange(delete)), None) => deletes_one(delete, has_lease),
        _ => false,
    }
}
