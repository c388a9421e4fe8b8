//! The limit on the work of one transaction that writes.
//!
//! A member checks a transaction before it proposes it. But the writes ahead of it in the log may still fill the ranges that
//! it scans, or enlarge the values that it copies, and each of its thousands of operations multiplies that. So from cluster
//! version 6 on, `apply` checks it again, and answers `Reply::Busy` instead of running it.
//!
//! The estimate is therefore a rule of `apply`. It depends only on the current pairs, which are equal on all members, and
//! only a new cluster version can change it.

use std::cell::OnceCell;

use super::{
    COMPARED_BYTES_PER_STEP, Range, Snapshot, SortOrder, SortTarget, Txn, TxnOp, sort_steps,
};
use holdfast_base::types::KeyRange;

/// How many keys a transaction may scan on top of one full scan of the key space. A member applies it between two other
/// entries, without interruption, and keeps in memory what its ranges return.
pub const MAX_STEPS: usize = 1_000_000;

/// The stored values that it may copy with `ignore_value`: as much as the largest request that a member can be set to accept.
const MAX_REWRITTEN_BYTES: usize = 32 << 20;

/// The steps of `txn` in `state`, for all its branches together. `None` if it exceeds a limit.
pub fn steps(state: Snapshot<'_>, txn: &Txn) -> Option<usize> {
    let estimate = Estimate { state, whole: txn, puts: OnceCell::new() };
    let Work { steps, rewritten_bytes } = estimate.txn(txn, Work::default())?;
    (rewritten_bytes <= MAX_REWRITTEN_BYTES).then_some(steps)
}

#[derive(Clone, Copy, Default)]
struct Work {
    steps: usize,
    rewritten_bytes: usize,
}

struct Estimate<'a> {
    state: Snapshot<'a>,
    whole: &'a Txn,
    /// The keys that any branch puts, in order, each with the size of the values up to it. Its scans see them too.
    puts: OnceCell<Vec<(&'a [u8], usize)>>,
}

impl Estimate<'_> {
    /// Adds `txn` to the work before it. Ends at the limit, so that the estimate itself stays cheap.
    fn txn(&self, txn: &Txn, mut work: Work) -> Option<Work> {
        for compare in &txn.compares {
            let steps = 1 + compare.value_bytes() / COMPARED_BYTES_PER_STEP;
            work = self.add(work, self.keys(&compare.range).saturating_mul(steps))?;
        }
        // The steps of both branches count, because this estimate reads the values that either sorts.
        let success = self.branch(&txn.success, work)?;
        let failure = self.branch(&txn.failure, Work { steps: success.steps, ..work })?;
        Some(Work {
            rewritten_bytes: success.rewritten_bytes.max(failure.rewritten_bytes),
            ..failure
        })
    }

    fn branch(&self, operations: &[TxnOp], work: Work) -> Option<Work> {
        operations.iter().try_fold(work, |work, operation| match operation {
            TxnOp::Range(query) => self.range(query, work),
            TxnOp::DeleteRange(delete) => self.add(work, self.keys(&delete.range)),
            TxnOp::Put(put) if put.value.is_none() => {
                let bytes = self.state.get(&put.key).map_or(0, |pair| pair.value().len());
                Some(Work { rewritten_bytes: work.rewritten_bytes + bytes, ..work })
            }
            TxnOp::Put(_) => Some(work),
            TxnOp::Txn(nested) => self.txn(nested, work),
        })
    }

    fn range(&self, query: &Range, work: Work) -> Option<Work> {
        if query.count_only {
            return self.add(work, 1);
        }
        let ends_at_limit = query.limit > 0
            && !query.has_filters()
            && (query.order == SortOrder::None || query.target == SortTarget::Key);
        let limit = if ends_at_limit { usize::try_from(query.limit).ok() } else { None };
        let keys = self.keys(&query.range).min(limit.map_or(usize::MAX, |it| it.saturating_add(1)));
        let work = self.add(work, keys)?;
        if !query.sorts_values() {
            return Some(work);
        }
        let (mut bytes, mut left) = (self.puts_in(&query.range).1, keys);
        self.state.scan(&query.range, |pair| {
            bytes += pair.value().len();
            left = left.saturating_sub(1);
            left > 0
        });
        self.add(work, sort_steps(keys, bytes))
    }

    fn add(&self, work: Work, steps: usize) -> Option<Work> {
        let steps = work.steps.saturating_add(steps);
        let all_keys = || self.keys(&KeyRange::From(Default::default()));
        (steps <= MAX_STEPS || steps - MAX_STEPS <= all_keys()).then_some(Work { steps, ..work })
    }

    /// The most keys that `range` has while the transaction runs.
    fn keys(&self, range: &KeyRange) -> usize {
        match range {
            KeyRange::One(_) => 1,
            _ => self.state.counted_keys(range) + self.puts_in(range).0,
        }
    }

    /// How many keys the transaction puts into `range`, and the size of their new values.
    fn puts_in(&self, range: &KeyRange) -> (usize, usize) {
        let puts = self.puts.get_or_init(|| sorted_puts(self.whole));
        let first = puts.partition_point(|(key, _)| *key < &range.start()[..]);
        let count = puts[first..].partition_point(|(key, _)| range.contains(key));
        let bytes_before = |at: usize| at.checked_sub(1).map_or(0, |last| puts[last].1);
        (count, bytes_before(first + count) - bytes_before(first))
    }
}

fn sorted_puts(txn: &Txn) -> Vec<(&[u8], usize)> {
    let (mut puts, mut sum_bytes) = (Vec::new(), 0);
    add_puts(txn, &mut puts);
    puts.sort_unstable();
    for (_, bytes) in &mut puts {
        sum_bytes += *bytes;
        *bytes = sum_bytes;
    }
    puts
}

fn add_puts<'t>(txn: &'t Txn, puts: &mut Vec<(&'t [u8], usize)>) {
    for operation in txn.success.iter().chain(&txn.failure) {
        match operation {
            TxnOp::Put(put) => puts.push((&put.key, put.value.as_ref().map_or(0, |it| it.len()))),
            TxnOp::Txn(nested) => add_puts(nested, puts),
            TxnOp::Range(_) | TxnOp::DeleteRange(_) => {}
        }
    }
}
