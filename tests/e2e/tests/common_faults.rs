//! Faults that hit all members alike, against which replication does not help.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use etcd_client::{CompactionOptions, GetOptions};
use futures::{StreamExt, stream};
use holdfast_e2e::check::{AFTER_ELECTION, SOON};
use holdfast_e2e::lock_command::LockCommand;
use holdfast_e2e::program::program;
use holdfast_e2e::wire::WireClient;
use holdfast_e2e::{Cluster, Exit, eventually};
use rand::Rng;
use tokio::task::block_in_place;

use crate::upgrade::check_agreement;

/// Enough for many leaves, of which a start reads few through sled.
const KEYS: usize = 1_000;
const VALUE_BYTES: usize = 1_000;
const CONCURRENT_PUTS: usize = 32;
/// The smallest slot of sled's files.
const SLOT_BYTES: usize = 64;
const REWRITES: &str = "holdfast_state_rewrites_total";

/// Gives each key a new value, and returns the values in the order of the keys.
async fn write_all_keys(cluster: &Cluster) -> Vec<Vec<u8>> {
    let mut values = vec![vec![0; VALUE_BYTES]; KEYS];
    values.iter_mut().for_each(|value| rand::rng().fill_bytes(value));
    let wire = WireClient::connect(&cluster.endpoint(0)).await;
    let puts =
        values.iter().enumerate().map(|(n, it)| wire.put(format!("data/{n:04}"), it.clone()));
    let puts = stream::iter(puts).buffer_unordered(CONCURRENT_PUTS);
    puts.for_each(async |put| _ = put.expect("a put")).await;
    values
}

async fn assert_has_values(cluster: &Cluster, member: usize, values: &[Vec<u8>]) {
    let all = Some(GetOptions::new().with_prefix());
    let found = cluster.client(member).await.get("data/", all).await.expect("a range");
    let are_equal = found.kvs().iter().map(|pair| pair.value()).eq(values);
    assert!(are_equal, "member {member} has other values in its {} keys", found.count());
}

/// The directory of the engine's files that `member` would start from.
fn current_state(cluster: &Cluster, member: usize) -> PathBuf {
    let states = cluster.data_dir(member).join("state");
    let current = fs::read_to_string(states.join("CURRENT")).expect("a state");
    states.join(current.split(' ').next().expect("a name"))
}

/// Changes a byte in each leaf.
fn corrupt_leaves(cluster: &Cluster, member: usize) {
    // All are read first, because the member removes them soon after it has met the damage.
    let slabs = fs::read_dir(current_state(cluster, member).join("slabs")).expect("a directory");
    let slabs = Vec::from_iter(slabs.map(|entry| {
        let path = entry.expect("an entry").path();
        (File::options().write(true).open(&path).expect("a file"), fs::read(path).expect("a file"))
    }));
    for (file, mut bytes) in slabs {
        bytes.iter_mut().step_by(SLOT_BYTES).for_each(|byte| *byte = !*byte);
        file.write_all_at(&bytes, 0).expect("a write");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_keep_their_data_and_locks_when_all_their_leaves_are_damaged() {
    let mut cluster = Cluster::start(3).await;
    cluster.extend_deadline(Duration::from_secs(240));
    let mut holder = LockCommand::start(program(), &cluster, &["lock", "held", "--ttl", "60s"]);
    let (key, token) = block_in_place(|| holder.granted()).expect("the lock");
    write_all_keys(&cluster).await;
    // Until its restart, sled has every leaf in its cache.
    for member in 0..3 {
        cluster.wait_until_serving(member).await;
        assert_eq!(cluster.terminate(member, SOON).await, Exit::Code(0));
        cluster.restart(member).await;
        assert_eq!(cluster.metric(member, REWRITES).await, Some(0.0));
    }

    let damaged = [0, 1, 2].map(|member| current_state(&cluster, member));
    (0..3).for_each(|member| corrupt_leaves(&cluster, member));
    write_all_keys(&cluster).await;
    let mut client = cluster.client(0).await;
    let put = client.put("compacted", "", None).await.expect("a put");
    let physical = Some(CompactionOptions::new().with_physical());
    client.compact(put.header().expect("a header").revision(), physical).await.expect("compacted");
    let values = write_all_keys(&cluster).await;
    for (member, damaged) in damaged.iter().enumerate() {
        cluster.wait_for_log(member, "the storage engine has failed").await;
        let is_removed = || async { (!damaged.exists()).then_some(()) };
        eventually(AFTER_ELECTION, "a new state replaces the damaged one", is_removed).await;
        assert!(cluster.metric(member, REWRITES).await > Some(0.0));
        cluster.wait_until_serving(member).await;
        assert_has_values(&cluster, member, &values).await;
    }

    (0..3).for_each(|member| cluster.kill(member));
    cluster.start_all().await;
    for member in 0..3 {
        assert_has_values(&cluster, member, &values).await;
        let place = cluster.client(member).await.get(&*key, None).await.expect("a range");
        assert_eq!(place.kvs().first().map(|pair| pair.create_revision()), Some(token));
    }
    check_agreement(&mut cluster).await;
    assert!(holder.is_running(), "the lock was lost");
    assert_eq!(block_in_place(|| holder.release()), Some(0), "the lock was lost");
}
