//! Members that change their address or their disk, in the order that the operator prefers.

use std::time::Duration;

use holdfast_e2e::check::{AFTER_ELECTION, SOON, eventually, within};
use holdfast_e2e::ports::Port;
use holdfast_e2e::process::{Exit, run_to_end};
use holdfast_e2e::{Cluster, Etcdctl};

/// The timeout for a start that must fail.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(15);

async fn member_id(cluster: &Cluster, member: usize) -> u64 {
    let status = cluster.client(member).await.status().await.expect("a status");
    status.header().expect("a header").member_id()
}

/// Updates the peer URL of `member` to `url`, through `member` itself.
async fn announce(cluster: &Cluster, member: usize, url: &str) {
    let id = member_id(cluster, member).await;
    let mut client = cluster.client(member).await;
    let updated = within(SOON, "the update", client.member_update(id, [url.to_owned()]))
        .await
        .expect("updated");
    let moved = updated.members().iter().find(|it| it.id() == id).expect("it is a member");
    assert_eq!(moved.peer_urls(), [url]);
}

/// Writes through `member`, which must know the leader and be known to it.
async fn writes(cluster: &Cluster, member: usize) {
    let mut client = cluster.client(member).await;
    within(SOON, "a put", client.put("written", "", None)).await.expect("a put");
}

/// Gives a member that is down another address in all its flags.
fn start_at(cluster: &mut Cluster, member: usize, url: &str) {
    let flags = cluster.arguments(member);
    let value = |flag: &str| {
        let at = flags.iter().position(|it| it == flag).expect("it has the flag");
        flags[at + 1].clone()
    };
    let (before, initial) = (value("--initial-advertise-peer-urls"), value("--initial-cluster"));
    let initial = initial.replace(&before, url);
    for (flag, value) in [
        ("--listen-peer-urls", url),
        ("--initial-advertise-peer-urls", url),
        ("--initial-cluster", &initial),
    ] {
        cluster.set_flag(member, flag, value);
    }
}

#[tokio::test]
async fn a_member_announces_its_new_address_itself_before_or_after_it_restarts_there() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let ports = [Port::reserve(), Port::reserve()];
    let moves = cluster.others(leader)[0];
    announce(&cluster, moves, &ports[0].url()).await;
    writes(&cluster, moves).await;
    cluster.terminate(moves, AFTER_ELECTION).await;
    start_at(&mut cluster, moves, &ports[0].url());
    cluster.restart(moves).await;

    cluster.terminate(moves, AFTER_ELECTION).await;
    start_at(&mut cluster, moves, &ports[1].url());
    cluster.spawn(moves);
    // It serves without a leader after a while.
    eventually(AFTER_ELECTION, "the member responds", || async {
        let status = async { cluster.client(moves).await.status().await.ok() };
        tokio::time::timeout(Duration::from_secs(1), status).await.ok().flatten().map(drop)
    })
    .await;
    announce(&cluster, moves, &ports[1].url()).await;
    cluster.wait_until_serving(moves).await;
    // It counts: without it there would be no quorum.
    cluster.kill(cluster.others(moves)[0]);
    eventually(AFTER_ELECTION, "a write", || async {
        let mut client = cluster.client(moves).await;
        tokio::time::timeout(SOON, client.put("k", "v", None)).await.ok()?.ok().map(drop)
    })
    .await;
}

/// Something has started the member on its new disk before it was replaced, and it was refused.
#[tokio::test]
async fn a_replaced_member_starts_on_a_disk_that_was_tried_before() {
    let mut cluster = Cluster::start(3).await;
    let id = member_id(&cluster, 2).await;
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.data_dir(2)).expect("removed");
    let refused = run_to_end(cluster.dir(), cluster.arguments(2), REFUSAL_TIMEOUT).await;
    let refused = refused.expect("it has lost its data");
    assert!(matches!(refused.exit, Exit::Code(1..)), "{refused:?}");

    let ctl = Etcdctl::member(&cluster, 0);
    let urls = format!("--peer-urls=http://127.0.0.1:{}", cluster.peer_port(2));
    for change in
        [["member", "remove", &format!("{id:x}")].to_vec(), vec!["member", "add", "m3", &urls]]
    {
        eventually(AFTER_ELECTION, "a change of the members", || async {
            (ctl.run(&change).code == Some(0)).then_some(())
        })
        .await;
    }
    cluster.set_flag(2, "--initial-cluster-state", "existing");
    cluster.restart(2).await;
    assert_ne!(member_id(&cluster, 2).await, id);
    writes(&cluster, 2).await;
}

/// The member waits until the old one has stopped.
#[tokio::test]
async fn a_member_of_a_new_cluster_waits_for_an_address_that_an_old_cluster_has() {
    let mut old = Cluster::start(1).await;
    let mut new = Cluster::prepare(2, &[]);
    let (first, address) = (new.peer_port(0), old.peer_port(0));
    let before = format!("http://127.0.0.1:{first}");
    let initial = new.arguments(1).iter().find(|it| it.starts_with("m1=")).expect("a list").clone();
    let initial = initial.replace(&before, &format!("http://127.0.0.1:{address}"));
    new.set_flag(1, "--initial-cluster", &initial);
    start_at(&mut new, 0, &format!("http://127.0.0.1:{address}"));
    new.spawn(1);
    eventually(SOON, "it has found the other", || async {
        new.log(1).contains("a member of another cluster").then_some(())
    })
    .await;
    old.kill(0);
    new.spawn(0);
    new.wait_until_serving(0).await;
    new.wait_until_serving(1).await;
}
