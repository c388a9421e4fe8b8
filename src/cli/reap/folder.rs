//! The folder in which programs note their leases.
//!
//! ```text
//! DIR/holdfast-reap/
//!   TAG/              one run of a program. The program inherits a descriptor of this folder, which has its flock
//!     origin          the identity of that folder, and the scope of the run
//!     TAG/LEASE       an empty file for each lease
//!   ended/LEASE.MS    the leases of runs that have ended, with their delay, until the cluster has answered
//! ```
//!
//! A library finds its folder in the variable `HOLDFAST_REAP`, as `/proc/self/fd/NUMBER/TAG`. That path exists only in a
//! process that has the descriptor, and the kernel grants the flock only when every copy of it is closed. So no process
//! that has merely copied the variable can note a lease, and no lease can appear after the proof.
//!
//! `LEASE` is the id of a session's lease in hexadecimal, or the 32 digits with which a handle of the HTTP API begins.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::scope::{Inode, Scope};
use holdfast_base::mutant;
use holdfast_base::types::LeaseId;

/// ext2 to ext4, XFS, Btrfs, ZFS, F2FS, bcachefs, tmpfs, ramfs and OverlayFS. On others, one folder may have two flocks.
const LOCAL_FILE_SYSTEMS: [u32; 9] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0x2fc1_2fc1,
    0xf2f5_2010,
    0xca45_1a4e,
    0x0102_1994,
    0x8584_58f6,
    0x794c_7630,
];
/// Scripts use small numbers for descriptors of their own.
const LOWEST_DESCRIPTOR: RawFd = 100;
/// The number of digits in a tag, and in the secret of a handle.
const DIGITS: usize = 32;

#[derive(Clone)]
pub struct Folder(PathBuf);

/// A run that this process has begun.
pub struct Run {
    pub tag: String,
    pub descriptor: File,
}

#[derive(Serialize, Deserialize)]
struct Origin {
    identity: Identity,
    scope: Scope,
    delay_ms: u64,
}

/// Distinguishes the folder of a run from its copies, whose flocks prove nothing about the program.
#[derive(PartialEq, Serialize, Deserialize)]
struct Identity {
    boot: String,
    folder: Inode,
}

