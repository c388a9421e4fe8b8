//! Replaces the randomness and the clock of the operating system with values that the seed determines.
//!
//! Libraries use the system's randomness: hash maps for their iteration order, tokio for the polling order of
//! `select!`, openraft for election timeouts. Some also read its clock. This program defines the two libc functions
//! that they all call, and the linker prefers these definitions. One process therefore runs one seed.

#![allow(unsafe_code, reason = "they replace two functions of libc and keep their contracts")]
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "the simulation needs Linux"))]

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The state of splitmix64.
static RNG_STATE: AtomicU64 = AtomicU64::new(1);
/// Zero outside a simulation, which selects the real clock.
static NOW_NS: AtomicU64 = AtomicU64::new(0);

/// An arbitrary time, far enough from zero that subtractions do not underflow.
const BEGINNING_NS: u64 = 1_700_000_000_000_000_000;

/// Seeds the randomness, and freezes the clock until [`set_time`].
pub fn begin(seed: u64) {
    RNG_STATE.store(seed, Ordering::Relaxed);
    NOW_NS.store(BEGINNING_NS, Ordering::Relaxed);
}

/// Sets the clock that libraries read to `elapsed` after the start.
pub fn set_time(elapsed: Duration) {
    let elapsed_ns = u64::try_from(elapsed.as_nanos()).expect("a simulation is short");
    NOW_NS.store(BEGINNING_NS + elapsed_ns, Ordering::Relaxed);
}

/// The time of the last [`set_time`].
pub fn elapsed() -> Duration {
    Duration::from_nanos(NOW_NS.load(Ordering::Relaxed) - BEGINNING_NS)
}

fn random_u64() -> u64 {
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut z = RNG_STATE.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[repr(C)]
struct Timespec {
    seconds: i64,
    nanoseconds: i64,
}

unsafe extern "C" {
    fn syscall(number: i64, ...) -> i64;
}

#[cfg(target_arch = "x86_64")]
const CLOCK_GETTIME: i64 = 228;
#[cfg(target_arch = "aarch64")]
const CLOCK_GETTIME: i64 = 113;

/// # Safety
///
/// As in libc: `buffer` must be valid for `length` bytes.
#[cfg_attr(target_os = "linux", unsafe(no_mangle))]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    // SAFETY: guaranteed by the caller.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
    for piece in bytes.chunks_mut(8) {
        piece.copy_from_slice(&random_u64().to_le_bytes()[..piece.len()]);
    }
    isize::try_from(length).expect("a buffer is not longer than that")
}

/// # Safety
///
/// As in libc: `time` must be valid for writes.
#[cfg_attr(target_os = "linux", unsafe(no_mangle))]
unsafe extern "C" fn clock_gettime(clock: i32, time: *mut Timespec) -> i32 {
    let now_ns = NOW_NS.load(Ordering::Relaxed);
    if now_ns == 0 {
        // SAFETY: the arguments are those that the system call takes.
        return unsafe { syscall(CLOCK_GETTIME, i64::from(clock), time) } as i32;
    }
    let (seconds, nanoseconds) = (now_ns / 1_000_000_000, now_ns % 1_000_000_000);
    // SAFETY: guaranteed by the caller.
    unsafe { *time = Timespec { seconds: seconds as i64, nanoseconds: nanoseconds as i64 } };
    0
}
