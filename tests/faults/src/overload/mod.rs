//! Holders beside a noisy neighbour, or in a failover, on members with little processor time.
//!
//! The rules: no holder that renews on time loses its lock, and no neighbour causes an election. The time of a modest
//! client's free lock is printed, but is no rule. All clients log in as one user, so only their connections separate them.

mod neighbour;
mod quota;

use std::time::Duration;

use clap::Args;
use etcd_client::{ConnectOptions, LeaseGrantOptions, LockOptions, PutOptions, Txn, TxnOp};
use futures::future::{join_all, try_join_all};
use holdfast_client::{Client, Config, Held};
use holdfast_e2e::pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use holdfast_e2e::{Cluster, raw, target_is_etcd};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::neighbour::Neighbour;
use self::quota::Quota;
use crate::verdict::Verdict;

type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const PASSWORD: &str = "secret";
const TTL: Duration = Duration::from_secs(10);
/// The lease of the data that neighbours read.
const DATA_LEASE: i64 = 7;
const MODEST_INTERVAL: Duration = Duration::from_millis(100);
const FAILOVER: &str = "failover";

#[derive(Args)]
pub struct Overload {
    /// Names from tests/faults/neighbours, or `failover`. All if none is given. HOLDFAST_BIN may name etcd.
    cases: Vec<String>,
    /// The processor time of each member. Unlimited if not given.
    #[arg(long)]
    cores: Option<f64>,
    /// How long each case lasts. A holder gives up after 7.5 s without a renewal.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Neighbours call a follower instead of the leader.
    #[arg(long)]
    at_follower: bool,
    /// The holders in `failover`.
    #[arg(long, default_value_t = 600)]
    sessions: usize,
}

/// Returns the exit code.
pub fn run(options: &Overload) -> Result<u8, String> {
    let find = |name: &str| neighbour::ALL.iter().find(|it| it.name == name);
    let mut cases = Vec::from_iter(options.cases.iter().map(String::as_str));
    if let Some(unknown) = cases.iter().find(|it| **it != FAILOVER && find(it).is_none()) {
        return Err(format!("tests/faults/neighbours has no {unknown}"));
    }
    if cases.is_empty() {
        cases.extend(neighbour::ALL.iter().map(|it| it.name).chain([FAILOVER]));
    }
    cases.retain(|it| !target_is_etcd() || find(it).is_some_and(Neighbour::is_served_by_etcd));
    let mut verdict = Verdict::Passed;
    for name in cases {
        // Its end stops all clients of the case.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|it| it.to_string())?;
        let judged = match find(name) {
            Some(neighbour) => runtime.block_on(options.beside(neighbour)),
            None => runtime.block_on(options.failover()),
        };
        let (has_passed, facts) = judged.map_err(|error| format!("{name}: {error}"))?;
        println!(
            "{} {name}: {facts}",
            if has_passed { Verdict::Passed } else { Verdict::Violated }
        );
        verdict = if has_passed { verdict } else { Verdict::Violated };
    }
    Ok(verdict.code())
}

impl Overload {
    fn confine(&self, cluster: &Cluster) -> Outcome<Vec<Quota>> {
        cluster.extend_deadline(Duration::from_secs(self.seconds + 120));
        let quotas = self
            .cores
            .iter()
            .flat_map(|cores| (0..3).map(|member| Quota::set(cluster.pid(member), *cores)));
        Ok(quotas
            .collect::<Result<_, _>>()
            .map_err(|error| format!("cannot create a cgroup: {error}"))?)
    }

