//! A limit for the work of a read.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};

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
        let cancelled = self.cancelled.is_some_and(|cancelled| cancelled.load(Ordering::Relaxed));
        self.left.set(if cancelled { 0 } else { self.left.get().saturating_sub(1) });
        self.has_remaining()
    }

    /// If no steps are left, the read may have ended early, and its result must not be used.
    pub fn has_remaining(&self) -> bool {
        self.left.get() > 0
    }
}
