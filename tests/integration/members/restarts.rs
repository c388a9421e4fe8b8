//! Members that restart: with their data, without it, with other flags, or from a saved state.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

use super::http::ask_at;
use super::*;
use holdfast_backup::new_cluster::NewMember;
use holdfast_backup::{offline, restore};
use holdfast_base::blocking::blocking;
use holdfast_base::types::{LeaseId, Timestamp};
use holdfast_base::vfs::{MemVfs, Survival};
use holdfast_messages::pb::etcdserverpb::cluster_client::ClusterClient;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::{MemberListRequest, RangeRequest};
use holdfast_mvcc::Put;
use holdfast_node::Sizes;
use holdfast_raft::log_store::{LogOptions, LogStore};
use holdfast_raft::types::{LogEntry, LogId, Payload};
use holdfast_server::config::Config;
use holdfast_sled_store::MemoryEngines;
use holdfast_state_machine::{
    Alarm, AlarmKind, Command, CommandEntry, Join, Origin, RestoreRebase,
};

/// Three founders. Each has its own IP address, so that no other process can take the port of a member that
/// is down.
struct Founders {
    peer_urls: Vec<String>,
    /// Further members in `--initial-cluster`.
    others: &'static str,
    flags: &'static [&'static str],
    data: TempDir,
}

/// A member with peer connections. The test itself is its client. All of its tasks run on its own threads and
/// end with it, like in a separate process.
struct Started {
    server: Server<AcceptedStream>,
    process: Process,
    data_dir: PathBuf,
}

struct Process(Option<tokio::runtime::Runtime>);

impl Process {
    /// Returns when all of the member's threads have ended and its directory is unlocked.
    async fn end(mut self, data_dir: PathBuf) {
        let runtime = self.0.take().unwrap();
        let ended = blocking(false, move || {
            runtime.shutdown_timeout(TEST_TIMEOUT);
            wait_for_locks(&data_dir);
            Ok(())
        });
        ended.await.unwrap();
    }
}

