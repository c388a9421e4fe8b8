//! One run of one cell, from the network to the record.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_e2e::addresses::Addresses;
use holdfast_e2e::program::command;
use holdfast_harness::Patience;
use holdfast_harness::wait::TIMED_OUT;
use holdfast_rules::membership::MAX_LEARNERS;
use tokio::time::Instant;

use crate::cell::{Fault, Setup, Workload};
use crate::company;
use crate::disks::Disk;
use crate::members::Members;
use crate::nemesis::{self, Nemesis};
use crate::net::Net;
use crate::record::{self, EventKind, EventLog, HISTORY, Line};
use crate::resources::Sampler;
use crate::witness::Witnesses;
use crate::workloads::RunningWorkload;
use holdfast_e2e::contention::Monitor;

/// All members must serve within this time after their first start, unless they make progress.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for the load to ramp up before its rate is measured.
const WARM_UP: Duration = Duration::from_secs(2);
/// The period without faults in which the rate is measured.
const BASELINE: Duration = Duration::from_secs(5);
/// The period without faults at the end.
const COOL_DOWN: Duration = Duration::from_secs(3);
/// A run that lacks operations continues, for at most this many times its length.
const LONGEST_RUN_FACTOR: u32 = 10;
/// Clients must stop within this time.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// The interval between polls for the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The size of each member's disk, if a fault needs one: enough for some log segments and the state.
const DISK_MIB: u64 = 400;

/// The entries between snapshots, for faults that must force a snapshot transfer.
const SNAPSHOT_COUNT: &str = "1000";

/// Runs the cell and leaves the record in `dir`.
///
/// # Errors
///
/// If it could not be set up.
pub async fn run(setup: &Setup, dir: &Path) -> Result<(), String> {
    let log = Arc::new(EventLog::create(dir)?);
    log.record(EventKind::Setup(setup.clone()));
    let net = Net::new(setup.members)?;
    let is_company = setup.workload == Workload::Company;
    let mut flags = Vec::new();
    if matches!(setup.fault, Fault::Snapshot | Fault::All) && !is_company {
        flags.extend(["--snapshot-count", SNAPSHOT_COUNT]);
    }
    let learners = MAX_LEARNERS.to_string();
    if setup.workload == Workload::Member {
        // The strict check requires five seconds of full connectivity, which is rare between faults.
        flags.extend(["--max-learners", &learners, "--strict-reconfig-check=false"]);
    }
    let mut members = Members::prepare(dir, setup, &net, &flags);
    if is_company {
        members.limit_memory(company::MEMORY_BYTES)?;
    }
    let mut disks = Vec::new();
    let disk_mib = if is_company { company::DISK_MIB } else { DISK_MIB };
    if setup.needs_disks() {
        for member in 0..setup.members {
            let image = dir.join(format!("disk-{member}.img"));
            disks.push(Disk::create(&image, members.data(member), disk_mib)?);
        }
    }
    if setup.fault == Fault::ClockJump {
        nemesis::prepare_clocks(&mut members)?;
    }
    let started = start_cluster(setup, &mut members).await;
    started.map_err(|error| format!("{error}; see the logs in {}", dir.display()))?;
    let contention = Monitor::start();
    let sampler = Sampler::start(dir, &members)?;
    let polling = tokio::spawn(poll_leaders(members.addresses().clone(), log.clone()));
    let history = if is_company {
        // Its floods and compactions are too much for a witness.
        let mut nemesis = Nemesis::new(&mut members, &net, &disks, None, &log, setup);
        company::run(setup, dir, &mut nemesis).await?
    } else {
        run_workload(setup, dir, &mut members, &net, &disks, &log).await?
    };
    polling.abort();
    log.record(EventKind::Contention(contention.finish()));
    log.record(EventKind::Finished);
    drop(sampler);
    // Before their disks, whose removal they would log as a fault.
    drop(members);
    record::write(&dir.join(HISTORY), &history)
}

/// A mixed cluster is founded by the release, and then half upgraded. So it has the release's cluster version.
async fn start_cluster(setup: &Setup, members: &mut Members) -> Result<(), String> {
    for member in 0..setup.members {
        members.start(member)?;
    }
    if let Some(release) = setup.release() {
        let anonymous = members.anonymous();
        anonymous.wait_for_version(release.cluster_version).await;
        let upgraded = if setup.stays_mixed() {
            nemesis::mix_versions(members, setup.seed)
        } else {
            Vec::new()
        };
        for member in upgraded {
            wait_until_serving(members).await?;
            members.stop(member).await?;
            members.start(member)?;
        }
    }
    wait_until_serving(members).await?;
    members.confirm_programs()
}

