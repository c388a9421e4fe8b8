//! Programs that take the shared names through the Rust client, in all its modes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_rules::{Call, Response};
use holdfast_workloads::{Process, Programs, Recorder, Settings};

use super::{FENCED, LockClients, QUEUES, Run};
use crate::{eventually, library, timestamp};

/// Shorter than the default and than many faults, so that leases expire and holders could overlap. Longer than a busy
/// machine stalls.
const TTL_SECONDS: u32 = 6;
/// Longer than any fault.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(20);

impl LockClients {
    /// Adds `programs` programs, each with a session of its own. Call it once, at cluster version 2 or later.
    pub fn add_sessions(&mut self, programs: usize) {
        let names =
            (0..self.run.names).map(|it| format!("{QUEUES}{}", super::lock_name(it))).collect();
        let settings = Settings {
            names,
            long_name: format!("{QUEUES}long"),
            fenced_prefix: FENCED,
            ttl_seconds: TTL_SECONDS,
            pause: PAUSE,
        };
        let shared = Arc::new(Programs::new(Shared(self.run.clone()), settings));
        for program in 0..programs {
            let config = library::config(&self.run.endpoints, program);
            let (shared, seed) = (shared.clone(), self.run.seed.wrapping_add(program as u64));
            self.clients.spawn(async move {
                let client = shared.client(config);
                // The rules would count the first login as the delay of a grant.
                eventually(OPEN_TIMEOUT, "a session opens", || async { client.ready().await.ok() })
                    .await;
                let client = shared.run_on(client, Process::Lasting, seed).await;
                client.close().await.expect("all members serve at the end of a run");
            });
        }
    }

    /// Waits until the programs have had `goal` grants.
    pub async fn wait_for_session_grants(&self, goal: usize) {
        eventually(Duration::from_secs(60), "grants to sessions", || async {
            let calls = self.run.calls.lock().expect("not poisoned");
            let grants =
                calls.iter().filter(|call| matches!(call.response, Response::Entered { .. }));
            (grants.count() >= goal).then_some(())
        })
        .await;
    }
}

/// Whether `key` is `NAME/LEASE.ID`.
pub(super) fn is_place(key: &str) -> bool {
    key.rsplit('/').next().is_some_and(|id| id.contains('.'))
}

struct Shared(Arc<Run>);

impl Recorder for Shared {
    fn now(&self) -> Duration {
        timestamp::now()
    }

    fn push(&self, call: Call) -> usize {
        let mut calls = self.0.calls.lock().expect("not poisoned");
        calls.push(call);
        calls.len() - 1
    }

    fn finish(&self, index: usize, response: Response) {
        let is_grant = matches!(response, Response::Entered { .. });
        self.0.granted.fetch_add(usize::from(is_grant), Ordering::Relaxed);
        let call = &mut self.0.calls.lock().expect("not poisoned")[index];
        (call.response, call.ended) = (response, timestamp::now());
    }

    fn is_stopping(&self) -> bool {
        self.0.stopped()
    }
}
