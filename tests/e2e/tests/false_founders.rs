//! Members whose outdated settings would found a second cluster, and the true clusters that must not be taken for one.

use std::fs;
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_e2e::certificates::Authority;
use holdfast_e2e::check::{AFTER_ELECTION, eventually};
use holdfast_e2e::process::{Finished, run_to_end};
use holdfast_e2e::program::program;
use holdfast_e2e::raw::{RawConnection, grpc_frame};
use holdfast_e2e::{Cluster, Exit};

/// Changes of membership do not wait until the members have been connected for five seconds.
const QUICK_CHANGES: [&str; 1] = ["--strict-reconfig-check=false"];
const STOPPED: &str = "it has bootstrapped a second cluster";
const NOTE: &str = "could bootstrap a second cluster";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40);

/// Runs the command `line`, followed by `flags`.
async fn run(cluster: &Cluster, line: &str, flags: &[String]) -> Finished {
    let words = Vec::from_iter(line.split(' ').map(str::to_owned).chain(flags.to_vec()));
    run_to_end(cluster.dir(), &words, COMMAND_TIMEOUT).await.expect("the command ends")
}

/// The output of a command that succeeds through `member`.
async fn ask(cluster: &Cluster, member: usize, line: &str) -> String {
    let line = format!("{line} --command-timeout=20s --endpoints={}", cluster.endpoint(member));
    let finished = run(cluster, &line, &[]).await;
    assert_eq!(finished.exit, Exit::Code(0), "{line}: {finished:?}");
    finished.stdout
}

/// The output of `status`, once it succeeds and all members vote.
async fn settled(cluster: &Cluster, member: usize) -> String {
    let line = format!("status --endpoints={}", cluster.endpoint(member));
    eventually(AFTER_ELECTION, "all members vote", || async {
        let Finished { exit, stdout, .. } = run(cluster, &line, &[]).await;
        (exit == Exit::Code(0) && !stdout.contains("learner")).then_some(stdout)
    })
    .await
}

/// Starts `member` with the settings that a command has `printed`, in place of its own.
async fn join(cluster: &mut Cluster, member: usize, printed: &str) {
    let variables = printed.lines().filter_map(|line| line.strip_prefix("ETCD_")?.split_once('='));
    let variables = Vec::from_iter(variables);
    assert_eq!(variables.len(), 4, "{printed}");
    for (name, value) in variables {
        let flag = format!("--{}", name.to_lowercase().replace('_', "-"));
        match cluster.arguments(member).contains(&flag) {
            true => cluster.set_flag(member, &flag, value.trim_matches('"')),
            false => cluster.add_flags(member, &[&flag, value.trim_matches('"')]),
        }
    }
    cluster.restart(member).await;
    settled(cluster, member).await;
}

/// Adds two members that run `program`, and puts the key `kept`.
async fn grow(cluster: &mut Cluster, program: &Path) {
    for _ in 0..2 {
        let new = cluster.prepare_another_program(program, &QUICK_CHANGES);
        let line =
            format!("member add {} --peer-urls={}", cluster.name(new), cluster.peer_url(new));
        let printed = ask(cluster, 0, &line).await;
        join(cluster, new, &printed).await;
    }
    ask(cluster, 0, "put kept yes").await;
}

async fn grown_from(founders: usize) -> Cluster {
    let mut cluster = Cluster::start_with(founders, &QUICK_CHANGES).await;
    grow(&mut cluster, program()).await;
    cluster
}

fn lose_disk(cluster: &mut Cluster, member: usize) {
    cluster.kill(member);
    fs::remove_dir_all(cluster.data_dir(member)).expect("it had data");
}

/// Removes `member` through the newest one, and deletes its data.
async fn retire(cluster: &mut Cluster, member: usize) {
    lose_disk(cluster, member);
    let newest = cluster.size() - 1;
    cluster.wait_until_serving(newest).await;
    ask(cluster, newest, &format!("member remove {}", cluster.name(member))).await;
}

