//! The cluster, and the course of every leak from its first step to its removal.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use futures::future::join_all;
use holdfast_e2e::addresses::{Address, Addresses};
use holdfast_e2e::check::report;
use holdfast_e2e::memory::{MIB, MemoryMonitor};
use holdfast_e2e::program::{command, program};
use holdfast_e2e::variables::size;
use holdfast_e2e::wire::WireClient;
use holdfast_e2e::{Cluster, eventually, within};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use tempfile::TempDir;

use super::bystander::{Bystander, take_locks};
use super::https::Outcome;

/// The cluster version from which leases have users, and a full store has a reserve.
const OWNERS_SINCE: u32 = 4;
/// A member keeps so many file descriptors for itself.
const OWN_DESCRIPTORS: usize = 400;
/// The pause of a leaking caller after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

pub fn scale() -> usize {
    size("LEAK_SCALE", 1)
}

fn memory_bytes() -> u64 {
    320 * MIB * scale() as u64
}

/// The time limit of each phase.
fn patience() -> Duration {
    Duration::from_secs(100) * scale() as u32
}

/// By default only memory limits the members, and all users connect to the leader.
#[derive(Default)]
pub struct Setup {
    pub quota_bytes: Option<usize>,
    /// The file descriptors for clients.
    pub descriptors: Option<usize>,
    pub at_follower: bool,
}

pub struct Leak {
    /// How many steps run at once.
    pub callers: usize,
    /// A part of the error with which the member stops the leak.
    pub refusal: &'static str,
    /// So many steps must succeed before that.
    pub min_steps: usize,
    pub cause: Cause,
}

/// Where `holdfast usage` shows a leak.
#[derive(Clone, Copy)]
pub enum Cause {
    Prefix,
    Column(&'static str),
}

pub struct Scenario {
    cluster: Cluster,
    /// The member to which all users connect, and a follower other than that.
    target: usize,
    restarted: usize,
    red: Addresses,
    blue: Addresses,
    _machine: TempDir,
}

impl Scenario {
    pub async fn start(setup: Setup) -> Scenario {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("it is allowed");
        let machine = TempDir::new().expect("a temporary directory");
        let quota = format!("--quota-backend-bytes={}", setup.quota_bytes.unwrap_or(0));
        let program = small_machine(machine.path(), setup.descriptors);
        let mut cluster = Cluster::init(&program, 3, &["--bcrypt-cost=4", &quota]).await;
        cluster.extend_deadline(5 * patience());
        cluster.wait_for_version(OWNERS_SINCE).await;
        let red = cluster.add_user("red", &["red/"]).await;
        let blue = cluster.add_user("blue", &["blue/"]).await;
        let leader = cluster.leader().await;
        let followers = cluster.others(leader);
        let target = if setup.at_follower { followers[0] } else { leader };
        Scenario { cluster, target, restarted: followers[1], red, blue, _machine: machine }
    }

    pub fn red(&self) -> Address {
        self.red.address(self.target).clone()
    }

    pub fn root(&self) -> Address {
        self.cluster.address(self.target).clone()
    }

    /// Runs `step` with rising numbers, and keeps its results until root has removed the leak.
    pub async fn run<T>(mut self, leak: Leak, step: impl AsyncFn(usize) -> Outcome<T>) {
        let mut blue = Bystander::start(self.blue.address(self.target).clone()).await;
        let red = Leaker { step, refusal: leak.refusal, state: RefCell::new(Leaked::new()) };
        let began = Instant::now();
        let callers = join_all((0..leak.callers).map(|_| red.leak_until_refused()));
        within(patience(), "red is refused", callers).await;
        let (steps, filled_in) = (red.state.borrow().kept.len(), began.elapsed());
        assert!(steps >= leak.min_steps, "red was refused after only {steps} steps");

        let investigation = async {
            blue.is_served("during the leak").await;
            let found = self.find(leak.cause).await;
            self.as_root("snapshot save backup.db").await;
            blue.is_served("during the backup").await;
            found
        };
        let found = tokio::select! {
            found = investigation => found,
            () = red.insist() => unreachable!("red never gives up"),
        };

        let began = Instant::now();
        self.remove(leak.cause).await;
        drop(red);
        self.has_recovered().await;
        let removed_in = began.elapsed();
        blue.is_served("during the removal").await;

        let peak_mib = self.checked_peak_mib();
        self.cluster.kill(self.restarted);
        self.cluster.spawn(self.restarted);
        let serves = || async { self.cluster.serves(self.restarted).await.then_some(()) };
        eventually(patience(), "the restarted member serves", serves).await;
        let slowest = blue.finish().await;
        // A restart ends the tokens of a member.
        let restarted = self.blue.address(self.restarted);
        let (user, password) = restarted.login().expect("blue has a login");
        take_locks(&restarted.for_user(user, password)).await;
        report(&format!(
            "refused after {steps} steps in {filled_in:.1?} with {found}; removed in {removed_in:.1?}; \
             peak {} MiB; blue's slowest three locks took {slowest:.1?}",
            peak_mib.max(self.checked_peak_mib())
        ));
    }

