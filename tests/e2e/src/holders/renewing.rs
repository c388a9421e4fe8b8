//! Clients that renew a short lease while they wait and hold, and sometimes stop renewing.
//!
//! Such a lease must survive every fault while its renewals are acknowledged, and must expire soon after the last
//! one. These clients use separate names, because their holds and expiries take seconds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use etcd_client::{Client, Error};
use holdfast_rules::{Request, Response};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::{
    ACQUIRE_TIMEOUT, Connection, Hold, Method, PAUSE_AFTER_ERROR, QUEUES, Run, TIMEOUT, acquire,
};

/// Longer than the smallest that a server grants, and shorter than most faults.
const TTL_SECONDS: i64 = 3;
const RENEWED_EVERY: Duration = Duration::from_secs(1);

/// How long a holder works, in milliseconds: often for longer than its lease lasts without renewals.
const WORK_MS: std::ops::Range<u64> = 500..4500;

pub(super) const KIND: &str = "renewed leases";
const NAMES: usize = 4;
/// One to hold and one to wait, for each name.
pub(super) const CLIENTS: usize = 2 * NAMES;
/// The prefix of their lock names; all other names are numbers.
const PREFIX: &str = "renewed-";

pub(super) fn is_name(name: &str) -> bool {
    name.starts_with(PREFIX)
}

/// Renews a lease in the background.
struct Renewals {
    alive: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Renewals {
    /// Stops renewing, and waits until the last renewal is recorded.
    async fn end(self) {
        drop(self.alive);
        self.task.await.expect("a renewal does not panic");
    }
}

impl Run {
    /// The main loop of a client, which uses a new lease for each hold.
    pub(super) async fn renew_and_hold(self: Arc<Self>, client: usize) {
        let mut random =
            StdRng::seed_from_u64(self.seed.wrapping_mul(3).wrapping_add(client as u64));
        let with_lease = |method: &&Method| **method != Method::LockWithoutLease;
        let methods: Vec<Method> = self.methods.iter().filter(with_lease).copied().collect();
        let name = format!("{PREFIX}{}", client % NAMES);
        while !self.stopped() {
            let mut link = self.connect(&mut random).await;
            let Some(lease) = self.grant(&mut link).await else {
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                continue;
            };
            let renewals = self.clone().renew(lease, random.random());
            let method = *methods.choose(&mut random).expect("some methods have leases");
            match self.wait_for(&link, method, &name, lease).await {
                Some(hold) => self.work(&mut link, method, &hold, renewals, &mut random).await,
                // Any key that is left expires with the lease.
                None => renewals.end().await,
            }
        }
    }

    async fn grant(&self, link: &mut Connection) -> Option<i64> {
        let began = Instant::now();
        let granted = tokio::time::timeout(TIMEOUT, link.client.lease_grant(TTL_SECONDS, None));
        let granted = granted.await.ok()?.ok()?;
        let lease = granted.id();
        let request = Request::Grant { ttl_seconds: TTL_SECONDS };
        self.push(request, Response::Lease { id: lease, ttl_seconds: TTL_SECONDS }, began);
        Some(lease)
    }

    /// Begins to renew the lease, at another member whenever one does not answer in time.
    fn renew(self: Arc<Self>, lease: i64, seed: u64) -> Renewals {
        let (alive, mut ended) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut random = StdRng::seed_from_u64(seed);
            let mut link = self.connect(&mut random).await;
            let mut due = tokio::time::interval(RENEWED_EVERY);
            loop {
                tokio::select! {
                    _ = &mut ended => return,
                    _ = due.tick() => {}
                }
                let request = Request::KeepAlive { lease };
                let renewed = async {
                    let renewed = keep_alive(&mut link.client, lease);
                    match tokio::time::timeout(RENEWED_EVERY, renewed).await.ok()?? {
                        true => Some(Response::Lease { id: lease, ttl_seconds: TTL_SECONDS }),
                        false => Some(Response::LeaseNotFound),
                    }
                };
                let renewed = self.record(request, renewed).await;
                if renewed == Response::LeaseNotFound {
                    return;
                }
                if renewed == Response::Unknown {
                    link = self.connect(&mut random).await;
                }
            }
        });
        Renewals { alive, task }
    }

    async fn wait_for(
        &self,
        link: &Connection,
        method: Method,
        name: &str,
        lease: i64,
    ) -> Option<Hold> {
        let value = self.unique_value();
        let (queue, began) = (format!("{QUEUES}{name}"), Instant::now());
        let key = Some(method.key(&queue, lease));
        let response = acquire(link.clone(), method, queue, lease, value);
        let response = tokio::time::timeout(ACQUIRE_TIMEOUT, response).await.ok().flatten();
        let response = response.unwrap_or(Response::Unknown);
        self.push(
            Request::Acquire {
                name: format!("{QUEUES}{name}"),
                key,
                value: None,
                wait: method.wait(),
            },
            response.clone(),
            began,
        );
        let Response::Granted { key, token, .. } = response else { return None };
        self.count_grant(KIND);
        self.build_hold(&mut link.clone(), method, name, key, token).await
    }

    /// Either works and releases the lock, or acts like a dead process: renewals stop and a last write arrives
    /// late.
    async fn work(
        &self,
        link: &mut Connection,
        method: Method,
        hold: &Hold,
        renewals: Renewals,
        random: &mut StdRng,
    ) {
        let since = Instant::now();
        self.write(link, hold).await;
        let work = Duration::from_millis(random.random_range(WORK_MS));
        if random.random_bool(0.5) {
            self.record_work(hold, since);
            renewals.end().await;
            tokio::time::sleep(work).await;
            self.write(link, hold).await;
            return;
        }
        tokio::time::sleep(work).await;
        self.write(link, hold).await;
        self.record_work(hold, since);
        self.release(link, method, hold).await;
        renewals.end().await;
    }
}

/// Renews a lease and returns whether it exists; `None` without a response.
pub async fn keep_alive(client: &mut Client, lease: i64) -> Option<bool> {
    // The library renews once when it opens the stream, and has its own error for a missing lease.
    match client.lease_keep_alive(lease).await {
        Ok(_) => Some(true),
        Err(Error::LeaseKeepAliveError(why)) if why.contains("lease not found") => Some(false),
        Err(_) => None,
    }
}
