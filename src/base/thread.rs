//! Observes and restrains another thread of this process. Only Linux supports that.

use std::thread::JoinHandle;
use std::time::Duration;

/// The CPU time that `thread` has used. `None` if it has ended, or the system does not report that.
#[cfg(target_os = "linux")]
pub fn cpu_time(thread: &JoinHandle<()>) -> Option<Duration> {
    use std::os::unix::thread::JoinHandleExt as _;

    let (mut clock, mut time) = (0, libc::timespec::default());
    // SAFETY: the handle keeps the thread's id valid, and both pointers refer to live values.
    let is_known = unsafe {
        libc::pthread_getcpuclockid(thread.as_pthread_t() as _, &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    let (seconds, nanos) = (time.tv_sec.try_into().ok()?, time.tv_nsec.try_into().ok()?);
    is_known.then(|| Duration::new(seconds, nanos))
}

#[cfg(not(target_os = "linux"))]
pub fn cpu_time(_: &JoinHandle<()>) -> Option<Duration> {
    None
}

/// Lets `thread` run only when no other thread needs the CPU. Returns whether the system has accepted that.
#[cfg(target_os = "linux")]
pub fn demote(thread: &JoinHandle<()>) -> bool {
    use std::os::unix::thread::JoinHandleExt as _;

    // SAFETY: the parameters are integers, for which zero is valid, and the handle keeps the thread's id valid.
    unsafe {
        let parameters: libc::sched_param = std::mem::zeroed();
        let id = thread.as_pthread_t() as _;
        libc::pthread_setschedparam(id, libc::SCHED_IDLE, &raw const parameters) == 0
    }
}

#[cfg(not(target_os = "linux"))]
pub fn demote(_: &JoinHandle<()>) -> bool {
    false
}