    /// Checks that red is first in `holdfast usage`, and returns its figure.
    async fn find(&self, cause: Cause) -> String {
        let usage = self.usage().await;
        match cause {
            Cause::Prefix => {
                let largest = &usage["prefixes"][0];
                assert_eq!(holdfast_e2e::etcdctl::text(&largest["prefix"]), "red/", "{usage}");
                format!("{} keys", largest["keys"])
            }
            Cause::Column(column) => {
                let users = usage["users"].as_array().expect("a list").iter();
                let largest = users.max_by_key(|user| user[column].as_u64()).expect("a user");
                assert_eq!(largest["user"], "red", "{usage}");
                if column == "leases" {
                    self.cluster.wait_for_log(self.target, "the leases of the user red").await;
                }
                format!("{} {column}", largest[column])
            }
        }
    }

    async fn remove(&self, cause: Cause) {
        // Red's last step may still be under way. This refuses what has not been applied yet.
        self.as_root("user delete red").await;
        match cause {
            // One delete needs more memory than the pages that the manual advises.
            Cause::Prefix => drop(self.as_root("del red/ --prefix --force").await),
            Cause::Column("connections") => {}
            Cause::Column(_) => drop(self.as_root("user revoke-leases red").await),
        }
    }

    async fn has_recovered(&self) {
        let blue = WireClient::lazy(self.blue.address(self.target));
        let has_room = || async { blue.put("blue/key", "value").await.ok() };
        eventually(patience(), "the store accepts writes", has_room).await;
        let usage = self.usage().await;
        let mut users = usage["users"].as_array().expect("a list").iter();
        assert!(users.all(|user| user["user"] != "red" || user["leases"] == 0), "{usage}");
        assert_eq!(usage["prefixes"].as_array().map(Vec::len), Some(1), "{usage}");
    }

    async fn usage(&self) -> Value {
        serde_json::from_str(&self.as_root("usage --json").await).expect("it is JSON")
    }

    /// Runs a command, which must succeed, and returns its output.
    async fn as_root(&self, line: &str) -> String {
        let (mut command, root) = (command(program()), self.root());
        command.args(line.split(' ')).current_dir(self.cluster.dir());
        command.envs(root.variables()).env("ETCDCTL_ENDPOINTS", root.url());
        command.env("ETCDCTL_COMMAND_TIMEOUT", format!("{}s", patience().as_secs()));
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        let output = output.expect("no panic").expect("the program runs");
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("it is text")
    }

    /// Checks that all members run and have kept their limit. Returns their highest peak since the last call.
    fn checked_peak_mib(&self) -> u64 {
        let peaks = [0, 1, 2].map(|member| {
            assert!(self.cluster.is_running(member), "member {member} has died");
            MemoryMonitor::watch(self.cluster.pid(member)).growth().before_bytes / MIB
        });
        assert!(peaks.iter().all(|peak| peak * MIB < memory_bytes()), "peaks of {peaks:?} MiB");
        peaks.into_iter().max().expect("there are members")
    }
}

/// The user that leaks.
struct Leaker<S, T> {
    step: S,
    refusal: &'static str,
    state: RefCell<Leaked<T>>,
}

struct Leaked<T> {
    attempts: usize,
    kept: Vec<T>,
    last_error: String,
}

impl<T> Leaked<T> {
    fn new() -> Leaked<T> {
        Leaked { attempts: 0, kept: Vec::new(), last_error: String::new() }
    }
}

impl<T, S: AsyncFn(usize) -> Outcome<T>> Leaker<S, T> {
    /// Continues after other errors, such as those of an overloaded member.
    async fn leak_until_refused(&self) {
        loop {
            let number = self.state.borrow().attempts;
            self.state.borrow_mut().attempts += 1;
            match (self.step)(number).await.map_err(|error| error.to_string()) {
                Ok(leaked) => self.state.borrow_mut().kept.push(leaked),
                Err(error) if error.contains(self.refusal) => return,
                Err(error) => {
                    if self.state.borrow().last_error != error {
                        eprintln!("step {number} of red has failed: {error}");
                    }
                    self.state.borrow_mut().last_error = error;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Takes all room that becomes free, and never returns.
    async fn insist(&self) {
        loop {
            self.leak_until_refused().await;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// A program in `dir` that shows a member a machine with [`memory_bytes`]. A control group would need root.
fn small_machine(dir: &Path, descriptors: Option<usize>) -> PathBuf {
    let meminfo = dir.join("meminfo");
    std::fs::write(&meminfo, format!("MemTotal: {} kB\n", memory_bytes() >> 10)).expect("a file");
    let limit = descriptors.map(|count| format!("ulimit -n {}", count + OWN_DESCRIPTORS));
    let script = format!(
        r#"#!/bin/sh -e
{}
exec unshare --map-root-user --mount sh -c 'mount --bind "$0" /proc/meminfo && exec "$@"' '{}' '{}' "$@"
"#,
        limit.unwrap_or_default(),
        meminfo.display(),
        program().display()
    );
    // A file that this process had open for writing could not be run while another test starts a process.
    let write = ["-c", r#"printf %s "$0" > small && chmod +x small"#, &script];
    assert!(Command::new("sh").args(write).current_dir(dir).status().expect("a shell").success());
    dir.join("small")
}
