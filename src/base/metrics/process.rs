//! Operating system statistics for this process.

use std::fs;

/// The unit of times in `/proc`, in ticks per second. Linux always uses this value there, whatever the kernel's
/// own tick rate is.
const TICKS_PER_SECOND: f64 = 100.0;

/// Values from `/proc`. `None` if a value cannot be read.
#[derive(Debug, Default)]
pub struct Process {
    pub cpu_seconds: Option<f64>,
    /// Since the Unix epoch.
    pub start_seconds: Option<f64>,
    pub resident_bytes: Option<u64>,
    pub virtual_bytes: Option<u64>,
    pub open_files: Option<u64>,
    pub max_files: Option<u64>,
}

impl Process {
    pub fn read() -> Process {
        let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let mut process = Process::parse(
            &text("/proc/self/stat"),
            &text("/proc/self/status"),
            &text("/proc/self/limits"),
            &text("/proc/stat"),
        );
        // One of the open files is the directory that is being listed.
        process.open_files = fs::read_dir("/proc/self/fd")
            .ok()
            .map(|files| u64::try_from(files.count()).unwrap_or(u64::MAX).saturating_sub(1));
        process
    }

    /// The user and system time in the content of `/proc/PID/stat`, without that of child processes.
    pub fn cpu_seconds(stat: &str) -> Option<f64> {
        Some((ticks(stat, 14)? + ticks(stat, 15)?) / TICKS_PER_SECOND)
    }

    fn parse(stat: &str, status: &str, limits: &str, system: &str) -> Process {
        let boot = word_after(system, "btime ").and_then(|seconds| seconds.parse::<f64>().ok());
        let bytes = |name| Some(word_after(status, name)?.parse::<u64>().ok()? * 1024);
        Process {
            cpu_seconds: Process::cpu_seconds(stat),
            start_seconds: boot.zip(ticks(stat, 22)).map(|(boot, at)| boot + at / TICKS_PER_SECOND),
            resident_bytes: bytes("VmRSS:"),
            virtual_bytes: bytes("VmSize:"),
            open_files: None,
            max_files: word_after(limits, "Max open files").and_then(|limit| limit.parse().ok()),
        }
    }
}

fn ticks(stat: &str, field: usize) -> Option<f64> {
    // The name in parentheses can contain any characters, so the fields are counted from its end. The first
    // one after it is the third field in proc(5).
    stat.rsplit_once(") ")?.1.split_whitespace().nth(field - 3)?.parse().ok()
}

/// Returns the first word after `start` on the line that begins with `start`.
pub(super) fn word_after<'a>(text: &'a str, start: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(start))?.split_whitespace().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_parsed_after_any_process_name() {
        let stat = "77 (hold) fast) S 1 77 77 0 -1 4194560 20 0 0 0 150 50 0 0 20 0 9 0 1234 99 8";
        let status = "Name:\thold) fast\nVmSize:\t  2000 kB\nVmRSS:\t  1000 kB\n";
        let limits = "Limit                     Soft Limit           Hard Limit           Units\n\
                      Max open files            20000                524288               files\n";
        let process = Process::parse(stat, status, limits, "cpu 1 2\nbtime 1700000000\n");
        assert_eq!(process.cpu_seconds, Some(2.0));
        assert_eq!(process.start_seconds, Some(1_700_000_012.34));
        assert_eq!(process.resident_bytes, Some(1_024_000));
        assert_eq!(process.virtual_bytes, Some(2_048_000));
        assert_eq!(process.max_files, Some(20_000));
    }

    #[test]
    fn missing_values_are_not_reported() {
        let process = Process::parse("", "", "", "");
        assert_eq!(process.cpu_seconds, None);
        assert_eq!(process.start_seconds, None);
        assert_eq!(process.resident_bytes, None);
        assert_eq!(process.max_files, None);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_is_found() {
        let process = Process::read();
        assert!(process.resident_bytes.is_some_and(|bytes| bytes > 1 << 20), "{process:?}");
        assert!(process.open_files.is_some_and(|files| files > 2), "{process:?}");
        assert!(process.start_seconds.is_some_and(|at| at > 1.6e9), "{process:?}");
        assert!(process.cpu_seconds.is_some() && process.max_files.is_some(), "{process:?}");
    }
}
