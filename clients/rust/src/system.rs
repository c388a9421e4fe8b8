//! What differs between operating systems: the clock of leases, and the machine's name.

use std::time::Duration;

/// The time since the system started, including suspension.
#[cfg(unix)]
pub fn boot_time() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let clock = rustix::time::ClockId::Boottime;
    // On macOS this one counts sleep, says clock_gettime(3). That of `Instant`, `CLOCK_UPTIME_RAW`, does not.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let clock = rustix::time::ClockId::Monotonic;
    rustix::time::clock_gettime(clock).try_into().expect("the time since boot is not negative")
}

/// The time since the system started, including sleep and hibernation.
#[cfg(windows)]
pub fn boot_time() -> Duration {
    #[link(name = "kernel32")]
    unsafe extern "system" {
        safe fn GetTickCount64() -> u64;
    }
    Duration::from_millis(GetTickCount64())
}

#[cfg(unix)]
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(windows)]
pub fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_else(|_| "localhost".to_owned())
}
