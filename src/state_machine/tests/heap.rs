//! Measures the memory that a value owns, or that a function takes.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

thread_local! {
    /// Allocated less freed, and its highest value. Other tests run on other threads.
    static TAKEN_BYTES: Cell<isize> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<isize> = const { Cell::new(0) };
}

struct Counting;

// SAFETY: all calls go to the system's allocator unchanged, and the counters allocate nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        TAKEN_BYTES.set(TAKEN_BYTES.get().wrapping_add_unsigned(layout.size()));
        PEAK_BYTES.set(PEAK_BYTES.get().max(TAKEN_BYTES.get()));
        // SAFETY: the caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        TAKEN_BYTES.set(TAKEN_BYTES.get().wrapping_sub_unsigned(layout.size()));
        // SAFETY: the caller has the same obligations.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Drops `value`, and returns how many bytes that has freed.
pub fn bytes_of<T>(value: T) -> u64 {
    let before = TAKEN_BYTES.get();
    drop(value);
    (before - TAKEN_BYTES.get()).try_into().expect("a drop frees more than it allocates")
}

/// Runs `work`. Also returns the most memory that it has taken at any moment.
pub fn peak_of<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let before = TAKEN_BYTES.get();
    PEAK_BYTES.set(before);
    let result = work();
    (result, PEAK_BYTES.get().abs_diff(before) as u64)
}
