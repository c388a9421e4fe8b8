//! Jobs under `holdfast lock` and `holdfast elect`, whose wrappers are also killed, stopped and given a broken
//! standard error. Half of them run under `holdfast reap`, which frees their locks without a delay.
//!
//! A job is a shell with three workers: one in its group, one in another session, and one orphan. They ignore TERM,
//! and note the time in a file as long as they run. The rules are in [`check`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use holdfast_e2e::addresses::Addresses;
use holdfast_e2e::data;
use holdfast_e2e::program::{command, program};
use holdfast_e2e::timestamp;
use holdfast_rules::moment;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::record::Line;

pub const PREFIX: &str = "job/";
pub const NAMES: usize = 6;
/// Each name has a holder and two standbys.
const CLIENTS: usize = 3 * NAMES;
/// Shorter than the default and than many faults, so that leases expire and jobs could overlap.
pub const TTL: Duration = Duration::from_secs(4);
/// How much longer than the TTL a name may be without a job while a majority of the members runs.
const IDLE_MARGIN: Duration = Duration::from_secs(8);

/// One job in this many is disturbed.
const DISTURBED_EVERY: u32 = 60;
/// How long an ordinary job works, and how long a disturbed one would.
const WORK_MS: [u64; 2] = [20, 15_000];
const NOTE_INTERVAL: Duration = Duration::from_millis(5);

/// Prints the id of its parent. `cat` waits for all workers, which have its input open.
const JOB: &str =
    r#"trap '' TERM; echo $PPID; { "$@" & setsid "$@" & (setsid "$@" &); wait; } | cat"#;

/// What happens to a wrapper while its job runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Disturbance {
    Kill,
    KillGroup,
    Stop,
    Terminate,
    /// USR1, which ends the shell but not its workers.
    EndShell,
    KillGuard,
    /// Kills the wrapper under `holdfast reap`, where `Kill` reaches `reap` itself.
    Crash,
}

/// Only `Crash` makes `reap` free a lock, so it is drawn more often.
const DISTURBANCES: [Disturbance; 9] = {
    use Disturbance::*;
    [Kill, KillGroup, Stop, Terminate, EndShell, KillGuard, Crash, Crash, Crash]
};

/// When the workers of one job ran.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    pub name: String,
    pub token: i64,
    pub began: Duration,
    pub ended: Duration,
}

impl std::fmt::Display for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (began, ended) = (moment(self.began), moment(self.ended));
        write!(f, "the job under {} with token {}, from {began} to {ended}", self.name, self.token)
    }
}

pub struct Clients {
    notes: PathBuf,
    stop: Arc<AtomicBool>,
    clients: JoinSet<Vec<Disturbance>>,
}

impl Clients {
    /// The workers' notes go into `dir`.
    pub fn start(cluster: &Addresses, dir: &Path, seed: u64) -> Result<Clients, String> {
        let notes = dir.join("jobs.txt");
        File::create(&notes).map_err(|error| format!("{}: {error}", notes.display()))?;
        let (stop, mut clients) = (Arc::<AtomicBool>::default(), JoinSet::new());
        for number in 0..CLIENTS {
            let mut client = Client {
                name: format!("{PREFIX}{}", data::name(number % NAMES)),
                endpoints: cluster.endpoints(),
                variables: cluster.address(0).variables(),
                notes: notes.clone(),
                random: StdRng::seed_from_u64(seed.wrapping_mul(101).wrapping_add(number as u64)),
            };
            let stop = stop.clone();
            clients.spawn_blocking(move || {
                let runs =
                    std::iter::from_fn(|| (!stop.load(Ordering::Relaxed)).then(|| client.run()));
                runs.filter_map(|run| run.expect("a wrapper can be run")).collect()
            });
        }
        Ok(Clients { notes, stop, clients })
    }

    /// The jobs so far.
    pub fn acknowledged(&self) -> usize {
        let notes = fs::read_to_string(&self.notes).expect("the notes can be read");
        let fences = notes.lines().filter_map(|note| Some(note.split_once(' ')?.0));
        BTreeSet::from_iter(fences).len()
    }

    pub async fn stop(self) -> Vec<Line> {
        self.stop.store(true, Ordering::Relaxed);
        let disturbances = self.clients.join_all().await.into_iter().flatten();
        disturbances.map(Line::Disturbed).chain(read_jobs(&self.notes)).collect()
    }
}

pub fn read_jobs(notes: &Path) -> Vec<Line> {
    let notes = fs::read_to_string(notes).expect("the notes can be read");
    jobs(&notes, monotonic_origin()).map(Line::Job).collect()
}

