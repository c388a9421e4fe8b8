//! Membership changes: which are refused, how members join and leave, and that no write is lost or duplicated.

use std::time::Duration;

use etcd_client::{Client, GetOptions, MemberAddOptions};
use holdfast_e2e::check::{AFTER_ELECTION, SOON, refused, report};
use holdfast_e2e::load::Load;
use holdfast_e2e::process::{Finished, run_to_end};
use holdfast_e2e::{Cluster, Etcdctl, Exit, eventually, status_of, within};
use holdfast_harness::Proxy;
use tonic::Code;

/// A cluster is healthy, and takes changes, when its members have been connected for five seconds.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(30);
/// A start that must fail does so within this time.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(15);

const UNHEALTHY: &str = "etcdserver: unhealthy cluster";
const NOT_STARTED: &str = "etcdserver: re-configuration failed due to not enough started members";
const NOT_FOUND: &str = "etcdserver: member not found";
const URL_EXISTS: &str = "etcdserver: Peer URLs already exists";
const BAD_URLS: &str = "etcdserver: given member URLs are invalid";
const NOT_IN_SYNC: &str =
    "etcdserver: can only promote a learner member which is in sync with leader";
const NOT_A_LEARNER: &str = "etcdserver: can only promote a learner member";
const TOO_MANY_LEARNERS: &str = "etcdserver: too many learner members in cluster";
const UNSUPPORTED_ON_LEARNER: &str = "etcdserver: rpc not supported for learner";

fn peer_url(cluster: &Cluster, member: usize) -> String {
    format!("http://127.0.0.1:{}", cluster.peer_port(member))
}

/// The id of a member that the cluster has, and whether it is a learner.
async fn find_member(cluster: &Cluster, asked: usize, member: usize) -> Option<(u64, bool)> {
    let list = cluster.client(asked).await.member_list().await.expect("a list of members");
    let url = peer_url(cluster, member);
    let found = list.members().iter().find(|it| it.peer_urls().contains(&url));
    found.map(|it| (it.id(), it.is_learner()))
}

async fn id(cluster: &Cluster, asked: usize, member: usize) -> u64 {
    find_member(cluster, asked, member).await.expect("it is a member").0
}

/// Retries a change while it is rejected because the cluster is unhealthy.
async fn once_healthy<T>(
    mut change: impl AsyncFnMut() -> Result<T, etcd_client::Error>,
) -> Result<T, etcd_client::Error> {
    within(HEALTHY_TIMEOUT, "the cluster is healthy", async {
        loop {
            match change().await {
                Err(etcd_client::Error::GRpcStatus(status)) if status.message() == UNHEALTHY => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                other => return other,
            }
        }
    })
    .await
}

async fn remove(cluster: &Cluster, asked: usize, id: u64) {
    let mut client = cluster.client(asked).await;
    let removed = once_healthy(async || client.member_remove(id).await).await.expect("removed");
    assert!(removed.members().iter().all(|member| member.id() != id));
}

/// `etcdctl member add`, and the variables that it prints.
async fn add(
    cluster: &Cluster,
    asked: usize,
    member: usize,
    learner: bool,
) -> Vec<(String, String)> {
    let ctl = Etcdctl::member(cluster, asked);
    let urls = format!("--peer-urls={}", peer_url(cluster, member));
    let mut arguments = vec!["member", "add", cluster.name(member), &urls];
    if learner {
        arguments.push("--learner");
    }
    let printed = eventually(HEALTHY_TIMEOUT, "the member is added", || async {
        let output = ctl.run(&arguments);
        assert!(
            output.code == Some(0) || output.stderr.contains(UNHEALTHY),
            "{arguments:?}: {output:?}"
        );
        (output.code == Some(0)).then_some(output.stdout)
    })
    .await;
    let variable = |line: &str| {
        let (name, value) = line.split_once('=')?;
        let value = value.strip_prefix('"')?.strip_suffix('"')?;
        Some((name.to_owned(), value.to_owned()))
    };
    let variables: Vec<_> = printed.lines().filter_map(variable).collect();
    assert_eq!(variables.len(), 4, "{printed}");
    variables
}

