//! A limit for the work of a read.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_base::types::KeyRange;

/// Comparing this many bytes takes about as long as visiting a key. A rule of `apply` depends on it and on [`sort_steps`]
/// (`txn_limit.rs`).
pub const COMPARED_BYTES_PER_STEP: usize = 4 << 10;

/// A scan compares each key with the end of its range.
pub fn end_bytes(range: &KeyRange) -> usize {
    match range {
        KeyRange::Span { end, .. } => end.len(),
        KeyRange::One(_) | KeyRange::From(_) => 0,
    }
}

/// The most steps for one key of `range`, whose value is compared with one of `value_bytes`.
pub fn steps_per_key(range: &KeyRange, value_bytes: usize) -> usize {
    1 + (end_bytes(range) + value_bytes) / COMPARED_BYTES_PER_STEP
}

/// The most steps for sorting `values` that have `bytes` together.
pub fn sort_steps(values: usize, bytes: usize) -> usize {
    bytes.saturating_mul(values.next_power_of_two().ilog2() as usize) / COMPARED_BYTES_PER_STEP
}

/// The steps that a read may still take. There are none left once the read is cancelled.
pub struct StepBudget<'a> {
    left: Cell<usize>,
    cancelled: Option<&'a AtomicBool>,
}

impl<'a> StepBudget<'a> {
    /// `cancelled` may be set at any time.
    pub fn new(steps: usize, cancelled: Option<&'a AtomicBool>) -> StepBudget<'a> {
        StepBudget { left: Cell::new(steps), cancelled }
    }

    /// Takes one step; false if that was the last.
    pub fn take(&self) -> bool {
        self.take_many(1)
    }

    /// Takes `steps`; false if no more are left.
    pub fn take_many(&self, steps: usize) -> bool {
        let cancelled = self.cancelled.is_some_and(|cancelled| cancelled.load(Ordering::Relaxed));
        self.left.set(if cancelled { 0 } else { self.left.get().saturating_sub(steps) });
        self.has_remaining()
    }

    /// If no steps are left, the read may have ended early, and its result must not be used.
    pub fn has_remaining(&self) -> bool {
        self.left.get() > 0
    }
}
