//! Records the files of a release with its binary.
//!
//! ```sh
//! HOLDFAST_RELEASED=PATH cargo test -p holdfast-server --test members -- --ignored
//! ```
//!
//! It writes `tests/formats/golden/data/VERSION`, which must not exist, because the files of a release never change.
//! Its members listen on 127.0.0.1, ports 42360 to 42390.

use std::process::Stdio;

use holdfast_harness::addresses::Addresses;
use holdfast_harness::wait;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tonic::codegen::InterceptedService;
use tonic::transport::Endpoint;

use super::answers::{Login, PASSWORD};
use super::*;
use holdfast_messages::pb::authpb::permission::Type;
use holdfast_messages::pb::authpb::{Permission, UserAddOptions};
use holdfast_messages::pb::etcdserverpb::auth_client::AuthClient;
use holdfast_messages::pb::etcdserverpb::cluster_client::ClusterClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::request_op::Request as Op;
use holdfast_messages::pb::etcdserverpb::*;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::{
    AcquireRequest, AcquireResponse, ForceReleaseRequest, RequestReleaseRequest,
};
use holdfast_messages::pb::v3electionpb::election_client::ElectionClient;
use holdfast_messages::pb::v3electionpb::{CampaignRequest, ProclaimRequest};
use holdfast_messages::pb::v3lockpb::LockRequest;
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;

/// Longer than these files will be kept.
pub const TTL_SECONDS: i64 = 1_000_000_000;

fn client_url(member: usize) -> String {
    format!("http://127.0.0.1:{}", 42_360 + member)
}

/// A released binary, and the directory for its members' data.
struct Released {
    binary: PathBuf,
    data: TempDir,
}

impl Released {
    fn data_dir(&self, cluster: &str, member: usize) -> PathBuf {
        self.data.path().join(format!("{cluster}.m{member}"))
    }

    async fn run(&self, arguments: &[&str]) -> String {
        let ran = Command::new(&self.binary).args(arguments).output().await.unwrap();
        assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
        String::from_utf8(ran.stdout).unwrap()
    }

    /// The arguments that identify a member of a cluster.
    fn identity(&self, cluster: &str, member: usize, members: usize) -> Vec<String> {
        let all = (0..members).map(|n| format!("m{n}={}", peer_url(n)));
        vec![
            format!("--name=m{member}"),
            format!("--data-dir={}", self.data_dir(cluster, member).display()),
            format!("--initial-advertise-peer-urls={}", peer_url(member)),
            format!("--initial-cluster={}", all.collect::<Vec<_>>().join(",")),
        ]
    }

    async fn start(&self, cluster: &str, members: usize) -> Vec<Child> {
        let starts = (0..members).map(async |member| {
            let mut command = Command::new(&self.binary);
            command.args(self.identity(cluster, member, members)).args([
                format!("--listen-peer-urls={}", peer_url(member)),
                format!("--listen-client-urls={}", client_url(member)),
                format!("--advertise-client-urls={}", client_url(member)),
                // The log is purged, so that a part of the state is only in the engine.
                "--snapshot-count=100".to_owned(),
                "--bcrypt-cost=4".to_owned(),
                // Allows a change of membership right after the start.
                "--strict-reconfig-check=false".to_owned(),
            ]);
            let mut child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
            let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
            let mut log = String::new();
            while !log.contains("ready to serve client requests") {
                log = within("a log line", lines.next_line()).await.unwrap().expect(&log);
            }
            // Continue to read, because a process that cannot write its log stops.
            tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
            child
        });
        futures::future::join_all(starts).await
    }

    async fn end(&self, processes: Vec<Child>, signal: Signal) {
        for process in &processes {
            let id = Pid::from_raw(process.id().unwrap() as i32).unwrap();
            kill_process(id, signal).unwrap();
        }
        for mut process in processes {
            within("the end of a process", process.wait()).await.unwrap();
        }
    }

    /// Records the answers of a cluster, kills it, and packs its data.
    async fn keep(&self, cluster: &str, processes: Vec<Child>, release: Release) {
        let (text, into) = (answers::read(&connect().await, release).await, directory(release));
        let members = processes.len();
        self.end(processes, Signal::KILL).await;
        std::fs::write(into.join(format!("{cluster}.txt")), text).unwrap();
        for member in 0..members {
            let name = format!("{cluster}.m{member}");
            files::pack(&self.data_dir(cluster, member), &into.join(name));
        }
    }
}

async fn connect() -> Channel {
    Endpoint::from_shared(client_url(0)).unwrap().connect().await.unwrap()
}

