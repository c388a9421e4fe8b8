//! The checks of puts and transactions before they run. Everything that may be refused is checked first, so a refused
//! transaction has no effect.

use super::Rejection;
use super::lease::LeaseTable;
use holdfast_mvcc::txn::BranchPath;
use holdfast_mvcc::{Put, Snapshot, Txn, TxnOp};

/// The first cluster version in which `apply` enforces the limit on the work of a transaction.
pub(super) const LIMIT_SINCE: u32 = 6;

/// Checks the operations of the branches taken. As in etcd, puts are checked before ranges.
pub(super) fn check(
    path: &BranchPath,
    before: Snapshot<'_>,
    leases: &LeaseTable,
    txn: &Txn,
) -> Result<(), Rejection> {
    path.try_for_each_op(txn, &mut |op| match op {
        TxnOp::Put(put) => {
            check_key_exists(before, put)?;
            check_lease(leases, put)
        }
        _ => Ok(()),
    })?;
    path.check_ranges(before, txn)?;
    Ok(())
}

/// `ignore_value` and `ignore_lease` require an existing pair.
pub(super) fn check_key_exists(before: Snapshot<'_>, put: &Put) -> Result<(), Rejection> {
    let needs_pair = put.value.is_none() || put.lease.is_none();
    if needs_pair && before.get(&put.key).is_none() {
        return Err(Rejection::KeyNotFound);
    }
    Ok(())
}

pub(super) fn check_lease(leases: &LeaseTable, put: &Put) -> Result<(), Rejection> {
    match put.lease {
        Some(id) if !id.is_none() && !leases.contains(id) => Err(Rejection::LeaseNotFound(id)),
        _ => Ok(()),
    }
}