async fn wait_until_serving(members: &Members) -> Result<(), String> {
    let (all, mut patience) = (Vec::from_iter(0..members.size()), Patience::new(START_TIMEOUT));
    loop {
        let unavailable = members.not_serving(&all, Duration::ZERO).await;
        if unavailable.is_empty() {
            return Ok(());
        }
        if !patience.lasts(all.iter().filter_map(|member| members.pid(*member))) {
            return Err(format!("members {unavailable:?} do not serve"));
        }
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
}

async fn run_workload(
    setup: &Setup,
    dir: &Path,
    members: &mut Members,
    net: &Net,
    disks: &[Disk],
    log: &EventLog,
) -> Result<Vec<Line>, String> {
    let addresses = members.addresses().clone();
    // The `watch` workload runs its own witnesses, and compacts only what they have received.
    let witnesses = (setup.workload != Workload::Watch).then(|| Witnesses::start(&addresses));
    let running = RunningWorkload::start(&addresses, setup, dir).await?;
    let began = Instant::now();
    tokio::time::sleep(WARM_UP).await;
    log.record(EventKind::Baseline);
    tokio::time::sleep(BASELINE).await;
    let until = began + Duration::from_secs(setup.seconds);
    let mut nemesis = Nemesis::new(members, net, disks, witnesses.as_ref(), log, setup);
    let latest = began + Duration::from_secs(setup.seconds) * LONGEST_RUN_FACTOR;
    let lacks_operations =
        || !running.has_done(setup.least_acknowledged) && Instant::now() < latest;
    if setup.fault != Fault::None {
        for round in 0.. {
            let is_due = round < setup.least_faults() || Instant::now() + COOL_DOWN < until;
            if !(is_due || lacks_operations()) || !nemesis.round().await {
                break;
            }
        }
    }
    // These two have no further rounds.
    while matches!(setup.fault, Fault::None | Fault::Snapshot) && lacks_operations() {
        tokio::time::sleep(COOL_DOWN).await;
    }
    tokio::time::sleep_until(until.max(Instant::now() + COOL_DOWN)).await;
    log.record(EventKind::Finished);
    // A client's panic message is part of the record.
    let stopping = tokio::spawn({
        let addresses = addresses.clone();
        async move { running.stop(&addresses).await }
    });
    let mut lines = match tokio::time::timeout(STOP_TIMEOUT, stopping).await {
        Ok(Ok(lines)) => lines,
        Ok(Err(error)) => match panic_message(error) {
            what if what.contains(TIMED_OUT) => vec![Line::Late { what }],
            what => vec![Line::Failed { what }],
        },
        Err(_) => {
            vec![Line::Late { what: format!("the clients do not end in {STOP_TIMEOUT:?}") }]
        }
    };
    nemesis.record_hashes().await;
    if let Some(witnesses) = witnesses {
        match last_revision(&addresses).await {
            Some(last) => lines.extend(witnesses.finish(last).await),
            None => lines.push(Line::Late { what: "the final write failed".to_owned() }),
        }
    }
    Ok(lines)
}

fn panic_message(error: tokio::task::JoinError) -> String {
    let Ok(panic) = error.try_into_panic() else { return "the clients were cancelled".to_owned() };
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    format!("a client: {}", text.unwrap_or("it panicked"))
}

/// Makes one final write and returns its revision.
async fn last_revision(cluster: &Addresses) -> Option<i64> {
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        let mut client = cluster.client(0).await;
        let put = client.put("end", "", None);
        if let Ok(Ok(response)) = tokio::time::timeout(START_TIMEOUT / 10, put).await {
            return response.header().map(|h| h.revision());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    None
}

/// Records each change of the leader that a member reports.
async fn poll_leaders(cluster: Addresses, log: Arc<EventLog>) {
    let mut ids = vec![0; cluster.size()];
    let mut last = vec![None; cluster.size()];
    loop {
        for by in 0..cluster.size() {
            let status = async { cluster.client(by).await.status().await.ok() };
            let Ok(Some(status)) = tokio::time::timeout(2 * LEADER_POLL_INTERVAL, status).await
            else {
                continue;
            };
            ids[by] = status.header().map_or(0, |h| h.member_id());
            let leader = ids.iter().position(|id| *id != 0 && *id == status.leader());
            let now = Some((leader, status.raft_term()));
            if now != last[by] {
                last[by] = now;
                log.record(EventKind::LeaderChanged { by, leader, term: status.raft_term() });
            }
        }
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
}

/// The first line of a program's `--version`.
///
/// # Errors
///
/// If it cannot be run.
pub fn version_of(binary: &Path) -> Result<String, String> {
    let output = command(binary).arg("--version").output();
    let output = output.map_err(|e| format!("{}: {e}", binary.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().next().unwrap_or_default().to_owned())
}