async fn restore(cluster: &Cluster, member: usize) {
    let restored = run(cluster, "restore saved.db", cluster.arguments(member)).await;
    assert_eq!(restored.exit, Exit::Code(0), "{restored:?}");
}

async fn assert_stops(cluster: &mut Cluster, member: usize) {
    assert_eq!(cluster.wait_for_exit(member, AFTER_ELECTION).await, Exit::Code(2));
    let log = cluster.log(member);
    assert!(log.lines().last().is_some_and(|last| last.contains(STOPPED)), "{log}");
}

async fn assert_has_data(cluster: &Cluster, member: usize) {
    assert!(ask(cluster, member, "get kept").await.contains("yes"));
}

#[tokio::test]
async fn a_replaced_first_member_stops_with_its_old_settings_and_joins_with_the_printed_ones() {
    let mut cluster = grown_from(1).await;
    lose_disk(&mut cluster, 0);
    cluster.wait_until_serving(1).await;
    let printed = ask(&cluster, 1, "member replace m1").await;
    cluster.spawn(0);
    assert_stops(&mut cluster, 0).await;

    fs::remove_dir_all(cluster.data_dir(0)).expect("it has data");
    join(&mut cluster, 0, &printed).await;
    assert_has_data(&cluster, 0).await;
}

#[tokio::test]
async fn status_names_outdated_settings_until_they_are_corrected() {
    let mut cluster = Cluster::start_with(1, &QUICK_CHANGES).await;
    assert!(!settled(&cluster, 0).await.contains(NOTE));
    grow(&mut cluster, program()).await;
    let status = settled(&cluster, 1).await;
    assert!(status.contains(&format!("note: m1 {NOTE}")), "{status}");
    assert_eq!(status.matches(NOTE).count(), 1, "{status}");

    cluster.kill(0);
    cluster.set_flag(0, "--initial-cluster-state", "existing");
    cluster.restart(0).await;
    assert!(!settled(&cluster, 1).await.contains(NOTE));
    lose_disk(&mut cluster, 0);
    cluster.spawn(0);
    assert!(!cluster.serves_or_exits(0).await);
}

/// The leader's entries race with the founder's own election, so this tries several times.
async fn never_rejoins_beside(others: &Path) {
    let mut cluster = Cluster::start_program(others, 1, &QUICK_CHANGES).await;
    grow(&mut cluster, others).await;
    cluster.kill(0);
    cluster.set_program(0, program());
    cluster.wait_until_serving(1).await;
    for _ in 0..5 {
        fs::remove_dir_all(cluster.data_dir(0)).expect("it has data");
        cluster.spawn(0);
        assert_stops(&mut cluster, 0).await;
    }
    assert_has_data(&cluster, 1).await;
}

#[tokio::test]
async fn a_first_member_without_data_never_rejoins_under_its_old_id() {
    never_rejoins_beside(program()).await;
}

#[tokio::test]
async fn a_false_founder_that_is_found_late_stays_stopped_and_keeps_its_data() {
    let mut cluster = grown_from(1).await;
    lose_disk(&mut cluster, 0);
    cluster.kill_all();
    cluster.restart(0).await;
    ask(&cluster, 0, "put second written").await;
    cluster.kill(0);
    cluster.restart(0).await;
    cluster.spawn(1);
    cluster.spawn(2);
    assert_stops(&mut cluster, 0).await;
    assert_has_data(&cluster, 1).await;

    cluster.kill_all();
    cluster.spawn(0);
    assert_stops(&mut cluster, 0).await;
    assert!(run(&cluster, "check", cluster.arguments(0)).await.stdout.contains(STOPPED));
    fs::remove_file(cluster.data_dir(0).join("false-founder")).expect("the mark exists");
    cluster.restart(0).await;
    assert!(ask(&cluster, 0, "get second").await.contains("written"));
}

