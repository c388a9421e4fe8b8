//! Samples each member's memory, file descriptors and disk space, and checks that a long run with
//! compaction uses no more of the last two near its end than after its warm-up. Only
//! [`crate::company::floods`] can judge memory.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use holdfast_e2e::timestamp;
use serde::{Deserialize, Serialize};

use crate::members::{Members, Processes};

pub const RESOURCES: &str = "resources.jsonl";

/// The interval between samples.
const INTERVAL: Duration = Duration::from_secs(5);

/// How far the median of the last quarter may exceed that of the second, in addition to the slack.
const GROWTH_PERCENT: u64 = 25;
/// Absolute slack. Descriptors allow for one more connection each way with its streams, and disk for
/// log segments and state files that await removal.
const DESCRIPTORS_SLACK: u64 = 64;
const DISK_SLACK_BYTES: u64 = 128 << 20;

/// What one process used at one moment. A member that does not run has no sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    #[serde(with = "timestamp")]
    pub at: Instant,
    pub member: usize,
    /// The resident set size.
    pub memory_bytes: u64,
    pub descriptors: u64,
    /// The space allocated to the files in the data directory.
    pub disk_bytes: u64,
}

/// One quantity of one member over time. Medians; `None` if the member never ran in that quarter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trend {
    pub first_quarter: Option<u64>,
    pub second_quarter: Option<u64>,
    pub last_quarter: Option<u64>,
    pub peak: u64,
}

/// The resource use of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub member: usize,
    pub samples: usize,
    pub memory_bytes: Trend,
    pub descriptors: Trend,
    pub disk_bytes: Trend,
}

