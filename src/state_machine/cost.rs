//! What a command can cost in space, memory and time, if it is applied to the present state.
//!
//! A committed entry cannot be refused, and every member applies it, also again after a restart. So a member checks the
//! cost against its limits before it proposes a command. A short command can cost much, because it refers to the state:
//! a put with `ignore_value` copies a stored value, and a request to release writes the row of each holder.
//!
//! Deleting keys and granting waiters cannot always be refused, because a lease may expire. So a member keeps the memory
//! for both free at all times (`mvcc/deletion.rs`).
//!
//! No rule of `apply` depends on a cost, so a release may change them. `tests/cost/` compares them with measurements.

use std::cell::OnceCell;
use std::ops::{Add, Deref};
use std::sync::Arc;

use super::alarm::ROW_BYTES;
use super::codec::stored_receipt::PAIR_BYTES;
use super::receipts::MAX_RESPONSE_BYTES;
use super::{
    Auth, Command, KvWrite, Machine, Principal, RequestRelease, SessionAction, SessionCommand,
    Write,
};
use holdfast_base::encoding;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_mvcc::{DeleteRange, Put, Txn, TxnOp, View};

/// The time of a small write. A step is the visit of one key.
pub const STEPS_PER_WRITE: u64 = 32;
/// Ending a key needs a tombstone and an event. An operation of a transaction takes about as long.
const STEPS_PER_CHANGE: u64 = STEPS_PER_WRITE / 4;
/// The row of a place with the longest label, apart from its key and a request to release it.
const PLACE_BYTES: u64 = 768;

/// The state that a cost depends on. Each part is requested only if it matters, so a plain put takes no lock.
pub trait CostSource {
    fn view(&self) -> View;
    fn auth(&self) -> Arc<Auth>;
    fn machine(&self) -> impl Deref<Target = Machine>;
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    /// The size of the command in the log.
    pub entry_bytes: u64,
    /// How much it may add to [`Machine::used_bytes`], apart from tombstones. This includes `rewritten_bytes`.
    pub growth_bytes: u64,
    /// How many stored values it copies. Each may have been replaced by a larger one when the command is applied.
    pub rewrites: u64,
    /// The present size of those values.
    pub rewritten_bytes: u64,
    /// The size of the rows of other tables that it builds and stores anew, beside the old ones.
    pub rebuilt_bytes: u64,
    /// The time of the applier, beyond that of a small write and of copying all these bytes.
    pub steps: u64,
}

impl Cost {
    fn steps(steps: u64) -> Cost {
        Cost { steps, ..Cost::default() }
    }

    fn rewriting(key: &[u8], state: &impl CostSource) -> Cost {
        let bytes = state.view().get(key).map_or(0, |pair| pair.value().len() as u64);
        Cost { rewrites: 1, rewritten_bytes: bytes, growth_bytes: bytes, ..Cost::default() }
    }

    fn combine(self, other: Cost, by: fn(u64, u64) -> u64) -> Cost {
        Cost {
            entry_bytes: by(self.entry_bytes, other.entry_bytes),
            growth_bytes: by(self.growth_bytes, other.growth_bytes),
            rewrites: by(self.rewrites, other.rewrites),
            rewritten_bytes: by(self.rewritten_bytes, other.rewritten_bytes),
            rebuilt_bytes: by(self.rebuilt_bytes, other.rebuilt_bytes),
            steps: by(self.steps, other.steps),
        }
    }
}

impl Add for Cost {
    type Output = Cost;

    fn add(self, other: Cost) -> Cost {
        self.combine(other, u64::saturating_add)
    }
}

impl Command {
    /// What this command of `principal` can cost if it is the next one that `state` applies.
    pub fn cost(&self, principal: Option<&Principal>, state: &impl CostSource) -> Cost {
        let (entry_bytes, growth_bytes) =
            (encoding::encoded_bytes(self) as u64, self.growth_bytes());
        let roles = principal.map_or(0, |it| state.auth().checked_roles(it));
        let estimate = Estimate { state, principal, roles, write_spans: OnceCell::new() };
        Cost { entry_bytes, growth_bytes, ..Cost::default() } + estimate.command(self)
    }
}