/// One more member, added, started as etcdctl says, and serving.
async fn grow(cluster: &mut Cluster, asked: usize, flags: &[&str]) -> usize {
    let member = cluster.prepare_another(flags);
    let variables = add(cluster, asked, member, false).await;
    cluster.set_environment(member, variables);
    cluster.spawn(member);
    cluster.wait_until_serving(member).await;
    member
}

async fn put(client: &mut Client, key: &str) {
    within(SOON, "a put", client.put(key, "v", None)).await.expect("a put");
}

/// Writes more than the log keeps, three segments of 16 MiB and the one that is written, and waits until the beginning
/// of `member`'s log is gone.
async fn write_until_log_is_purged(cluster: &Cluster, member: usize) {
    const WRITERS: usize = 30;
    const VALUES: usize = 30;
    const VALUE_BYTES: usize = 100_000;
    let first = first_segment(cluster, member);
    let mut writers = tokio::task::JoinSet::new();
    let client = cluster.client(member).await;
    for writer in 0..WRITERS {
        let mut client = client.clone();
        writers.spawn(async move {
            for n in 0..VALUES {
                let key = format!("fill/{writer}/{n}");
                client.put(key, vec![b'v'; VALUE_BYTES], None).await.expect("a put");
            }
        });
    }
    within(Duration::from_secs(60), "the entries", writers.join_all()).await;
    let is_gone = || async { (first_segment(cluster, member) != first).then_some(()) };
    eventually(SOON, "the beginning of the log is gone", is_gone).await;
}

/// The name of the oldest file of a member's log.
fn first_segment(cluster: &Cluster, member: usize) -> Option<String> {
    let log = cluster.dir().join(cluster.name(member)).join("log");
    let files = std::fs::read_dir(log).ok()?;
    let names = files.filter_map(|file| file.ok()?.file_name().into_string().ok());
    names.filter(|name| name.ends_with(".log")).min()
}

/// Whether the member has installed a snapshot.
fn installed_snapshot(cluster: &Cluster, member: usize) -> bool {
    let state = cluster.dir().join(cluster.name(member)).join("state");
    let current = std::fs::read_to_string(state.join("CURRENT")).expect("a state");
    // Its checksum follows.
    current.split_whitespace().next().expect("a name") != "state-1"
}

