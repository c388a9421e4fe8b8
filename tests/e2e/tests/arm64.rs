//! The program for arm64 shares files and clusters with the program under test.
//!
//! `HOLDFAST_ARM64_BIN` names it, and `tests/emulate` lets it start on another processor. It then has the memory ordering of
//! that processor.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_e2e::Cluster;
use holdfast_e2e::program::program;

use holdfast_harness::Release;

use crate::upgrade::{Data, Order, Pass, open_in_the_other, replace_under_load};

/// Where the header of an ELF file names its processor, and the value for arm64.
const MACHINE_OFFSET: usize = 18;
const AARCH64: u8 = 0xb7;

fn arm64_program() -> PathBuf {
    let path = std::env::var_os("HOLDFAST_ARM64_BIN").expect("HOLDFAST_ARM64_BIN is set");
    let path = fs::canonicalize(path).expect("HOLDFAST_ARM64_BIN names a file");
    let is_arm64 = [&path, program()].map(|it| fs::read(it).unwrap()[MACHINE_OFFSET] == AARCH64);
    assert_eq!(is_arm64, [true, false], "the programs must be for different processors");
    path
}

async fn cluster_at_newest_version(size: usize) -> Cluster {
    let mut cluster = Cluster::prepare(size, &[]);
    cluster.start_all().await;
    cluster.wait_for_supported_version().await;
    cluster.extend_deadline(Duration::from_secs(120));
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs arm64"]
async fn data_and_snapshots_of_either_processor_open_on_the_other() {
    let arm64 = arm64_program();
    for (writer, reader) in [(program(), &*arm64), (&arm64, program())] {
        let mut cluster = cluster_at_newest_version(1).await;
        cluster.kill(0);
        open_in_the_other(cluster, writer, reader).await;
    }
}

/// The leader is replaced last, so each processor leads followers of the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs arm64 latest_release"]
async fn writes_and_locks_continue_while_members_move_to_arm64_and_back() {
    let arm64 = arm64_program();
    let mut cluster = cluster_at_newest_version(3).await;
    let passes = [
        Pass { program: &arm64, order: Order::LeaderLast, data: Data::Kept, holds: true },
        Pass { program: program(), order: Order::LeaderLast, data: Data::Kept, holds: true },
    ];
    replace_under_load(&mut cluster, Release::latest(), &passes).await;
}
