//! What a write costs in the log, and whether it waits for room there.
//!
//! Entries are applied in order, so a renewal or an unlock takes as long as everything that was proposed before it. That
//! is why the scheduler limits the writes in flight. The member's own commands, such as renewals, never wait. Neither do
//! the first few with which a client releases something.
//!
//! A write that waits too long is rejected while it is still certain to have had no effect.

use std::sync::Arc;

use super::window::{Share, Window};
use crate::node::Failure;
use crate::node::auth::AuthState;
use crate::node::replica::Replica;
use holdfast_replication::fair::{self, Flow, Resource, Units};
use holdfast_state::machine::{
    Command, DeleteRange, Ending, EndingCall, Enqueue, Fenced, Join, KvWrite, Principal, Right,
    SessionAction, SessionCommand, Txn, TxnOp, View, WriteFrom,
};
use holdfast_state::mutant;
use holdfast_state::types::{KeyRange, LeaseId};

/// A write takes one unit, and one more for this many bytes or visited keys.
const BYTES_PER_UNIT: u64 = 8 << 10;
const KEYS_PER_UNIT: u64 = 32;
/// Ending a key takes about a quarter of the time of a small write, because it needs a tombstone and an event.
const ENDED_KEYS_PER_UNIT: u64 = 4;

/// Counts a write as in flight until it is dropped.
pub(crate) struct Permit {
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
pub(in crate::node) struct WriteLimit {
    replica: Arc<Replica>,
    auth: Arc<AuthState>,
    pub(super) window: Arc<Window>,
}

impl WriteLimit {
    pub fn new(replica: Arc<Replica>, auth: Arc<AuthState>) -> WriteLimit {
        WriteLimit { replica, auth, window: Default::default() }
    }

