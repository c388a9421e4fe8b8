//! The properties of each command that do not depend on the state, in one table.
//!
//! No match on all commands has a wildcard, so the compiler lists what a new one must decide: its row here, its stored form,
//! its effect, its permission and its cost. Code in other crates asks this table instead of listing commands.

use super::alarm::ROW_BYTES;
use super::reserve::ONCE_VALUE;
use super::{Command, Enter, Join, KvWrite, Proclaim, SessionAction, SessionCommand, Write};
use holdfast_base::types::LeaseId;
use holdfast_mvcc::{Put, RECORD_OVERHEAD_BYTES, Txn, TxnOp};

/// The operation of etcd that a command corresponds to. etcd's lock and election services use transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    Alarm,
    Auth,
}

/// A command that can create keys, and so take a lock.
#[derive(Debug, Clone, Copy)]
pub enum KeyCreator<'a> {
    Write(&'a Write),
    Join(&'a Join),
    Enter { lease: LeaseId, epoch: u64, enter: &'a Enter },
}

#[derive(Default)]
struct Properties<'a> {
    operation: Option<Operation>,
    changes_data: bool,
    growth_bytes: u64,
    may_use_reserve: bool,
    key_creator: Option<KeyCreator<'a>>,
}

impl Command {
    /// `None` if etcd has no such entry.
    pub fn operation(&self) -> Option<Operation> {
        self.properties().operation
    }

    /// Whether the command may change keys, leases or history. A renewal only changes the deadline of a
    /// lease.
    pub(super) fn changes_data(&self) -> bool {
        self.properties().changes_data
    }

    /// How much the command may add to [`super::Machine::used_bytes`]. Zero for commands that free space,
    /// although a delete adds a tombstone. Rules of `apply` depend on it, so it never changes. [`Command::cost`] adds what
    /// depends on the state.
    pub fn growth_bytes(&self) -> u64 {
        self.properties().growth_bytes
    }

    /// Whether the command is a step in taking a lock, or in leading an election.
    pub fn may_use_reserve(&self) -> bool {
        self.properties().may_use_reserve
    }

    /// `None` if the command never creates a key.
    pub fn key_creator(&self) -> Option<KeyCreator<'_>> {
        self.properties().key_creator
    }

    fn properties(&self) -> Properties<'_> {
        match self {
            Command::Write(write) => {
                let (operation, growth_bytes) = match &write.op {
                    KvWrite::Put(put) => (Operation::Put, put_growth(put)),
                    KvWrite::DeleteRange(_) | KvWrite::DeleteData(_) => (Operation::DeleteRange, 0),
                    KvWrite::Txn(txn) => (Operation::Txn, txn_growth(txn)),
                };
                // In etcd, only a transaction can check a fence.
                let is_fenced = write.all_fences().next().is_some();
                Properties {
                    key_creator: Some(KeyCreator::Write(write)),
                    ..change(if is_fenced { Operation::Txn } else { operation }, growth_bytes)
                }
            }
            Command::Compact { .. } => change(Operation::Compaction, 0),
            Command::LeaseGrant { is_for_lock, .. } => Properties {
                may_use_reserve: *is_for_lock,
                ..change(Operation::LeaseGrant, ROW_BYTES)
            },
            Command::LeaseRevoke { .. } | Command::LeaseExpire { .. } => {
                change(Operation::LeaseRevoke, 0)
            }
            Command::Join(join) => Properties {
                may_use_reserve: join.claim.is_some(),
                key_creator: Some(KeyCreator::Join(join)),
                ..change(Operation::Txn, place_growth(join))
            },
            Command::Proclaim(Proclaim { key, value, .. }) => Properties {
                may_use_reserve: true,
                ..change(Operation::Txn, pair_growth(key.len(), value.len()))
            },
            Command::Withdraw { .. }
            | Command::Unlock { .. }
            | Command::Leave { .. }
            | Command::Release(_)
            | Command::ReleaseHold(_)
            | Command::ExpireRequests(_) => change(Operation::Txn, 0),
            Command::Session(command) => session_properties(command),
            Command::DropTombstones | Command::RequestRelease(_) => {
                Properties { changes_data: true, ..Properties::default() }
            }
            Command::Auth(_) => administration(Operation::Auth),
            Command::Alarm(_) => administration(Operation::Alarm),
            Command::LeaseRenew { .. }
            | Command::AckReleaseRequest { .. }
            | Command::ReportLosses(_)
            | Command::PublishMember { .. }
            | Command::RaiseVersion(_)
            | Command::Note(_)
            | Command::Tick => Properties::default(),
        }
    }
}

