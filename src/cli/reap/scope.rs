//! Proves that the descendants of a killed `reap` have ended too, by the pid namespace or the cgroup that held them.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::folder::Doubt;
use holdfast_base::mutant;

/// Where systems mount cgroup v2. Version 1 hides the processes of other pid namespaces, and can rename a cgroup.
const MOUNTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
const CGROUP2: u32 = 0x6367_7270;

#[derive(Serialize, Deserialize)]
pub enum Scope {
    /// `reap` was process 1. It keeps the descriptor of the run until it exits, and in that exit the kernel kills all
    /// other processes of the namespace.
    PidNamespace,
    Cgroup(Cgroup),
    Unknown,
}

#[derive(Serialize, Deserialize)]
pub struct Cgroup {
    mount: PathBuf,
    /// Of `mount`. In another cgroup namespace, the same path names another cgroup.
    root: Inode,
    path: PathBuf,
    inode: Inode,
}

#[derive(PartialEq, Serialize, Deserialize)]
pub struct Inode {
    device: u64,
    number: u64,
}

impl Inode {
    pub fn of(metadata: &Metadata) -> Inode {
        Inode { device: metadata.dev(), number: metadata.ino() }
    }

    fn at(path: &Path) -> io::Result<Inode> {
        Ok(Inode::of(&fs::metadata(path)?))
    }
}

impl Scope {
    /// That of this process and its future descendants.
    pub fn own() -> Scope {
        match std::process::id() {
            1 => Scope::PidNamespace,
            _ => Cgroup::own().map_or(Scope::Unknown, Scope::Cgroup),
        }
    }

    /// For the run `tag`, whose flock this process has.
    pub fn check_ended(&self, tag: &str) -> Result<(), Doubt> {
        if mutant::is("reap-ignores-scope") {
            return Ok(());
        }
        match self {
            Scope::PidNamespace => Ok(()),
            Scope::Cgroup(cgroup) => cgroup.check_ended().and_then(|()| check_none_has_moved(tag)),
            Scope::Unknown => Err(Doubt::Unproven("it was in no cgroup of version 2")),
        }
    }
}

impl Cgroup {
    fn own() -> Option<Cgroup> {
        let is_cgroup2 =
            |it: &&str| rustix::fs::statfs(*it).is_ok_and(|it| it.f_type as u32 == CGROUP2);
        let mount = PathBuf::from(MOUNTS.into_iter().find(is_cgroup2)?);
        let listed = fs::read_to_string("/proc/self/cgroup").ok()?;
        let path = mount.join(listed.lines().find_map(|line| line.strip_prefix("0::/"))?);
        let (root, inode) = (Inode::at(&mount).ok()?, Inode::at(&path).ok()?);
        // The mount may begin elsewhere than the paths in /proc do.
        let processes = fs::read_to_string(path.join("cgroup.procs")).ok()?;
        processes.lines().any(is_this_process).then_some(Cgroup { mount, root, path, inode })
    }

    fn check_ended(&self) -> Result<(), Doubt> {
        let hidden = Err(Doubt::Unproven("its cgroup is not visible from here"));
        if !Inode::at(&self.mount).is_ok_and(|root| root == self.root) {
            return hidden;
        }
        for path in self.path.ancestors() {
            return match Inode::at(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => Err(error.into()),
                Ok(inode) if inode.device != self.inode.device => hidden,
                Ok(inode) if inode == self.inode && has_others(path)? => {
                    Err(Doubt::Unproven("its cgroup still has processes"))
                }
                // It is empty, or was removed, which is possible only when it is empty.
                Ok(_) => Ok(()),
            };
        }
        hidden
    }
}

/// A process can leave its cgroup, as `snap run` and `systemd-run --scope` do. Its variable `HOLDFAST_REAP` still has the
/// tag. This misses one that has dropped the variable or belongs to another user, so it can only add a doubt.
fn check_none_has_moved(tag: &str) -> Result<(), Doubt> {
    let has_tag = |process: fs::DirEntry| {
        let variables = fs::read(process.path().join("environ")).unwrap_or_default();
        let mut variables = variables.split(|byte| *byte == 0);
        variables.any(|it| it.starts_with(b"HOLDFAST_REAP=") && it.ends_with(tag.as_bytes()))
    };
    if fs::read_dir("/proc")?.flatten().any(has_tag) {
        return Err(Doubt::Unproven("one of them has moved to another cgroup"));
    }
    Ok(())
}

/// Whether a process other than this one is in `cgroup` or below it.
fn has_others(cgroup: &Path) -> io::Result<bool> {
    let mut found = !fs::read_to_string(cgroup.join("cgroup.procs"))?.lines().all(is_this_process);
    for entry in fs::read_dir(cgroup)? {
        let entry = entry?;
        found = found || entry.file_type()?.is_dir() && has_others(&entry.path())?;
    }
    Ok(found)
}

/// The kernel lists ids as the reader's pid namespace has them, and 0 for a process outside it.
fn is_this_process(id: &str) -> bool {
    id.parse() == Ok(std::process::id())
}