/// sled's threads continue for a moment after the member has ended, and keep its directory locked. With a
/// simulated disk there is no directory.
fn wait_for_locks(dir: &Path) {
    let Ok(directory) = File::open(dir) else { return };
    directory.lock().unwrap();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            wait_for_locks(&entry.path());
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

impl Founders {
    async fn new() -> Founders {
        let mut peer_urls = Vec::new();
        for n in 0..3 {
            let listener = TcpListener::bind(format!("127.0.7.{}:0", n + 1)).await.unwrap();
            peer_urls.push(format!("http://{}", listener.local_addr().unwrap()));
        }
        Founders { peer_urls, others: "", flags: &[], data: TempDir::new().unwrap() }
    }

    fn config(&self, n: usize) -> Config {
        let initial = self.peer_urls.iter().enumerate().map(|(n, url)| format!("m{n}={url}"));
        let initial = initial.collect::<Vec<_>>().join(",") + self.others;
        let url = &self.peer_urls[n];
        let arguments = [
            "holdfast".to_owned(),
            format!("--name=m{n}"),
            format!("--data-dir={}", self.data_dir(n).display()),
            format!("--listen-peer-urls={url}"),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster={initial}"),
        ];
        let arguments = arguments.iter().map(String::as_str).chain(self.flags.iter().copied());
        Program::try_parse_from(arguments).unwrap().server.check_with([], 2).unwrap()
    }

    async fn start_all(&self) -> [Started; 3] {
        let members = tokio::join!(self.start(0), self.start(1), self.start(2));
        let members = <[Started; 3]>::from(members);
        for member in &members {
            member.serves().await;
        }
        members
    }

    async fn start(&self, n: usize) -> Started {
        let config = self.config(n);
        Started::begin(settings(&config), platform(), config).await
    }

    fn data_dir(&self, n: usize) -> PathBuf {
        self.data.path().join(n.to_string())
    }

    /// Removes the data directory, like a lost volume.
    fn wipe(&self, n: usize) {
        std::fs::remove_dir_all(self.data_dir(n)).unwrap();
    }

    fn restore(&self, n: usize, file: &Path) {
        let Settings { data_dir, identity, initial_members: members, .. } =
            settings(&self.config(n));
        let new = NewMember { data_dir, identity, members };
        let rebase =
            RestoreRebase { bump_revision: 1_000, mark_compacted: true, forget_leases: false };
        restore::restore(file, rebase.into(), &new, &mut |_| {}).unwrap();
    }

    /// Copies the data directory while the member is down.
    fn copy(&self, n: usize) -> PathBuf {
        let copy = self.data.path().join(format!("{n}.copy"));
        copy_dir(&self.data_dir(n), &copy);
        copy
    }
}

impl Started {
    async fn begin(settings: Settings, platform: Platform, config: Config) -> Started {
        let mut threads = tokio::runtime::Builder::new_multi_thread();
        let runtime = threads.worker_threads(1).enable_all().build().unwrap();
        let data_dir = settings.data_dir.clone();
        let started = runtime.spawn(async move {
            let peers = listen(&config.listen_peer, &None, "--listen-peer-urls").await.unwrap();
            let ports = ports(Listeners { peers, ..Listeners::default() }, 0);
            Server::start(&config, &settings, platform, ports).await.unwrap()
        });
        let process = Process(Some(runtime));
        Started { server: started.await.unwrap(), process, data_dir }
    }

    fn node(&self) -> &Node {
        &self.server.member.node
    }

    async fn serves(&self) {
        within("a leader", self.node().recovered()).await.unwrap();
    }

    async fn put(&self, key: &'static str) {
        self.write(put(key)).await;
    }

    async fn write(&self, command: Command) {
        within("a write", self.node().proposer.propose(None, command)).await.unwrap();
    }

    async fn has(&self, wanted: &str) -> bool {
        within("a read", self.node().reader.read_barrier()).await.unwrap();
        self.node().replica.view().get(wanted.as_bytes()).is_some()
    }

    async fn end(self) {
        self.server.stop().await;
        self.process.end(self.data_dir).await;
    }
}

fn put(key: &'static str) -> Command {
    let value = Some(key.into());
    Command::put(Put { key: key.into(), value, lease: Some(LeaseId::NONE), prev_kv: false })
}

/// Neither the member that is behind nor the one without data has the last write. Together they would be a
/// majority.
#[tokio::test]
async fn a_founder_without_its_data_does_not_vote_and_stops() {
    let founders = Founders::new().await;
    let [zero, one, two] = founders.start_all().await;
    two.end().await;
    zero.put("last").await;
    one.end().await;
    zero.end().await;

    founders.wipe(1);
    // It starts before the others.
    let mut one = founders.start(1).await;
    let two = founders.start(2).await;
    let stopped = within("its end", async {
        tokio::select! {
            reason = one.server.faults.wait() => reason,
            _ = two.node().recovered() => panic!("a majority elected a leader without the last write"),
        }
    });
    let stopped = stopped.await;
    assert!(stopped.contains("lost its data"), "{stopped}");
    one.end().await;

    let zero = founders.start(0).await;
    two.serves().await;
    assert!(two.has("last").await);
    two.end().await;
    zero.end().await;
}

/// The member could elect another one that does not have the last write either.
#[tokio::test]
async fn a_member_with_an_earlier_copy_of_its_data_stops() {
    restart_with_an_earlier_copy(false).await;
}

/// The new leader has no confirmation from this member yet, but the other member has.
#[tokio::test]
async fn an_earlier_copy_is_found_after_a_change_of_leader() {
    restart_with_an_earlier_copy(true).await;
}

async fn restart_with_an_earlier_copy(leader_changes: bool) {
    let mut founders = Founders::new().await;
    // Avoids elections on a busy machine.
    founders.flags = &["--election-timeout=10000"];
    let mut members = founders.start_all().await.map(Some);
    let leader = members[0].as_ref().unwrap().node().replica.leader();
    let leads = |member: &Option<Started>| {
        member.as_ref().map(|member| member.node().identity().member_id) == leader
    };
    let reverted = members.iter().position(|member| !leads(member)).unwrap();
    members[reverted].take().unwrap().end().await;
    let copy = founders.copy(reverted);
    let member = founders.start(reverted).await;
    member.serves().await;
    // The others can commit without this member, so the leader may not have its confirmation of the last
    // entry.
    for key in ["first", "second", "third", "last"] {
        member.put(key).await;
        assert!(member.has(key).await);
    }
    member.end().await;
    if leader_changes {
        let others: Vec<&Node> = members.iter().flatten().map(|it| it.node()).collect();
        let next = others.iter().find(|node| Some(node.identity().member_id) != leader).unwrap();
        let led = others.iter().find(|node| Some(node.identity().member_id) == leader).unwrap();
        led.leadership.move_leader(next.identity().member_id).await.unwrap();
        within("a write", next.proposer.propose(None, put("later"))).await.unwrap();
    }

    founders.wipe(reverted);
    std::fs::rename(copy, founders.data_dir(reverted)).unwrap();
    let mut member = founders.start(reverted).await;
    let stopped = within("its end", member.server.faults.wait()).await;
    assert!(stopped.contains("lacks entries that it has confirmed"), "{stopped}");
    assert_eq!(member.node().replica.role().leader, None, "it would send proposals there");
    member.end().await;
    for member in members.iter().flatten() {
        assert!(member.has("last").await, "the other members still work");
    }
    for member in members.into_iter().flatten() {
        member.end().await;
    }
}

/// It lacks no entry, so it passes the checks at its start.
#[tokio::test]
async fn a_clone_at_another_address_does_not_publish_its_client_url() {
    let mut founders = Founders::new().await;
    let mut members = Vec::from(founders.start_all().await);
    let cloned = members.iter().position(|it| it.node().replica.role().leading.is_none()).unwrap();
    members.remove(cloned).end().await;
    founders.flags =
        &["--advertise-client-urls=http://127.0.7.9:2379", "--listen-peer-urls=http://127.0.7.9:0"];
    let clone = founders.start(cloned).await;
    within("the clone finds no leader", clone.node().leaderless()).await.unwrap();
    members[0].put("later").await;
    let urls = Vec::from_iter(
        members[0].node().replica.members().into_iter().flat_map(|it| it.client_urls),
    );
    assert!(urls.len() == 3 && !urls.iter().any(|url| url.contains("127.0.7.9")), "{urls:?}");
    for member in members.into_iter().chain([clone]) {
        member.end().await;
    }
}

/// The third founder starts late or never, and the others restart in the meantime.
#[tokio::test]
async fn two_founders_begin_the_cluster_without_the_third() {
    let mut founders = Founders::new().await;
    founders.flags = &["--holdfast-wait-for-founders=1s"];
    // A single founder does not begin the cluster.
    founders.start(0).await.end().await;
    let (zero, one) = tokio::join!(founders.start(0), founders.start(1));
    zero.serves().await;
    one.serves().await;
    zero.put("first").await;
    zero.end().await;
    one.end().await;

    let (zero, one) = tokio::join!(founders.start(0), founders.start(1));
    one.serves().await;
    assert!(one.has("first").await);
    zero.serves().await;
    one.end().await;

    // The new member cannot exclude that it has lost entries that the first member lacks.
    let two = founders.start(2).await;
    let alone = tokio::time::timeout(Duration::from_secs(3), two.node().recovered()).await;
    assert!(alone.is_err(), "it took part in an election too early");
    let one = founders.start(1).await;
    two.serves().await;
    assert!(two.has("first").await);
    for member in [zero, one, two] {
        member.end().await;
    }
}

/// One founder has lost its data, another has never run, and the third one's machine boots more slowly.
#[tokio::test]
async fn founders_that_lost_their_data_wait_for_the_one_that_has_it() {
    let mut founders = Founders::new().await;
    founders.flags = &["--holdfast-wait-for-founders=0s"];
    let (zero, two) = tokio::join!(founders.start(0), founders.start(2));
    two.serves().await;
    zero.serves().await;
    two.put("kept").await;
    zero.end().await;
    two.end().await;

    founders.wipe(0);
    founders.flags = &[];
    let (mut zero, one) = tokio::join!(founders.start(0), founders.start(1));
    let recovery = tokio::time::timeout(Duration::from_secs(3), one.node().recovered()).await;
    assert!(recovery.is_err(), "a new cluster was bootstrapped without the data");
    let two = founders.start(2).await;
    let stopped = within("its end", zero.server.faults.wait()).await;
    assert!(stopped.contains("lost its data"), "{stopped}");
    assert!(two.node().replica.view().get(b"kept").is_some());
    for member in [zero, one, two] {
        member.end().await;
    }
}

/// While a founder waits for the others, its data contains no members yet.
#[tokio::test]
async fn a_founder_that_waits_can_be_restarted_with_other_founders() {
    let mut founders = Founders::new().await;
    founders.others = ",m3=http://127.0.7.4:1";
    founders.start(0).await.end().await;
    founders.others = "";
    for member in founders.start_all().await {
        assert_eq!(member.node().replica.members().len(), 3);
        member.end().await;
    }
}

/// As in etcd, the members are those in the data.
#[tokio::test]
async fn founders_restart_with_a_longer_initial_cluster() {
    let mut founders = Founders::new().await;
    let members = founders.start_all().await;
    members[0].put("kept").await;
    for member in members {
        member.end().await;
    }
    founders.others = ",m3=http://127.0.7.4:1";
    let members = founders.start_all().await;
    for member in &members {
        assert!(member.has("kept").await);
        assert_eq!(member.node().replica.members().len(), 3);
    }
    for member in members {
        member.end().await;
    }
}

/// All files below `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => found.extend(files(&path)),
            false => _ = found.insert(path.clone(), std::fs::read(&path).unwrap()),
        }
    }
    found
}

