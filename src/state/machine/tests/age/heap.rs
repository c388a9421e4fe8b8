//! Measures the memory that a value owns.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

thread_local! {
    /// Freed less allocated. Other tests run on other threads.
    static FREED_BYTES: Cell<isize> = const { Cell::new(0) };
}

struct Counting;

// SAFETY: all calls go to the system's allocator unchanged, and the counter allocates nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        FREED_BYTES.set(FREED_BYTES.get().wrapping_sub_unsigned(layout.size()));
        // SAFETY: the caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        FREED_BYTES.set(FREED_BYTES.get().wrapping_add_unsigned(layout.size()));
        // SAFETY: the caller has the same obligations.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Drops `value`, and returns how many bytes that has freed.
pub fn bytes_of<T>(value: T) -> u64 {
    let before = FREED_BYTES.get();
    drop(value);
    (FREED_BYTES.get() - before).try_into().expect("a drop frees more than it allocates")
}
