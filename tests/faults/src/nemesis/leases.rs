//! Faults that put leases at risk although their clients are healthy: slow links, a lagging member, a lost majority.
//!
//! Each has a *canary*: a lease without keys that is granted before the fault, and must outlast it. Where the cluster
//! has a quorum, it is renewed through a follower. The large write of a fault is a transaction whose comparison fails.
//! So neither changes a revision, and the workload's rules need not know them.
//!
//! Releases do not keep these promises. With members of one, only the workload's rules and the recovery are checked.

use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, Txn, TxnOp};
use holdfast_e2e::holders::keep_alive;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{ActiveFault, Nemesis, RECOVERY_TIMEOUT, Undo};
use crate::cell::Fault;
use crate::net::Link;
use crate::packet_delay::Shape;
use crate::record::EventKind;

const TTL: Duration = Duration::from_secs(6);
/// Longer than the TTL, and than the members' call timeout.
const DURATION: Duration = Duration::from_secs(8);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

const ROUND_TRIP: Duration = Duration::from_millis(200);
/// 1 Mbit/s.
const NARROW_BYTES_PER_SECOND: u32 = 125_000;
/// A lagging member needs 11 s for the large write. A third of it needs 7.5 s for two narrow hops.
const LARGE_BYTES: usize = 1_400_000;
/// Far more than any write here needs.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// One of these faults, while it is active.
pub(super) struct LeaseFault {
    fault: Fault,
    /// The follower that clients use, or the survivor.
    member: usize,
    leader: usize,
    down: Vec<usize>,
    canary: i64,
    /// The log index that follows the lagging member's large write.
    lags_behind: u64,
    renewing: Option<JoinHandle<()>>,
}

impl Drop for LeaseFault {
    fn drop(&mut self) {
        self.renewing.iter().for_each(JoinHandle::abort);
    }
}

