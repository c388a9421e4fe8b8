//! Checks of a member's files on a disk that is full, fails or hangs. `commands/storage.rs` has the kinds of damage.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use super::backlogs::write;
use super::failover::{Stalling, StallingVfs, UnblockOnDrop, seen};
use super::*;
use holdfast_node::{StoragePart, StorageProblem, StorageVerdict};
use holdfast_raft::replica::disk_space::FULL_BYTES;
use holdfast_sled_store::{CheckStep, Engine, StateDir};
use holdfast_state_machine::Command;

/// The real engines. While the flag is set, none opens.
struct Refusing(Arc<AtomicBool>);

impl Engines for Refusing {
    fn open(&self, dir: &Path) -> io::Result<Box<dyn Engine>> {
        if self.0.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        platform().engines.open(dir)
    }
}

/// A member with a flushed write, its disk, and the flag of its engines.
async fn single() -> (Running, Arc<Stalling>, Arc<AtomicBool>) {
    let (disk, refuses) = (Arc::<Stalling>::default(), Arc::<AtomicBool>::default());
    let mut members = cluster_of(1, &[], async |setup| {
        setup.vfs = Arc::new(StallingVfs(disk.clone()));
        setup.engines = Arc::new(Refusing(refuses.clone()));
    })
    .await;
    latest(&members[0]).await;
    write(&members[0]).await;
    assert_eq!(verify(&members[0]).await, StorageVerdict::default());
    (members.remove(0), disk, refuses)
}

async fn verify(member: &Running) -> StorageVerdict {
    within("a check", member.node().storage.verify()).await.unwrap()
}

fn state_of(member: &Running) -> PathBuf {
    member._data.path().join("data/state")
}

/// Damages a file that the running engine neither reads nor writes.
fn damage_state(member: &Running) {
    fs::write(state_of(member).join("state-1/durability_cookie"), "damage").unwrap();
}

async fn tick(member: &Running) {
    within("an entry", member.node().proposer.propose(None, Command::Tick)).await.unwrap();
}

#[tokio::test]
async fn a_repair_waits_for_free_space_and_outlasts_a_failure_while_the_member_serves() {
    let (member, disk, refuses) = single().await;
    let replica = &member.node().replica;
    *disk.free_bytes.lock().unwrap() = Some(FULL_BYTES);
    damage_state(&member);
    assert_eq!(verify(&member).await.problem, Some(StorageProblem::NoSpace(StoragePart::State)));
    let durable = *replica.writer.durable().borrow();
    tick(&member).await;
    assert_eq!(replica.meters().engine_defects.get(), 0);

    refuses.store(true, Ordering::Relaxed);
    *disk.free_bytes.lock().unwrap() = None;
    seen("a second attempt", || (replica.meters().engine_defects.get() > 1).then_some(())).await;
    tick(&member).await;
    assert!(member.node().storage.problem().is_some());
    assert_eq!(*replica.writer.durable().borrow(), durable, "the log must not be purged");

    refuses.store(false, Ordering::Relaxed);
    within("the new state", member.node().flush_state()).await.unwrap();
    assert_eq!(verify(&member).await, StorageVerdict::default());
    assert_eq!(member.node().storage.problem(), None);
}

#[tokio::test]
async fn a_passing_error_of_the_disk_fails_the_check_and_causes_no_repair() {
    let (member, disk, _) = single().await;
    disk.is_unreadable.store(true, Ordering::Relaxed);
    assert_eq!(verify(&member).await.problem, Some(StorageProblem::Unread(StoragePart::Identity)));
    disk.is_unreadable.store(false, Ordering::Relaxed);
    assert_eq!(verify(&member).await, StorageVerdict::default());
    assert_eq!(StoragePart::ALL.map(|part| member.node().storage.repairs(part)), [0; 3]);
}

#[tokio::test]
async fn an_unreadable_identity_does_not_keep_the_state_from_being_repaired() {
    let (member, disk, _) = single().await;
    disk.is_unreadable.store(true, Ordering::Relaxed);
    damage_state(&member);
    let problem = Some(StorageProblem::Unread(StoragePart::Identity));
    assert_eq!(
        verify(&member).await,
        StorageVerdict { repaired: vec![StoragePart::State], problem }
    );
}

#[tokio::test]
async fn a_stop_replaces_a_suspect_state_and_ends_even_if_it_cannot() {
    for is_refused in [false, true] {
        let (member, _, refuses) = single().await;
        damage_state(&member);
        let step = async || member.node().replica.writer.check().await.unwrap();
        while !matches!(step().await, CheckStep::Failed(_)) {}
        refuses.store(is_refused, Ordering::Relaxed);
        let root = state_of(&member);
        let Running { server, _data, .. } = member;
        within("the stop", server.shut_down()).await;
        assert_eq!(root.join("state-1").exists(), is_refused);
        if !is_refused {
            let load = || StateDir::on_disk(root.clone(), 1 << 20).open()?.verify();
            // The stopped member closes its engine on another thread.
            seen("a start", || load().ok()).await;
        }
    }
}

#[tokio::test]
async fn a_stop_ends_although_the_disk_hangs() {
    let (member, disk, _) = single().await;
    let disks = UnblockOnDrop(vec![disk]);
    disks.0[0].stall(true);
    let node = member.node().clone();
    tokio::spawn(async move { node.proposer.propose(None, Command::Tick).await });
    seen("the stall", || member.node().replica.disk_stalled().then_some(())).await;
    tokio::time::timeout(4 * TEST_TIMEOUT, member.server.shut_down()).await.unwrap();
}