#[tokio::test]
async fn the_last_founder_begins_no_cluster_with_the_retired_ones() {
    let mut cluster = grown_from(3).await;
    assert!(!settled(&cluster, 4).await.contains(NOTE));
    retire(&mut cluster, 0).await;
    retire(&mut cluster, 1).await;
    assert!(settled(&cluster, 4).await.contains(&format!("m3 {NOTE}")));
    lose_disk(&mut cluster, 2);
    cluster.wait_until_serving(4).await;
    let printed = ask(&cluster, 4, "member replace m3").await;
    for member in [2, 0, 1] {
        cluster.spawn(member);
        cluster.wait_for_log(member, "its cluster already runs with other members").await;
    }
    for member in 0..3 {
        assert!(!cluster.serves(member).await);
    }
    cluster.kill(2);
    join(&mut cluster, 2, &printed).await;
    assert_has_data(&cluster, 2).await;
}

#[tokio::test]
async fn retired_founders_all_stop_if_the_cluster_has_the_address_of_one() {
    let mut cluster = grown_from(3).await;
    for member in 0..3 {
        retire(&mut cluster, member).await;
    }
    cluster.kill_all();
    (0..3).for_each(|member| cluster.spawn(member));
    for member in 0..3 {
        cluster.wait_until_serving(member).await;
    }
    for member in [3, 4] {
        let listed = [0, 3, 4].map(|it| format!("{}={}", cluster.name(it), cluster.peer_url(it)));
        cluster.set_flag(member, "--initial-cluster", &listed.join(","));
        cluster.spawn(member);
    }
    for member in 0..3 {
        assert_stops(&mut cluster, member).await;
    }
    assert_has_data(&cluster, 3).await;
}

#[tokio::test]
async fn the_first_member_of_a_restored_cluster_stops_too() {
    let mut cluster = Cluster::start_with(1, &QUICK_CHANGES).await;
    ask(&cluster, 0, "snapshot save saved.db").await;
    lose_disk(&mut cluster, 0);
    restore(&cluster, 0).await;
    cluster.restart(0).await;
    grow(&mut cluster, program()).await;
    lose_disk(&mut cluster, 0);
    cluster.spawn(0);
    assert_stops(&mut cluster, 0).await;
    assert_has_data(&cluster, 1).await;
}

/// Both clusters advertise the same URL, as those with default flags do, so all their ids are equal.
#[tokio::test]
async fn a_mistyped_member_add_stops_no_cluster_with_the_same_flags() {
    let mut cluster = grown_from(1).await;
    let identity = cluster.identity(0);
    let shared = identity.chunks(2).filter(|pair| pair[0] != "--data-dir").flatten();
    let namesake = cluster.prepare_another(&Vec::from_iter(shared.map(String::as_str)));
    cluster.restart(namesake).await;
    ask(&cluster, 0, &format!("member add x --peer-urls={}", cluster.peer_url(namesake))).await;
    for member in 0..3 {
        // This is logged after several seconds of pings.
        cluster
            .wait_for_log(member, "another cluster that was bootstrapped with the same flags")
            .await;
        assert_has_data(&cluster, member).await;
    }
    ask(&cluster, namesake, "put still serving").await;
}

/// The ping is that of a larger cluster with equal flags in another network, whose DNS record is stale.
#[tokio::test]
async fn a_caller_that_cannot_be_called_back_stops_no_established_cluster() {
    let (mut cluster, mut client) = Cluster::single().await;
    let written = client.put("kept", "yes", None).await.expect("it serves");
    let header = written.header().expect("a header");
    cluster.kill(0);
    cluster.restart(0).await;
    let closed = holdfast_e2e::ports::Port::reserve();
    let url = format!("http://127.0.0.1:{}", closed.number());
    let sender = serde_json::json!({"peer_url": url, "has_quorum": true}).to_string();
    let metadata = [
        ("holdfast-cluster", &*header.cluster_id().to_string()),
        ("holdfast-member", &*header.member_id().to_string()),
        ("holdfast-origin", "4"),
        ("holdfast-incarnation", "5"),
        ("holdfast-sender-bin", &*STANDARD.encode(sender)),
    ];
    let mut peer = RawConnection::open(cluster.peer_port(0)).await;
    let ping = peer.call_with("/holdfast.peer.v1.Membership/Ping", &metadata, grpc_frame(&[]));
    // The member refuses it, perhaps before it has read the request.
    _ = ping.await;
    cluster.wait_for_log(0, "does not respond at its own URL").await;
    assert_has_data(&cluster, 0).await;
}

