//! The cases in which a member fails under many holders, each with a session of its own.
//!
//! All holders keep the listed order of endpoints, which begins with the leader. So they all move at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use clap::ValueEnum;
use holdfast_client::Client;
use holdfast_e2e::addresses::{Addresses, INVALID_TOKEN};
use holdfast_e2e::check::AFTER_ELECTION;
use holdfast_e2e::wire::WireClient;
use holdfast_e2e::{Cluster, Exit};
use tokio::time::{sleep, timeout};

use super::quota::Quota;
use super::{
    Findings, MEMBERS, Outcome, Overload, RETRY_PAUSE, final_term, session, start_cluster,
};

/// The default TTL that `holdfast init` sets.
const TTL: Duration = Duration::from_secs(30);
/// In place of five minutes, after which the login of an idle holder has expired too.
const TOKEN_TTL: Duration = Duration::from_secs(3);
/// The time between two further locks of a busy holder.
const BUSY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Failure {
    /// The leader is killed after the logins of all holders have expired.
    Failover,
    /// The same, but the leader is frozen.
    FrozenLeader,
    /// Each member is stopped and started in turn, while the holders take further locks.
    RollingRestart,
}

pub async fn run(options: &Overload, failure: Failure) -> Outcome<Findings> {
    let is_busy = failure == Failure::RollingRestart;
    let expiry = (!is_busy).then(|| format!("--auth-token-ttl={}", TOKEN_TTL.as_secs()));
    let duration = options.duration(TTL);
    let mut cluster = start_cluster(expiry.as_deref().as_slice(), duration).await;
    let app = cluster.add_user("app", &["held-", "further-"]).await;
    let leader = cluster.leader().await;
    let further_grants = Arc::new(AtomicUsize::new(0));
    let mut held = Vec::new();
    for number in 0..options.sessions {
        let client = session(&app, leader).await?;
        held.push(client.lock(format!("held-{number}")).acquire().await?);
        if is_busy {
            tokio::spawn(take_further_locks(client, number, further_grants.clone()));
        }
    }
    if !is_busy {
        let_logins_expire(&app).await?;
    }
    let mut findings = Findings::default();
    if cluster.leader().await != leader {
        findings.invalid.push("the leader changed before the fault".to_owned());
    }
    let term = cluster.term(leader).await;

    let mut quotas = options.confine_all(&cluster)?;
    match failure {
        Failure::Failover => cluster.kill(leader),
        Failure::FrozenLeader => cluster.pause(leader),
        Failure::RollingRestart => {
            findings.violations = restart_all(options, &mut cluster, &mut quotas).await?;
        }
    }
    let grants_before = further_grants.load(Relaxed);
    sleep(duration).await;
    findings.check_holders(&held);
    if is_busy && further_grants.load(Relaxed) == grants_before {
        findings.violations.push("no free lock was granted after the restarts".to_owned());
    }
    drop(quotas);

    let elections = final_term(&cluster, (leader + 1) % MEMBERS).await? - term;
    if elections == 0 {
        findings.invalid.push("the leader has kept its role".to_owned());
    }
    findings.facts = format!("{} holders, and the term rose by {elections}", held.len());
    Ok(findings)
}

/// Stops and starts each member in turn, and returns the violations.
async fn restart_all(
    options: &Overload,
    cluster: &mut Cluster,
    quotas: &mut [Option<Quota>],
) -> Outcome<Vec<String>> {
    let mut violations = Vec::new();
    for (member, quota) in quotas.iter_mut().enumerate() {
        let exit = cluster.terminate(member, AFTER_ELECTION).await;
        if exit != Exit::Code(0) {
            violations.push(format!("member {member} stopped with {exit}"));
        }
        cluster.spawn(member);
        *quota = options.confine(cluster, member)?;
        if timeout(AFTER_ELECTION, wait_until_serving(cluster, member)).await.is_err() {
            violations
                .push(format!("member {member} did not serve again within {AFTER_ELECTION:?}"));
            break;
        }
    }
    Ok(violations)
}

async fn wait_until_serving(cluster: &Addresses, member: usize) {
    // A login would wait behind those of the holders.
    let anonymous = cluster.anonymous();
    while !anonymous.serves(member).await {
        sleep(RETRY_PAUSE).await;
    }
}

/// Waits until a login that is newer than those of the holders has expired. Polling would keep it alive.
async fn let_logins_expire(app: &Addresses) -> Outcome<()> {
    let (user, password) = app.address(0).login().ok_or("the holders have no login")?;
    let newest = app.address(0).for_user(user, password);
    newest.token().await?;
    sleep(TOKEN_TTL + Duration::from_secs(1)).await;
    match WireClient::lazy(newest).revision().await {
        Err(status) if status.message().ends_with(INVALID_TOKEN) => Ok(()),
        other => Err(format!("an unused login has not expired: {other:?}").into()),
    }
}

async fn take_further_locks(client: Client, number: usize, grants: Arc<AtomicUsize>) {
    loop {
        let is_granted = client.lock(format!("further-{number}")).acquire().await.is_ok();
        grants.fetch_add(usize::from(is_granted), Relaxed);
        sleep(BUSY_INTERVAL).await;
    }
}
