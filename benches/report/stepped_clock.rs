//! A library for `LD_PRELOAD` that lets another process set the clocks of a member. `stepped.py` builds and uses it.
//!
//! The file `$STEPPED_CLOCK` has the nanoseconds of each clock, by its id. Where that is 0, the real clock runs. The kernel
//! would end waits by the real clock, so they are cut into slices, between which the stepped one is read. The counts
//! leave out all calls of [`wait_one_slice`].

use std::ffi::{CStr, c_char, c_int, c_long, c_void};
use std::os::fd::AsRawFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};

/// The same as in `stepped.py`.
const SLICE_NANOS: i64 = 10_000_000;
const CLOCKS: usize = 8;
const NANOS_PER_SECOND: i64 = 1_000_000_000;
const NANOS_PER_MILLI: i64 = 1_000_000;

const CLOCK_MONOTONIC: c_int = 1;
const SYS_FUTEX: c_long = if cfg!(target_arch = "x86_64") { 202 } else { 98 };
const FUTEX_WAIT_PRIVATE: c_long = 128;
/// Rust's threads wait with this, until a time of the monotonic clock.
const FUTEX_WAIT_BITSET_PRIVATE: c_int = 137;
const ETIMEDOUT: c_int = 110;
const POLLIN: i16 = 1;
const PROT_READ: c_int = 1;
const MAP_SHARED: c_int = 1;
const MAP_PRIVATE_ANONYMOUS_FIXED: c_int = 0x32;
const PR_GET_AUXV: c_int = 0x4155_5856;
const AT_SYSINFO_EHDR: usize = 33;
const RTLD_NEXT: isize = -1;

#[repr(C)]
struct Timespec {
    seconds: i64,
    nanos: i64,
}

#[repr(C)]
struct PollFd {
    fd: c_int,
    events: i16,
    returned: i16,
}

unsafe extern "C" {
    fn dlsym(handle: isize, name: *const c_char) -> *const c_void;
    fn mmap(at: usize, bytes: usize, access: c_int, flags: c_int, fd: c_int, from: i64) -> isize;
    fn poll(fds: *mut PollFd, count: usize, millis: c_int) -> c_int;
    fn prctl(option: c_int, ...) -> c_int;
    fn __errno_location() -> *mut c_int;
}

/// The file, and the functions of the C library that this one hides.
struct Outside {
    clocks: &'static [AtomicI64; CLOCKS],
    clock_gettime: unsafe extern "C" fn(c_int, *mut Timespec) -> c_int,
    epoll_wait: unsafe extern "C" fn(c_int, *mut c_void, c_int, c_int) -> c_int,
    syscall: unsafe extern "C" fn(c_long, ...) -> c_long,
}

fn outside() -> &'static Outside {
    static OUTSIDE: OnceLock<Outside> = OnceLock::new();
    OUTSIDE.get_or_init(|| {
        blank_vdso();
        let path = std::env::var_os("STEPPED_CLOCK").expect("stepped.py sets it");
        let file = std::fs::File::open(path).expect("stepped.py makes it");
        // SAFETY: the file has this size and is never unmapped, and the C library has these functions.
        unsafe {
            let bytes = size_of::<[AtomicI64; CLOCKS]>();
            let address = mmap(0, bytes, PROT_READ, MAP_SHARED, file.as_raw_fd(), 0);
            assert!(address != -1, "the clocks cannot be mapped");
            Outside {
                clocks: &*(address as *const _),
                clock_gettime: hidden(c"clock_gettime"),
                epoll_wait: hidden(c"epoll_wait"),
                syscall: hidden(c"syscall"),
            }
        }
    })
}

