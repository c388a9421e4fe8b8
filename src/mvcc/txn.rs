//! Transactions: the choice of branches, and their reads.
//!
//! All compares, also in nested transactions, refer to the state before the transaction. So the branches
//! are chosen first, and only then does any operation run.

use std::cmp::Ordering;

use super::{
    Compare, CompareResult, CompareTarget, Range, Record, RevisionError, Snapshot, Txn, TxnOp,
    TxnOpReply, TxnReply,
};
use holdfast_base::mutant;
use holdfast_base::types::KeyRange;

/// The steps for a scan at a revision that this member has not reached. Its keys are unknown, so few such scans pass.
const FUTURE_SCAN_STEPS: usize = super::txn_limit::MAX_STEPS / 256;

/// The branches taken by a transaction and by the transactions nested in its branch, in order.
pub struct BranchPath {
    pub succeeded: bool,
    pub nested: Vec<BranchPath>,
}

impl BranchPath {
    pub fn choose(before: Snapshot<'_>, txn: &Txn) -> BranchPath {
        let mut compared = before;
        if mutant::is("txn-compares-late") {
            compared = before.at((before.revision() - 1).max(1));
        }
        let succeeded = txn.compares.iter().all(|compare| holds(compared, compare));
        let mut path = BranchPath { succeeded, nested: Vec::new() };
        path.nested = path
            .branch(txn)
            .iter()
            .filter_map(|op| match op {
                TxnOp::Txn(nested) => Some(BranchPath::choose(before, nested)),
                TxnOp::Range(_) | TxnOp::Put(_) | TxnOp::DeleteRange(_) => None,
            })
            .collect();
        path
    }

    /// The operations of the branch taken.
    pub fn branch<'t>(&self, txn: &'t Txn) -> &'t [TxnOp] {
        if self.succeeded { &txn.success } else { &txn.failure }
    }

    /// Calls `visit` with each operation that will run, including those of nested transactions, in order.
    pub fn try_for_each_op<'t, E>(
        &self,
        txn: &'t Txn,
        visit: &mut dyn FnMut(&'t TxnOp) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut nested = self.nested.iter();
        for op in self.branch(txn) {
            match op {
                TxnOp::Txn(txn) => {
                    nested
                        .next()
                        .expect("each nested transaction has a path")
                        .try_for_each_op(txn, visit)?;
                }
                TxnOp::Range(_) | TxnOp::Put(_) | TxnOp::DeleteRange(_) => visit(op)?,
            }
        }
        Ok(())
    }

    /// Refuses unreadable revisions; returns the oldest revision that the transaction reads.
    pub fn check_ranges(&self, before: Snapshot<'_>, txn: &Txn) -> Result<i64, RevisionError> {
        let mut oldest = before.revision();
        self.try_for_each_op(txn, &mut |op| {
            if let TxnOp::Range(query) = op {
                oldest = oldest.min(before.resolve_in_txn(query)?);
            }
            Ok(())
        })?;
        Ok(oldest)
    }
}

/// Answers a checked range inside a transaction, where `current` is the state so far.
pub fn range(current: Snapshot<'_>, query: &Range) -> TxnOpReply {
    let at = if query.revision > 0 { current.at(query.revision) } else { current };
    TxnOpReply::Range { revision: current.revision(), reply: at.range(query) }
}

/// Runs a read-only transaction. Also returns the oldest revision that it has read.
pub fn read(current: Snapshot<'_>, txn: &Txn) -> (Result<TxnReply, RevisionError>, i64) {
    assert!(txn.is_read_only(), "a transaction that writes needs an entry");
    let path = BranchPath::choose(current, txn);
    match path.check_ranges(current, txn) {
        Ok(oldest) => (Ok(read_branch(current, txn, &path)), oldest),
        Err(rejection) => (Err(rejection), i64::MAX),
    }
}

