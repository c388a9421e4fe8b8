//! Keeps other users of the machine from reading the data, which contain all values and the hashes of passwords.
//!
//! Our own files get their mode when they are created. sled has no such option and creates files at any time, so a
//! process that writes a state also restricts its umask. Log files and sockets are meant for other users, and keep the
//! mode that the operator's umask gives them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::{Mode, RawMode};
use rustix::io::Errno;

pub(crate) const DIR_MODE: u32 = 0o700;
pub(crate) const FILE_MODE: u32 = 0o600;
/// The rights of the group and of all others.
const NOT_OWNER: u32 = 0o077;

static INHERITED_UMASK: OnceLock<Mode> = OnceLock::new();

/// Makes all that this process creates from now on accessible to its owner only.
pub fn restrict_umask() {
    INHERITED_UMASK.get_or_init(|| rustix::process::umask(Mode::RWXG | Mode::RWXO));
}

/// Gives the file `path`, which was just created with `mode`, the rights that it would have without [`restrict_umask`].
pub fn apply_inherited_umask(path: &Path, mode: RawMode) -> io::Result<()> {
    let Some(umask) = INHERITED_UMASK.get() else { return Ok(()) };
    match rustix::fs::chmod(path, Mode::from_raw_mode(mode) - *umask) {
        // The file is this process's own, so its file system has no modes.
        Err(Errno::PERM | Errno::NOTSUP | Errno::INVAL) => Ok(()),
        result => Ok(result?),
    }
}

/// Copies a file, and makes the copy private whatever the mode of the original is.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut copy =
        File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(to)?;
    io::copy(&mut File::open(from)?, &mut copy).map(drop)
}

/// The warning for a directory that exists and is open to other users.
pub fn warning(dir: &Path) -> Option<String> {
    let metadata = fs::metadata(dir).ok().filter(fs::Metadata::is_dir)?;
    let (mode, dir) = (metadata.permissions().mode() & 0o777, dir.display());
    (mode & NOT_OWNER != 0).then(|| {
        format!(
            "{dir} has mode {mode:o}, so other users of this machine may be able to read the data: run \
             `chmod 700 {dir}`"
        )
    })
}