    /// Waits until `commands` may be proposed. They count as in flight until the permit is dropped.
    ///
    /// # Errors
    ///
    /// [`Failure::TooManyRequests`] after half of the time that a call may take, unless it releases something or `is_patient`.
    pub(super) async fn admit(
        &self,
        principal: Option<&Principal>,
        commands: &[Command],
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
        let (bytes, units) = commands.iter().fold((0, 0), |sum, command| {
            let (bytes, units) = self.cost(command);
            (sum.0 + bytes, sum.1 + units + self.checked_keys(principal, command) / KEYS_PER_UNIT)
        });
        let units = Units(units);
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

    /// The bytes and the units of `command`.
    fn cost(&self, command: &Command) -> (u64, u64) {
        let bytes = command.growth_bytes();
        let applying = match command {
            Command::Txn(txn) => self.units_of_txn(txn),
            Command::DeleteRange(delete) => self.units_of_delete(delete),
            Command::Fenced(fenced)
            | Command::WriteFrom(WriteFrom { write: fenced, .. })
            | Command::FencedShared { write: WriteFrom { write: fenced, .. }, .. } => {
                match &fenced.write {
                    KvWrite::Put(_) => 0,
                    KvWrite::Txn(txn) => self.units_of_txn(txn),
                    KvWrite::DeleteRange(delete) => self.units_of_delete(delete),
                }
            }
            Command::LeaseRevoke { id: lease }
            | Command::Ending(Ending::Call {
                call: EndingCall::LeaseRevoke { id: lease }, ..
            })
            | Command::Session(SessionCommand { lease, action: SessionAction::Close, .. }) => {
                self.key_count_of(*lease) / ENDED_KEYS_PER_UNIT
            }
            Command::Session(SessionCommand { action: SessionAction::Enter(enter), .. }) => {
                enter.wants.len().saturating_sub(1) as u64
            }
            Command::Ending(Ending::GivenUp(holds)) => holds.len() as u64,
            // It writes its value again.
            Command::Session(SessionCommand {
                lease, action: SessionAction::Relax(relax), ..
            }) => self
                .replica
                .view()
                .get(&relax.key(*lease))
                .map_or(0, |it| it.value().len() as u64 / BYTES_PER_UNIT),
            _ => 0,
        };
        (bytes, 1 + bytes / BYTES_PER_UNIT + applying)
    }

    fn units_of_txn(&self, txn: &Txn) -> u64 {
        let visiting = self.replica.view().keys_visited_by(txn) as u64 / KEYS_PER_UNIT;
        let operations = txn.success.len().max(txn.failure.len()) as u64;
        visiting + operations / 4 + self.units_of_deletes_in(txn)
    }

    fn units_of_deletes_in(&self, txn: &Txn) -> u64 {
        let units = txn.success.iter().chain(&txn.failure).map(|op| match op {
            TxnOp::DeleteRange(delete) => self.units_of_delete(delete),
            TxnOp::Txn(nested) => self.units_of_deletes_in(nested),
            TxnOp::Range(_) | TxnOp::Put(_) => 0,
        });
        units.sum()
    }

    fn units_of_delete(&self, delete: &DeleteRange) -> u64 {
        self.replica.view().keys_visited_in(&delete.range) as u64 / ENDED_KEYS_PER_UNIT
    }

    fn key_count_of(&self, lease: LeaseId) -> u64 {
        self.replica.machine().leases().get(lease).map_or(0, |it| it.keys.len() as u64)
    }

    /// A user who adds a key to a lease needs the right to all its keys, of which apply checks one for each permission.
    fn checked_keys(&self, principal: Option<&Principal>, command: &Command) -> u64 {
        let lease = match command {
            _ if principal.is_none() => None,
            Command::Put(put)
            | Command::Fenced(Fenced { write: KvWrite::Put(put), .. })
            | Command::WriteFrom(WriteFrom {
                write: Fenced { write: KvWrite::Put(put), .. },
                ..
            }) => put.lease,
            Command::JoinWithClaim(join) => Some(join.enqueue().lease),
            _ => None,
        };
        let Some(lease) = lease.filter(|it| !it.is_none()) else { return 0 };
        let spans = self.auth.table().access(principal).map_or(0, |it| it.span_count(Right::Write));
        self.key_count_of(lease).min(spans as u64)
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
    pub(in crate::node) fn writes_waiting(&self) -> usize {
        self.replica.scheduler().waiting(Resource::Log)
    }
}

fn try_take(flow: &Arc<Flow>, units: Units, waits: impl Fn() -> bool) -> Option<fair::Permit> {
    let ordinary = flow.try_take(Resource::Log, units, false);
    ordinary.or_else(|| flow.try_take(Resource::Log, units, !waits()))
}

/// Whether `command` must queue when the limit is reached. Renewals and releases bypass the queue, because
/// other clients depend on them. So does deleting a single leased key, which is probably a lock or a
/// registration.
pub(super) fn must_wait(command: &Command, view: impl Fn() -> View) -> bool {
    // If the queue key already exists, its owner is rejoining after a lost connection and bypasses the limit.
    let exists = |place: &Enqueue| view().get(&place.key()).is_some();
    let has_lease = |key: &[u8]| view().get(key).is_some_and(|pair| pair.lease() != LeaseId::NONE);
    let write = match command {
        Command::DeleteRange(delete) => return !deletes_one(delete, &has_lease),
        Command::Txn(txn) => return !releases(txn, &has_lease),
        Command::Fenced(write)
        | Command::WriteFrom(WriteFrom { write, .. })
        | Command::FencedShared { write: WriteFrom { write, .. }, .. } => write,
        Command::JoinWithClaim(claimed) => return !exists(claimed.enqueue()),
        Command::Join(Join { enqueue, .. }) | Command::Enqueue(enqueue) => return !exists(enqueue),
        _ => return command.growth_bytes() > 0,
    };
    let Fenced { write, .. } = write;
    match write {
        KvWrite::Put(_) => true,
        KvWrite::DeleteRange(delete) => !deletes_one(delete, &has_lease),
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