/// Appends an entry whose leader died before any other member received it.
async fn append_uncommitted(log: PathBuf, command: Command) {
    let mut log = LogStore::open(platform().vfs, log, LogOptions::default()).unwrap();
    let last = log.get_log_state().await.unwrap().last_log_id.unwrap();
    let entry =
        CommandEntry { at: Timestamp(0), origin: Origin::default(), command, principal: None };
    let log_id = LogId { index: last.index + 1, ..last };
    let payload = EntryPayload::Normal(Payload(entry.encode()));
    log.blocking_append([LogEntry { log_id, payload }]).await.unwrap();
    log.close().unwrap();
}

/// The state is loaded while the log is opened.
#[tokio::test]
async fn a_member_with_a_damaged_log_unlocks_its_directory() {
    let founders = Founders::new().await;
    let members = founders.start_all().await;
    for key in ["kept", "late"] {
        members[0].put(key).await;
        assert!(members[2].has(key).await);
    }
    for member in members {
        member.end().await;
    }
    let position = |bytes: &[u8]| bytes.windows(4).position(|word| word == b"kept");
    let log = files(&founders.data_dir(2).join("log"));
    let found = log.iter().find_map(|(path, bytes)| Some((path, bytes, position(bytes)?)));
    let (segment, bytes, at) = found.expect("the log contains the key");
    let mut damaged = bytes.clone();
    damaged[at] ^= 1;
    std::fs::write(segment, damaged).unwrap();
    for _ in 0..3 {
        let started = bootstrap::start(&settings(&founders.config(2)), platform()).await;
        let refused = started.err().expect("a refusal").to_string();
        assert!(refused.starts_with("log: "), "{refused}");
        assert!(refused.contains("damaged at offset"), "{refused}");
    }
    std::fs::write(segment, bytes).unwrap();
    let members = founders.start_all().await;
    assert!(members[2].has("kept").await);
    for member in members {
        member.end().await;
    }
}

