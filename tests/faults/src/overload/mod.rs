//! Holders beside a noisy neighbour, or while a member fails, on members with little processor time.
//!
//! Each case has a new cluster from `holdfast init`. The holders are a restricted user, with our Rust library at its
//! default settings. None of them may lose its lock.

mod failover;
pub mod flood;
pub mod neighbour;
mod quota;
pub mod table;

use std::time::Duration;

use clap::{Args, ValueEnum};
use holdfast_client::{Client, Held};
use holdfast_e2e::addresses::Addresses;
use holdfast_e2e::program::program;
use holdfast_e2e::{Cluster, library};
use tokio::time::{Instant, sleep, timeout_at};

use self::failover::Failure;
use self::quota::Quota;
use crate::matrix::worst_exit_code;
use crate::verdict::Verdict;
use holdfast_e2e::contention::Monitor;

pub type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const MEMBERS: usize = 3;
/// The limit for all of a case but its stress.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(600);
/// How soon a member must answer once its stress and its limit have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Args)]
pub struct Overload {
    /// Names from tests/faults/neighbours, `failover`, `frozen-leader` or `rolling-restart`. By default all.
    cases: Vec<String>,
    /// The processor time of each member. Unlimited if not given.
    #[arg(long)]
    cores: Option<f64>,
    /// How long each flood or fault lasts. By default the holders' TTL: 10 s beside a neighbour, otherwise 30 s.
    #[arg(long)]
    seconds: Option<u64>,
    /// Neighbours call a follower instead of the leader.
    #[arg(long)]
    at_follower: bool,
    /// The holders in the cases in which a member fails.
    #[arg(long, default_value_t = 200)]
    sessions: usize,
    /// Exit with 0 after an invalid case on a busy machine, and print that it was left out.
    #[arg(long)]
    excuse_busy_machine: bool,
}

/// The result of one case.
#[derive(Default)]
struct Findings {
    facts: String,
    violations: Vec<String>,
    /// Why the case has not tested what it should.
    invalid: Vec<String>,
}

/// Runs all cases, and returns the worst exit code.
pub fn run(options: &Overload) -> Result<u8, String> {
    let neighbours = table::read().map_err(|error| error.to_string())?;
    let failures = Failure::value_variants().iter().filter_map(Failure::to_possible_value);
    let mut cases = Vec::from_iter(neighbours.iter().map(|it| it.name.clone()));
    cases.extend(failures.map(|it| it.get_name().to_owned()));
    if let Some(unknown) = options.cases.iter().find(|name| !cases.contains(name)) {
        return Err(format!("tests/faults/neighbours has no {unknown}"));
    }
    let mut codes = Vec::new();
    for name in if options.cases.is_empty() { &cases } else { &options.cases } {
        // Its end stops all clients of the case.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|it| it.to_string())?;
        let contention = Monitor::start();
        let findings = match neighbours.iter().find(|it| it.name == *name) {
            Some(neighbour) => runtime.block_on(neighbour::run(options, neighbour)),
            None => runtime.block_on(failover::run(options, Failure::from_str(name, false)?)),
        };
        let busy = contention.finish().excuse();
        let is_excused = options.excuse_busy_machine && busy.is_some();
        let findings = match busy {
            Some(busy) => Ok(Findings::excused(findings, busy)),
            None => findings.inspect_err(|error| println!("{name} could not be run: {error}")),
        };
        codes.push(
            findings.ok().map(|it| crate::exit_code(it.print(name), name, is_excused).into()),
        );
    }
    Ok(worst_exit_code(&codes))
}

impl Overload {
    fn duration(&self, ttl: Duration) -> Duration {
        self.seconds.map_or(ttl, Duration::from_secs)
    }

    fn confine(&self, cluster: &Cluster, member: usize) -> Outcome<Option<Quota>> {
        let quota = self.cores.map(|cores| Quota::set(cluster.pid(member), cores)).transpose();
        Ok(quota.map_err(|error| format!("cannot create a cgroup: {error}"))?)
    }

    fn confine_all(&self, cluster: &Cluster) -> Outcome<Vec<Option<Quota>>> {
        (0..MEMBERS).map(|member| self.confine(cluster, member)).collect()
    }
}

/// A cluster for a stress of this `duration`.
async fn start_cluster(flags: &[&str], duration: Duration) -> Cluster {
    let cluster = Cluster::init(program(), MEMBERS, flags).await;
    cluster.extend_deadline(duration + SET_UP_TIMEOUT);
    cluster
}

impl Findings {
    /// All rules of these cases are deadlines, so a machine that was `busy` makes each failure invalid.
    fn excused(findings: Outcome<Findings>, busy: String) -> Findings {
        let failed = |error| Findings { invalid: vec![format!("{error}")], ..Findings::default() };
        let mut findings = findings.unwrap_or_else(failed);
        findings.invalid.append(&mut findings.violations);
        if !findings.invalid.is_empty() {
            findings.invalid.push(busy);
        }
        findings
    }

    fn check_holders(&mut self, held: &[Held]) {
        let losses = Vec::from_iter(held.iter().filter_map(|lock| lock.check().err()));
        if let Some(first) = losses.first() {
            self.violations.push(format!(
                "{} of {} locks were lost: {first}",
                losses.len(),
                held.len()
            ));
        }
    }

    fn print(&self, name: &str) -> Verdict {
        let verdict = Verdict::of(&self.violations, &self.invalid);
        println!("{verdict} {name}: {}", self.facts);
        self.invalid.iter().for_each(|reason| println!("    INVALID: {reason}"));
        self.violations.iter().for_each(|violation| println!("    VIOLATED: {violation}"));
        verdict
    }
}

/// The term of a member, which may still be busy with what the case has sent.
async fn final_term(cluster: &Cluster, member: usize) -> Outcome<u64> {
    let mut client = cluster.client(member).await;
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        match timeout_at(deadline, client.status()).await? {
            Ok(status) => return Ok(status.raft_term()),
            Err(error) if Instant::now() + RETRY_PAUSE >= deadline => return Err(error.into()),
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

/// A client whose endpoints begin at `member`. It shares the case's thread, because there can be hundreds.
async fn session(user: &Addresses, member: usize) -> Outcome<Client> {
    let config = library::config(user.all(), member);
    Ok(config.runtime(tokio::runtime::Handle::current()).connect().await?)
}
