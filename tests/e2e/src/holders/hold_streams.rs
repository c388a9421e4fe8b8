//! Clients that take the shared names through Hold streams, on leases of the server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_rules::{Request, Response, Wait};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{ACQUIRE_TIMEOUT, Hold, LockClients, PAUSE_AFTER_ERROR, QUEUES, Run, TIMEOUT};
use crate::hold_stream::HoldStream;

/// Longer than a client waits and holds, so that it needs no pings.
const TTL_SECONDS: i64 = 60;
const HOLD_MS: std::ops::Range<u64> = 0..20;

const KIND: &str = "Hold";

impl LockClients {
    /// Adds `clients` clients of Hold.
    pub fn add_hold_streams(&mut self, clients: usize) {
        self.run.expect_grant(KIND);
        for client in 0..clients {
            self.clients.spawn(self.run.clone().lock_by_hold(client));
        }
    }
}

impl Run {
    async fn lock_by_hold(self: Arc<Self>, client: usize) {
        let mut random =
            StdRng::seed_from_u64(self.seed.wrapping_mul(7).wrapping_add(client as u64));
        while !self.stopped() {
            let mut link = self.connect(&mut random).await;
            let name = random.random_range(0..self.names).to_string();
            let (queue, began) = (format!("{QUEUES}{name}"), Instant::now());
            let opened = HoldStream::granted(&link.channel, &queue, TTL_SECONDS);
            let opened = tokio::time::timeout(ACQUIRE_TIMEOUT, opened).await;
            let request =
                Request::Acquire { name: queue, key: None, value: None, wait: Wait::OnServer };
            let Ok(Ok(stream)) = opened else {
                self.push(request, Response::Unknown, began);
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                continue;
            };
            let (key, token, lease) = (stream.key.clone(), stream.token, stream.lease);
            let granted =
                Response::Granted { key: key.clone(), token: Some(token), revision: None };
            self.push(request, granted, began);
            self.count_grant(KIND);
            self.write(&mut link, &Hold { name, key, token, lease }).await;
            tokio::time::sleep(Duration::from_millis(random.random_range(HOLD_MS))).await;
            if !matches!(tokio::time::timeout(TIMEOUT, stream.release()).await, Ok(Ok(()))) {
                self.ensure_revoked(&mut random, lease).await;
            }
        }
    }
}