struct Client {
    name: String,
    endpoints: Vec<String>,
    variables: Vec<(&'static str, String)>,
    notes: PathBuf,
    random: StdRng,
}

impl Client {
    /// Runs one wrapper to its end. Returns what has disturbed it.
    fn run(&mut self) -> io::Result<Option<Disturbance>> {
        let disturbance = DISTURBANCES.choose(&mut self.random).copied();
        let disturbance = disturbance.filter(|_| self.random.random_ratio(1, DISTURBED_EVERY));
        self.endpoints.shuffle(&mut self.random);
        let mut wrapper = command(program());
        wrapper.envs(self.variables.clone());
        // The seed has chosen the order.
        wrapper.env("HOLDFAST_ENDPOINT_ORDER", "listed");
        let is_reaped = self.random.random() || disturbance == Some(Disturbance::Crash);
        if is_reaped {
            wrapper.arg("reap").arg(self.notes.with_file_name("reap"));
            wrapper
                .args(["--endpoints", &self.endpoints.join(","), "--delay=0", "--"])
                .arg(program());
        }
        match self.random.random() {
            true => wrapper.args(["lock", &self.name]),
            false => wrapper.args([
                "elect",
                &self.name,
                &format!("at {}", data::text(self.random.random::<u64>())),
            ]),
        };
        wrapper.args(["--endpoints", &self.endpoints.join(","), "--grace=500ms"]);
        wrapper.args([&format!("--ttl={}s", TTL.as_secs()), "--", "sh", "-c", JOB, "job"]);
        wrapper.arg(std::env::current_exe()?).arg("work").arg(&self.notes);
        wrapper.arg(WORK_MS[usize::from(disturbance.is_some())].to_string());
        let (errors, _unread) = self.standard_error()?;
        wrapper.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors);
        let mut child = wrapper.spawn()?;
        let mut parent = String::new();
        BufReader::new(child.stdout.as_mut().expect("it is piped")).read_line(&mut parent)?;
        let guard = parent.trim().parse().ok().and_then(Pid::from_raw);
        let mut happened = None;
        match (guard, disturbance) {
            // The cluster was not reached.
            (None, _) => sleep(Duration::from_millis(200)),
            (Some(guard), Some(disturbance)) => {
                sleep(Duration::from_millis(self.random.random_range(0..1_500)));
                // The job may have been stopped because of a fault of the cluster.
                let is_running = child.try_wait()?.is_none();
                let target = match disturbance {
                    Disturbance::Crash | Disturbance::Stop if is_reaped => first_child(child.id()),
                    _ => Some(Pid::from_child(&child)),
                };
                if is_running && target.is_some_and(|it| disturb(disturbance, it, guard).is_ok()) {
                    happened = Some(disturbance);
                }
            }
            (Some(_), None) => {}
        }
        child.wait()?;
        Ok(happened)
    }

    /// A log, a full disk, a closed pipe, or a full pipe and its reader.
    fn standard_error(&mut self) -> io::Result<(Stdio, Option<io::PipeReader>)> {
        let log = self.notes.with_file_name("wrappers.log");
        Ok(match self.random.random_range(0..6) {
            0 => (File::create("/dev/full")?.into(), None),
            1 => (io::pipe()?.1.into(), None),
            2 => {
                let (reader, mut writer) = io::pipe()?;
                rustix::io::ioctl_fionbio(&writer, true)?;
                while writer.write(&[0; 4096]).is_ok() {}
                rustix::io::ioctl_fionbio(&writer, false)?;
                (writer.into(), Some(reader))
            }
            _ => (File::options().create(true).append(true).open(log)?.into(), None),
        })
    }
}

fn first_child(parent: u32) -> Option<Pid> {
    let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).ok()?;
    Pid::from_raw(children.split_whitespace().next()?.parse().ok()?)
}

fn disturb(disturbance: Disturbance, wrapper: Pid, guard: Pid) -> rustix::io::Result<()> {
    match disturbance {
        Disturbance::Kill | Disturbance::Crash => kill_process(wrapper, Signal::KILL),
        Disturbance::KillGroup => kill_process_group(wrapper, Signal::KILL),
        Disturbance::Terminate => kill_process(wrapper, Signal::TERM),
        Disturbance::EndShell => kill_process(wrapper, Signal::USR1),
        Disturbance::KillGuard => kill_process(guard, Signal::KILL),
        Disturbance::Stop => {
            kill_process(wrapper, Signal::STOP)?;
            sleep(TTL + Duration::from_secs(2));
            kill_process(wrapper, Signal::CONT)
        }
    }
}

