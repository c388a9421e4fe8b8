//! How much memory a process holds, as Linux counts it.

use std::fmt;
use std::path::PathBuf;

/// A mebibyte.
pub const MIB: u64 = 1 << 20;

/// The resident memory of a process since [`MemoryMonitor::watch`].
#[derive(Debug)]
pub struct MemoryMonitor {
    pid: u32,
    before_bytes: u64,
}

/// A process's earlier peak, its current memory, and its peak since watching began.
#[derive(Debug, Clone, Copy)]
pub struct Growth {
    pub before_bytes: u64,
    pub now_bytes: u64,
    pub peak_bytes: u64,
}

impl MemoryMonitor {
    /// Takes the process's peak so far as the baseline, and resets the peak. Its current size would
    /// be a poor baseline: it may just have returned memory that it needs again.
    ///
    /// # Panics
    ///
    /// If there is no such process, or it is not of our own user.
    pub fn watch(pid: u32) -> MemoryMonitor {
        let before_bytes = field(pid, "VmHWM:");
        // 5 sets the peak to what is resident now.
        std::fs::write(file(pid, "clear_refs"), "5").expect("the peak can be reset");
        MemoryMonitor { pid, before_bytes }
    }

    /// The memory use since [`MemoryMonitor::watch`].
    pub fn growth(&self) -> Growth {
        Growth {
            before_bytes: self.before_bytes,
            now_bytes: field(self.pid, "VmRSS:"),
            peak_bytes: field(self.pid, "VmHWM:"),
        }
    }

    /// Asserts that the process never exceeded its baseline by more than `bytes`, and returns the
    /// measurements.
    ///
    /// # Panics
    ///
    /// If it did; `what` names the activity.
    pub fn within(&self, bytes: u64, what: &str) -> Growth {
        let growth = self.growth();
        let above = growth.peak_bytes.saturating_sub(growth.before_bytes);
        assert!(above <= bytes, "{what}: more than {} MiB above: {growth}", bytes / MIB);
        growth
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: u64| bytes as f64 / MIB as f64;
        write!(
            f,
            "{:.0} MiB before, peak {:.0}, then {:.0}",
            mib(self.before_bytes),
            mib(self.peak_bytes),
            mib(self.now_bytes)
        )
    }
}

fn file(pid: u32, name: &str) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/{name}"))
}

fn field(pid: u32, name: &str) -> u64 {
    let text = std::fs::read_to_string(file(pid, "status")).expect("the process exists");
    let line =
        text.lines().find_map(|l| l.strip_prefix(name)).expect("the field is in /proc/PID/status");
    let kib = line.trim().strip_suffix(" kB").expect("in kB").parse::<u64>().expect("a number");
    kib * 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_is_seen_after_the_memory_was_given_back() {
        let resident = MemoryMonitor::watch(std::process::id());
        let block = vec![1_u8; 256 * 1024 * 1024];
        assert_eq!(std::hint::black_box(&block)[1 << 20], 1);
        drop(block);
        let growth = resident.growth();
        assert!(growth.peak_bytes > growth.before_bytes + 200 * MIB, "{growth}");
        assert!(growth.now_bytes < growth.before_bytes + 200 * MIB, "{growth}");
    }
}