/// Finds the part of a cost that depends on the state.
struct Estimate<'a, S> {
    state: &'a S,
    principal: Option<&'a Principal>,
    /// How many roles a check of its rights searches.
    roles: usize,
    write_spans: OnceCell<usize>,
}

impl<S: CostSource> Estimate<'_, S> {
    fn command(&self, command: &Command) -> Cost {
        match command {
            Command::Write(write) => self.write(write),
            Command::Join(join) => self.attachment(join.lease),
            Command::LeaseRevoke { id, .. } => self.end_of(*id),
            Command::Session(command) => self.session(command),
            Command::RequestRelease(request) => self.request_release(request),
            // Each hold is searched in all classes of its lock's history.
            Command::ReportLosses(holds) => Cost::steps(holds.len() as u64 * 5 * STEPS_PER_WRITE),
            Command::Auth(change) => {
                let auth = self.state.auth();
                Cost {
                    growth_bytes: auth.growth_bytes(change),
                    rebuilt_bytes: auth.rebuilt_bytes(change),
                    ..Cost::default()
                }
            }
            // These change one place, lease or row.
            Command::Proclaim(_)
            | Command::Leave { .. }
            | Command::Unlock { .. }
            | Command::Release(_)
            | Command::ReleaseHold(_)
            | Command::Withdraw { .. }
            | Command::AckReleaseRequest { .. }
            | Command::LeaseGrant { .. }
            | Command::Note(_)
            | Command::Alarm(_)
            | Command::Compact { .. } => Cost::default(),
            // Only members propose these, in batches of their own choice, and nothing may delay them.
            Command::LeaseRenew { .. }
            | Command::LeaseExpire { .. }
            | Command::ExpireRequests(_)
            | Command::Tick
            | Command::PublishMember { .. }
            | Command::RaiseVersion(_)
            | Command::DropTombstones => Cost::default(),
        }
    }

    fn session(&self, command: &SessionCommand) -> Cost {
        let lease = command.lease;
        match &command.action {
            SessionAction::Enter(enter) => {
                let names = enter.wants.len();
                Cost::steps(names.saturating_sub(1) as u64 * STEPS_PER_WRITE) + self.checks(names)
            }
            SessionAction::Relax(relax) => Cost::rewriting(&relax.key(lease), self.state),
            SessionAction::Close => self.end_of(lease),
            // It visits each place, to find those that wait.
            SessionAction::Detach { unreported } => {
                Cost::steps(self.key_count(lease) + unreported.len() as u64 * STEPS_PER_CHANGE)
            }
            SessionAction::Open { .. }
            | SessionAction::Attach { .. }
            | SessionAction::Leave { .. }
            | SessionAction::RememberLogin { .. } => Cost::default(),
        }
    }

    fn write(&self, write: &Write) -> Cost {
        let op = match &write.op {
            KvWrite::Put(put) => self.put(put),
            KvWrite::DeleteRange(delete) | KvWrite::DeleteData(delete) => self.delete(delete),
            KvWrite::Txn(txn) => self.txn(txn),
        };
        let receipt = write.number.map_or_else(Cost::default, |_| self.receipt(&write.op));
        self.checks(write.all_fences().count()) + op + receipt
    }

    /// The receipt copies the pairs of the response. It adds no `growth_bytes`, because a store without room applies the
    /// write without it.
    fn receipt(&self, op: &KvWrite) -> Cost {
        let returned_bytes = match op {
            KvWrite::Put(put) => self.returned_by_put(put),
            KvWrite::DeleteRange(delete) | KvWrite::DeleteData(delete) => {
                self.returned_by_delete(delete)
            }
            KvWrite::Txn(txn) => self.returned_by_txn(txn),
        };
        Cost {
            rebuilt_bytes: ROW_BYTES + returned_bytes.min(MAX_RESPONSE_BYTES),
            ..Cost::default()
        }
    }

    fn returned_by_put(&self, put: &Put) -> u64 {
        if put.prev_kv { self.pair_bytes(&put.key) } else { 0 }
    }

    fn returned_by_delete(&self, delete: &DeleteRange) -> u64 {
        match &delete.range {
            _ if !delete.prev_kv => 0,
            KeyRange::One(key) => self.pair_bytes(key),
            KeyRange::Span { .. } | KeyRange::From(_) => MAX_RESPONSE_BYTES,
        }
    }

    fn returned_by_txn(&self, txn: &Txn) -> u64 {
        let returned = txn.success.iter().chain(&txn.failure).map(|operation| match operation {
            TxnOp::Range(query) => match &query.range {
                _ if query.count_only => 0,
                KeyRange::One(key) if query.revision <= 0 => self.pair_bytes(key),
                _ => MAX_RESPONSE_BYTES,
            },
            TxnOp::Put(put) => self.returned_by_put(put),
            TxnOp::DeleteRange(delete) => self.returned_by_delete(delete),
            TxnOp::Txn(nested) => self.returned_by_txn(nested),
        });
        returned.map(|bytes| PAIR_BYTES + bytes).sum()
    }

    fn pair_bytes(&self, key: &[u8]) -> u64 {
        let value_bytes = self.state.view().get(key).map_or(0, |pair| pair.value().len());
        PAIR_BYTES + (key.len() + value_bytes) as u64
    }

    fn put(&self, put: &Put) -> Cost {
        let attachment = self.attachment(put.lease.unwrap_or(LeaseId::NONE));
        match put.value {
            Some(_) => attachment,
            None => attachment + Cost::rewriting(&put.key, self.state),
        }
    }

    fn delete(&self, delete: &DeleteRange) -> Cost {
        let keys = self.state.view().keys_visited_in(&delete.range) as u64;
        Cost::steps(keys * STEPS_PER_CHANGE) + self.checks(1)
    }

    fn txn(&self, txn: &Txn) -> Cost {
        Cost::steps(self.state.view().steps_of(txn) as u64) + self.branches(txn)
    }

    /// Only one branch runs, but the rights for both are checked.
    fn branches(&self, txn: &Txn) -> Cost {
        let [success, failure] = [&txn.success, &txn.failure].map(|operations| {
            let costs = operations.iter().map(|operation| match operation {
                TxnOp::Range(_) => self.checks(1),
                TxnOp::Put(put) => self.put(put),
                TxnOp::DeleteRange(delete) => self.delete(delete),
                TxnOp::Txn(nested) => self.branches(nested),
            });
            costs.fold(Cost::default(), Cost::add)
        });
        let operations = txn.success.len().max(txn.failure.len()) as u64;
        let steps = success.steps + failure.steps + operations * STEPS_PER_CHANGE;
        Cost { steps, ..success.combine(failure, u64::max) } + self.checks(txn.compares.len())
    }

    fn end_of(&self, lease: LeaseId) -> Cost {
        let receipts = self.state.machine().receipts.count_of(lease) as u64;
        Cost::steps((self.key_count(lease) + receipts) * STEPS_PER_CHANGE) + self.attachment(lease)
    }

    fn request_release(&self, request: &RequestRelease) -> Cost {
        let RequestRelease { name, token, by, reason } = request;
        let places = match token {
            0 => self.state.machine().turns_taken(name).0 as u64,
            _ => 1,
        };
        let row_bytes = PLACE_BYTES + (name.len() + by.len() + reason.len()) as u64;
        Cost { rebuilt_bytes: places * row_bytes, ..Cost::steps(places * STEPS_PER_CHANGE) }
    }

    /// The checks of the rights to `ranges`, each of which may search all roles of the user.
    fn checks(&self, ranges: usize) -> Cost {
        Cost::steps((ranges * self.roles) as u64)
    }

    /// The checks for a key with `lease`. Its user needs the right to all keys of the lease, of which `apply` checks one
    /// for each permission.
    fn attachment(&self, lease: LeaseId) -> Cost {
        let Some(principal) = self.principal.filter(|_| self.roles > 0 && !lease.is_none()) else {
            return self.checks(1);
        };
        let spans = self.write_spans.get_or_init(|| self.state.auth().write_spans(principal));
        self.checks(1 + (self.key_count(lease) as usize).min(*spans))
    }

    fn key_count(&self, lease: LeaseId) -> u64 {
        self.state.machine().leases().get(lease).map_or(0, |it| it.keys.len() as u64)
    }
}
