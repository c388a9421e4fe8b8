//! The cases with a noisy neighbour.
//!
//! It may cause no election, and a modest client must be granted each free lock within a TTL. A case is invalid unless the
//! flood has had its effect, and has used up its member's processor time.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use etcd_client::{LeaseGrantOptions, LockOptions, PutOptions, Txn, TxnOp};
use futures::future::{join_all, try_join_all};
use holdfast_client::{Client, Held};
use holdfast_e2e::addresses::Addresses;
use holdfast_rules::tenures::DEFAULT_TTL as TTL;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::flood::{Flood, Tally};
use super::table::Neighbour;
use super::{Findings, MEMBERS, Outcome, Overload, final_term, session, start_cluster};

// The header of the file `neighbours` describes these data.
const DATA_LEASE: i64 = 7;
const EMPTY_LEASE: i64 = 8;
pub const DATA_KEYS: usize = 10_000;
const STOCKS: usize = 200;
const STOCK_KEYS: usize = 1_000;
const LOCKS_PER_MEMBER: usize = 334;

/// Below the members' limit of 128.
const PUTS_PER_TXN: usize = 100;
const MODEST_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(options: &Overload, neighbour: &Neighbour) -> Outcome<Findings> {
    // With the shortest default, a short flood suffices to test the holders.
    let default_ttl = format!("--holdfast-default-session-ttl={}s", TTL.as_secs());
    let duration = options.duration(TTL);
    let mut cluster = start_cluster(&[&default_ttl], duration).await;
    let app = cluster.add_user("app", &["held", "modest-", "data/"]).await;
    let noisy = match neighbour.user.as_str() {
        "root" => Addresses::clone(&cluster),
        "app" => app.clone(),
        name => cluster.add_user(name, &["held", "modest-", "data/", "noise", "stock/"]).await,
    };
    let mut root = cluster.client(0).await;
    fill(&mut root, "data/", DATA_KEYS, DATA_LEASE).await?;
    fill(&mut root, "", 0, EMPTY_LEASE).await?;
    if neighbour.name.starts_with("bulk-") {
        for stock in 1..=STOCKS {
            fill(&mut root, &format!("stock/{stock}/"), STOCK_KEYS, format!("100{stock}").parse()?)
                .await?;
        }
    }
    let held = hold(&app).await?;
    let leader = cluster.leader().await;
    let term = cluster.term(leader).await;
    let target = (leader + usize::from(options.at_follower)) % MEMBERS;
    let token = noisy.address(target).token().await?.ok_or("the neighbour has no login")?;
    let modest = session(&app, target).await?;
    let mut etcd = app.client(target).await;
    let lease = etcd.lease_grant(TTL.as_secs().cast_signed(), None).await?.id();
    etcd.lock("held", Some(LockOptions::new().with_lease(lease))).await?;
    let renewing = tokio::spawn(renew(etcd, lease));

    let quotas = options.confine_all(&cluster)?;
    let mut flood = Flood::start(neighbour, noisy.address(target), token)?;
    let probes = probe(&modest, duration).await;
    flood.stop();

    let mut findings = Findings::default();
    findings.check_holders(&held);
    findings.check_probes(&probes);
    findings.check_flood(flood.tally());
    if renewing.is_finished() {
        findings.violations.push(format!("etcd's client lost its lock: {:?}", renewing.await?));
    }
    if let Some(quota) = &quotas[target] {
        let percent = quota.exhausted_percent()?;
        findings.facts += &format!("; the member was at its limit for {percent} % of the time");
        if percent == 0 {
            findings.invalid.push("the member had time to spare".to_owned());
        }
    }
    drop(quotas);
    let elections = final_term(&cluster, target).await? - term;
    if elections > 0 {
        findings.violations.push(format!("the term rose by {elections}"));
    }
    Ok(findings)
}

impl Findings {
    fn check_probes(&mut self, probes: &[Outcome<Duration>]) {
        let mut waits = Vec::from_iter(probes.iter().flatten());
        waits.sort_unstable();
        if let Some(first) = probes.iter().find_map(|probe| probe.as_ref().err()) {
            let failed = probes.len() - waits.len();
            self.violations
                .push(format!("{failed} of {} free locks were not granted: {first}", probes.len()));
        }
        if waits.is_empty() {
            return self.invalid.push("no free lock was timed".to_owned());
        }
        let [p50, p99] =
            [50, 99].map(|percent| waits[(waits.len() * percent).div_ceil(100) - 1].as_millis());
        self.facts += &format!("a free lock takes {p50} ms, p99 {p99} ms; ");
    }