/// The same clock in all processes.
fn monotonic() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().expect("it is not negative")
}

/// The start of the run by that clock.
pub fn monotonic_origin() -> Duration {
    monotonic() - timestamp::now()
}

/// A worker: appends `NAME=TOKEN MICROSECONDS` to `notes` again and again for `length`.
pub fn work(notes: &Path, length: Duration) -> io::Result<()> {
    let fence = std::env::var("HOLDFAST_FENCE").map_err(io::Error::other)?;
    let (mut notes, end) = (File::options().append(true).open(notes)?, monotonic() + length);
    loop {
        let now = monotonic();
        notes.write_all(format!("{fence} {}\n", now.as_micros()).as_bytes())?;
        if now >= end {
            return Ok(());
        }
        sleep(NOTE_INTERVAL);
    }
}

/// The jobs that have written `notes`, with times since `origin`.
fn jobs(notes: &str, origin: Duration) -> impl Iterator<Item = Job> {
    let mut jobs: BTreeMap<&str, Job> = BTreeMap::new();
    for note in notes.lines() {
        let (fence, micros) = note.split_once(' ').expect("a fence and a time");
        let (name, token) = fence.split_once('=').expect("a name and a token");
        let at = Duration::from_micros(micros.parse().expect("a time")) - origin;
        let job = jobs.entry(fence).or_insert_with(|| Job {
            name: name.to_owned(),
            token: token.parse().expect("a token"),
            began: at,
            ended: at,
        });
        (job.began, job.ended) = (job.began.min(at), job.ended.max(at));
    }
    jobs.into_values()
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub names: usize,
    pub hand_overs: usize,
    /// The longest time that a name was without a job while a majority ran.
    pub longest_idle: Duration,
}

/// Checks that each job of a name ends before the one with the next token begins, and that no name is idle for
/// longer than `ttl` plus [`IDLE_MARGIN`] before `end`. `outages` are the times without a majority, which do not
/// count.
pub fn check(
    mut jobs: Vec<&Job>,
    outages: &[(Duration, Duration)],
    end: Duration,
    ttl: Duration,
) -> (Summary, Vec<String>) {
    let (mut summary, mut violations) = (Summary::default(), Vec::new());
    jobs.sort_by_key(|job| (&job.name, job.token));
    for jobs in jobs.chunk_by(|a, b| a.name == b.name) {
        summary.names += 1;
        summary.hand_overs += jobs.len() - 1;
        for (job, next) in jobs.iter().zip(jobs[1..].iter().map(Some).chain([None])) {
            if let Some(next) = next.filter(|next| next.began <= job.ended) {
                violations.push(format!("OneJob: {next} began before the end of {job}"));
            }
            let (from, until) = (job.ended, next.map_or(end, |next| next.began));
            let excused = outages
                .iter()
                .map(|(began, ended)| until.min(*ended).saturating_sub(from.max(*began)));
            let idle = until.saturating_sub(from).saturating_sub(excused.sum());
            summary.longest_idle = summary.longest_idle.max(idle);
            if idle > ttl + IDLE_MARGIN {
                violations.push(format!("TakesOver: no job ran for {idle:.1?} after {job}"));
            }
        }
    }
    (summary, violations)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The broken rules for notes whose times are seconds.
    fn broken(notes: &[(&str, u64)], outage: (u64, u64), end: u64) -> Vec<String> {
        let notes: Vec<String> =
            notes.iter().map(|(fence, at)| format!("{fence} {at}000000")).collect();
        let jobs: Vec<Job> = jobs(&notes.join("\n"), Duration::ZERO).collect();
        let [from, until, end] = [outage.0, outage.1, end].map(Duration::from_secs);
        let (_, violations) = check(jobs.iter().collect(), &[(from, until)], end, TTL);
        violations.iter().map(|violation| violation.split(':').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn a_worker_that_outlives_its_job_is_found() {
        let notes = [("a=9", 1), ("b=11", 1), ("a=9", 2), ("a=10", 3), ("b=11", 4)];
        assert_eq!(broken(&notes, (0, 0), 5), [""; 0]);
        assert_eq!(broken(&[&notes[..], &[("a=9", 4)]].concat(), (0, 0), 5), ["OneJob"]);
    }

    #[test]
    fn a_name_without_a_job_is_found_unless_the_majority_was_away() {
        let notes = [("a=1", 1), ("a=2", 20)];
        assert_eq!(broken(&notes, (0, 0), 21), ["TakesOver"]);
        assert_eq!(broken(&notes, (5, 15), 21), [""; 0]);
        assert_eq!(broken(&notes, (5, 15), 40), ["TakesOver"]);
    }
}
