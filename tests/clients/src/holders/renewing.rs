//! Clients that keep a short lease alive while they wait and hold, until some of them fall silent.
//!
//! What holds a lock then is a lease that must live through every fault, as far as its renewals are
//! acknowledged, and that must end soon after the last of them. So these clients have names of their own:
//! their holds last for seconds, and who is next has to wait for those who fell silent.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etcd_client::{Client, Error};
use holdfast_rules::{Request, Response};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::{Hold, LONG_PATIENCE, Link, Manner, PATIENCE, PAUSE_AFTER_ERROR, QUEUES, Run, ask};

/// Longer than the smallest that a server grants, and shorter than most faults.
const TTL_SECONDS: i64 = 3;
const RENEWED_EVERY: Duration = Duration::from_secs(1);

/// How long a holder works, in milliseconds: often for longer than its lease lasts without renewals.
const WORK_MS: std::ops::Range<u64> = 500..4500;

const NAMES: usize = 4;
/// One to hold and one to wait, for each name.
pub(super) const CLIENTS: usize = 2 * NAMES;
/// What their names begin with; those of the others are numbers.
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
    /// No renewal is sent any more, and none is on its way without being noted.
    async fn end(self) {
        drop(self.alive);
        self.task.await.expect("a renewal does not panic");
    }
}

impl Run {
    /// The life of one of these clients: a lease, a hold, and another lease.
    pub(super) async fn renew_and_hold(self: Arc<Self>, client: usize) {
        let mut random =
            StdRng::seed_from_u64(self.seed.wrapping_mul(3).wrapping_add(client as u64));
        let with_lease = |manner: &&Manner| **manner != Manner::LockWithoutLease;
        let manners: Vec<Manner> = self.manners.iter().filter(with_lease).copied().collect();
        let name = format!("{PREFIX}{}", client % NAMES);
        while !self.stopped() {
            let mut link = self.link(&mut random).await;
            let Some(lease) = self.grant(&mut link).await else {
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                continue;
            };
            let renewals = self.clone().renew(lease, random.random());
            let manner = *manners.choose(&mut random).expect("some manners have leases");
            let manner = self.supported(manner, &link).await;
            match self.wait_for(&link, manner, &name, lease).await {
                Some(hold) => self.work(&mut link, manner, &hold, renewals, &mut random).await,
                // Whatever it leaves behind goes with its lease.
                None => renewals.end().await,
            }
        }
    }

    async fn grant(&self, link: &mut Link) -> Option<i64> {
        let began = Instant::now();
        let granted = tokio::time::timeout(PATIENCE, link.client.lease_grant(TTL_SECONDS, None));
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
            let mut link = self.link(&mut random).await;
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
                let renewed = self.note(request, renewed).await;
                if renewed == Response::LeaseNotFound {
                    return;
                }
                if renewed == Response::Unknown {
                    link = self.link(&mut random).await;
                }
            }
        });
        Renewals { alive, task }
    }

    async fn wait_for(&self, link: &Link, manner: Manner, name: &str, lease: i64) -> Option<Hold> {
        let value = format!("candidate {}", self.next.fetch_add(1, Ordering::Relaxed));
        let (queue, began) = (format!("{QUEUES}{name}"), Instant::now());
        let key = Some(manner.key(&queue, lease));
        let response = ask(link.clone(), manner, queue, lease, value);
        let response = tokio::time::timeout(LONG_PATIENCE, response).await.ok().flatten();
        let response = response.unwrap_or(Response::Unknown);
        self.push(
            Request::Acquire {
                name: format!("{QUEUES}{name}"),
                key,
                value: None,
                wait: manner.wait(),
            },
            response.clone(),
            began,
        );
        let Response::Granted { key, token, .. } = response else { return None };
        self.granted.fetch_add(1, Ordering::Relaxed);
        self.held(&mut link.clone(), manner, name, key, token).await
    }

    /// Works for a while and leaves; or falls silent in the middle, as a process does that dies, and what it
    /// had sent last arrives late.
    async fn work(
        &self,
        link: &mut Link,
        manner: Manner,
        hold: &Hold,
        renewals: Renewals,
        random: &mut StdRng,
    ) {
        let since = Instant::now();
        self.write(link, hold).await;
        let work = Duration::from_millis(random.random_range(WORK_MS));
        if random.random_bool(0.5) {
            self.worked(hold, since);
            renewals.end().await;
            tokio::time::sleep(work).await;
            self.write(link, hold).await;
            return;
        }
        tokio::time::sleep(work).await;
        self.write(link, hold).await;
        self.worked(hold, since);
        self.leave(link, manner, hold).await;
        renewals.end().await;
    }
}

/// Renews a lease: whether it lives; `None` if there is no answer.
pub async fn keep_alive(client: &mut Client, lease: i64) -> Option<bool> {
    // The library renews it once to begin with, and has an error of its own for a lease that is gone.
    match client.lease_keep_alive(lease).await {
        Ok(_) => Some(true),
        Err(Error::LeaseKeepAliveError(why)) if why.contains("lease not found") => Some(false),
        Err(_) => None,
    }
}
