//! The workload `company`: a whole deployment, in which faults meet each other and the users' work.
//!
//! The cluster has all settings of `holdfast init`, and each member has a memory limit. Each of two teams has a machine
//! for the command and for each library (`tests/clients/company.py`), and a client of etcd. They all use default TTLs.
//!
//! | lock of a team | use |
//! | --- | --- |
//! | `own-KIND` | One machine holds it for as long as it lives. |
//! | `leader` | All take turns to lead. |
//! | `ledger` | All do short work under it. |
//! | `job` | All machines call `once` with the id of each period. Some of the work fails. |
//!
//! Beside them, [`tenants`] use locks and records whose names never recur.
//!
//! A run is a series of episodes, which [`plan`] draws from the seed. In a soak, [`floods`] follow. It ends with a restart
//! of all members. [`rules`] then judge the [`entries`] that the work has left outside the cluster, and compare them with what
//! the [`auditor`] has read from it.

mod auditor;
pub mod entries;
mod etcd;
pub mod floods;
mod incidents;
pub mod plan;
pub mod rules;
mod tenants;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_e2e::addresses::Addresses;
use tokio::time::{Instant, sleep};

use self::auditor::Auditor;
use self::entries::Entry;
use self::etcd::EtcdClients;
use self::incidents::Incidents;
use self::plan::{Episode, Plan};
use self::tenants::Tenants;
use crate::cell::{Fault, Setup};
use crate::nemesis::Nemesis;
use crate::record::{EventKind, Line};
use crate::workloads::libraries::Workers;

/// It is reached long before the quota of 2 GiB.
pub const MEMORY_BYTES: u64 = 512 << 20;
/// What the manual asks for that quota.
pub const DISK_MIB: u64 = 2 * 2048 + 1280;

/// The default in a cluster from `holdfast init`, and in Java and Node.
const TTL: Duration = Duration::from_secs(30);
/// The users. Each may use the keys below its name.
const TEAMS: [&str; 2] = ["billing", "search"];

/// The period without faults at the start, and after the last restart.
const CALM: Duration = Duration::from_secs(5);
/// After an outage, a client pauses for up to 10 s. It then reports its losses, which a further fault could prevent.
const CALM_AFTER_OUTAGE: Duration = Duration::from_secs(15);

/// The entries that the runner itself makes. Clones share them.
#[derive(Clone, Default)]
struct Journal(Arc<Mutex<Vec<Entry>>>);

impl Journal {
    fn add(&self, entry: Entry) {
        self.0.lock().expect("not poisoned").push(entry);
    }

    fn take(&self) -> Vec<Entry> {
        std::mem::take(&mut self.0.lock().expect("not poisoned"))
    }
}

/// Runs the callers and all episodes, and returns the history.
///
/// # Errors
///
/// If the callers cannot be started.
pub async fn run(
    setup: &Setup,
    dir: &Path,
    nemesis: &mut Nemesis<'_>,
) -> Result<Vec<Line>, String> {
    let (root, log) = (nemesis.members.addresses().clone(), nemesis.log);
    let journal = Journal::default();
    let mut teams = Vec::new();
    for team in TEAMS {
        teams.push((team, root.add_user(team, &[&format!("{team}/")]).await));
    }
    // First, because the earliest machines can fill a history before the last one has started.
    let auditor = Auditor::start(&root, &journal);
    let machines = start_machines(&root, &teams, dir, setup.seed)?;
    let mut incidents = Incidents::prepare(&root, machines, log, journal.clone()).await?;
    let etcd_clients = EtcdClients::start(&teams, setup.seed, &journal).await;
    let tenants = Tenants::start(&root, setup.seed).await;

    log.record(EventKind::Baseline);
    let until = Instant::now() + Duration::from_secs(setup.seconds);
    sleep(CALM).await;
    let mut is_serving = true;
    for (number, episode) in Plan::new(setup).enumerate() {
        if !is_serving || number >= setup.among.len() && Instant::now() >= until {
            break;
        }
        is_serving = play(&episode, nemesis, &mut incidents).await;
    }
    if is_serving && setup.floods {
        let all = Vec::from_iter(0..setup.members);
        let leader = nemesis.members.leader(&all, CALM).await.ok_or("there is no leader")?;
        // A follower also keeps the leader busy.
        incidents.flood_in_rounds((leader + 1) % setup.members).await;
    }
    if is_serving {
        nemesis.strike(Fault::RestartAll, Duration::ZERO).await;
        sleep(CALM).await;
    }
    log.record(EventKind::Finished);

    let (mut lines, ()) = tokio::join!(incidents.into_machines().stop(), etcd_clients.stop());
    lines.extend(tenants.finish().await);
    lines.extend(journal.take().into_iter().map(Line::Company));
    if let Err(what) = auditor.finish(&lines).await {
        lines.push(Line::Late { what });
    }
    lines.extend(journal.take().into_iter().map(Line::Company));
    Ok(lines)
}

fn start_machines(
    root: &Addresses,
    teams: &[(&str, Addresses)],
    dir: &Path,
    seed: u64,
) -> Result<Workers, String> {
    let logins = teams.iter().filter_map(|(_, team)| team.address(0).login());
    let logins = Vec::from_iter(logins.map(|(user, password)| format!("{user}:{password}")));
    let variables = [("LOGINS", logins.join(","))];
    let started = Workers::start("company.py", &root.anonymous(), &variables, dir, seed);
    started.map_err(|error| format!("cannot start company.py: {error}"))
}

/// Returns whether all members serve afterwards.
async fn play(episode: &Episode, nemesis: &mut Nemesis<'_>, incidents: &mut Incidents<'_>) -> bool {
    let begun = incidents.begin(episode.incident).await;
    let faults = async {
        let Some(fault) = episode.fault else {
            sleep(episode.duration).await;
            return true;
        };
        let is_rolling = matches!(fault, Fault::Restart | Fault::Upgrade);
        for _ in 0..if is_rolling { nemesis.members.size() } else { 1 } {
            if !nemesis.strike(fault, episode.duration).await {
                return false;
            }
        }
        if fault == Fault::Upgrade {
            nemesis.members.wait_for_supported_version().await;
        }
        true
    };
    let (is_serving, ()) = tokio::join!(faults, incidents.proceed(begun, episode.delay));
    incidents.end(episode.incident).await;
    if matches!(episode.fault, Some(Fault::LeaderSurvives | Fault::FollowerSurvives)) {
        sleep(CALM_AFTER_OUTAGE).await;
    }
    is_serving
}
