//! Limits the memory of a member, as a container does.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// A cgroup, which is removed when this is dropped. Its processes must have ended by then.
#[derive(Debug)]
pub struct MemoryLimit {
    group: PathBuf,
}

impl MemoryLimit {
    pub fn create(name: &str, bytes: u64) -> io::Result<MemoryLimit> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        // In version 1 the new group is within ours, whose limit then still applies. Version 2 allows no such group.
        let (parent, file) = match groups.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, own)) => (format!("/sys/fs/cgroup/memory{own}"), "memory.limit_in_bytes"),
            None => ("/sys/fs/cgroup".to_owned(), "memory.max"),
        };
        let group =
            Path::new(&parent).join(format!("holdfast-faults-{}-{name}", std::process::id()));
        fs::create_dir(&group)?;
        let limit = MemoryLimit { group };
        fs::write(limit.group.join(file), bytes.to_string())?;
        Ok(limit)
    }

    /// A command line that enters the group, and then execs the arguments that follow. A member reads its limit at its
    /// start, so it cannot be moved afterwards.
    pub fn wrapper(&self) -> [String; 4] {
        let processes = self.group.join("cgroup.procs").display().to_string();
        ["sh".into(), "-c".into(), r#"echo $$ > "$0" && exec "$@""#.into(), processes]
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.group) {
            eprintln!("cannot remove {}: {error}", self.group.display());
        }
    }
}
