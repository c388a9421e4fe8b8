//! A real single-member etcd, as the source and target of migrations.

use std::path::{Path, PathBuf};
use std::time::Duration;

use etcd_client::{Client, PutOptions, Txn, TxnOp};

use crate::Cluster;
use crate::program::command;

/// As long as the longest test of a migration may take.
const LIFETIME: Duration = Duration::from_secs(300);

/// Dropping it ends the process.
pub struct Etcd {
    cluster: Cluster,
    pub endpoint: String,
}

impl Etcd {
    /// Starts one and waits until it serves. With `restored_from`, the arguments of a command that makes a data
    /// directory from a snapshot (`etcdutl snapshot restore FILE`), it begins with these data.
    ///
    /// # Panics
    ///
    /// If a program does not run, or the snapshot is refused.
    pub async fn start(program: &Path, restored_from: &[&str]) -> Etcd {
        let mut cluster = Cluster::prepare_program(program, 1, &[]);
        cluster.extend_deadline(LIFETIME);
        if let Some((restore, arguments)) = restored_from.split_first() {
            let mut restore = command(Path::new(restore));
            let output = restore.args(arguments).args(cluster.identity(0)).output();
            let output = output.expect("the process runs");
            assert!(output.status.success(), "{output:?}");
        }
        cluster.start_all().await;
        Etcd { endpoint: cluster.endpoint(0), cluster }
    }

    /// Ends it and returns the path of its `db`, which exists until this is dropped.
    pub fn stop(&mut self) -> PathBuf {
        self.cluster.kill(0);
        self.cluster.data_dir(0).join("member/snap/db")
    }
}

/// 10,000 keys in ten writes each of a thousand, some again, some deleted, some on leases, and a
/// compaction in the middle of it. Returns the leases.
///
/// # Panics
///
/// If a call fails.
pub async fn fill(client: &mut Client) -> Vec<i64> {
    let mut leases = Vec::new();
    for n in 0..20 {
        leases.push(client.lease_grant(1_000 + n, None).await.expect("a lease").id());
    }
    let revoked = client.lease_grant(1_000, None).await.expect("a lease").id();
    for round in 0..3 {
        for chunk in 0..100 / (round + 1) {
            let puts = (0..100).map(|n| {
                let number = chunk * 100 + n;
                let value = vec![b'a' + round as u8; 10 + number % 300];
                let lease = match number % 50 {
                    0 => leases[number / 50 % leases.len()],
                    1 => revoked,
                    _ => 0,
                };
                let options = PutOptions::new().with_lease(lease);
                TxnOp::put(format!("key/{number:05}"), value, Some(options))
            });
            client.txn(Txn::new().and_then(puts.collect::<Vec<_>>())).await.expect("a transaction");
        }
    }
    for number in (0..10_000).step_by(7) {
        client.delete(format!("key/{number:05}"), None).await.expect("a delete");
    }
    client.lease_revoke(revoked).await.expect("revoked");
    let put = client.put("big", vec![b'b'; 1_000_000], None).await.expect("a put");
    let revision = put.header().expect("a header").revision();
    client.compact(revision - 500, None).await.expect("a compaction");
    for number in (0..10_000).step_by(91) {
        client.put(format!("key/{number:05}"), "last", None).await.expect("a put");
    }
    client.delete("key/00091", None).await.expect("a delete");
    leases
}
