//! A member with a memory limit, and what must hold for it whatever its clients do.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_e2e::Cluster;
use holdfast_e2e::check::{Code, eventually, report, within};
use holdfast_e2e::memory::{MIB, MemoryMonitor};
use holdfast_e2e::program::program;
use holdfast_e2e::wire::{RangeRequest, WireClient};

/// The timeout for a large response, or for one that waits behind stalled clients.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(100);
/// The clients have had their effect when the member's peak has not risen for this long.
const LEVEL_AFTER: Duration = Duration::from_secs(1);

pub const VALUE_BYTES: usize = 1_000_000;
const LIMIT_BYTES: u64 = 512 * MIB;

/// Runs `$PROGRAM` with the file `meminfo` of its working directory in place of the kernel's.
const SMALL_MACHINE: &str = r#"#!/bin/sh
exec unshare --map-root-user --mount sh -c 'mount --bind meminfo /proc/meminfo && exec "$0" "$@"' "$PROGRAM" "$@"
"#;

/// A program that shows a member in `dir` a machine with [`LIMIT_BYTES`]. A control group would need root.
fn small_machine(dir: &Path) -> PathBuf {
    let meminfo = format!("MemTotal: {} kB\n", LIMIT_BYTES >> 10);
    std::fs::write(dir.join("meminfo"), meminfo).expect("the folder exists");
    // A file that this process had open for writing could not be run while another test starts a process.
    let write = ["-c", r#"printf %s "$0" > small && chmod +x small"#, SMALL_MACHINE];
    assert!(Command::new("sh").args(write).current_dir(dir).status().expect("a shell").success());
    dir.join("small")
}

pub struct Member {
    pub cluster: Cluster,
    pub wire: WireClient,
    locks: etcd_client::Client,
    memory: MemoryMonitor,
}

/// The first `count` of the large values.
pub fn values(count: i64) -> RangeRequest {
    RangeRequest { key: "v".into(), range_end: "w".into(), limit: count, ..RangeRequest::default() }
}

impl Member {
    /// Starts a member that stores `count` values of [`VALUE_BYTES`].
    pub async fn with_values(count: usize) -> Member {
        let mut cluster = Cluster::prepare(1, &[]);
        cluster.extend_deadline(3 * LONG_TIMEOUT);
        cluster.set_program(0, &small_machine(cluster.dir()));
        cluster.spawn_with(0, &[("PROGRAM", program().as_os_str())]);
        cluster.wait_until_serving(0).await;
        let wire = WireClient::connect(&cluster.endpoint(0)).await;
        let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
        for number in 0..count {
            wire.put(format!("v{number:04}"), value.clone()).await.expect("the data fit");
        }
        let (locks, memory) = (cluster.client(0).await, MemoryMonitor::watch(cluster.pid(0)));
        let mut member = Member { cluster, wire, locks, memory };
        assert!(member.lock_and_unlock().await, "an idle member refuses a lock");
        member
    }

    pub fn port(&self) -> u16 {
        self.cluster.client_port(0)
    }

    /// Returns whether the lock was granted and released.
    async fn lock_and_unlock(&mut self) -> bool {
        let cycle = async {
            let lease = self.locks.lease_grant(60, None).await?.id();
            let options = etcd_client::LockOptions::new().with_lease(lease);
            let held = self.locks.lock(format!("lock{lease}"), Some(options)).await?;
            self.locks.unlock(held.key()).await?;
            self.locks.lease_revoke(lease).await
        };
        match within(LONG_TIMEOUT, "a lock", cycle).await {
            Ok(_) => true,
            // The limit of writes on a machine that is too slow. The budget has another text.
            Err(etcd_client::Error::GRpcStatus(it))
                if it.message() == "etcdserver: too many requests" =>
            {
                false
            }
            Err(error) => panic!("a lock is not served: {error}\n{}", self.cluster.log(0)),
        }
    }

    /// Takes locks while `clients` run, and until the member's memory is level. Then checks that no alarm was
    /// raised. Returns the result of `clients`, whose connections stay open as long as it lives.
    pub async fn serves_locks_beside<T>(
        &mut self,
        what: &str,
        clients: impl Future<Output = T>,
    ) -> T {
        let mut clients = std::pin::pin!(futures::future::maybe_done(clients));
        let (mut peak_bytes, mut risen_at, mut slowest) = (0, Instant::now(), Duration::ZERO);
        let mut grants = 0;
        while clients.as_mut().output_mut().is_none() || risen_at.elapsed() < LEVEL_AFTER {
            let (began, is_running) = (Instant::now(), clients.as_mut().output_mut().is_none());
            let running = async {
                clients.as_mut().await;
                std::future::pending().await
            };
            tokio::select! {
                is_granted = self.lock_and_unlock() => grants += usize::from(is_granted),
                () = running => {}
            }
            slowest = slowest.max(began.elapsed());
            let now_bytes = self.memory.growth().peak_bytes;
            if is_running || now_bytes > peak_bytes + MIB {
                (peak_bytes, risen_at) = (now_bytes, Instant::now());
            }
        }
        let (refused, closed) =
            (self.metric("refusals_total").await, self.metric("closed_connections_total").await);
        self.check_peak(&format!(
            "{what} (budget {} of {} MiB, {refused} refused, {closed} closed, {} waiting, slowest lock {slowest:.1?})",
            self.metric("used_bytes").await / MIB,
            self.metric("limit_bytes").await / MIB, self.metric("waiting_calls").await,
        ));
        assert!(grants > 0, "no lock was granted beside {what}");
        let log = self.cluster.log(0);
        assert!(!log.contains("raising alarm"), "{log}");
        clients.take_output().expect("they have finished")
    }

    /// As [`Member::serves_locks_beside`], for a flood. It counts only if the budget has delayed or refused a call, or
    /// closed a connection.
    pub async fn withstands<T>(&mut self, what: &str, flood: impl Future<Output = T>) -> T {
        let addresses = self.cluster.only(&[0]);
        let has_met_budget = || async {
            for effect in ["waiting_calls", "refusals_total", "closed_connections_total"] {
                if addresses.metric(0, &format!("holdfast_client_memory_{effect}")).await? > 0.0 {
                    return Some(());
                }
            }
            None
        };
        let clients = async {
            let connections = flood.await;
            eventually(LONG_TIMEOUT, "the flood meets the budget", has_met_budget).await;
            connections
        };
        self.serves_locks_beside(what, clients).await
    }

    /// Asserts that the member has kept its limit, and prints its peak.
    pub fn check_peak(&self, what: &str) {
        let growth = self.memory.growth();
        report(&format!("{what}: {growth}"));
        assert!(growth.peak_bytes < LIMIT_BYTES, "{what}: {growth}");
    }

    /// Kills the member, and asserts that it loads what it has accepted within the same limit.
    pub async fn check_restart(mut self) {
        let revision = self.wire.revision().await.expect("a read");
        self.cluster.kill(0);
        self.cluster.spawn_with(0, &[("PROGRAM", program().as_os_str())]);
        self.memory = MemoryMonitor::watch(self.cluster.pid(0));
        let endpoint = self.cluster.endpoint(0);
        let addresses = self.cluster.only(&[0]);
        let is_up =
            || async { addresses.metric(0, "etcd_server_has_leader").await.filter(|it| *it > 0.0) };
        eventually(LONG_TIMEOUT, "the member starts again", is_up).await;
        let wire = WireClient::connect(&endpoint).await;
        let loaded = eventually(LONG_TIMEOUT, "a read", || async { wire.revision().await.ok() });
        assert!(loaded.await >= revision);
        self.check_peak("a restart");
    }

    /// Reads `count` values, although other clients try to keep the budget.
    pub async fn serves_values(&self, count: i64) {
        let read = eventually(LONG_TIMEOUT, "a large read", || async {
            match self.wire.range(values(count)).await {
                Err(status) if status.code() == Code::ResourceExhausted => None,
                read => Some(read.expect("it is served or refused")),
            }
        });
        assert_eq!(read.await.kvs.len() as i64, count);
    }

    /// A metric of the client budget.
    pub async fn metric(&self, name: &str) -> u64 {
        let name = format!("holdfast_client_memory_{name}");
        self.cluster.metric(0, &name).await.expect("the member reports its budget") as u64
    }
}
