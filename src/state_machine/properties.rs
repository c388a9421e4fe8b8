//! The properties of each command that do not depend on the state, in one table.
//!
//! A new command needs a row here, its effect in `apply.rs`, its permission in `auth/rights.rs` and its cost in
//! `cost.rs`. The compiler enforces all four.

use super::alarm::ROW_BYTES;
use super::{
    ACCOUNTS_SINCE, AlarmAction, AlarmKind, AuthChange, Command, ENDINGS_SINCE, Ending, Enqueue,
    Fenced, Join, KvWrite, Proclaim, ReleaseFrom, SESSIONS_SINCE, SessionAction, WriteFrom,
};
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

#[derive(Default)]
struct Properties {
    since: u32,
    operation: Option<Operation>,
    changes_data: bool,
    growth_bytes: u64,
}

impl Command {
    /// The first cluster version in which the command may be proposed. Earlier releases cannot read it.
    pub fn since(&self) -> u32 {
        self.properties().since
    }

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

    fn properties(&self) -> Properties {
        let internal = Properties::default();
        let admin = |operation| Properties { operation: Some(operation), ..internal };
        let write = |operation, growth_bytes| Properties {
            changes_data: true,
            growth_bytes,
            ..admin(operation)
        };
        match self {
            Command::Put(put) => write(Operation::Put, put_growth(put)),
            Command::DeleteRange(_) => write(Operation::DeleteRange, 0),
            Command::Txn(txn) => write(Operation::Txn, txn_growth(txn)),
            Command::Fenced(fenced) => Properties {
                since: fenced.write.since(),
                ..write(Operation::Txn, fenced_growth(fenced))
            },
            Command::WriteFrom(from) => {
                let operation = match &from.write.write {
                    _ if !from.write.fences.is_empty() => Operation::Txn,
                    KvWrite::Put(_) => Operation::Put,
                    KvWrite::DeleteRange(_) | KvWrite::DeleteData(_) => Operation::DeleteRange,
                    KvWrite::Txn(_) => Operation::Txn,
                };
                Properties {
                    since: WriteFrom::SINCE.max(from.write.write.since()),
                    ..write(operation, fenced_growth(&from.write))
                }
            }
            Command::FencedShared { write: from, .. } => Properties {
                since: SESSIONS_SINCE.max(from.write.write.since()),
                ..write(Operation::Txn, fenced_growth(&from.write))
            },
            Command::Session(command) => {
                let properties = match &command.action {
                    SessionAction::Open { .. } => write(Operation::LeaseGrant, 2 * ROW_BYTES),
                    SessionAction::Attach { .. } | SessionAction::Detach => internal,
                    SessionAction::RememberLogin { .. } => {
                        return Properties { since: super::LASTING_SESSIONS_SINCE, ..internal };
                    }
                    SessionAction::RememberLoginAt { .. } => {
                        return Properties { since: ACCOUNTS_SINCE, ..internal };
                    }
                    SessionAction::Enter(enter) => {
                        let wants = enter.wants.iter();
                        let growth =
                            wants.map(|it| request_growth(&it.name, &it.value) + ROW_BYTES);
                        write(Operation::Txn, growth.sum())
                    }
                    SessionAction::Relax(relax) => {
                        write(Operation::Txn, request_growth(&relax.name, &[]))
                    }
                    SessionAction::Leave { .. } => write(Operation::Txn, 0),
                    SessionAction::Close => write(Operation::LeaseRevoke, 0),
                };
                Properties { since: SESSIONS_SINCE, ..properties }
            }
            Command::ExpireRequests(_) => {
                Properties { since: SESSIONS_SINCE, ..write(Operation::Txn, 0) }
            }
            Command::Note(_) => Properties { since: super::NOTES_SINCE, ..internal },
            Command::Ending(Ending::Call { call, .. }) => {
                Properties { since: call.since(), ..call.without_client().properties() }
            }
            Command::Ending(Ending::GivenUp(_)) => Properties { since: ENDINGS_SINCE, ..internal },
            Command::Compact { .. } => write(Operation::Compaction, 0),
            Command::DropTombstones => {
                Properties { since: super::DROP_TOMBSTONES_SINCE, changes_data: true, ..internal }
            }
            Command::LeaseGrant { .. } => write(Operation::LeaseGrant, ROW_BYTES),
            Command::LeaseGrantForLock { .. } => {
                Properties { since: super::OWNERS_SINCE, ..write(Operation::LeaseGrant, ROW_BYTES) }
            }
            Command::LeaseRevoke { .. } | Command::LeaseExpire { .. } => {
                write(Operation::LeaseRevoke, 0)
            }
            Command::Enqueue(enqueue) | Command::Join(Join { enqueue, .. }) => {
                write(Operation::Txn, place_growth(enqueue))
            }
            Command::JoinWithClaim(join) => write(Operation::Txn, place_growth(join.enqueue())),
            Command::Proclaim(Proclaim { key, value, .. }) => {
                write(Operation::Txn, pair_growth(key.len(), value.len()))
            }
            Command::Leave { .. }
            | Command::Unlock { .. }
            | Command::Release(_)
            | Command::ReleaseHold(_)
            | Command::Withdraw { .. } => write(Operation::Txn, 0),
            Command::ReleaseFrom(_) => {
                Properties { since: ReleaseFrom::SINCE, ..write(Operation::Txn, 0) }
            }
            Command::RequestRelease(_) => Properties { changes_data: true, ..internal },
            Command::Auth(
                AuthChange::UserRotatePassword { .. }
                | AuthChange::UserEndOldPassword { .. }
                | AuthChange::AuthenticateWithOldPassword { .. }
                | AuthChange::UserAllowBackups { .. },
            ) => Properties { since: ACCOUNTS_SINCE, ..admin(Operation::Auth) },
            Command::Auth(_) => admin(Operation::Auth),
            Command::Alarm(AlarmAction::BeginDigest) => admin(Operation::Alarm),
            Command::Alarm(AlarmAction::Raise(alarm) | AlarmAction::Clear(alarm)) => {
                match alarm.kind {
                    AlarmKind::NoSpace | AlarmKind::Corrupt => admin(Operation::Alarm),
                    AlarmKind::Diverged => Properties { since: 1, ..admin(Operation::Alarm) },
                }
            }
            Command::LeaseRenew { .. }
            | Command::Tick
            | Command::PublishMember { .. }
            | Command::AckReleaseRequest { .. } => internal,
            // `Node::check_version` makes an exception: the leader proposes it after asking all members.
            Command::RaiseVersion(_) => Properties { since: 1, ..internal },
        }
    }
}

