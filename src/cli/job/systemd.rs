//! Lets a program use systemd's sockets and watchdog, although the service's main process is its wrapper.
//!
//! The program sends its notifications itself, so its unit needs `NotifyAccess=all`. A wrapper could only relay them
//! under its own name, and would then have to guess which senders the unit allows.

use std::convert::Infallible;
use std::ffi::{CStr, CString};
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use std::{env, io};

use rustix::process::{Pid, getpid};
use tokio::sync::watch;

use crate::cli::notice;

/// Each names the process for which other variables are meant.
const PID_VARIABLES: [&CStr; 3] = [c"LISTEN_PID", c"WATCHDOG_PID", c"SYSTEMD_EXEC_PID"];

/// Puts the id of this process into the variables that name `wrapper`. Call this between fork and exec.
///
/// It uses the C library, because `std::env::set_var` would wait for a lock that `Command` holds during its fork.
pub fn take_over(wrapper: Option<Pid>) -> io::Result<()> {
    let own = CString::new(getpid().as_raw_pid().to_string())?;
    for name in PID_VARIABLES.into_iter().filter(|name| names(name, wrapper)) {
        // SAFETY: the strings end with a zero, and a new process has one thread.
        unsafe {
            if libc::setenv(name.as_ptr(), own.as_ptr(), 1) != 0 {
                return Err(io::Error::last_os_error());
            }
            if name == c"LISTEN_PID" {
                // This names the wrapper too, and is only compared if it is set.
                libc::unsetenv(c"LISTEN_PIDFDID".as_ptr());
            }
        }
    }
    Ok(())
}

fn names(variable: &CStr, process: Option<Pid>) -> bool {
    env::var(&*variable.to_string_lossy()).is_ok_and(|id| id.parse() == Ok(Pid::as_raw(process)))
}

/// Keeps the watchdog, if this process has one, from killing a service that waits for its lock. A job that `is_running`
/// gets a whole interval, and must then notify systemd itself.
pub async fn feed_watchdog(is_running: watch::Receiver<bool>) {
    let interval = env::var("WATCHDOG_USEC").ok().and_then(|it| it.parse().ok());
    let interval = interval.filter(|it| *it > 0 && names(c"WATCHDOG_PID", Some(getpid())));
    if let (Some(interval), Ok(socket)) = (interval, env::var("NOTIFY_SOCKET")) {
        let Err(error) = feed(&socket, Duration::from_micros(interval), is_running).await;
        notice::print(format_args!("cannot notify systemd's watchdog: {error}"));
    }
}

async fn feed(
    name: &str,
    interval: Duration,
    mut is_running: watch::Receiver<bool>,
) -> io::Result<Infallible> {
    let address = match name.strip_prefix('@') {
        #[cfg(target_os = "linux")]
        Some(name) => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    // A busy systemd must not delay a renewal.
    socket.set_nonblocking(true)?;
    loop {
        match socket.send_to_addr(b"WATCHDOG=1", &address) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
        let is_idle = !*is_running.borrow_and_update();
        tokio::select! {
            Ok(()) = is_running.changed() => {}
            () = tokio::time::sleep(interval / 2), if is_idle => {}
            else => std::future::pending().await,
        }
    }
}