/// Two of three have lost their disks, and the third was killed before its state was flushed.
#[tokio::test]
async fn a_new_cluster_can_be_made_from_all_data_of_the_last_member() {
    let founders = Founders::new().await;
    let members = founders.start_all().await;
    members[0].put("early").await;
    assert!(members[2].has("early").await);
    for member in members {
        member.end().await;
    }
    let (last, file) = (founders.data_dir(2), founders.data.path().join("saved"));
    let flushed = files(&last.join("state"));

    let members = founders.start_all().await;
    members[0].put("late").await;
    for lease in [LeaseId(7), LeaseId(8)] {
        members[0].write(Command::grant(lease, 600)).await;
        let (name, value) = ("lock".into(), "v".into());
        let enqueue = Join { value, ..Join::new(name, lease) };
        members[0].write(Command::Join(enqueue)).await;
    }
    assert!(members[2].has("lock/8").await);
    let refused = offline::save(&last, &file).await.unwrap_err().to_string();
    assert!(refused.contains("in use by another process"), "{refused}");
    for member in members {
        member.end().await;
    }
    founders.wipe(0);
    founders.wipe(1);
    std::fs::remove_dir_all(last.join("state")).unwrap();
    for (path, bytes) in &flushed {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
    append_uncommitted(last.join("log"), put("unanswered")).await;

    let before = files(&last);
    let position = |bytes: &[u8]| bytes.windows(4).position(|word| word == b"late");
    let found = before.iter().find_map(|(path, bytes)| Some((path, bytes, position(bytes)?)));
    let (segment, bytes, at) = found.expect("only the log contains the key");
    let mut damaged = bytes.clone();
    damaged[at] ^= 1;
    std::fs::write(segment, damaged).unwrap();
    let refused = offline::save(&last, &file).await.unwrap_err().to_string();
    let message = format!("{}: damaged at offset", segment.display());
    assert!(refused.contains(&message), "{refused}");
    std::fs::write(segment, bytes).unwrap();
    assert!(!file.exists());

    let saved = offline::save(&last, &file).await.unwrap();
    assert!(saved.replayed >= 6, "{saved:?}");
    assert!(files(&last) == before, "the directory has changed");
    assert_eq!(
        std::fs::read_dir(founders.data.path()).unwrap().count(),
        2,
        "temporary files are left"
    );
    assert_eq!(restore::inspect(&file).unwrap().header.members.len(), 3);
    founders.wipe(2);
    for n in 0..3 {
        founders.restore(n, &file);
    }
    let members = founders.start_all().await;
    for member in &members {
        for key in ["early", "late", "lock/7", "lock/8", "unanswered"] {
            assert!(member.has(key).await, "{key}");
        }
        let machine = member.node().inspect();
        assert_eq!(machine.leases().len(), 2);
        assert_eq!(machine.queue_head(b"lock").unwrap().key(), b"lock/7");
    }
    for member in members {
        member.end().await;
    }
}

/// Starts a cluster of one member on `disk`. Its state is only flushed when the log is to be purged.
async fn alone_on(disk: &MemVfs) -> Started {
    let url = "http://127.0.0.1:1";
    let arguments = [
        "holdfast".to_owned(),
        "--name=m0".to_owned(),
        "--data-dir=/data".to_owned(),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--initial-cluster=m0={url}"),
    ];
    let config = Program::try_parse_from(arguments).unwrap().server.check_with([], 2).unwrap();
    let mut settings = settings(&config);
    settings.sizes = Sizes {
        log_segment_bytes: 4 << 10,
        log_segments_kept: 1,
        simulated_flush_bytes: usize::MAX,
        ..Sizes::default()
    };
    let disk = Arc::new(disk.clone());
    let platform =
        Platform { vfs: disk.clone(), engines: Arc::new(MemoryEngines(disk)), ..platform() };
    Started::begin(settings, platform, Config { listen_peer: Vec::new(), ..config }).await
}

/// The second power cut happens just after the log was purged.
#[tokio::test]
async fn two_power_cuts_leave_no_gap_between_state_and_log() {
    let disk = MemVfs::default();
    disk.simulate_time(1, Duration::from_micros(100));
    let segments = |disk: &MemVfs| disk.list(Path::new("/data/log")).unwrap().len();
    let first = alone_on(&disk).await;
    first.serves().await;
    while segments(&disk) < 5 {
        first.put("k").await;
    }
    first.put("last").await;
    let disk = disk.after_power_cut(Survival::Everything);
    let written = segments(&disk);

    let second = alone_on(&disk).await;
    second.serves().await;
    within("the log is purged", async {
        while segments(&disk) >= written {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
    let disk = disk.after_power_cut(Survival::Nothing);

    let third = alone_on(&disk).await;
    third.serves().await;
    assert!(third.has("last").await);
    third.end().await;
}

/// The member could not raise the alarm before it stopped.
#[tokio::test]
async fn a_member_that_finds_its_state_diverged_at_the_start_raises_the_alarm_and_stops() {
    let founders = Founders::new().await;
    let [zero, one, two] = founders.start_all().await;
    zero.put("k").await;
    assert!(two.has("k").await);
    two.node().inspect().lose(b"k");
    zero.put("k").await;
    assert!(two.has("k").await);
    let member = two.node().identity().member_id;
    two.end().await;

    let config = founders.config(2);
    let peers = listen(&config.listen_peer, &None, "--listen-peer-urls").await.unwrap();
    let listeners = Listeners { clients: Vec::new(), http: Vec::new(), peers };
    let ended = run_on(&config, listeners, 10, std::future::pending());
    let Err(ServerError::Fault(reason)) = within("its end", ended).await else {
        panic!("it serves clients")
    };
    assert!(reason.contains("differs from the majority's"), "{reason}");
    let alarm = Alarm { member, kind: AlarmKind::Diverged };
    for other in [&zero, &one] {
        let raised = || other.node().inspect().alarms().any(|it| it == alarm).then_some(());
        eventually(other.node(), "its alarm", raised).await;
    }
    one.end().await;
    zero.end().await;
}

/// A single member cannot answer calls that need a majority. But it should serve its data, and appear live,
/// so that it is not restarted again and again.
#[tokio::test]
async fn a_member_that_restarts_alone_serves_serializable_reads() {
    let founders = Founders::new().await;
    let members = founders.start_all().await;
    members[0].put("kept").await;
    for member in members {
        member.end().await;
    }
    let config = founders.config(0);
    let clients = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", clients.local_addr().unwrap());
    let peers = listen(&config.listen_peer, &None, "--listen-peer-urls").await.unwrap();
    let listeners = Listeners { clients: vec![plain(clients)], http: Vec::new(), peers };
    let (end, ended) = tokio::sync::oneshot::channel();
    let member = run_on(&config, listeners, 10, async { ended.await.unwrap() });
    let asked = async {
        let channel = Channel::from_shared(endpoint.clone()).unwrap().connect_lazy();
        let mut kv = KvClient::new(channel.clone());
        let range = |serializable| RangeRequest {
            key: "kept".into(),
            serializable,
            ..RangeRequest::default()
        };
        let found = within("a serializable read", kv.range(range(true))).await.unwrap();
        assert_eq!(found.into_inner().kvs[0].value, "kept");
        let list = MemberListRequest { linearizable: false };
        let listed = ClusterClient::new(channel).member_list(list).await.unwrap().into_inner();
        assert_eq!(listed.members.len(), 3);
        assert_eq!(ask_at(&endpoint, "GET /livez").await.status, 200);
        assert!(ask_at(&endpoint, "GET /health").await.body.contains("RAFT NO LEADER"));
        assert_eq!(ask_at(&endpoint, "GET /readyz").await.status, 503);

        let other = founders.start(1).await;
        other.serves().await;
        let found = within("a linearizable read", kv.range(range(false))).await.unwrap();
        assert_eq!(found.into_inner().count, 1);
        end.send(()).unwrap();
        other
    };
    let (ended, other) = tokio::join!(member, asked);
    ended.unwrap();
    other.end().await;
}