    async fn beside(&self, neighbour: &'static Neighbour) -> Outcome<(bool, String)> {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let (target, term) =
            ((leader + usize::from(self.at_follower)) % 3, cluster.term(leader).await);
        fill(cluster.client(leader).await).await?;
        cluster.enable_auth(PASSWORD).await;
        let login = AuthenticateRequest { name: "root".into(), password: PASSWORD.into() };
        let channel = raw::channel(&cluster.endpoint(target)).await;
        let AuthenticateResponse { token, .. } =
            raw::unary(&channel, "/etcdserverpb.Auth/Authenticate", login).await?.into_inner();
        let login = ConnectOptions::new().with_user("root", PASSWORD);
        let mut etcd =
            etcd_client::Client::connect([cluster.endpoint(target)], Some(login)).await?;
        let lease = etcd.lease_grant(TTL.as_secs().cast_signed(), None).await?.id();
        etcd.lock("held", Some(LockOptions::new().with_lease(lease))).await?;
        let renewing = tokio::spawn(renew(etcd.clone(), lease));
        let (mut held, mut modest) = (Vec::new(), None);
        if !target_is_etcd() {
            held = hold(&cluster, 3, 334).await?;
            modest = Some(session(&cluster, target).await?);
        }

        let (quotas, began) = (self.confine(&cluster)?, Instant::now());
        let flood = neighbour.start(cluster.client_port(target), &token)?;
        let timed = async |number: u32| {
            let due = began + number * MODEST_INTERVAL;
            sleep_until(due).await;
            let granted = timeout(TTL, take_free_lock(modest.as_ref(), etcd.clone(), number)).await;
            granted.ok().and_then(Result::ok).map_or(TTL, |at| at - due)
        };
        let count =
            Duration::from_secs(self.seconds).div_duration_f64(MODEST_INTERVAL).round() as u32;
        let mut waits = join_all((1..=count).map(timed)).await;
        let (calls, lost) =
            (flood.calls(), count_lost(&held) + usize::from(renewing.is_finished()));
        drop((flood, quotas));
        if calls == 0 {
            return Err("the neighbour has made no call".into());
        }

        waits.sort_unstable();
        let [p50, p99] =
            [50, 99].map(|percent| waits[(waits.len() * percent).div_ceil(100) - 1].as_millis());
        let elections = timeout(3 * TTL, etcd.status()).await??.raft_term() - term;
        let facts = format!(
            "{lost} locks lost, {elections} elections; a free lock takes {p50} ms, p99 {p99} ms, beside {calls} calls"
        );
        Ok((lost == 0 && elections == 0, facts))
    }

    /// Kills the leader after the logins of all holders have expired.
    async fn failover(&self) -> Outcome<(bool, String)> {
        let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=5", "--auth-token-ttl=3"]).await;
        let leader = cluster.leader().await;
        cluster.enable_auth(PASSWORD).await;
        let held = hold(&cluster, self.sessions, 1).await?;
        sleep(Duration::from_secs(4)).await;
        let _quotas = self.confine(&cluster)?;
        cluster.kill(leader);
        sleep(Duration::from_secs(self.seconds)).await;
        let lost = count_lost(&held);
        Ok((lost == 0, format!("{lost} of {} locks lost", held.len())))
    }
}

async fn fill(mut client: etcd_client::Client) -> Outcome<()> {
    client.lease_grant(3_600, Some(LeaseGrantOptions::new().with_id(DATA_LEASE))).await?;
    for part in 0..100 {
        let put = |key| {
            TxnOp::put(
                format!("data/{part}-{key}"),
                [b'v'; 100],
                Some(PutOptions::new().with_lease(DATA_LEASE)),
            )
        };
        client.txn(Txn::new().and_then(Vec::from_iter((0..100).map(put)))).await?;
    }
    Ok(())
}

/// A client of our library that begins at `member`.
async fn session(cluster: &Cluster, member: usize) -> Outcome<Client> {
    let endpoints = (member..member + 3).map(|it| cluster.endpoint(it % 3));
    let config = Config::default().endpoints(endpoints).login("root", PASSWORD).ttl(TTL);
    Ok(config.runtime(tokio::runtime::Handle::current()).connect().await?)
}

async fn hold(cluster: &Cluster, sessions: usize, locks: usize) -> Outcome<Vec<Held>> {
    let mut held = Vec::new();
    for number in 0..sessions {
        let client = session(cluster, number).await?;
        held.extend(
            try_join_all(
                (0..locks).map(|lock| client.lock(format!("held-{number}-{lock}")).acquire()),
            )
            .await?,
        );
    }
    Ok(held)
}

fn count_lost(held: &[Held]) -> usize {
    held.iter().filter(|it| !it.valid()).count()
}

/// Renews as etcd's clients do. Returns when the lease may have ended.
async fn renew(mut client: etcd_client::Client, lease: i64) -> Outcome<()> {
    let mut valid_until = Instant::now() + TTL;
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
    loop {
        sleep_until(valid_until - 2 * TTL / 3).await;
        let sent_at = Instant::now();
        keeper.keep_alive().await?;
        tokio::time::timeout_at(valid_until, answers.message())
            .await??
            .filter(|it| it.ttl() > 0)
            .ok_or("it has ended")?;
        valid_until = sent_at + TTL;
    }
}

/// Returns the time of the grant. Without a session it calls etcd's Lock service.
async fn take_free_lock(
    session: Option<&Client>,
    mut etcd: etcd_client::Client,
    number: u32,
) -> Outcome<Instant> {
    let name = format!("modest-{number}");
    if let Some(session) = session {
        return Ok(session.lock(name).acquire().await.map(|_| Instant::now())?);
    }
    let lock = etcd.lock(name, Some(LockOptions::new().with_lease(DATA_LEASE))).await?;
    tokio::spawn(async move { etcd.unlock(lock.key()).await });
    Ok(Instant::now())
}