#[tokio::test]
async fn invalid_adds_and_updates_are_refused() {
    let cluster = Cluster::start(3).await;
    let mut client = cluster.client(0).await;
    let add = async |client: &mut Client, url: &str| client.member_add([url], None).await;
    let voters = "http://127.0.0.1:1";
    refused(add(&mut client, voters).await, Code::Unavailable, UNHEALTHY);
    let first = once_healthy(async || add(&mut client, voters).await).await.expect("healthy");
    let answered = first.header().expect("a header").clone();
    assert_eq!(answered.revision(), 0, "answers about members show no revision");
    let added = first.member().expect("the member").clone();
    assert_eq!((added.name(), added.peer_urls()), ("", &[voters.to_owned()][..]));
    assert!(added.client_urls().is_empty() && first.member_list().len() == 4);

    for bad in ["http://127.0.0.1", "http://127.0.0.1:1/v3", "ftp://127.0.0.1:1", "http://:x"] {
        refused(add(&mut client, bad).await, Code::InvalidArgument, BAD_URLS);
    }
    let nothing = client.member_add(Vec::<String>::new(), None).await;
    refused(nothing, Code::InvalidArgument, BAD_URLS);
    let taken = peer_url(&cluster, 1);
    refused(add(&mut client, &taken).await, Code::FailedPrecondition, URL_EXISTS);
    let (code, text) = eventually(SOON, "another second", || {
        let mut client = client.clone();
        async move {
            let reported = status_of(client.member_add([voters], None).await);
            // In the same second the id would be the same, too.
            (reported.1 != "etcdserver: member ID already exist").then_some(reported)
        }
    })
    .await;
    assert_eq!((code, text.as_str()), (Code::FailedPrecondition, URL_EXISTS));
    // Two more may be added before they start, a third not.
    add(&mut client, "http://127.0.0.1:2").await.expect("a second");
    refused(add(&mut client, "http://127.0.0.1:3").await, Code::Unknown, NOT_STARTED);
    let learner = MemberAddOptions::new().with_is_learner();
    let learner = client.member_add(["http://127.0.0.1:4"], Some(learner)).await;
    refused(learner, Code::Unavailable, UNHEALTHY);

    refused(client.member_update(7, ["nonsense".to_owned()]).await, Code::NotFound, NOT_FOUND);
    let update = client.member_update(added.id(), [taken.clone()]).await;
    refused(update, Code::FailedPrecondition, URL_EXISTS);
    // etcd takes them, and stops when it uses them.
    let update = client.member_update(added.id(), ["nonsense".to_owned()]).await;
    refused(update, Code::InvalidArgument, BAD_URLS);
    let moved =
        client.member_update(added.id(), ["http://127.0.0.1:5".to_owned()]).await.expect("moved");
    let now = moved.members().iter().find(|member| member.id() == added.id()).expect("it exists");
    assert_eq!(now.peer_urls(), ["http://127.0.0.1:5"]);
    // All members return the same list.
    for member in 0..3 {
        let list = cluster.client(member).await;
        eventually(SOON, "the change is known everywhere", || {
            let mut list = list.clone();
            async move {
                let list = list.member_list().await.expect("a list");
                list.members()
                    .iter()
                    .any(|it| it.peer_urls() == ["http://127.0.0.1:5"])
                    .then_some(())
            }
        })
        .await;
    }
}

#[tokio::test]
async fn invalid_removals_and_promotions_are_refused() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let [first, second] = cluster.others(leader)[..] else { panic!("three members") };
    let mut client = cluster.client(leader).await;
    let ids = [id(&cluster, leader, first).await, id(&cluster, leader, second).await];
    refused(client.member_remove(7).await, Code::NotFound, NOT_FOUND);
    refused(client.member_remove(0).await, Code::NotFound, NOT_FOUND);
    refused(client.member_promote(7).await, Code::NotFound, NOT_FOUND);
    refused(client.member_promote(ids[0]).await, Code::FailedPrecondition, NOT_A_LEARNER);

    let options = || Some(MemberAddOptions::new().with_is_learner());
    let added =
        once_healthy(async || client.member_add(["http://127.0.0.1:1"], options()).await).await;
    let learner = added.expect("a learner").member().expect("the member").id();
    let another = client.member_add(["http://127.0.0.1:2"], options()).await;
    refused(another, Code::FailedPrecondition, TOO_MANY_LEARNERS);
    refused(client.member_promote(learner).await, Code::FailedPrecondition, NOT_IN_SYNC);
    client.member_remove(learner).await.expect("a learner may always go");
    refused(client.member_remove(learner).await, Code::NotFound, NOT_FOUND);

    cluster.kill(second);
    // A healthy cluster refuses a duplicate URL as such.
    let taken = peer_url(&cluster, first);
    let (code, text) = eventually(SOON, "the loss is noticed", || {
        let (mut client, taken) = (client.clone(), taken.clone());
        async move {
            let reported = status_of(client.member_add([taken], None).await);
            (reported.1 != URL_EXISTS).then_some(reported)
        }
    })
    .await;
    assert_eq!((code, text.as_str()), (Code::Unavailable, UNHEALTHY));
    // The dead member may be removed, but not a live one.
    refused(client.member_remove(ids[0]).await, Code::Unavailable, UNHEALTHY);
    client.member_remove(ids[1]).await.expect("the one that is down");
    put(&mut client, "still").await;
    remove(&cluster, leader, ids[0]).await;
    let last = id(&cluster, leader, leader).await;
    refused(client.member_remove(last).await, Code::Unknown, NOT_STARTED);
    put(&mut client, "alone").await;
}