#[tokio::test]
async fn old_members_beside_a_restored_cluster_stop_nothing() {
    let mut cluster = grown_from(1).await;
    ask(&cluster, 0, "snapshot save saved.db").await;
    lose_disk(&mut cluster, 0);
    cluster.kill_all();
    restore(&cluster, 0).await;
    cluster.start_all().await;
    for member in [1, 2] {
        cluster.wait_for_log(member, "cluster ID mismatch").await;
    }
    for member in 0..3 {
        assert_has_data(&cluster, member).await;
    }
}

/// The founder gains a secure listener, while the others still ping its plain one.
#[tokio::test]
async fn with_tls_a_caller_without_a_certificate_stops_nothing() {
    let mut cluster = grown_from(1).await;
    lose_disk(&mut cluster, 0);
    cluster.kill_all();
    let (authority, port) = (Authority::new(), holdfast_e2e::ports::Port::reserve());
    secure_peer_port(&mut cluster, 0, &authority);
    let both = format!("{},https://127.0.0.1:{}", cluster.peer_url(0), port.number());
    cluster.set_flag(0, "--listen-peer-urls", &both);
    cluster.restart(0).await;
    cluster.spawn(1);
    cluster.wait_for_log(1, "another cluster that was bootstrapped with the same flags").await;
    ask(&cluster, 0, "put still serving").await;
}

#[tokio::test]
async fn with_tls_a_member_with_a_certificate_stops_a_false_founder() {
    let (mut cluster, authority) = (Cluster::prepare(1, &QUICK_CHANGES), Authority::new());
    let url = secure_peer_port(&mut cluster, 0, &authority);
    cluster.advertise_peer(0, &url);
    cluster.start_all().await;
    let second = cluster.prepare_another(&[]);
    let url = secure_peer_port(&mut cluster, second, &authority);
    let printed = ask(&cluster, 0, &format!("member add m2 --peer-urls={url}")).await;
    join(&mut cluster, second, &printed).await;
    lose_disk(&mut cluster, 0);
    cluster.spawn(0);
    assert_stops(&mut cluster, 0).await;
}

/// Makes `member` demand certificates at its peer port, and returns the URL of that port.
fn secure_peer_port(cluster: &mut Cluster, member: usize, authority: &Authority) -> String {
    let name = cluster.name(member).to_owned();
    authority.sign(&name);
    cluster.add_flags(member, &["--peer-cert-file", &authority.file(&name)]);
    cluster.add_flags(member, &["--peer-key-file", &authority.file(&format!("{name}.key"))]);
    cluster.add_flags(member, &["--peer-trusted-ca-file", &authority.file("ca")]);
    let url = cluster.peer_url(member).replace("http:", "https:");
    cluster.set_flag(member, "--listen-peer-urls", &url);
    url
}

#[tokio::test]
async fn a_forgotten_force_new_cluster_splits_off_no_replaced_or_restored_member() {
    let mut cluster = Cluster::start_with(3, &QUICK_CHANGES).await;
    cluster.add_flags(0, &["--force-new-cluster"]);
    for state in ["existing", "new"] {
        cluster.set_flag(0, "--initial-cluster-state", state);
        lose_disk(&mut cluster, 0);
        cluster.wait_until_serving(1).await;
        ask(&cluster, 1, "member replace m1").await;
        cluster.restart(0).await;
        cluster.kill(0);
        cluster.restart(0).await;
        assert_eq!(ask(&cluster, 0, "member list").await.lines().count(), 3);
        settled(&cluster, 1).await;
    }

    ask(&cluster, 0, "snapshot save saved.db").await;
    for member in 0..3 {
        lose_disk(&mut cluster, member);
        restore(&cluster, member).await;
    }
    cluster.start_all().await;
    assert_eq!(ask(&cluster, 0, "member list").await.lines().count(), 3);
}
