//! The case `fleet`, a small form of `benches/report fleet small`.
//!
//! The holders choose their members at random, and each takes a further lock once a minute. One member after the other
//! is killed or frozen and comes back, and then all restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use holdfast_client::Client;
use holdfast_e2e::check::AFTER_ELECTION;
use holdfast_e2e::{Cluster, library};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::failover::{restart_all, take_further_locks, wait_until_serving};
use super::quota::Quota;
use super::{Findings, MEMBERS, Outcome, Overload, SET_UP_TIMEOUT};

pub const NAME: &str = "fleet";
const FURTHER_INTERVAL: Duration = Duration::from_secs(60);
/// Members spread their sessions out again within this time.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(120);
const SPREAD_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    Freeze,
}

#[derive(Debug, Clone, Copy)]
enum Role {
    Leader,
    /// The one with more sessions.
    Follower,
}

const OUTAGES: [(Fault, Role); 4] = [
    (Fault::Kill, Role::Leader),
    (Fault::Freeze, Role::Follower),
    (Fault::Freeze, Role::Leader),
    (Fault::Kill, Role::Follower),
];

pub async fn run(options: &Overload) -> Outcome<Findings> {
    let mut cluster = options.start_cluster(&[]).await;
    let app = cluster.add_user("app", &["held-", "further-"]).await;
    let further_grants = Arc::new(AtomicUsize::new(0));
    let (mut clients, mut held) = (Vec::new(), Vec::new());
    for number in 0..MEMBERS * options.sessions {
        let config = library::config(app.all(), 0).listed_order(false);
        let client = config.runtime(Handle::current()).connect().await?;
        held.push(client.lock(format!("held-{number}")).acquire().await?);
        clients.push(client.clone());
        let further = take_further_locks(client, number, FURTHER_INTERVAL, further_grants.clone());
        let phase = number as f64 / (MEMBERS * options.sessions) as f64;
        tokio::spawn(async move {
            sleep(FURTHER_INTERVAL.mul_f64(phase)).await;
            further.await;
        });
    }

    let mut quotas = options.confine_all(&cluster)?;
    let mut findings = Findings { facts: format!("{} holders", held.len()), ..Findings::default() };
    for (fault, role) in OUTAGES {
        cluster.extend_deadline(options.duration() + SET_UP_TIMEOUT);
        let chosen = timeout(SPREAD_TIMEOUT, await_share(&mut cluster, role, &clients)).await;
        let Ok((member, sessions)) = chosen else {
            findings.invalid.push(format!("the {role:?} has not returned to its share"));
            break;
        };
        findings.facts += &format!("; {fault:?} of the {role:?} with {sessions}");
        take_out(options, &mut cluster, member, fault, &mut quotas[member]).await?;
        if timeout(AFTER_ELECTION, wait_until_serving(&cluster, member)).await.is_err() {
            findings.violations.push(format!("member {member} did not serve again"));
        }
        findings.check_holders(&held);
        if !findings.violations.is_empty() {
            return Ok(findings);
        }
    }
    findings.violations = restart_all(options, &mut cluster, &mut quotas).await?;
    findings.facts += "; restart of all";
    let grants_before = further_grants.load(Relaxed);
    sleep(options.duration()).await;
    findings.check_holders(&held);
    if further_grants.load(Relaxed) == grants_before {
        findings.violations.push("no free lock was granted after the restarts".to_owned());
    }
    Ok(findings)
}

/// Repeats [`choose`] until the member has its share of the sessions, give or take a half.
async fn await_share(cluster: &mut Cluster, role: Role, clients: &[Client]) -> (usize, usize) {
    let share = clients.len() / MEMBERS;
    loop {
        let (member, sessions) = choose(cluster, role, clients).await;
        if sessions.abs_diff(share) <= share / 2 {
            return (member, sessions);
        }
        sleep(SPREAD_POLL_INTERVAL).await;
    }
}

/// The member with this role, and the number of its sessions.
async fn choose(cluster: &mut Cluster, role: Role, clients: &[Client]) -> (usize, usize) {
    let leader = cluster.leader().await;
    let candidates = match role {
        Role::Leader => vec![leader],
        Role::Follower => cluster.others(leader),
    };
    let counts = candidates.into_iter().map(|member| {
        let endpoint = Some(cluster.endpoint(member));
        (member, clients.iter().filter(|it| it.status().borrow().endpoint == endpoint).count())
    });
    counts.max_by_key(|(_, sessions)| *sessions).expect("each role has a member")
}

/// Returns when the fault has ended.
async fn take_out(
    options: &Overload,
    cluster: &mut Cluster,
    member: usize,
    fault: Fault,
    quota: &mut Option<Quota>,
) -> Outcome<()> {
    match fault {
        Fault::Kill => cluster.kill(member),
        Fault::Freeze => cluster.pause(member),
    }
    if timeout(options.duration(), wait_until_serving(cluster, member)).await.is_ok() {
        return Err(format!("member {member} has served during its {fault:?}").into());
    }
    match fault {
        Fault::Kill => {
            cluster.spawn(member);
            *quota = options.confine(cluster, member)?;
        }
        Fault::Freeze => cluster.resume(member),
    }
    Ok(())
}