#[tokio::test]
async fn leadership_moves_to_the_requested_member() {
    let mut cluster = Cluster::start(3).await;
    let mut load = Load::start(&cluster);
    load.wait_for_writes(50).await;
    let leader = cluster.leader().await;
    let [first, second] = cluster.others(leader)[..] else { panic!("three members") };
    let target = id(&cluster, leader, first).await;
    let (precondition, bad) = (Code::FailedPrecondition, "etcdserver: bad leader transferee");
    let mut client = cluster.client(leader).await;
    for unknown_id in [0, 7] {
        refused(client.move_leader(unknown_id).await, precondition, bad);
    }
    let asked = cluster.client(second).await.move_leader(target).await;
    refused(asked, precondition, "etcdserver: not leader");
    let own = id(&cluster, leader, leader).await;
    let reported = client.move_leader(own).await.expect("it leads already");
    assert!(reported.header().is_none(), "etcd answers without a header");
    load.probe(&cluster, &[second]).await;
    let asked = std::time::Instant::now();
    client.move_leader(target).await.expect("moved");
    assert_eq!(cluster.leader().await, first);
    load.wait_for_writes(50).await;
    let gap = load.longest_gap(&[second], asked);
    report(&format!("longest time without a write while leadership moved: {gap:?}"));
    report(&format!("{:?}", load.finish(&cluster).await));
}

/// Grows from one member to five and back, one at a time, with writes on all members.
#[tokio::test]
async fn a_cluster_grows_and_shrinks_under_load_and_loses_nothing() {
    let mut cluster = Cluster::start(1).await;
    let mut load = Load::start(&cluster);
    load.wait_for_writes(50).await;
    for size in 2..=5 {
        cluster.extend_deadline(Duration::from_secs(120));
        // Any member may be asked.
        let member = grow(&mut cluster, (size - 1) / 2, &[]).await;
        load.add(&cluster, member);
        load.wait_for_writes(50).await;
        let list = cluster.client(0).await.member_list().await.expect("a list");
        assert_eq!(list.members().len(), size);
        let started = |it: &&etcd_client::Member| !it.name().is_empty() && !it.is_learner();
        eventually(SOON, "all have started", || async {
            let list = cluster.client(0).await.member_list().await.expect("a list");
            (list.members().iter().filter(started).count() == size).then_some(())
        })
        .await;
    }
    let mut left: Vec<usize> = (0..5).collect();
    while left.len() > 1 {
        cluster.extend_deadline(Duration::from_secs(120));
        // Remove the leader, then the first follower, and so on.
        let leader = cluster.leader().await;
        let gone = if left.len() % 2 == 1 { leader } else { left[0] };
        let asked = *left.last().expect("some are left");
        remove(&cluster, asked, id(&cluster, asked, gone).await).await;
        assert_eq!(cluster.wait_for_exit(gone, AFTER_ELECTION).await, Exit::Code(0));
        left.retain(|member| *member != gone);
        load.wait_for_writes(50).await;
    }
    let survivor = left[0];
    let list = cluster.client(survivor).await.member_list().await.expect("a list");
    assert_eq!(list.members().len(), 1);
    report(&format!("grown to 5, shrunk to 1: {:?}", load.finish(&cluster.only(&left)).await));
}

#[tokio::test]
async fn a_dead_member_is_replaced_under_load() {
    let mut cluster = Cluster::start(3).await;
    let mut load = Load::start(&cluster);
    load.wait_for_writes(50).await;
    let dead = cluster.leader().await;
    let dead_id = id(&cluster, dead, dead).await;
    let others = cluster.others(dead);
    cluster.kill(dead);
    let asked = cluster.leader().await;
    // Without its data it is another member.
    std::fs::remove_dir_all(cluster.dir().join(cluster.name(dead))).expect("removed");
    let mut client = cluster.client(asked).await;
    remove(&cluster, asked, dead_id).await;
    let new = grow(&mut cluster, asked, &[]).await;
    load.add(&cluster, new);
    load.wait_for_writes(100).await;
    refused(client.member_remove(dead_id).await, Code::NotFound, NOT_FOUND);
    let members = [others[0], others[1], new];
    report(&format!("{:?}", load.finish(&cluster.only(&members)).await));
}

