//! A real single-member etcd, as the source and target of migrations.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use etcd_client::{Client, Error, PutOptions, Txn, TxnOp};
use tonic::Code;

use crate::addresses::connect;
use crate::check::AFTER_ELECTION;
use crate::eventually;
use crate::ports::Port;
use crate::program::command;

/// Dropping it ends the process.
pub struct Etcd {
    child: Child,
    pub endpoint: String,
    data: PathBuf,
    _ports: [Port; 2],
}

impl Etcd {
    /// Starts one with its data in `dir`/etcd-data. With `restored_from`, the arguments of a command that makes that
    /// directory from a snapshot (`etcdutl snapshot restore FILE`), it begins with these data.
    ///
    /// # Panics
    ///
    /// If a program does not run, or the snapshot is refused.
    pub fn start(program: &Path, dir: &Path, restored_from: &[&str]) -> Etcd {
        let ports = [Port::reserve(), Port::reserve()];
        let (client, peer) = (ports[0].url(), ports[1].url());
        let data = dir.join("etcd-data");
        let member = [
            "--data-dir".to_owned(),
            data.display().to_string(),
            "--initial-advertise-peer-urls".to_owned(),
            peer.clone(),
            "--initial-cluster".to_owned(),
            format!("default={peer}"),
        ];
        if let Some((restore, arguments)) = restored_from.split_first() {
            let mut restore = command(Path::new(restore));
            let output = restore.args(arguments).args(&member).output().expect("the process runs");
            assert!(output.status.success(), "{output:?}");
        }
        let log = File::create(dir.join("etcd.log")).expect("a log");
        let child = command(program)
            .args(&member)
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer])
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a handle"))
            .stderr(log)
            .spawn()
            .expect("etcd runs");
        Etcd { child, endpoint: client, data, _ports: ports }
    }

    /// Waits until etcd answers, even if only to demand authentication.
    pub async fn wait_until_serving(&self) {
        let ready = || async {
            match connect(&self.endpoint).await.get("x", None).await {
                Err(Error::GRpcStatus(status)) => {
                    (status.code() == Code::InvalidArgument).then_some(())
                }
                answer => answer.ok().map(|_| ()),
            }
        };
        eventually(AFTER_ELECTION, "etcd serves", ready).await;
    }

    /// Ends it and returns the path of its `db`.
    ///
    /// # Panics
    ///
    /// If it cannot be ended.
    pub fn stop(&mut self) -> PathBuf {
        self.child.kill().expect("a child can be killed");
        self.child.wait().expect("a child can be waited for");
        self.data.join("member/snap/db")
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        // Both may fail if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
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
