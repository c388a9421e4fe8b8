//! Measures the time from a release to the next grant, for a lock and for a semaphore with a long queue.
//!
//! The queues take turns, with one release at a time. A holder that leaves joins its queue again.

use std::error::Error;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{LocalBoxFuture, try_join_all};
use futures::stream::FuturesUnordered;
use holdfast_client::{Client, Held};
use tokio::time::Instant;

const SESSIONS: usize = 100;
const ROUNDS: usize = 3_000;
/// The limit and the number of waiters of each queue.
const CASES: [(u32, usize); 3] = [(1, 10), (1, 10_000), (100, 10_000)];

struct Queue<'a> {
    name: String,
    limit: u32,
    clients: std::iter::Cycle<std::slice::Iter<'a, Client>>,
    holders: Vec<Held>,
    waiters: FuturesUnordered<LocalBoxFuture<'a, Result<Held, holdfast_client::Error>>>,
    took: Vec<Duration>,
}

impl Queue<'_> {
    /// Adds waiters. A try behind them shows when they are committed, so that they do not delay the next hand-over.
    async fn join(&mut self, count: usize) -> Result<(), Box<dyn Error>> {
        let clients: Vec<&Client> = self.clients.by_ref().take(count).collect();
        for client in &clients {
            let waiter = client.semaphore(&self.name, self.limit).enter()?;
            self.waiters.push(Box::pin(async move { waiter.granted().await }));
        }
        let clients = clients.iter().take(SESSIONS);
        try_join_all(clients.map(|client| client.lock(&self.name).try_acquire())).await?;
        Ok(())
    }

    async fn next_grant(&mut self) -> Result<(), Box<dyn Error>> {
        self.holders.push(self.waiters.next().await.ok_or("no waiter is left")??);
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let clients = try_join_all((0..SESSIONS).map(|_| Client::from_env())).await?;
    let mut queues = Vec::new();
    for (limit, waiters) in CASES {
        let name = format!("bench/hand-over/{}/{limit}/{waiters}", std::process::id());
        let (holders, took, clients) = (Vec::new(), Vec::new(), clients.iter().cycle());
        let mut queue =
            Queue { name, limit, clients, holders, waiters: FuturesUnordered::new(), took };
        queue.join(limit as usize + waiters).await?;
        for _ in 0..limit {
            queue.next_grant().await?;
        }
        queues.push(queue);
    }
    for round in 0..ROUNDS {
        for queue in &mut queues {
            let leaving = queue.holders.swap_remove(round * 37 % queue.holders.len());
            let began = Instant::now();
            drop(leaving);
            queue.next_grant().await?;
            queue.took.push(began.elapsed());
            queue.join(1).await?;
        }
    }
    for (queue, (limit, waiters)) in queues.iter_mut().zip(CASES) {
        queue.took.sort();
        let [p50, p99] = [50, 99].map(|percent| queue.took[ROUNDS * percent / 100]);
        println!("limit {limit}, {waiters} waiters: p50 {p50:.2?}, p99 {p99:.2?}");
    }
    try_join_all(clients.iter().map(Client::close)).await?;
    Ok(())
}