/// valgrind unmaps the kernel's vDSO, but rustix gets its address from the kernel, and would crash. If it finds zeros
/// there, it makes system calls instead.
fn blank_vdso() {
    let mut pairs = [[0_usize; 2]; 64];
    // SAFETY: the kernel writes at most that many bytes. If it lacks this call, rustix gets no address either.
    unsafe { prctl(PR_GET_AUXV, pairs.as_mut_ptr(), size_of_val(&pairs), 0_usize, 0_usize) };
    if let Some(&[_, address]) = pairs.iter().find(|[kind, _]| *kind == AT_SYSINFO_EHDR) {
        // SAFETY: under valgrind nothing is mapped there.
        let mapped = unsafe { mmap(address, 1, PROT_READ, MAP_PRIVATE_ANONYMOUS_FIXED, -1, 0) };
        assert!(mapped != -1, "the page of the vDSO cannot be mapped");
    }
}

/// # Safety
///
/// `F` is the type of the function `name`.
unsafe fn hidden<F>(name: &CStr) -> F {
    // SAFETY: as the caller promises.
    unsafe { std::mem::transmute_copy(&dlsym(RTLD_NEXT, name.as_ptr())) }
}

fn stepped_nanos(clock: c_int) -> Option<i64> {
    let nanos = outside().clocks.get(usize::try_from(clock).ok()?)?.load(Ordering::Acquire);
    (nanos != 0).then_some(nanos)
}

/// Repeats `wait` until it has a result, or the stepped clock reaches `deadline`.
fn wait_until<T>(deadline: i64, mut wait: impl FnMut() -> Option<T>) -> Option<T> {
    let mut result = None;
    while result.is_none() && stepped_nanos(CLOCK_MONOTONIC).is_some_and(|now| now < deadline) {
        wait_one_slice(&mut || result = wait());
    }
    result
}

#[unsafe(no_mangle)]
#[inline(never)]
fn wait_one_slice(wait: &mut dyn FnMut()) {
    wait();
    // After a tail call, valgrind would not see the end of this function.
    std::hint::black_box(());
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    let Some(nanos) = stepped_nanos(clock) else {
        // SAFETY: these are the caller's arguments.
        return unsafe { (outside().clock_gettime)(clock, time) };
    };
    let now = Timespec { seconds: nanos / NANOS_PER_SECOND, nanos: nanos % NANOS_PER_SECOND };
    // SAFETY: the caller has given room for it.
    unsafe { time.write(now) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(fd: c_int, into: *mut c_void, room: c_int, millis: c_int) -> c_int {
    let mut real_millis = millis;
    if let Some(now) = stepped_nanos(CLOCK_MONOTONIC).filter(|_| millis > 0) {
        let mut events = PollFd { fd, events: POLLIN, returned: 0 };
        wait_until(now + i64::from(millis) * NANOS_PER_MILLI, || {
            // SAFETY: the list has one entry.
            let ready = unsafe { poll(&mut events, 1, (SLICE_NANOS / NANOS_PER_MILLI) as c_int) };
            (ready != 0).then_some(())
        });
        real_millis = 0;
    }
    // SAFETY: these are the caller's arguments.
    unsafe { (outside().epoll_wait)(fd, into, room, real_millis) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    address: c_long,
    operation: c_long,
    value: c_long,
    deadline: *const Timespec,
    fifth: c_long,
    sixth: c_long,
) -> c_long {
    let real = outside().syscall;
    let is_wait = number == SYS_FUTEX && operation as c_int == FUTEX_WAIT_BITSET_PRIVATE;
    // SAFETY: these are the caller's arguments, which have this meaning in such a wait.
    unsafe {
        if !is_wait || deadline.is_null() || stepped_nanos(CLOCK_MONOTONIC).is_none() {
            return real(number, address, operation, value, deadline, fifth, sixth);
        }
        let Timespec { seconds, nanos } = *deadline;
        let slice = Timespec { seconds: 0, nanos: SLICE_NANOS };
        let woken = wait_until(seconds * NANOS_PER_SECOND + nanos, || {
            let result = real(SYS_FUTEX, address, FUTEX_WAIT_PRIVATE, value, &raw const slice);
            (result == 0 || *__errno_location() != ETIMEDOUT).then_some(result)
        });
        woken.unwrap_or_else(|| {
            *__errno_location() = ETIMEDOUT;
            -1
        })
    }
}