#[tokio::test]
#[ignore = "by hand: writes the files of a release, which the other tests read"]
async fn a_release_records_its_files() {
    let binary = std::env::var_os("HOLDFAST_RELEASED").expect("the path of a released binary");
    let released = Released { binary: binary.into(), data: TempDir::new().unwrap() };
    let version = released.run(&["--version"]).await;
    let release = Release::named(version.split_whitespace().last().unwrap());
    let into = directory(release);
    std::fs::create_dir(&into).expect("the files of this release do not exist");

    let processes = released.start("cluster", 3).await;
    wait_for_version(release).await;
    write_and_compact(&connect().await).await;
    let open_sessions = async |prefix| match release.has_sessions() {
        true => sessions::open(&connect().await, prefix).await,
        false => Vec::new(),
    };
    let _flushed = open_sessions("flushed").await;
    // All states are flushed when the members stop. Later changes are only in the log at first.
    released.end(processes, Signal::TERM).await;
    let processes = released.start("cluster", 3).await;
    let channel = connect().await;
    let waiting = lock_and_elect(&channel).await;
    let _logged = open_sessions("logged").await;
    change_members(&channel).await;
    enable_authentication(&channel).await;
    save(&channel, &into.join("saved.holdsnap")).await;
    released.keep("cluster", processes, release).await;
    drop(waiting);

    let etcd =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/data/etcd-3.5.snapshot");
    for (cluster, command, file) in
        [("restored", "restore", into.join("saved.holdsnap")), ("imported", "import", etcd)]
    {
        let identity = released.identity(cluster, 0, 1);
        let bump = format!("--bump-revision={}", bump_revision(release));
        // The recorded locks last for decades.
        let arguments = [command, file.to_str().unwrap(), &bump, "--holdfast-restore-pause=0s"];
        let arguments: Vec<&str> =
            arguments.into_iter().chain(identity.iter().map(String::as_str)).collect();
        released.run(&arguments).await;
        let processes = released.start(cluster, 1).await;
        released.keep(cluster, processes, release).await;
    }
}

async fn wait_for_version(release: Release) {
    let member = Addresses::new(vec![client_url(0)]);
    wait::eventually(TEST_TIMEOUT, "the release's cluster version", || async {
        let version = member.metric(0, "holdfast_cluster_version").await.unwrap_or(0.0);
        (version == f64::from(release.cluster_version)).then_some(())
    })
    .await;
}

fn put(key: &str, value: &str, lease: i64) -> PutRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    PutRequest { key, value, lease, ..Default::default() }
}

async fn write_and_compact(channel: &Channel) {
    let mut kv = KvClient::new(channel.clone());
    for number in 0..400 {
        let key = format!("key/{:02}", number % 40);
        kv.put(put(&key, &format!("{number} ").repeat(20), 0)).await.unwrap();
    }
    // Concurrent writes share entries of the log.
    let puts =
        (0..20).map(async |n| kv.clone().put(put(&format!("group/{n}"), "", 0)).await.unwrap());
    futures::future::join_all(puts).await;
    // Larger than one block of the history.
    kv.put(put("large", &"large ".repeat(2_000), 0)).await.unwrap();
    for (key, range_end) in [("key/07", ""), ("key/1", "key/2")] {
        let (key, range_end) = (key.into(), range_end.into());
        kv.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await.unwrap();
    }
    kv.compact(CompactionRequest { revision: 300, physical: true }).await.unwrap();
}

