//! The CPU time of processes, read from `/proc` on Linux.

use std::fs;
use std::io::{self, ErrorKind};

use super::BenchError;

/// The unit of times in `/proc`. Linux always uses this value there, whatever the kernel's own tick rate is.
const TICKS_PER_SECOND: f64 = 100.0;

/// Measures the CPU time of some processes and of this one.
pub struct CpuMeter {
    pids: Vec<u32>,
}

/// CPU time in seconds, user and system together.
#[derive(Debug, Clone, Copy)]
pub struct CpuTime {
    /// The sum of the given processes. `None` if none was given.
    pub servers: Option<f64>,
    /// This process. `None` on systems without `/proc`.
    pub client: Option<f64>,
}

impl CpuMeter {
    /// # Errors
    ///
    /// If a process cannot be read, so that a mistyped id is reported before the run.
    pub fn new(pids: &[u32]) -> Result<CpuMeter, BenchError> {
        let meter = CpuMeter { pids: pids.to_vec() };
        meter.read()?;
        Ok(meter)
    }

    /// # Errors
    ///
    /// If a process has exited, because its CPU time is lost.
    pub fn read(&self) -> Result<CpuTime, BenchError> {
        let mut sum = 0.0;
        for &pid in &self.pids {
            sum += read_cpu_seconds(&format!("/proc/{pid}/stat"))
                .map_err(|source| BenchError::Cpu { pid, source })?;
        }
        let servers = (!self.pids.is_empty()).then_some(sum);
        Ok(CpuTime { servers, client: read_cpu_seconds("/proc/self/stat").ok() })
    }
}

impl CpuTime {
    /// The difference to `earlier`.
    pub fn since(self, earlier: CpuTime) -> CpuTime {
        let difference = |now: Option<f64>, then: Option<f64>| Some(now? - then?);
        CpuTime {
            servers: difference(self.servers, earlier.servers),
            client: difference(self.client, earlier.client),
        }
    }
}

fn read_cpu_seconds(path: &str) -> io::Result<f64> {
    if !cfg!(target_os = "linux") {
        return Err(io::Error::new(ErrorKind::Unsupported, "measuring CPU time needs Linux"));
    }
    let stat = fs::read_to_string(path)?;
    cpu_seconds(&stat).ok_or_else(|| io::Error::new(ErrorKind::InvalidData, stat))
}

/// The user and system time in the content of `/proc/PID/stat`, without that of child processes.
fn cpu_seconds(stat: &str) -> Option<f64> {
    // The name in parentheses can contain any characters. The first field after it is the third in proc(5).
    let (_, fields) = stat.rsplit_once(") ")?;
    let ticks = |field: usize| fields.split_whitespace().nth(field - 3)?.parse::<f64>().ok();
    Some((ticks(14)? + ticks(15)?) / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_name_with_parentheses_does_not_shift_the_fields() {
        let stat = "42 (a) b (c) S 1 42 42 0 -1 4194304 100 0 0 0 250 50 7 7 20 0 9 0 100";
        assert_eq!(cpu_seconds(stat), Some(3.0));
    }

    #[test]
    fn a_process_that_does_not_exist_is_an_error() {
        assert!(CpuMeter::new(&[u32::MAX]).is_err());
    }
}
