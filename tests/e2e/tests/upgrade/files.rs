//! This build opens the data directories and snapshots of the latest release. That refuses its directories, but restores
//! its snapshots, which is the way back for a cluster of one member.

use std::fs;
use std::path::Path;

use etcd_client::{LockOptions, PutOptions};
use holdfast_e2e::process::{Exit, Finished};
use holdfast_e2e::program::program;
use holdfast_e2e::{Cluster, Etcdctl};
use holdfast_harness::Release;
use serde_json::Value;

use super::{assert_refuses_data, released_cluster, run};

/// The snapshots of the running and of the stopped member, in the cluster's directory.
const ONLINE: &str = "online";
const OFFLINE: &str = "offline";
/// A revision that is not compacted.
const HASHED_REVISION: i64 = 200;

/// A cluster of one member that was killed with unflushed log entries, and what it had then.
struct Written {
    cluster: Cluster,
    contents: [Value; 4],
    hash: u32,
}

impl Written {
    /// Starts the member with `writer`. Writes, saves [`ONLINE`], and kills the member.
    async fn by(writer: &Path, mut cluster: Cluster) -> Written {
        cluster.set_program(0, writer);
        cluster.start_all().await;
        let etcdctl = Etcdctl::member(&cluster, 0);
        etcdctl.ok(&["user", "add", "alice:secret"]);
        etcdctl.ok(&["role", "add", "app"]);
        etcdctl.ok(&["role", "grant-permission", "app", "readwrite", "app/", "--prefix=true"]);
        let mut client = cluster.client(0).await;
        let lease = client.lease_grant(600, None).await.expect("a lease").id();
        for n in 0..300 {
            let options = PutOptions::new().with_lease(if n % 10 == 0 { lease } else { 0 });
            client.put(format!("app/{}", n % 70), n.to_string(), Some(options)).await.expect("put");
        }
        client.delete("app/3", None).await.expect("a delete");
        client.compact(150, None).await.expect("a compaction");
        let options = LockOptions::new().with_lease(lease);
        client.lock("held", Some(options)).await.expect("the lock");

        let contents = contents(&cluster);
        etcdctl.ok(&["snapshot", "save", &cluster.dir().join(ONLINE).display().to_string()]);
        let hash = client.hash_kv(HASHED_REVISION).await.expect("a hash").hash();
        cluster.kill(0);
        Written { cluster, contents, hash }
    }

    async fn save_offline(&self, saver: &Path) -> Finished {
        let data = self.cluster.data_dir(0).display().to_string();
        run(saver, &self.cluster, &["snapshot", "save", "--data-dir", &data, OFFLINE]).await
    }

    /// `reader` saves [`OFFLINE`] from the data directory, and then serves that directory.
    async fn assert_opens(&mut self, reader: &Path) {
        let saved = self.save_offline(reader).await;
        assert_eq!(saved.exit, Exit::Code(0), "{saved:?}");
        let cluster = &mut self.cluster;
        cluster.set_program(0, reader);
        cluster.restart(0).await;
        assert_eq!(contents(cluster), self.contents, "{} opens the data", reader.display());
        let hash = cluster.client(0).await.hash_kv(HASHED_REVISION).await.expect("a hash").hash();
        assert_eq!(hash, self.hash, "{} has the same history", reader.display());
        cluster.kill(0);
    }

    /// `reader` restores and serves both snapshots.
    async fn assert_restores(&mut self, reader: &Path) {
        let cluster = &mut self.cluster;
        cluster.set_program(0, reader);
        for file in [ONLINE, OFFLINE] {
            fs::remove_dir_all(cluster.data_dir(0)).expect("a directory");
            let identity = cluster.identity(0);
            let restore = ["restore", file].into_iter().chain(identity.iter().map(String::as_str));
            let restored = run(reader, cluster, &Vec::from_iter(restore)).await;
            assert_eq!(restored.exit, Exit::Code(0), "{restored:?}");
            cluster.restart(0).await;
            assert_eq!(contents(cluster), self.contents, "{} restores {file}", reader.display());
            cluster.kill(0);
        }
    }
}

/// Pairs with revisions, versions and leases; leases; users and roles.
fn contents(cluster: &Cluster) -> [Value; 4] {
    let etcdctl = Etcdctl::member(cluster, 0);
    let part = |command: &[&str], field: &str| etcdctl.json(command)[field].clone();
    [
        part(&["get", "", "--prefix"], "kvs"),
        part(&["lease", "list"], "leases"),
        part(&["user", "list"], "users"),
        part(&["role", "get", "app"], "perm"),
    ]
}

/// `reader` opens the data directory and the snapshots of `writer`. The cluster has one member, which is down.
pub async fn open_in_the_other(cluster: Cluster, writer: &Path, reader: &Path) {
    let mut written = Written::by(writer, cluster).await;
    written.assert_opens(reader).await;
    written.assert_restores(reader).await;
}

async fn go_back_by_a_snapshot(cluster: Cluster, release: Release) {
    let mut written = Written::by(program(), cluster).await;
    assert_refuses_data(&mut written.cluster, 0, release).await;
    let refused = written.save_offline(&release.program()).await;
    assert_ne!(refused.exit, Exit::Code(0), "{release:?}: {refused:?}");
    written.assert_opens(program()).await;
    written.assert_restores(&release.program()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs latest_release"]
async fn data_and_snapshots_of_the_latest_release_open_in_this_build() {
    open_in_the_other(Cluster::prepare(1, &[]), &Release::latest().program(), program()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs latest_release"]
async fn the_latest_release_refuses_converted_data_and_restores_their_snapshots() {
    let mut cluster = released_cluster(Release::latest(), 1).await;
    cluster.kill(0);
    go_back_by_a_snapshot(cluster, Release::latest()).await;
}