    fn check_flood(&mut self, tally: &Tally) {
        let [calls, effects, shed] =
            [&tally.calls, &tally.effects, &tally.shed].map(|count| count.load(Relaxed));
        self.facts += &format!("{calls} calls, {effects} effects, {shed} refused for overload");
        if effects == 0 {
            self.invalid.push("the flood has had no effect".to_owned());
        }
        self.invalid.extend(tally.mistake.get().cloned());
    }
}

/// Puts `keys` keys below `prefix`, on a new lease with this id, or for 0 on none.
pub async fn fill(
    client: &mut etcd_client::Client,
    prefix: &str,
    keys: usize,
    lease: i64,
) -> Outcome<()> {
    if lease != 0 {
        client.lease_grant(3_600, Some(LeaseGrantOptions::new().with_id(lease))).await?;
    }
    let options = PutOptions::new().with_lease(lease);
    for part in 0..keys / PUTS_PER_TXN {
        let put =
            |key| TxnOp::put(format!("{prefix}{part}-{key}"), [b'v'; 100], Some(options.clone()));
        let txn = Txn::new().and_then(Vec::from_iter((0..PUTS_PER_TXN).map(put)));
        client.txn(txn).await?;
    }
    Ok(())
}

/// Takes many locks, on a session at each member.
async fn hold(user: &Addresses) -> Outcome<Vec<Held>> {
    let mut held = Vec::new();
    for member in 0..MEMBERS {
        let client = session(user, member).await?;
        let acquire = |lock| client.lock(format!("held-{member}-{lock}")).acquire();
        held.extend(try_join_all((0..LOCKS_PER_MEMBER).map(acquire)).await?);
    }
    Ok(held)
}

/// Takes free locks at a fixed rate. Returns the time from when each was due until its grant.
async fn probe(client: &Client, duration: Duration) -> Vec<Outcome<Duration>> {
    let began = Instant::now();
    let take = async |number: u32| -> Outcome<Duration> {
        let due = began + number * MODEST_INTERVAL;
        sleep_until(due).await;
        let _held = timeout(TTL, client.lock(format!("modest-{number}")).acquire()).await??;
        Ok(due.elapsed())
    };
    let count = duration.div_duration_f64(MODEST_INTERVAL).round() as u32;
    join_all((1..=count).map(take)).await
}

/// Renews as etcd's clients do. Returns when the lease may have ended.
async fn renew(mut client: etcd_client::Client, lease: i64) -> Outcome<()> {
    let mut valid_until = Instant::now() + TTL;
    let (mut keeper, mut answers) = timeout(TTL, client.lease_keep_alive(lease)).await??;
    loop {
        sleep_until(valid_until - 2 * TTL / 3).await;
        let sent_at = Instant::now();
        keeper.keep_alive().await?;
        let answer = timeout_at(valid_until, answers.message()).await??;
        answer.filter(|it| it.ttl() > 0).ok_or("it has ended")?;
        valid_until = sent_at + TTL;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::Verdict;

    fn verdict(probes: &[Outcome<Duration>], effects: u64, mistake: Option<&str>) -> Verdict {
        let mistake = mistake.map(|text| text.to_owned().into()).unwrap_or_default();
        let mut findings = Findings::default();
        findings.check_probes(probes);
        findings.check_flood(&Tally {
            calls: 9.into(),
            effects: effects.into(),
            shed: 1.into(),
            mistake,
        });
        findings.print("a case")
    }

    #[test]
    fn one_probe_without_a_grant_is_a_violation() {
        assert_eq!(verdict(&[Ok(TTL)], 5, None), Verdict::Passed);
        assert_eq!(verdict(&[Ok(TTL), Err("late".into())], 5, None), Verdict::Violated);
        assert_eq!(verdict(&[Err("late".into())], 5, None), Verdict::Violated);
    }

    #[test]
    fn a_flood_without_effects_or_with_wrong_calls_is_invalid() {
        assert_eq!(verdict(&[Ok(TTL)], 0, None), Verdict::Invalid);
        assert_eq!(verdict(&[Ok(TTL)], 5, Some("400 Bad Request")), Verdict::Invalid);
    }
}
