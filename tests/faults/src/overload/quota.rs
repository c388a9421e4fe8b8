//! Limits the processor time of a process, as a container does.

use std::path::{Path, PathBuf};
use std::{fs, io};

const PERIOD_MICROS: f64 = 100_000.0;

/// A cgroup with one process, which leaves it when this is dropped.
pub struct Quota {
    group: PathBuf,
    pid: u32,
}

impl Quota {
    pub fn set(pid: u32, cores: f64) -> io::Result<Quota> {
        let (top, file) = match Path::new("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists() {
            true => ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us"),
            false => ("/sys/fs/cgroup", "cpu.max"),
        };
        let group = Path::new(top).join(format!("holdfast-faults-{pid}"));
        fs::create_dir(&group)?;
        let quota = Quota { group, pid };
        fs::write(quota.group.join(file), format!("{:.0}", cores * PERIOD_MICROS))?;
        fs::write(quota.group.join("cgroup.procs"), pid.to_string())?;
        Ok(quota)
    }

    /// In which part of its periods the process has used up its time.
    pub fn exhausted_percent(&self) -> io::Result<u64> {
        let text = fs::read_to_string(self.group.join("cpu.stat"))?;
        let count = |name: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
            value.ok_or_else(|| io::Error::other(format!("cpu.stat has no {name}")))
        };
        Ok(100 * count("nr_throttled ")? / count("nr_periods ")?.max(1))
    }
}

impl Drop for Quota {
    fn drop(&mut self) {
        // Fails if the process has ended.
        let _ = fs::write(self.group.with_file_name("cgroup.procs"), self.pid.to_string());
        if let Err(error) = fs::remove_dir(&self.group) {
            eprintln!("cannot remove {}: {error}", self.group.display());
        }
    }
}