/// The log is short here, so that the learner needs the whole state.
#[tokio::test]
async fn a_learner_installs_a_snapshot_serves_only_local_reads_and_is_promoted() {
    let flags = ["--snapshot-count", "200"];
    let mut cluster = Cluster::start_with(3, &flags).await;
    let load = Load::start(&cluster);
    load.wait_for_writes(50).await;
    write_until_log_is_purged(&cluster, 0).await;
    let learner = cluster.prepare_another(&flags);
    let variables = add(&cluster, 0, learner, true).await;
    cluster.set_environment(learner, variables);
    cluster.spawn(learner);
    let mut client = cluster.client(learner).await;
    let local = || Some(GetOptions::new().with_serializable());
    eventually(AFTER_ELECTION, "the learner has the state", || {
        let mut client = client.clone();
        async move { client.get("load/counter0", local()).await.ok()?.kvs().first().map(drop) }
    })
    .await;
    assert!(installed_snapshot(&cluster, learner));
    let status = client.status().await.expect("a status");
    assert!(status.is_learner() && status.leader() != 0);
    for refusal in [
        client.get("a", None).await.map(drop),
        client.put("a", "b", None).await.map(drop),
        client.member_list().await.map(drop),
        client.lease_grant(10, None).await.map(drop),
        client.hash_kv(0).await.map(drop),
    ] {
        // Holdfast gives the code of etcd 3.5 only to the Go clients that expect it.
        refused(refusal, Code::FailedPrecondition, UNSUPPORTED_ON_LEARNER);
    }
    let (own, is_learner) = find_member(&cluster, 0, learner).await.expect("it is a member");
    assert!(is_learner);
    // A learner makes `status` ask for the list of members, but that must not require a password.
    let endpoints = format!("--endpoints={},{}", cluster.endpoint(0), cluster.endpoint(learner));
    let line = ["status", "--user=root", "--wait=1m", &endpoints].map(str::to_owned);
    let shown = run_to_end(cluster.dir(), &line, Duration::from_secs(90)).await.expect("it ends");
    assert!(shown.exit == Exit::Code(0) && shown.stdout.contains("learner"), "{shown:?}");
    let mut asked = cluster.client(0).await;
    let transfer = status_of(asked.move_leader(own).await);
    assert_eq!(transfer.0, Code::FailedPrecondition);
    // A learner that is killed in between catches up again.
    cluster.kill(learner);
    load.wait_for_writes(50).await;
    cluster.spawn(learner);
    eventually(AFTER_ELECTION, "it is in sync", || {
        let mut asked = asked.clone();
        async move {
            match asked.member_promote(own).await {
                Ok(_) => Some(()),
                Err(error) => {
                    refused::<()>(Err(error), Code::FailedPrecondition, NOT_IN_SYNC);
                    None
                }
            }
        }
    })
    .await;
    cluster.wait_until_serving(learner).await;
    let mut promotions = 0.0;
    for member in 0..3 {
        let counted = cluster.metric(member, "etcd_server_learner_promote_successes").await;
        promotions += counted.unwrap_or_default();
    }
    assert_eq!(promotions, 1.0, "the leader has counted it");
    put(&mut cluster.client(learner).await, "voting").await;
    assert_eq!(find_member(&cluster, learner, learner).await, Some((own, false)));
    report(&format!("{:?}", load.finish(&cluster).await));
}