/// Creates queue keys in every possible way. Returns the calls that are waiting.
async fn lock_and_elect(channel: &Channel) -> JoinSet<()> {
    let mut kv = KvClient::new(channel.clone());
    let mut leases = LeaseClient::new(channel.clone());
    for id in 0x1001..=0x1008 {
        leases.lease_grant(LeaseGrantRequest { id, ttl: TTL_SECONDS }).await.unwrap();
    }
    kv.put(put("leased/a", "", 0x1001)).await.unwrap();
    kv.put(put("leased/b", "", 0x1001)).await.unwrap();
    // The transaction of a lock recipe.
    for (key, lease) in [("recipe/1002", 0x1002), ("recipe/1003", 0x1003)] {
        let op = RequestOp { request: Some(Op::RequestPut(put(key, "", lease))) };
        kv.txn(TxnRequest { success: vec![op], ..Default::default() }).await.unwrap();
    }

    let mut waiting = JoinSet::new();
    let mut lock = LockClient::new(channel.clone());
    lock.lock(LockRequest { name: "etcd".into(), lease: 0x1003 }).await.unwrap();
    let waits = LockRequest { name: "etcd".into(), lease: 0x1004 };
    waiting.spawn(async move { drop(lock.lock(waits).await) });

    let mut locks = LocksClient::new(channel.clone());
    let acquire = |name: &'static str, owner: &str, lease, hold: &str| AcquireRequest {
        label: String::new(),
        name: name.into(),
        lease,
        ttl_seconds: TTL_SECONDS,
        owner: owner.into(),
        wait_ms: None,
        hold: hold.into(),
    };
    let held = locks.acquire(acquire("owned", "worker 1", 0, "")).await.unwrap().into_inner();
    assert!(held.granted);
    let counted = locks.acquire(acquire("counted", "worker 2", 0, "backup")).await.unwrap();
    let AcquireResponse { lease, token, .. } = counted.into_inner();
    locks.acquire(acquire("counted", "worker 2", lease, "report")).await.unwrap();
    let mut another = locks.clone();
    let waits = acquire("counted", "worker 3", 0, "");
    waiting.spawn(async move { drop(another.acquire(waits).await) });
    let (by, reason) = ("ops".to_owned(), "maintenance".to_owned());
    let ask = RequestReleaseRequest { name: "counted".into(), token, by: by.clone(), reason };
    locks.request_release(ask).await.unwrap();
    let stuck = locks.acquire(acquire("stuck", "worker 4", 0, "")).await.unwrap().into_inner();
    let (name, token, reason) = ("stuck".into(), stuck.token, "it hangs".to_owned());
    locks.force_release(ForceReleaseRequest { name, token, by, reason }).await.unwrap();

    let mut election = ElectionClient::new(channel.clone());
    let campaign = |lease, value: &'static str| CampaignRequest {
        name: "election".into(),
        lease,
        value: value.into(),
    };
    let leader = election.campaign(campaign(0x1005, "first")).await.unwrap().into_inner().leader;
    let proclaim = ProclaimRequest { leader, value: "first, again".into() };
    election.proclaim(proclaim).await.unwrap();
    waiting.spawn(async move { drop(election.campaign(campaign(0x1006, "second")).await) });

    // Each waiting call has created its key.
    let count = async |kv: &mut KvClient<Channel>, prefix: &'static str, end: &'static str| {
        let (key, range_end) = (prefix.into(), end.into());
        let range = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        kv.range(range).await.unwrap().into_inner().count
    };
    for (prefix, end) in [("etcd/", "etcd0"), ("counted/", "counted0"), ("election/", "election0")]
    {
        within("two places", async { while count(&mut kv, prefix, end).await < 2 {} }).await;
    }
    waiting
}

/// Adds and removes a member, so that its id is retired.
async fn change_members(channel: &Channel) {
    let mut cluster = ClusterClient::new(channel.clone());
    let peer_ur_ls = vec![peer_url(10)];
    let add = MemberAddRequest { peer_ur_ls, is_learner: true };
    let added = cluster.member_add(add).await.unwrap().into_inner().member.unwrap();
    cluster.member_remove(MemberRemoveRequest { id: added.id }).await.unwrap();
}

/// Creates users and roles, enables authentication, and finally raises an alarm.
async fn enable_authentication(channel: &Channel) {
    let mut auth = AuthClient::new(channel.clone());
    for name in ["root", "alice", "robot"] {
        let no_password = name == "robot";
        let password = if no_password { String::new() } else { PASSWORD.to_owned() };
        let options = Some(UserAddOptions { no_password });
        let add = AuthUserAddRequest { name: name.into(), password, options, ..Default::default() };
        auth.user_add(add).await.unwrap();
    }
    for (role, perm_type) in [("reader", Type::Read), ("editor", Type::Readwrite)] {
        auth.role_add(AuthRoleAddRequest { name: role.into() }).await.unwrap();
        let (key, range_end) = ("key/".into(), "key0".into());
        let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
        let grant = AuthRoleGrantPermissionRequest { name: role.into(), perm };
        auth.role_grant_permission(grant).await.unwrap();
    }
    for (user, role) in [("root", "root"), ("alice", "editor"), ("robot", "reader")] {
        let grant = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        auth.user_grant_role(grant).await.unwrap();
    }
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::Nospace.into());
    maintenance(channel).await.alarm(AlarmRequest { action, member_id: 7, alarm }).await.unwrap();
}

async fn maintenance(channel: &Channel) -> MaintenanceClient<InterceptedService<Channel, Login>> {
    let login = answers::log_in(channel).await;
    MaintenanceClient::with_interceptor(channel.clone(), login)
}

async fn save(channel: &Channel, into: &Path) {
    let saved = maintenance(channel).await.snapshot(SnapshotRequest {}).await.unwrap();
    let (mut saved, mut file) = (saved.into_inner(), Vec::new());
    while let Some(piece) = within("a piece", saved.message()).await.unwrap() {
        file.extend(piece.blob);
    }
    std::fs::write(into, file).unwrap();
}
