//! A disk that hangs: neither a write nor a sync returns, and nothing fails.
//!
//! Each member has an ext4 file system of its own, mounted through a loop device, and `fsfreeze`
//! stops one of them. That takes root.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use etcd_client::GetOptions;
use holdfast_e2e::check::{AFTER_ELECTION, SOON, report};
use holdfast_e2e::load::Load;
use holdfast_e2e::shell::run;
use holdfast_e2e::{Cluster, within};

const DISK_BYTES: u64 = 1 << 30;
const WRITES: usize = 100;

/// The others may be without a leader while they detect the stall, and for one election.
const MAX_OUTAGE: Duration = Duration::from_secs(5);

/// A file system, unmounted when dropped.
struct Disk {
    mount: PathBuf,
    frozen: bool,
}

impl Disk {
    fn make(mount: &Path) -> Result<Disk, String> {
        let image = mount.with_extension("img");
        let file = std::fs::File::create(&image).map_err(|e| e.to_string())?;
        file.set_len(DISK_BYTES).map_err(|e| e.to_string())?;
        std::fs::create_dir_all(mount).map_err(|e| e.to_string())?;
        let (image, path) = (image.to_string_lossy(), mount.to_string_lossy());
        run("mkfs.ext4", &["-q", "-F", "-m", "0", &image])?;
        run("mount", &["-o", "loop", &image, &path])?;
        Ok(Disk { mount: mount.to_owned(), frozen: false })
    }

    fn freeze(&mut self) -> Result<(), String> {
        run("fsfreeze", &["--freeze", &self.mount.to_string_lossy()])?;
        self.frozen = true;
        Ok(())
    }

    fn thaw(&mut self) {
        if std::mem::take(&mut self.frozen) {
            run("fsfreeze", &["--unfreeze", &self.mount.to_string_lossy()]).expect("it resumes");
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.thaw();
        // Lazily, because a process that was just killed may still have files open.
        if let Err(reason) = run("umount", &["-l", &self.mount.to_string_lossy()]) {
            report(&format!("left mounted: {reason}"));
        }
    }
}

#[tokio::test]
#[ignore = "needs disks"]
async fn a_leader_whose_disk_hangs_hands_over_and_comes_back() {
    let mut cluster = Cluster::prepare(3, &[]);
    let mut disks = Vec::new();
    for member in 0..3 {
        let data = cluster.dir().join(format!("m{}", member + 1));
        disks.push(Disk::make(&data).expect("a disk can be mounted and frozen"));
        cluster.spawn(member);
    }
    for member in 0..3 {
        cluster.wait_until_serving(member).await;
    }
    let mut load = Load::start(&cluster);
    load.wait_for_writes(WRITES).await;
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    load.probe(&cluster, &others).await;
    load.wait_for_writes(WRITES).await;

    disks[leader].freeze().expect("a disk can be mounted and frozen");
    let frozen = Instant::now();
    let next = within(AFTER_ELECTION, "another leader", async {
        loop {
            let next = cluster.leader_among(&others).await;
            if next != leader {
                return next;
            }
        }
    });
    let next = next.await;
    assert_ne!(next, leader);
    report(&format!("disk of the leader frozen, another leads after {:?}", frozen.elapsed()));
    load.wait_for_writes(3 * WRITES).await;
    let gap = load.longest_gap(&others, frozen);
    report(&format!("longest time without an acknowledged write on the others: {gap:?}"));
    assert!(gap < MAX_OUTAGE);
    // It still reads what it has. In etcd, such a read can hang with the disk.
    let serializable = GetOptions::new().with_serializable().with_count_only().with_prefix();
    let read = cluster.client(leader).await;
    let read = async move { read.kv_client().get("load/", Some(serializable)).await };
    let found = within(SOON, "a serializable read", read).await.expect("a range");
    assert!(found.count() > 0);
    let page = within(SOON, "the metrics", cluster.metrics(leader)).await.expect("metrics");
    assert!(page.contains("\nholdfast_disk_stalled 1\n"), "{page}");

    disks[leader].thaw();
    cluster.wait_until_serving(leader).await;
    load.wait_for_writes(WRITES).await;
    report(&format!("{:?}", load.finish(&cluster).await));
    cluster.kill_all();
}