#[tokio::test]
async fn a_member_behind_the_purged_log_installs_a_snapshot() {
    /// At this rate a transfer takes more than a minute.
    const SLOW_BYTES_PER_SECOND: u64 = 1 << 20;
    const FAST_BYTES_PER_SECOND: u64 = 1 << 30;
    let lagging = 2;
    let mut cluster = Cluster::prepare(3, &["--snapshot-count", "200"]);
    let proxy = Proxy::start(format!("127.0.0.1:{}", cluster.peer_port(lagging))).await;
    cluster.advertise_peer(lagging, &proxy.url());
    cluster.start_all().await;
    let load = Load::start(&cluster);
    load.wait_for_writes(100).await;
    cluster.kill(lagging);
    proxy.throttle_requests(SLOW_BYTES_PER_SECOND);
    let leader = cluster.leader().await;
    write_until_log_is_purged(&cluster, leader).await;
    load.wait_for_writes(50).await;
    // An interrupted transfer starts again.
    let staged = cluster.data_dir(lagging).join("state/state-2");
    cluster.spawn(lagging);
    let has_begun = || async { staged.exists().then_some(()) };
    eventually(AFTER_ELECTION, "the transfer begins", has_begun).await;
    cluster.kill(lagging);
    assert!(!installed_snapshot(&cluster, lagging), "the transfer has ended before the kill");
    proxy.throttle_requests(FAST_BYTES_PER_SECOND);
    cluster.restart(lagging).await;
    load.wait_for_writes(100).await;
    assert!(installed_snapshot(&cluster, lagging));
    report(&format!("{:?}", load.finish(&cluster).await));
}

#[tokio::test]
async fn a_removed_member_exits_cannot_rejoin_and_causes_no_election() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let [gone, stays] = cluster.others(leader)[..] else { panic!("three members") };
    let gone_id = id(&cluster, leader, gone).await;
    // The member is down during its removal, so it is not notified.
    cluster.kill(gone);
    let mut client = cluster.client(stays).await;
    eventually(HEALTHY_TIMEOUT, "it is removed", || {
        let mut client = client.clone();
        async move { client.member_remove(gone_id).await.ok() }
    })
    .await;
    let term = client.status().await.expect("a status").raft_term();
    for _ in 0..2 {
        cluster.spawn(gone);
        let exit = cluster.wait_for_exit(gone, AFTER_ELECTION).await;
        let printed = cluster.log(gone);
        assert!(printed.contains("removed"), "{printed}");
        assert_eq!(exit, Exit::Code(2));
        let last = printed.lines().last().unwrap_or_default();
        assert!(last.contains("permanently removed from the cluster"), "{last}");
    }
    put(&mut client, "undisturbed").await;
    assert_eq!(client.status().await.expect("a status").raft_term(), term, "no election");
    // Without its data it is refused too, both as a founder and as a joining member.
    std::fs::remove_dir_all(cluster.dir().join(cluster.name(gone))).expect("removed");
    let finished = run_to_end(cluster.dir(), cluster.arguments(gone), REFUSAL_TIMEOUT).await;
    refuses(finished, "permanently removed from the cluster");
    cluster.set_flag(gone, "--initial-cluster-state", "existing");
    let finished = run_to_end(cluster.dir(), cluster.arguments(gone), REFUSAL_TIMEOUT).await;
    refuses(finished, "add it first");
    // Its metrics are removed too.
    let page = within(SOON, "the metrics", cluster.metrics(leader)).await.expect("metrics");
    assert!(page.contains("etcd_network_peer_sent_bytes_total"), "{page}");
    assert!(!page.contains(&format!("\"{gone_id:x}\"")), "{page}");
}

/// Asserts a refusal to start whose last line contains `reason`.
#[track_caller]
fn refuses(finished: Option<Finished>, reason: &str) {
    let finished = finished.expect("the member started although it must refuse");
    assert!(!matches!(finished.exit, Exit::Code(0) | Exit::Signal(_)), "{finished:?}");
    let last = finished.stderr.lines().next_back().unwrap_or_default();
    assert!(last.contains(reason), "{reason}: {finished:?}");
}