/// Why the leases of a run are left to their TTL.
#[derive(Debug, thiserror::Error)]
pub enum Doubt {
    #[error("a process of that program is still running")]
    Running,
    #[error("that folder is a copy, or the machine has restarted since")]
    Copied,
    #[error(
        "reap was killed, and children of its program may be left, because {0}. In a container, run reap as \
         process 1, and elsewhere in a cgroup of its own, such as a systemd service"
    )]
    Unproven(&'static str),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A lease whose program has ended.
pub struct Ended {
    pub lease: LeaseId,
    pub delay: Duration,
    pub file: PathBuf,
}

impl Folder {
    /// Creates what is missing. The error is a text for the user.
    pub fn open(dir: &Path) -> Result<Folder, String> {
        let folder = Folder(dir.join("holdfast-reap"));
        folder.prepare().map_err(|error| {
            let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
            let advice =
                "; give the folder to this user, and for a Docker volume do that in the image";
            format!(
                "cannot use {}: {error}{}",
                folder.0.display(),
                if is_denied { advice } else { "" }
            )
        })?;
        Ok(folder)
    }

    fn prepare(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        if !LOCAL_FILE_SYSTEMS.contains(&(rustix::fs::statfs(&self.0)?.f_type as u32)) {
            return Err(io::Error::other("choose a folder on a local disk or in tmpfs"));
        }
        // Another user could name any lease there, which reap would end with its own credentials.
        if fs::symlink_metadata(&self.0)?.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::other("it belongs to another user"));
        }
        fs::set_permissions(&self.0, Permissions::from_mode(0o700))?;
        fs::create_dir_all(self.0.join("ended"))
    }

    pub fn path(&self, tag: &str) -> PathBuf {
        self.0.join(tag)
    }

    /// The tags of all runs.
    pub fn runs(&self) -> io::Result<Vec<String>> {
        Ok(names(&self.0)?.into_iter().filter(|name| name.len() == DIGITS).collect())
    }

    #[allow(clippy::disallowed_methods, reason = "commands are not simulated")]
    pub fn begin(&self, delay: Duration) -> io::Result<Run> {
        let tag = format!("{:0DIGITS$x}", rand::random::<u128>());
        // Until it is locked, another reap would take it for a run that has ended.
        let hidden = self.path(&format!(".{tag}"));
        let create = || {
            fs::create_dir_all(hidden.join(&tag))?;
            // The program may switch to another user. Only its descriptor leads here.
            fs::set_permissions(&hidden, Permissions::from_mode(0o711))?;
            fs::set_permissions(hidden.join(&tag), Permissions::from_mode(0o733))?;
            let opened = File::open(&hidden)?;
            let descriptor = rustix::io::fcntl_dupfd_cloexec(opened, LOWEST_DESCRIPTOR)?.into();
            flock(&descriptor, FlockOperation::NonBlockingLockExclusive)?;
            let delay_ms = delay.as_millis().try_into().unwrap_or(u64::MAX);
            let origin =
                Origin { identity: Identity::of(&descriptor)?, scope: Scope::own(), delay_ms };
            fs::write(hidden.join("origin"), serde_json::to_vec(&origin)?)?;
            fs::rename(&hidden, self.path(&tag))?;
            Ok(descriptor)
        };
        let descriptor = create().inspect_err(|_: &io::Error| _ = fs::remove_dir_all(&hidden))?;
        Ok(Run { tag, descriptor })
    }

    /// Moves the leases of a run to [`Folder::ended`] and removes it, if it has provably ended. With `is_waited_for`, the
    /// caller has seen all its processes end.
    pub fn collect(&self, tag: &str, is_waited_for: bool) -> Result<(), Doubt> {
        match self.move_leases(tag, is_waited_for) {
            // Another reap has been faster.
            Err(Doubt::Io(_)) if !self.path(tag).exists() => Ok(()),
            moved => moved,
        }
    }

    fn move_leases(&self, tag: &str, is_waited_for: bool) -> Result<(), Doubt> {
        let descriptor = File::open(self.path(tag))?;
        let mut locked = flock(&descriptor, FlockOperation::NonBlockingLockExclusive);
        if mutant::is("reap-ignores-descriptor") {
            locked = Ok(());
        }
        match locked.map_err(io::Error::from) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(Doubt::Running),
            locked => locked?,
        }
        // All that follows must be about the folder that was locked, even if its path is replaced.
        let run = path_through(&descriptor);
        let leases = names(&run.join(tag))?;
        if !leases.is_empty() {
            let origin = fs::read(run.join("origin"))?;
            let origin: Origin = serde_json::from_slice(&origin).map_err(io::Error::from)?;
            if origin.identity != Identity::of(&descriptor)? {
                return Err(Doubt::Copied);
            }
            if !is_waited_for {
                origin.scope.check_ended(tag)?;
            }
            for lease in leases {
                let ended = self.0.join(format!("ended/{lease}.{}", origin.delay_ms));
                fs::rename(run.join(tag).join(lease), ended)?;
            }
        }
        Ok(fs::remove_dir_all(self.path(tag))?)
    }

    pub fn ended(&self) -> io::Result<Vec<Ended>> {
        let folder = self.0.join("ended");
        let parse = |name: String| {
            let (lease, delay_ms) = name.split_once('.')?;
            let lease = match lease.len() {
                DIGITS => holdfast_lock::http::polled::ids(u128::from_str_radix(lease, 16).ok()?).0,
                _ => LeaseId(i64::from_str_radix(lease, 16).ok()?),
            };
            let delay = Duration::from_millis(delay_ms.parse().ok()?);
            Some(Ended { lease, delay, file: folder.join(name) })
        };
        Ok(names(&folder)?.into_iter().filter_map(parse).collect())
    }
}

impl Run {
    /// The value of `HOLDFAST_REAP`.
    pub fn variable(&self) -> PathBuf {
        path_through(&self.descriptor).join(&self.tag)
    }
}

impl Identity {
    fn of(folder: &File) -> io::Result<Identity> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
        let boot = boot.map_err(|error| io::Error::other(format!("/proc is needed: {error}")))?;
        Ok(Identity { boot, folder: Inode::of(&folder.metadata()?) })
    }
}

fn path_through(descriptor: &File) -> PathBuf {
    format!("/proc/self/fd/{}", descriptor.as_raw_fd()).into()
}

fn names(folder: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(folder)?.map(|it| Ok(it?.file_name().to_string_lossy().into_owned())).collect()
}
