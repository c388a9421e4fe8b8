//! Each team's client of etcd, which calls Lock for the ledger and Campaign for the leadership.
//!
//! As etcd's clients do, it renews its lease over the connection of its other calls, and moves to the next member when
//! that fails. Nothing stops such a program's work at a loss, so it does that itself, by the rule of our libraries.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, LeaderKey, LockOptions, ResignOptions, Txn, TxnOp};
use holdfast_e2e::addresses::Addresses;
use holdfast_e2e::holders::keep_alive;
use holdfast_e2e::timestamp::now;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::entries::{Call, Entry, Fate, Kind, Period, Work, Write};
use super::{Journal, TTL};
use crate::overload::Outcome;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// 95 % of the TTL, less a fifth as the grace.
const VALIDITY: Duration = Duration::from_millis(TTL.as_secs() * 750);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const WORK_MS: Range<u64> = 200..2_000;
const PAUSE_MS: Range<u64> = 500..3_000;
/// As long as the machines may take for their last calls.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct EtcdClients {
    tasks: JoinSet<()>,
    stop: Arc<AtomicBool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    Lock,
    Campaign,
}

/// Takes one lock again and again.
struct Contender {
    team: &'static str,
    method: Method,
    name: String,
    cluster: Addresses,
    /// The member in use, and the connection to it.
    connection: watch::Sender<(usize, Client)>,
    journal: Journal,
    stop: Arc<AtomicBool>,
}

/// The name of the team's client in the entries.
pub(super) fn caller(team: &str) -> String {
    format!("{team}/etcd")
}

impl EtcdClients {
    pub async fn start(
        teams: &[(&'static str, Addresses)],
        seed: u64,
        journal: &Journal,
    ) -> EtcdClients {
        let (mut tasks, stop) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
        let mut random = StdRng::seed_from_u64(seed);
        for (team, cluster) in teams {
            for (method, lock) in [(Method::Lock, "ledger"), (Method::Campaign, "leader")] {
                let member = random.random_range(0..cluster.size());
                let contender = Contender {
                    team,
                    method,
                    name: format!("{team}/{lock}"),
                    cluster: cluster.clone(),
                    connection: watch::Sender::new((member, cluster.client(member).await)),
                    journal: journal.clone(),
                    stop: stop.clone(),
                };
                tasks.spawn(contender.run(StdRng::from_rng(&mut random)));
            }
        }
        EtcdClients { tasks, stop }
    }

    /// Lets each client finish its call.
    pub async fn stop(self) {
        self.stop.store(true, Relaxed);
        self.tasks.join_all().await;
    }
}

impl Contender {
    async fn run(self, mut random: StdRng) {
        let mut lease = None;
        while !self.stop.load(Relaxed) {
            let mut call = Call {
                caller: caller(self.team),
                kind: Kind::Etcd,
                name: self.name.clone(),
                id: None,
                period: Period::at(now()),
                work: None,
                error: None,
                message: String::new(),
            };
            let length = Duration::from_millis(random.random_range(WORK_MS));
            let pause = Duration::from_millis(random.random_range(PAUSE_MS));
            let outcome = tokio::select! {
                outcome = self.use_lock(&mut lease, &mut call.work, length) => outcome,
                () = self.wait_until_overdue() => Err("the call has outlasted the run"),
            };
            if let Err(message) = outcome {
                // Its keys end with the lease, which is left to expire.
                lease = None;
                (call.error, call.message) = (Some("lost".to_owned()), message.to_owned());
            }
            call.period.ended = now();
            if let Some(work) = call.work.as_mut().filter(|work| work.fate == Fate::Lost) {
                work.period.ended = call.period.ended;
            }
            self.journal.add(Entry::Call(call));
            sleep(pause).await;
        }
    }

    async fn wait_until_overdue(&self) {
        while !self.stop.load(Relaxed) {
            sleep(RETRY_PAUSE).await;
        }
        sleep(DRAIN_TIMEOUT).await;
    }

    /// Waits, works and releases. `lease` has an id and the end of its validity, and is kept for the next call.
    async fn use_lock(
        &self,
        lease: &mut Option<(i64, Instant)>,
        work: &mut Option<Work>,
        length: Duration,
    ) -> Result<(), &'static str> {
        let (id, valid_until) = match lease {
            Some(lease) => lease,
            None => lease.insert(self.grant().await),
        };
        let id = *id;
        let hold = async {
            let (key, token) = self.acquire(id).await;
            let period = Period::at(now());
            let work = work.insert(Work { token, attempt: None, fate: Fate::Lost, period });
            tokio::join!(self.write(&key, token), sleep(length));
            (work.fate, work.period.ended) = (Fate::Finished, now());
            self.release(key, token, id).await;
        };
        tokio::select! {
            () = hold => Ok(()),
            loss = self.renew(id, valid_until) => Err(loss),
        }
    }

    async fn grant(&self) -> (i64, Instant) {
        let grant = |mut client: Client| async move {
            let sent_at = Instant::now();
            let granted = client.lease_grant(TTL.as_secs().cast_signed(), None).await?;
            Ok((granted.id(), sent_at + VALIDITY))
        };
        self.repeat(CALL_TIMEOUT, grant).await
    }

    /// Returns the reason once the lease may have ended.
    async fn renew(&self, lease: i64, valid_until: &mut Instant) -> &'static str {
        let renew = move |mut client: Client| async move {
            let sent_at = Instant::now();
            let exists = keep_alive(&mut client, lease).await.ok_or("it was not answered")?;
            Ok(exists.then_some(sent_at))
        };
        loop {
            sleep_until(*valid_until - VALIDITY + RENEWAL_INTERVAL).await;
            match tokio::time::timeout_at(*valid_until, self.repeat(CALL_TIMEOUT, renew)).await {
                Ok(Some(sent_at)) => *valid_until = sent_at + VALIDITY,
                Ok(None) => return "its lease has ended",
                Err(_) => return "no renewal was confirmed in time",
            }
        }
    }