#[tokio::test]
async fn an_unexpected_member_cannot_join() {
    let mut cluster = Cluster::start(1).await;
    let new = cluster.prepare_another(&[]);
    let name = cluster.name(new).to_owned();
    let (theirs, own) = (peer_url(&cluster, 0), peer_url(&cluster, new));
    let (dir, flags) = (cluster.dir().to_owned(), cluster.arguments(new).to_vec());
    let joining = |initial: &str| {
        let mut arguments = flags.clone();
        for (flag, value) in [
            ("--name", name.as_str()),
            ("--initial-advertise-peer-urls", &own),
            ("--initial-cluster", initial),
            ("--initial-cluster-state", "existing"),
        ] {
            arguments.extend([flag.to_owned(), value.to_owned()]);
        }
        arguments
    };
    let start = async |initial: &str| run_to_end(&dir, &joining(initial), REFUSAL_TIMEOUT).await;
    let both = format!("m1={theirs},{name}={own}");
    refuses(start(&both).await, "add it first");
    refuses(start(&format!("x=http://127.0.0.1:1,{name}={own}")).await, "none of the members");
    let variables = add(&cluster, 0, new, false).await;
    let third = format!("{both},x=http://127.0.0.1:1");
    refuses(start(&third).await, "make them equal");

    cluster.set_environment(new, variables);
    cluster.spawn(new);
    cluster.wait_until_serving(new).await;
    // A restart contacts no other member; the other one is down.
    cluster.kill_all();
    cluster.spawn(new);
    cluster.spawn(0);
    cluster.wait_until_serving(new).await;
    put(&mut cluster.client(new).await, "restarted").await;
    cluster.kill(new);
    std::fs::remove_dir_all(cluster.dir().join(&name)).expect("removed");
    let finished = run_to_end(cluster.dir(), &joining(&both), REFUSAL_TIMEOUT).await;
    refuses(finished, "has lost its data");
}

#[tokio::test]
async fn a_member_moves_to_another_url() {
    let mut cluster = Cluster::start(3).await;
    let load = Load::start(&cluster);
    let leader = cluster.leader().await;
    let moves = cluster.others(leader)[0];
    let moved_id = id(&cluster, leader, moves).await;
    load.wait_for_writes(50).await;
    cluster.kill(moves);
    let spare = holdfast_e2e::ports::Port::reserve();
    let url = spare.url();
    let mut client = cluster.client(cluster.others(moves)[0]).await;
    client.member_update(moved_id, [url.clone()]).await.expect("updated");
    cluster.set_flag(moves, "--listen-peer-urls", &url);
    cluster.restart(moves).await;
    load.wait_for_writes(50).await;
    // The quorum now depends on this member's vote.
    let other = cluster.others(moves).into_iter().find(|it| *it != leader).expect("three");
    cluster.kill(other);
    put(&mut cluster.client(moves).await, "moved").await;
    cluster.restart(other).await;
    report(&format!("{:?}", load.finish(&cluster).await));
}

/// A cluster of one takes writes while the second is added and has not started.
#[tokio::test]
async fn an_added_member_that_has_not_started_costs_no_quorum() {
    let mut cluster = Cluster::start(1).await;
    let new = cluster.prepare_another(&[]);
    let variables = add(&cluster, 0, new, false).await;
    let mut client = cluster.client(0).await;
    put(&mut client, "k").await;
    cluster.kill(0);
    cluster.restart(0).await;
    put(&mut client, "k").await;
    cluster.set_environment(new, variables);
    cluster.spawn(new);
    cluster.wait_until_serving(new).await;
    put(&mut cluster.client(new).await, "k").await;
}