impl Nemesis<'_> {
    /// Injects `fault`, which lasts for longer than the canary's TTL.
    pub(super) async fn endanger_leases(
        &mut self,
        fault: Fault,
        leader: usize,
    ) -> Result<ActiveFault, String> {
        let member =
            if fault == Fault::LeaderSurvives { leader } else { self.random_follower(leader) };
        let mut client = self.members.client(member).await;
        let grant = client.lease_grant(TTL.as_secs().cast_signed(), None);
        let canary = answer(RECOVERY_TIMEOUT, "the canary's grant", grant).await?.id();
        let mut active = LeaseFault {
            fault,
            member,
            leader,
            down: Vec::new(),
            canary,
            lags_behind: 0,
            renewing: None,
        };
        let (description, healthy) = match fault {
            Fault::LeaderSurvives | Fault::FollowerSurvives => {
                active.down = self.others(&[member]);
                active.down.sort_by_key(|other| *other != leader);
                active.down.truncate(self.members.size() / 2 + 1);
                active.down.iter().for_each(|other| self.members.kill(*other));
                (format!("SIGKILL to {:?}, leader {leader}", active.down), Vec::new())
            }
            _ => {
                active.renewing = Some(tokio::spawn(renew(client, canary)));
                self.shape_links(&mut active).await?
            }
        };
        let targets = if active.down.is_empty() { vec![member] } else { active.down.clone() };
        let healthy = if self.setup.stays_mixed() { Vec::new() } else { healthy };
        Ok(ActiveFault {
            least_duration: DURATION,
            ..ActiveFault::new(targets, description, healthy, Undo::Leases(active))
        })
    }

    /// Returns a description, and the members that must serve.
    async fn shape_links(
        &mut self,
        active: &mut LeaseFault,
    ) -> Result<(String, Vec<usize>), String> {
        let (all, leader, member) = (self.others(&[]), active.leader, active.member);
        let mut links: Vec<Link> = crate::net::between(&all, &all);
        links.retain(|(from, to)| from != to);
        links.sort_unstable();
        links.dedup();
        let narrow = Shape::Narrow { bytes_per_second: NARROW_BYTES_PER_SECOND };
        match active.fault {
            Fault::Distant => {
                self.net.delay(&links, Shape::Distant { one_way: ROUND_TRIP / 2 })?;
                Ok((format!("round trips take {ROUND_TRIP:?}, leader {leader}"), all))
            }
            Fault::Narrow => {
                self.net.delay(&links, narrow)?;
                if !self.setup.stays_mixed() {
                    let written =
                        write_large(self.members.client(member).await, LARGE_BYTES / 3).await;
                    self.report_broken_promise(written);
                }
                Ok((format!("connections carry 1 Mbit/s, leader {leader}"), all))
            }
            _ => {
                links.retain(|(_, to)| *to == member);
                self.net.delay(&links, narrow)?;
                write_large(self.members.client(leader).await, LARGE_BYTES).await?;
                active.lags_behind = self.applied_index(leader).await?;
                Ok((format!("{member} lags behind leader {leader}"), self.others(&[member])))
            }
        }
    }

    pub(super) async fn confirm_endangered(
        &mut self,
        active: &LeaseFault,
    ) -> Result<String, String> {
        let (took, counts) = match active.fault {
            Fault::LeaderSurvives | Fault::FollowerSurvives => {
                return self.confirm_killed(&active.down);
            }
            Fault::Lag => {
                let applied = self.applied_index(active.member).await?;
                let text =
                    format!("after {DURATION:?} at entry {applied} of {}", active.lags_behind);
                return if applied < active.lags_behind { Ok(text) } else { Err(text) };
            }
            _ => (self.net.round_trip(active.leader, active.member)?, self.net.delay_counts()),
        };
        let text = format!("a round trip of {took:.1?}; {counts}");
        let is_confirmed =
            if active.fault == Fault::Distant { took >= ROUND_TRIP } else { counts.delayed > 0 };
        if is_confirmed { Ok(text) } else { Err(text) }
    }

    /// Heals the fault, and checks the canary as soon as its member answers.
    pub(super) async fn heal_endangered(&mut self, active: LeaseFault) -> Result<String, String> {
        self.net.heal()?;
        for member in &active.down {
            self.members.start(*member)?;
        }
        if !self.setup.stays_mixed() {
            let alive = self.check_canary(&active).await;
            self.report_broken_promise(alive);
        }
        Ok(format!("links restored, started {:?}", active.down))
    }

    async fn check_canary(&self, active: &LeaseFault) -> Result<(), String> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let mut client = self.members.client(active.member).await;
            let asked = client.lease_time_to_live(active.canary, None);
            match answer(RECOVERY_TIMEOUT / 4, "the canary's TTL", asked).await {
                Ok(lease) if lease.ttl() > 0 => return Ok(()),
                Ok(_) => {
                    return Err(format!("a lease of {TTL:?} did not outlast {:?}", active.fault));
                }
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    pub(super) fn report_broken_promise(&self, result: Result<(), String>) {
        if let Err(what) = result {
            self.log.record(EventKind::Broken { what });
        }
    }

    async fn applied_index(&self, member: usize) -> Result<u64, String> {
        let mut client = self.members.client(member).await;
        Ok(answer(RECOVERY_TIMEOUT, "a status", client.status()).await?.raft_applied_index())
    }
}

/// Renews on time, whether or not the previous renewal was answered.
async fn renew(mut client: Client, lease: i64) {
    let mut interval = tokio::time::interval(RENEWAL_INTERVAL);
    loop {
        interval.tick().await;
        // Only the lease's fate is checked.
        let _ = tokio::time::timeout(RENEWAL_INTERVAL, keep_alive(&mut client, lease)).await;
    }
}

async fn write_large(mut client: Client, bytes: usize) -> Result<(), String> {
    let never = Compare::version("nobody has this key", CompareOp::Greater, 0);
    let txn = Txn::new().when([never]).and_then([TxnOp::put("large", vec![b'x'; bytes], None)]);
    answer(WRITE_TIMEOUT, "a large write", client.txn(txn)).await.map(drop)
}

async fn answer<T>(
    limit: Duration,
    what: &str,
    call: impl Future<Output = Result<T, etcd_client::Error>>,
) -> Result<T, String> {
    let result = tokio::time::timeout(limit, call).await;
    result
        .map_err(|_| format!("{what} took over {limit:?}"))?
        .map_err(|e| format!("{what} failed: {e}"))
}