fn session_properties(command: &SessionCommand) -> Properties<'_> {
    let &SessionCommand { lease, epoch, ref action } = command;
    match action {
        SessionAction::Open { .. } => {
            Properties { may_use_reserve: true, ..change(Operation::LeaseGrant, 2 * ROW_BYTES) }
        }
        SessionAction::Enter(enter) => {
            let row_bytes = ROW_BYTES + enter.annotation.label.len() as u64;
            let growth =
                enter.wants.iter().map(|it| request_growth(&it.name, &it.value) + row_bytes);
            Properties {
                may_use_reserve: enter.wants.iter().all(|it| it.value != ONCE_VALUE),
                key_creator: Some(KeyCreator::Enter { lease, epoch, enter }),
                ..change(Operation::Txn, growth.sum())
            }
        }
        SessionAction::Relax(relax) => change(Operation::Txn, request_growth(&relax.name, &[])),
        SessionAction::Leave { .. } => change(Operation::Txn, 0),
        SessionAction::Close => change(Operation::LeaseRevoke, 0),
        SessionAction::Attach { .. }
        | SessionAction::Detach { .. }
        | SessionAction::RememberLogin { .. } => Properties::default(),
    }
}

fn administration(operation: Operation) -> Properties<'static> {
    Properties { operation: Some(operation), ..Properties::default() }
}

fn change(operation: Operation, growth_bytes: u64) -> Properties<'static> {
    Properties { changes_data: true, growth_bytes, ..administration(operation) }
}

fn pair_growth(key_bytes: usize, value_bytes: usize) -> u64 {
    (key_bytes + value_bytes) as u64 + RECORD_OVERHEAD_BYTES
}

fn put_growth(put: &Put) -> u64 {
    pair_growth(put.key.len(), put.value.as_ref().map_or(0, |value| value.len()))
}

/// The growth by the larger branch, because the one that will be taken is not known yet.
fn txn_growth(txn: &Txn) -> u64 {
    branch_growth(&txn.success).max(branch_growth(&txn.failure))
}

fn branch_growth(operations: &[TxnOp]) -> u64 {
    let growth = operations.iter().map(|operation| match operation {
        TxnOp::Put(put) => put_growth(put),
        TxnOp::Txn(txn) => txn_growth(txn),
        TxnOp::Range(_) | TxnOp::DeleteRange(_) => 0,
    });
    growth.sum()
}

fn request_growth(name: &[u8], value: &[u8]) -> u64 {
    const LEASE_AND_ID_BYTES: usize = 38;
    pair_growth(name.len() + LEASE_AND_ID_BYTES, value.len())
}

fn place_growth(join: &Join) -> u64 {
    const HEX_DIGITS: usize = 17;
    // `ROW_BYTES` accounts for the `PlaceInfo`.
    pair_growth(join.name.len() + HEX_DIGITS, join.value.len())
        + ROW_BYTES
        + join.label.len() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{delete, one, put, txn};

    #[test]
    fn a_transaction_grows_by_its_larger_branch_at_any_depth() {
        let put = |value: &str| TxnOp::Put(put("k", value));
        let nested = |ops: Vec<TxnOp>| TxnOp::Txn(txn(vec![], ops, vec![]));
        let growth = |success: Vec<TxnOp>, failure: Vec<TxnOp>| {
            Command::txn(txn(vec![], success, failure)).growth_bytes()
        };
        let deleted = || TxnOp::DeleteRange(delete(one("k")));
        let overhead_per_record = RECORD_OVERHEAD_BYTES + 2;
        assert_eq!(growth(vec![deleted()], vec![nested(vec![deleted()])]), 0);
        assert_eq!(growth(vec![deleted()], vec![put("v")]), overhead_per_record);
        assert_eq!(
            growth(vec![nested(vec![put("v"), put("v")])], vec![put("v")]),
            2 * overhead_per_record
        );
        assert_eq!(Command::revoke(LeaseId(1)).growth_bytes(), 0);
    }
}