fn fenced_growth(fenced: &Fenced) -> u64 {
    match &fenced.write {
        KvWrite::Put(put) => put_growth(put),
        KvWrite::DeleteRange(_) | KvWrite::DeleteData(_) => 0,
        KvWrite::Txn(txn) => txn_growth(txn),
    }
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

fn place_growth(enqueue: &Enqueue) -> u64 {
    const HEX_DIGITS: usize = 17;
    // `ROW_BYTES` accounts for the `PlaceInfo`.
    pair_growth(enqueue.name.len() + HEX_DIGITS, enqueue.value.len()) + ROW_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{delete, one, put, txn};
    use holdfast_base::types::LeaseId;

    #[test]
    fn a_transaction_grows_by_its_larger_branch_at_any_depth() {
        let put = |value: &str| TxnOp::Put(put("k", value));
        let nested = |ops: Vec<TxnOp>| TxnOp::Txn(txn(vec![], ops, vec![]));
        let growth = |success: Vec<TxnOp>, failure: Vec<TxnOp>| {
            Command::Txn(txn(vec![], success, failure)).growth_bytes()
        };
        let deleted = || TxnOp::DeleteRange(delete(one("k")));
        let overhead_per_record = RECORD_OVERHEAD_BYTES + 2;
        assert_eq!(growth(vec![deleted()], vec![nested(vec![deleted()])]), 0);
        assert_eq!(growth(vec![deleted()], vec![put("v")]), overhead_per_record);
        assert_eq!(
            growth(vec![nested(vec![put("v"), put("v")])], vec![put("v")]),
            2 * overhead_per_record
        );
        assert_eq!(Command::LeaseRevoke { id: LeaseId(1) }.growth_bytes(), 0);
    }
}
