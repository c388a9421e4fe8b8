//! The limits that the operating system puts on files: room on a disk, and open files.

use std::io;
use std::path::Path;

use rustix::fs::statvfs;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The room of a file system that reports no size, such as ramfs. Sums with it do not overflow.
const UNLIMITED_BYTES: u64 = 1 << 60;

/// A disk with fewer free inodes counts as full, because the log and the state create files all the time.
const RESERVED_INODES: u64 = 64;

/// Lets this process open as many files as its hard limit allows.
///
/// The usual soft limit is 1,024 on Linux and 256 on macOS. Each open sled takes about 80 files, and each connection one.
pub fn raise_file_limit() -> io::Result<()> {
    /// `OPEN_MAX` of macOS, which may refuse more although its hard limit is infinite.
    const MACOS_FILES: u64 = 10_240;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = match maximum {
        None if cfg!(target_os = "macos") => current.map(|files| files.max(MACOS_FILES)),
        _ => maximum,
    };
    Ok(setrlimit(Resource::Nofile, Rlimit { current, maximum })?)
}

/// How much this process can still write to the file system of `dir`. Zero if that lacks inodes.
pub(super) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let found = statvfs(dir)?;
    let lacks_inodes = match (found.f_files, found.f_favail) {
        // Such a file system, as btrfs, makes inodes on demand.
        (0, _) => false,
        // Some network file systems count their files, and always report that none is free.
        (_, 0) => refuses_new_files(dir),
        (_, free) => free < RESERVED_INODES,
    };
    Ok(match found.f_blocks {
        _ if lacks_inodes => 0,
        0 => UNLIMITED_BYTES,
        _ => found.f_bavail.saturating_mul(found.f_frsize),
    })
}

/// Tries a file without a name, which leaves nothing behind.
#[cfg(target_os = "linux")]
fn refuses_new_files(dir: &Path) -> bool {
    use rustix::fs::{Mode, OFlags, open};
    let created = open(dir, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
    created.is_err_and(|error| error == rustix::io::Errno::NOSPC)
}

#[cfg(not(target_os = "linux"))]
fn refuses_new_files(_dir: &Path) -> bool {
    false
}