/// Takes samples until it is dropped.
#[derive(Debug)]
pub struct Sampler {
    stop: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Sampler {
    /// Starts writing `resources.jsonl` in `dir`.
    pub fn start(dir: &Path, members: &Members) -> Result<Sampler, String> {
        let path = dir.join(RESOURCES);
        let mut file = File::create(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        let processes = members.processes().clone();
        let directories: Vec<PathBuf> =
            (0..members.size()).map(|member| members.data_dir(member)).collect();
        let programs = members.programs().to_vec();
        let (stop, stopped) = mpsc::channel();
        // A thread, because reading a slow disk may block for a long time.
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for (member, data) in directories.iter().enumerate() {
                    let Some(sample) = sample(member, &processes, &programs, data) else {
                        continue;
                    };
                    let line = serde_json::to_string(&sample).expect("serializable");
                    file.write_all(format!("{line}\n").as_bytes()).expect("it can be written");
                }
            }
        });
        Ok(Sampler { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for Sampler {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// `None` if there is no process, it ends meanwhile, or its disk cannot be read.
fn sample(
    member: usize,
    processes: &Processes,
    programs: &[PathBuf],
    data: &Path,
) -> Option<Sample> {
    let process = PathBuf::from(format!("/proc/{}", processes.pid(member)?));
    // The process briefly runs other programs before it execs the member.
    if !programs.contains(&fs::read_link(process.join("exe")).ok()?) {
        return None;
    }
    let status = fs::read_to_string(process.join("status")).ok()?;
    let resident = status.lines().find_map(|l| l.strip_prefix("VmRSS:"))?;
    let kib: u64 = resident.split_whitespace().next()?.parse().ok()?;
    let descriptors = fs::read_dir(process.join("fd")).ok()?.count();
    Some(Sample {
        at: Instant::now(),
        member,
        memory_bytes: kib << 10,
        descriptors: u64::try_from(descriptors).expect("the number fits"),
        disk_bytes: allocated_bytes(data).ok()?,
    })
}

fn allocated_bytes(dir: &Path) -> std::io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        bytes += match entry.metadata() {
            Ok(data) if data.is_dir() => allocated_bytes(&entry.path())?,
            // `st_blocks` counts 512-byte units, whatever the file system's block size.
            Ok(data) => data.blocks() * 512,
            // Files may be removed during the scan.
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => 0,
            Err(e) => return Err(e),
        };
    }
    Ok(bytes)
}

/// Each member's resource use between `from` and `until`.
pub fn usages(samples: &[Sample], from: Instant, until: Instant) -> Vec<Usage> {
    let members = samples.iter().map(|s| s.member + 1).max().unwrap_or(0);
    let within = |s: &&Sample| (from..=until).contains(&s.at);
    let mut usages = Vec::new();
    for member in 0..members {
        let member_samples = samples.iter().filter(|s| s.member == member).filter(within);
        let member_samples: Vec<&Sample> = member_samples.collect();
        let trend = |quantity: fn(&Sample) -> u64| {
            let quarter = |number: u32| {
                let length = until.saturating_duration_since(from) / 4;
                let (begin, end) = (from + length * number, from + length * (number + 1));
                let inside =
                    member_samples.iter().filter(|s| s.at >= begin && (s.at < end || number == 3));
                median(inside.map(|s| quantity(s)).collect())
            };
            Trend {
                first_quarter: quarter(0),
                second_quarter: quarter(1),
                last_quarter: quarter(3),
                peak: member_samples.iter().map(|s| quantity(s)).max().unwrap_or(0),
            }
        };
        usages.push(Usage {
            member,
            samples: member_samples.len(),
            memory_bytes: trend(|s| s.memory_bytes),
            descriptors: trend(|s| s.descriptors),
            disk_bytes: trend(|s| s.disk_bytes),
        });
    }
    usages
}

pub fn median(mut values: Vec<u64>) -> Option<u64> {
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

/// Checks that resource usage stays flat. Returns a violation for each quantity that grew.
///
/// # Errors
///
/// If there are too few samples to tell.
pub fn growth(usages: &[Usage], members: usize) -> Result<Vec<String>, String> {
    let mut violations = Vec::new();
    for member in 0..members {
        let usage = usages.iter().find(|u| u.member == member);
        let usage = usage.ok_or_else(|| format!("no samples of what member {member} uses"))?;
        for (quantity, trend, slack) in [
            ("descriptors", usage.descriptors, DESCRIPTORS_SLACK),
            ("bytes on disk", usage.disk_bytes, DISK_SLACK_BYTES),
        ] {
            let (Some(second), Some(last)) = (trend.second_quarter, trend.last_quarter) else {
                return Err(format!("a quarter without samples of what member {member} uses"));
            };
            let limit = second + second * GROWTH_PERCENT / 100 + slack;
            if last > limit {
                violations.push(format!(
                    "growth: member {member} used {second} {quantity} in the second quarter and {last} in \
                     the last one, more than {limit}"
                ));
            }
        }
    }
    Ok(violations)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Samples of one member, every 5 s for 1,600 s. `disk_bytes` maps a second to its disk space.
    fn samples(disk_bytes: impl Fn(u64) -> u64) -> Vec<Sample> {
        let sample = |second| Sample {
            at: timestamp::at(second * 1_000_000),
            member: 0,
            memory_bytes: 100 * MIB,
            descriptors: 40,
            disk_bytes: disk_bytes(second),
        };
        (0..320).map(|n| sample(n * 5)).collect()
    }

    fn grown(samples: &[Sample]) -> Result<Vec<String>, String> {
        growth(&usages(samples, timestamp::at(0), timestamp::at(1_600_000_000)), 1)
    }

    #[test]
    fn medians_are_those_of_the_quarters() {
        let usages = usages(&samples(|s| s), timestamp::at(0), timestamp::at(1_600_000_000));
        let expected = Trend {
            first_quarter: Some(200),
            second_quarter: Some(600),
            last_quarter: Some(1400),
            peak: 1595,
        };
        assert_eq!((usages[0].samples, usages[0].disk_bytes), (320, expected));
    }

    #[test]
    fn growth_within_the_tolerance_passes() {
        // A warm-up that ends before the second quarter; a single spike; growth of 25 % plus 128 MiB.
        for disk in [
            |s: u64| if s < 300 { 10 * MIB } else { 200 * MIB },
            |s: u64| if s == 1500 { 2000 * MIB } else { 200 * MIB },
            |s: u64| if s < 1000 { 200 * MIB } else { 378 * MIB },
        ] {
            assert_eq!(grown(&samples(disk)), Ok(vec![]));
        }
    }

    #[test]
    fn steady_growth_is_a_violation() {
        let found = grown(&samples(|s| 100 * MIB + s * MIB / 2)).expect("enough samples");
        assert!(found.len() == 1 && found[0].starts_with("growth: member 0"), "{found:?}");
        let mut leaking = samples(|_| MIB);
        for (n, sample) in leaking.iter_mut().enumerate() {
            sample.descriptors += n as u64;
            sample.disk_bytes += n as u64 * 4 * MIB;
        }
        let found = grown(&leaking).expect("enough samples");
        assert!(found.len() == 2 && found[0].contains("descriptors"), "{found:?}");
    }

    #[test]
    fn missing_samples_are_an_error() {
        assert!(grown(&[]).is_err());
        assert!(grown(&samples(|_| 1)[..200]).is_err());
    }
}
