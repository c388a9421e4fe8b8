//! Members whose leader has failed, or seems to have failed.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex};

use super::*;
use holdfast_base::types::MemberId;
use holdfast_base::vfs::{Lock, Vfs, VfsFile};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::{PutRequest, RangeRequest};

async fn put(channel: &Channel, key: &str) {
    let request = PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
    within("a put", KvClient::new(channel.clone()).put(request)).await.expect("a put");
}

/// Calls `found` every few milliseconds until it returns a value.
pub(super) async fn seen<T>(what: &str, mut found: impl FnMut() -> Option<T>) -> T {
    within(what, async {
        loop {
            if let Some(value) = found() {
                return value;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await
}

/// The position of the leader in `members`, once all of them report the same one.
pub(super) async fn leader_of(members: &[Running]) -> usize {
    seen("a leader", || {
        let leader = members[0].node().replica.leader()?;
        let agreed = members.iter().all(|member| member.node().replica.leader() == Some(leader));
        let leads = |member: &Running| member.node().identity().member_id == leader;
        agreed.then(|| members.iter().position(leads)).flatten()
    })
    .await
}

fn id(member: &Running) -> MemberId {
    member.node().identity().member_id
}

#[tokio::test]
async fn broken_connections_do_not_depose_a_running_leader() {
    // A check of the leader may take a tenth of the election timeout, and this machine may be busy.
    let (members, proxies) = proxied(&["--election-timeout=10000"]).await;
    let leader = leader_of(&members).await;
    let role = members[leader].node().replica.role();
    let followers: Vec<usize> = (0..3).filter(|member| *member != leader).collect();
    let channel = members[followers[0]].connect().await;
    // First one follower's connections, then those of both at the same time.
    for (round, cut) in [&followers[..1], &followers[..]].iter().cycle().take(20).enumerate() {
        let check_count =
            |member: &usize| members[*member].node().leadership.failover.counts.leader_checks.get();
        let before: Vec<u64> = cut.iter().map(check_count).collect();
        cut.iter().for_each(|member| proxies[*member].close_connections());
        seen("the followers check the leader", || {
            cut.iter()
                .zip(&before)
                .all(|(member, before)| check_count(member) > *before)
                .then_some(())
        })
        .await;
        put(&channel, &format!("k{round}")).await;
    }
    for member in &members {
        let now = member.node().replica.role();
        assert_eq!((now.term, now.leader), (role.term, role.leader));
        assert_eq!(member.node().leadership.failover.counts.pre_vote_rounds.get(), 0);
    }
}

#[tokio::test]
async fn a_dead_leader_is_replaced_before_the_election_timeout() {
    // No member can start an election by timeout within nine seconds after the last heartbeat.
    const TIMEOUT: Duration = Duration::from_secs(9);
    let mut members = cluster(3, &["--election-timeout=10000"]).await;
    let leader = leader_of(&members).await;
    let dead = members.remove(leader);
    let (gone, term) = (id(&dead), dead.node().replica.role().term);
    // Calls that the followers accept now are answered by the next leader.
    let mut calls = JoinSet::new();
    for member in &members {
        let channel = member.connect().await;
        calls.spawn(async move { put(&channel, "k").await });
    }
    let died = tokio::time::Instant::now();
    dead.kill().await;
    calls.join_all().await;
    seen("another leader", || {
        let leader = members[0].node().replica.leader()?;
        (leader != gone).then_some(())
    })
    .await;
    let channel = members[1].connect().await;
    put(&channel, "l").await;
    assert!(died.elapsed() < TIMEOUT, "elected by timeout after {:?}", died.elapsed());
    assert!(members[0].node().replica.role().term > term);
}

#[tokio::test]
async fn an_isolated_member_does_not_raise_the_term() {
    let mut members = cluster(3, &[]).await;
    let leader = leader_of(&members).await;
    let dead = members.remove(leader);
    let other = members.remove(0);
    let isolated = members.remove(0);
    let term = isolated.node().replica.role().term;
    // Kill the leader last, so that no other one can be elected.
    other.kill().await;
    dead.kill().await;
    let asked = || isolated.node().leadership.failover.counts.pre_vote_rounds.get();
    seen("it asks for pre-votes", || (asked() >= 5).then_some(())).await;
    assert_eq!(isolated.node().status().raft_term, term + 1, "clients see terms higher by one");
}

/// The real file system, with writes that a test can block.
#[derive(Debug, Default)]
pub(super) struct Stalling {
    stalled: Mutex<bool>,
    unblocked: Condvar,
    /// The rate of syncs. Zero: unlimited.
    bytes_per_second: AtomicU64,
    unsynced: AtomicU64,
    /// The time that each sync takes in addition.
    latency_ms: AtomicU64,
    /// Replaces the real free space.
    pub(super) free_bytes: Mutex<Option<u64>>,
    pub(super) is_unreadable: std::sync::atomic::AtomicBool,
}

impl Stalling {
    pub(super) fn stall(&self, stalled: bool) {
        *self.stalled.lock().unwrap() = stalled;
        self.unblocked.notify_all();
    }

    /// Waits as long as a disk with this rate needs for the unsynced bytes.
    fn sync(&self) {
        std::thread::sleep(Duration::from_millis(self.latency_ms.load(Ordering::Relaxed)));
        let bytes = self.unsynced.swap(0, Ordering::Relaxed);
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        if rate > 0 {
            std::thread::sleep(Duration::from_secs_f64(bytes as f64 / rate as f64));
        }
    }

    fn pass(&self) {
        let mut stalled = self.stalled.lock().unwrap();
        while *stalled {
            stalled = self.unblocked.wait(stalled).unwrap();
        }
    }
}

#[derive(Debug)]
pub(super) struct StallingVfs(pub(super) Arc<Stalling>);

#[derive(Debug)]
struct StallingFile(Arc<Stalling>, Arc<dyn VfsFile>);

impl Vfs for StallingVfs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        OsVfs.create_dir_all(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn VfsFile>> {
        self.0.pass();
        Ok(Arc::new(StallingFile(self.0.clone(), OsVfs.create(path)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn VfsFile>> {
        Ok(Arc::new(StallingFile(self.0.clone(), OsVfs.open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsVfs.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        OsVfs.remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        OsVfs.remove_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        OsVfs.list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        OsVfs.exists(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.pass();
        OsVfs.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        OsVfs.lock(path)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.0.free_bytes.lock().unwrap().map_or_else(|| OsVfs.free_bytes(dir), Ok)
    }
}

impl VfsFile for StallingFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.pass();
        self.0.unsynced.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.1.write_at(offset, bytes)
    }

    fn read_exact_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        if self.0.is_unreadable.load(Ordering::Relaxed) {
            // EIO
            return Err(io::Error::from_raw_os_error(5));
        }
        self.1.read_exact_at(offset, bytes)
    }

    fn len(&self) -> io::Result<u64> {
        self.1.len()
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.1.set_len(length)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.1.allocate(length)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.pass();
        self.0.sync();
        self.1.sync()
    }
}

/// Unblocks the disks when the test ends, even if it fails: a member that stops waits for its disk.
pub(super) struct UnblockOnDrop(pub(super) Vec<Arc<Stalling>>);

impl Drop for UnblockOnDrop {
    fn drop(&mut self) {
        self.0.iter().for_each(|disk| disk.stall(false));
    }
}

/// Three members with default flags, and their disks.
pub(super) async fn with_disks() -> (Vec<Running>, Vec<Arc<Stalling>>) {
    let mut disks = Vec::new();
    let members = cluster_of(3, &[], async |setup| {
        let disk = Arc::new(Stalling::default());
        setup.vfs = Arc::new(StallingVfs(disk.clone()));
        disks.push(disk);
    })
    .await;
    (members, disks)
}

#[tokio::test]
async fn a_leader_with_a_stalled_disk_is_replaced_and_later_follows() {
    let (members, disks) = with_disks().await;
    let disks = UnblockOnDrop(disks);
    let leader = leader_of(&members).await;
    let follower = (leader + 1) % 3;
    let channel = members[follower].connect().await;
    disks.0[leader].stall(true);
    let stalled = members[leader].node();
    // The leader can commit without its own disk.
    put(&channel, "a").await;
    seen("the stall is detected", || stalled.replica.disk_stalled().then_some(())).await;
    let next = seen("another leader", || {
        members[follower].node().replica.leader().filter(|next| *next != id(&members[leader]))
    })
    .await;
    put(&channel, "b").await;
    // openraft waits for the disk before it follows another leader.
    seen("it has no leader", || stalled.replica.leader().is_none().then_some(())).await;
    assert_eq!(stalled.replica.meters().disk_stalls.get(), 1);

    disks.0[leader].stall(false);
    seen("the disk makes progress", || (!stalled.replica.disk_stalled()).then_some(())).await;
    seen("it follows", || (stalled.replica.leader() == Some(next)).then_some(())).await;
    let own = members[leader].connect().await;
    put(&own, "c").await;
    let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    let found = within("a range", KvClient::new(own).range(all)).await.unwrap().into_inner();
    assert_eq!(found.count, 3);
}

/// The disks need longer than an election timeout for all pending writes.
#[tokio::test]
async fn slow_disks_do_not_change_the_leader() {
    const BYTES_PER_SECOND: u64 = 3 << 20;
    const CLIENTS: usize = 64;
    const PUTS: usize = 4;
    const VALUE_BYTES: usize = 64 << 10;
    let (members, disks) = with_disks().await;
    let leader = leader_of(&members).await;
    let role = members[leader].node().replica.role();
    for disk in &disks {
        disk.bytes_per_second.store(BYTES_PER_SECOND, Ordering::Relaxed);
    }
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let channel = members[client % 3].connect().await;
        clients.spawn(async move {
            let mut written = 0;
            for _ in 0..PUTS {
                let (key, value) = (format!("k{client}").into(), vec![0; VALUE_BYTES].into());
                let request = PutRequest { key, value, ..PutRequest::default() };
                let mut kv = KvClient::new(channel.clone());
                // Some writes may exceed the member's call timeout.
                written += usize::from(within("a put", kv.put(request)).await.is_ok());
            }
            written
        });
    }
    let written: usize = clients.join_all().await.into_iter().sum();
    assert!(written >= CLIENTS, "{written} puts");
    for member in &members {
        let now = member.node().replica.role();
        assert_eq!((now.term, now.leader), (role.term, role.leader));
        assert_eq!(member.node().replica.meters().disk_stalls.get(), 0);
    }
}

#[tokio::test]
async fn a_follower_with_a_stalled_disk_serves_reads_and_writes() {
    let (members, disks) = with_disks().await;
    let disks = UnblockOnDrop(disks);
    let leader = leader_of(&members).await;
    let follower = (leader + 1) % 3;
    let term = members[leader].node().replica.role().term;
    let channel = members[follower].connect().await;
    disks.0[follower].stall(true);
    put(&channel, "a").await;
    let stalled = members[follower].node();
    seen("the stall is detected", || stalled.replica.disk_stalled().then_some(())).await;
    put(&channel, "b").await;
    let one = RangeRequest { key: "b".into(), ..RangeRequest::default() };
    let found = within("a linearizable read", KvClient::new(channel).range(one)).await.unwrap();
    assert_eq!(found.into_inner().count, 1);
    let now = members[leader].node().replica.role();
    assert_eq!((now.term, now.leader), (term, Some(id(&members[leader]))));
}

/// The target may be removed just before the transfer begins.
#[tokio::test]
async fn a_leader_writes_again_after_a_transfer_that_cannot_succeed() {
    let members = cluster(1, &["--election-timeout=500"]).await;
    let node = members[0].node();
    let term = node.replica.role().term;
    node.leadership.begin_transfer(node.identity().member_id.0 ^ 1).await.unwrap();
    let write = node.proposer.propose_untimed(None, holdfast_state_machine::Command::Tick);
    within("the write", write).await.unwrap();
    assert!(node.replica.role().term > term);
}

/// The first such sync cannot be told from a stall, so the leader may change at the beginning.
#[tokio::test]
async fn leadership_does_not_go_round_when_all_syncs_exceed_the_election_timeout() {
    const WRITES_IN_ONE_TERM: usize = 5;
    let (members, disks) = with_disks().await;
    disks.iter().for_each(|disk| disk.latency_ms.store(1_500, Ordering::Relaxed));
    let node = members[0].node();
    let mut terms = Vec::new();
    while !terms.ends_with(&[Some(node.replica.role().term); WRITES_IN_ONE_TERM]) {
        assert!(terms.len() < 5 * WRITES_IN_ONE_TERM, "the writes had the terms {terms:?}");
        let written = node.proposer.propose(None, holdfast_state_machine::Command::Tick).await;
        terms.push(written.ok().map(|_| node.replica.role().term));
    }
    disks.iter().for_each(|disk| disk.latency_ms.store(0, Ordering::Relaxed));
}

#[tokio::test]
async fn a_leader_reports_that_it_commits_nothing_although_its_heartbeats_are_answered() {
    let (members, disks) = with_disks().await;
    let disks = UnblockOnDrop(disks);
    let leader = leader_of(&members).await;
    let node = members[leader].node();
    assert!(!node.leadership.commits_nothing());
    (1..3).for_each(|n| disks.0[(leader + n) % 3].stall(true));
    node.proposer
        .propose(None, holdfast_state_machine::Command::Tick)
        .await
        .expect_err("no follower stores it");
    seen("the report", || node.leadership.commits_nothing().then_some(())).await;
    drop(disks);
    put(&members[leader].connect().await, "a").await;
    seen("the end of the report", || (!node.leadership.commits_nothing()).then_some(())).await;
}
