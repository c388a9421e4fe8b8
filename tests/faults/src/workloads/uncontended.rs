//! One client at each member, which takes and releases a lock that no other client wants.
//!
//! The clients of shared locks wait for holders that a fault has cut off, as they must. These wait for nobody, so they show
//! which members serve meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcd_client::{Client, Error, LockOptions};
use holdfast_e2e::addresses::{Address, Addresses, connect};
use holdfast_e2e::data;
use holdfast_e2e::timestamp::now;
use holdfast_rules::Outcome;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::record::{Line, Span};

pub const PREFIX: &str = "free/";
/// Each client begins at most one cycle in this time.
pub const INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(1);
/// A lease is not renewed, so a failed cycle replaces it.
const TTL_SECONDS: i64 = 600;

pub struct Clients {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<Vec<Line>>,
}

impl Clients {
    pub fn start(cluster: &Addresses) -> Clients {
        let stop = Arc::<AtomicBool>::default();
        let members = cluster.all().iter().cloned().enumerate();
        let tasks =
            members.map(|(member, address)| repeat(member, address, stop.clone())).collect();
        Clients { stop, tasks }
    }

    pub async fn stop(self) -> Vec<Line> {
        self.stop.store(true, Ordering::Relaxed);
        self.tasks.join_all().await.concat()
    }
}

async fn repeat(member: usize, address: Address, stop: Arc<AtomicBool>) -> Vec<Line> {
    let (mut client, mut lease, mut lines) = (connect(&address).await, None, Vec::new());
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    while !stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        // A new name each time, because a failed cycle may leave its key behind.
        let (name, began) = (format!("{PREFIX}{}", data::name((member, lines.len()))), now());
        let outcome = match timeout(TIMEOUT, cycle(&mut client, &mut lease, name)).await {
            Ok(Ok(())) => Outcome::Done,
            _ => {
                (client, lease) = (connect(&address).await, None);
                Outcome::Unknown
            }
        };
        lines.push(Line::Uncontended(Span { member: Some(member), began, ended: now(), outcome }));
    }
    lines
}

async fn cycle(client: &mut Client, lease: &mut Option<i64>, name: String) -> Result<(), Error> {
    let id = match *lease {
        Some(id) => id,
        None => *lease.insert(client.lease_grant(TTL_SECONDS, None).await?.id()),
    };
    let locked = client.lock(name, Some(LockOptions::new().with_lease(id))).await?;
    client.unlock(locked.key()).await.map(drop)
}
