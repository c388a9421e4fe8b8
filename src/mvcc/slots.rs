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

/// `tests/sanitize` runs these too, without the rest of the crate.
#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_drop_frees_exactly_the_filled_cells() {
        let value = Rc::new(1);
        for count in [4, 1, 0] {
            let slots = Slots::new(4);
            (0..count).for_each(|_| slots.push(value.clone()));
            assert_eq!(slots.filled().iter().map(|it| **it).sum::<usize>(), count);
            assert_eq!(slots.is_full(), count == 4);
            drop(slots);
            assert_eq!(Rc::strong_count(&value), 1);
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "ThreadSanitizer cannot see the end of a scope")]
    fn a_reader_sees_each_value_whole_while_the_writer_appends() {
        const VALUES: usize = 100;
        let slots = Arc::new(Slots::new(VALUES));
        // It makes the threads take turns. It is relaxed, so that only `Slots` orders their accesses.
        let seen = Arc::new(AtomicUsize::new(0));
        let writer = std::thread::spawn({
            let (slots, seen) = (slots.clone(), seen.clone());
            move || {
                for value in 0..VALUES {
                    while seen.load(Ordering::Relaxed) < value {
                        std::thread::yield_now();
                    }
                    slots.push(Box::new(value));
                }
            }
        });
        while !writer.is_finished() {
            let filled = slots.filled();
            assert!(filled.iter().map(|it| **it).eq(0..filled.len()));
            seen.store(filled.len(), Ordering::Relaxed);
            std::thread::yield_now();
        }
        writer.join().unwrap();
    }
}