/// The leader dies during a change that another member received. Afterwards all members or none have applied it,
/// exactly once, and an acknowledged change is applied.
#[tokio::test]
async fn a_change_is_made_once_or_not_at_all_when_the_leader_dies() {
    let mut cluster = Cluster::start_with(3, &["--strict-reconfig-check=false"]).await;
    let load = Load::start(&cluster);
    let (mut interrupted, mut made, mut reported) = (0, 0, 0);
    for round in 0..8u64 {
        cluster.extend_deadline(Duration::from_secs(120));
        load.wait_for_writes(20).await;
        let leader = cluster.leader().await;
        let others = cluster.others(leader);
        let mut asked = cluster.client(others[0]).await;
        let url = format!("http://127.0.0.1:{}", round + 1);
        let change = tokio::spawn({
            let url = url.clone();
            let learner = MemberAddOptions::new().with_is_learner();
            async move { asked.member_add([url], Some(learner)).await }
        });
        tokio::time::sleep(Duration::from_millis(round * 2)).await;
        interrupted += usize::from(!change.is_finished());
        cluster.kill(leader);
        let answer = within(SOON, "an answer", change).await.expect("no panic").ok();
        cluster.restart(leader).await;
        let mut found = Vec::new();
        for member in 0..3 {
            let client = cluster.client(member).await;
            // After a linearizable read, any committed change is applied.
            client.clone().get("a", None).await.expect("a read");
            let list = client.clone().member_list().await.expect("a list");
            let those: Vec<u64> = list
                .members()
                .iter()
                .filter(|it| it.peer_urls() == [url.clone()])
                .map(|it| it.id())
                .collect();
            assert!(those.len() <= 1, "made twice: {list:?}");
            found.push(those);
        }
        assert!(found.iter().all(|those| *those == found[0]), "{found:?}");
        if let Some(answer) = &answer {
            let id = answer.member().expect("the member").id();
            assert_eq!(found[0], [id], "the change was acknowledged");
            reported += 1;
        }
        for id in &found[0] {
            made += 1;
            cluster.client(0).await.member_remove(*id).await.expect("removed");
        }
    }
    report(&format!("of 8 changes {made} were made, {reported} were acknowledged"));
    assert!(interrupted > 0 && made > 0, "{interrupted} changes were open at a kill");
    report(&format!("{:?}", load.finish(&cluster).await));
}

/// All Pods of a StatefulSet share their flags, so none can be told to join.
#[tokio::test]
async fn a_founder_that_was_removed_and_added_joins_with_its_flags_but_only_once() {
    let mut cluster = Cluster::start(3).await;
    put(&mut cluster.client(0).await, "before").await;
    let founder = id(&cluster, 0, 2).await;
    let lose_data = |cluster: &mut Cluster| {
        cluster.kill(2);
        std::fs::remove_dir_all(cluster.data_dir(2)).expect("removed");
    };
    let is_refused = async |cluster: &Cluster, reason| {
        refuses(run_to_end(cluster.dir(), cluster.arguments(2), REFUSAL_TIMEOUT).await, reason);
    };
    lose_data(&mut cluster);
    is_refused(&cluster, "has lost its data").await;
    remove(&cluster, 0, founder).await;
    is_refused(&cluster, "permanently removed").await;
    add(&cluster, 0, 2, false).await;
    let added = id(&cluster, 0, 2).await;

    // One of two voters cannot know whether the new member has voted.
    cluster.kill(1);
    is_refused(&cluster, "no majority of the others responds").await;
    cluster.restart(1).await;

    // With an empty directory it learns only from the refusal that it is no founder.
    std::fs::remove_dir_all(cluster.data_dir(2)).expect("removed");
    cluster.restart(2).await;
    cluster.kill(2);
    cluster.restart(2).await;
    let mut client = cluster.client(2).await;
    let read = client.get("before", None).await.expect("read");
    assert_eq!((read.count(), read.header().map(|header| header.member_id())), (1, Some(added)));
    assert_ne!(added, founder);

    // The new member has confirmed entries, so it cannot return without them either.
    lose_data(&mut cluster);
    for _ in 0..2 {
        is_refused(&cluster, "has lost its data").await;
    }
    remove(&cluster, 0, added).await;
    add(&cluster, 0, 2, false).await;
    cluster.restart(2).await;
}