fn read_branch(current: Snapshot<'_>, txn: &Txn, path: &BranchPath) -> TxnReply {
    let mut nested = path.nested.iter();
    let responses = path.branch(txn).iter().map(|op| match op {
        TxnOp::Range(query) => range(current, query),
        TxnOp::Txn(txn) => {
            let path = nested.next().expect("each nested transaction has a path");
            TxnOpReply::Txn(read_branch(current, txn, path))
        }
        TxnOp::Put(_) | TxnOp::DeleteRange(_) => unreachable!("the transaction is read-only"),
    });
    TxnReply { succeeded: path.succeeded, responses: responses.collect() }
}

/// Charges the worst-case cost of `txn` to the step budget of `current`, by running the reads of all
/// branches. If the key counts already bound that cost by `max`, charges only one step per range.
pub fn count_steps(current: Snapshot<'_>, txn: &Txn, max: usize) {
    if max_steps(current, txn) > max {
        run_all_branches(current, txn);
    }
}

fn max_steps(current: Snapshot<'_>, txn: &Txn) -> usize {
    let compares = txn.compares.iter().map(|it| current.max_steps(&it.range, it.value_bytes()));
    let operations = txn.success.iter().chain(&txn.failure).map(|op| match op {
        TxnOp::Range(query) if query.sorts_values() || scans_future(current, query) => usize::MAX,
        TxnOp::Range(query) => {
            current.max_steps(&query.range, 0)
                + super::MAX_ENDED_PER_REVISION * current.searched_revisions(query)
        }
        TxnOp::DeleteRange(delete) => current.max_steps(&delete.range, 0),
        TxnOp::Put(_) => 0,
        TxnOp::Txn(nested) => max_steps(current, nested),
    });
    compares.chain(operations).fold(0, usize::saturating_add)
}

fn run_all_branches(current: Snapshot<'_>, txn: &Txn) {
    for compare in &txn.compares {
        holds(current, compare);
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            TxnOp::Range(query) if scans_future(current, query) => {
                current.charge(FUTURE_SCAN_STEPS);
            }
            // An unreadable revision is refused when the transaction is applied.
            TxnOp::Range(query) if current.resolve_in_txn(query).is_err() => {}
            TxnOp::Range(query) => drop(range(current, query)),
            TxnOp::DeleteRange(delete) => current.scan(&delete.range, |_| true),
            TxnOp::Put(_) => {}
            TxnOp::Txn(nested) => run_all_branches(current, nested),
        }
    }
}

fn scans_future(current: Snapshot<'_>, query: &Range) -> bool {
    query.revision > current.revision() && !matches!(query.range, KeyRange::One(_))
}

impl Compare {
    /// The size of the value that it compares each stored one with.
    pub fn value_bytes(&self) -> usize {
        match &self.target {
            CompareTarget::Value(value) => value.len(),
            _ => 0,
        }
    }
}

fn holds(before: Snapshot<'_>, compare: &Compare) -> bool {
    let (mut found, mut all) = (false, true);
    before.scan(&compare.range, |record| {
        found = true;
        before.charge_comparison(compare.value_bytes().min(record.value().len()));
        all = passes(compare, Some(record));
        all
    });
    if found { all } else { passes(compare, None) }
}

fn passes(compare: &Compare, record: Option<&Record>) -> bool {
    let number = |of: fn(&Record) -> i64| record.map_or(0, of);
    let order = match &compare.target {
        CompareTarget::Version(version) => number(|record| record.version()).cmp(version),
        CompareTarget::Create(revision) => number(|record| record.create_revision()).cmp(revision),
        CompareTarget::Mod(revision) => number(|record| record.mod_revision().main).cmp(revision),
        CompareTarget::Lease(id) => number(|record| record.lease().0).cmp(id),
        CompareTarget::Value(value) => match record {
            Some(record) => record.value().cmp(value),
            None => return false,
        },
        CompareTarget::Unknown => Ordering::Equal,
    };
    match compare.result {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
        CompareResult::Unknown => true,
    }
}