    /// Returns the key and the token.
    async fn acquire(&self, lease: i64) -> (Vec<u8>, i64) {
        let acquire = |mut client: Client| async move {
            if self.method == Method::Campaign {
                let mut won = client.campaign(&*self.name, caller(self.team), lease).await?;
                let leader = won.take_leader().ok_or("the answer has no leader")?;
                return Ok((leader.key().to_vec(), leader.rev()));
            }
            let options = LockOptions::new().with_lease(lease);
            let key = client.lock(&*self.name, Some(options)).await?.key().to_vec();
            let read = client.get(key.clone(), None).await?;
            Ok((key, read.kvs().first().ok_or("the key is gone")?.create_revision()))
        };
        self.repeat(Duration::MAX, acquire).await
    }

    async fn write(&self, key: &[u8], token: i64) {
        let guard = Compare::create_revision(key, CompareOp::Equal, token);
        let put = TxnOp::put(format!("{}.data", self.name), token.to_string(), None);
        let (began, mut client) = (now(), self.connection.borrow().1.clone());
        let txn = client.txn(Txn::new().when([guard]).and_then([put]));
        let refusal = match timeout(CALL_TIMEOUT, txn).await {
            Ok(Ok(answer)) => (!answer.succeeded()).then(|| "stale: its key is gone".to_owned()),
            Ok(Err(error)) => Some(format!("other: {error}")),
            Err(late) => Some(format!("unknown: {late}")),
        };
        let (name, period) = (self.name.clone(), Period::since(began));
        self.journal.add(Entry::Write(Write { name, token, period, refusal }));
    }

    async fn release(&self, key: Vec<u8>, token: i64, lease: i64) {
        let key = &key;
        let release = |mut client: Client| async move {
            if self.method == Method::Campaign {
                let leader = LeaderKey::new().with_name(&*self.name).with_key(key.clone());
                let leader = leader.with_rev(token).with_lease(lease);
                client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
            } else {
                // Unlock would delete the key of the next call, if a paused member applied it late.
                let guard = Compare::create_revision(key.clone(), CompareOp::Equal, token);
                let delete = TxnOp::delete(key.clone(), None);
                client.txn(Txn::new().when([guard]).and_then([delete])).await?;
            }
            Ok(())
        };
        self.repeat(CALL_TIMEOUT, release).await;
    }

    /// Repeats `attempt` until it succeeds. A failure moves this call and all others to the next member.
    async fn repeat<T, F>(&self, limit: Duration, attempt: impl Fn(Client) -> F) -> T
    where
        F: Future<Output = Outcome<T>>,
    {
        let mut connection = self.connection.subscribe();
        loop {
            let (member, client) = connection.borrow_and_update().clone();
            tokio::select! {
                outcome = timeout(limit, attempt(client)) => {
                    if let Ok(Ok(value)) = outcome {
                        return value;
                    }
                }
                _ = connection.changed() => continue,
            }
            let next = (member + 1) % self.cluster.size();
            self.connection.send_replace((next, self.cluster.client(next).await));
            sleep(RETRY_PAUSE).await;
        }
    }
}
