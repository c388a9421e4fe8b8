//! An array that grows up to a fixed length, while other threads read it without locks.

use std::cell::UnsafeCell;
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Invariant: the first `filled` cells have values, and are never written again.
pub struct Slots<T> {
    cells: Box<[UnsafeCell<MaybeUninit<T>>]>,
    /// How many calls of [`Slots::push`] have begun.
    claimed: AtomicUsize,
    filled: AtomicUsize,
}

// SAFETY: threads share the filled cells, and each other cell is written by at most one of them.
unsafe impl<T: Send + Sync> Sync for Slots<T> {}

impl<T> Slots<T> {
    pub fn new(capacity: usize) -> Slots<T> {
        let cells = (0..capacity).map(|_| MaybeUninit::uninit().into()).collect();
        Slots { cells, claimed: 0.into(), filled: 0.into() }
    }

    /// # Panics
    ///
    /// If it is full, or another thread appends at the same time.
    pub fn push(&self, value: T) {
        let at = self.claimed.fetch_add(1, Ordering::Relaxed);
        assert_eq!(at, self.filled.load(Ordering::Acquire), "there is one writer");
        // SAFETY: no other call has claimed this cell, and readers do not see it yet.
        unsafe { (*self.cells[at].get()).write(value) };
        self.filled.store(at + 1, Ordering::Release);
    }

    pub fn filled(&self) -> &[T] {
        let filled = self.filled.load(Ordering::Acquire);
        // SAFETY: by the invariant, and because a cell has the layout of its value.
        unsafe { std::slice::from_raw_parts(self.cells.as_ptr().cast(), filled) }
    }

    pub fn is_full(&self) -> bool {
        self.filled().len() == self.cells.len()
    }
}

impl<T> Drop for Slots<T> {
    fn drop(&mut self) {
        for cell in &mut self.cells[..*self.filled.get_mut()] {
            // SAFETY: it has a value by the invariant, and is not used again.
            unsafe { cell.get_mut().assume_init_drop() };
        }
    }
}
