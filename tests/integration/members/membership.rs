//! Changes of membership that are requested on several members at the same time.

use super::scripted::ScriptedCluster;
use super::*;
use holdfast_node::{Change, ChangeFailure, ChangeRefusal};

fn add(port: usize, learner: bool) -> Change {
    Change::Add { peer_urls: vec![format!("http://127.0.0.1:{port}")], learner }
}

/// Each of many simultaneous changes on all members is made once, and all members return the same list.
#[tokio::test]
async fn simultaneous_changes_are_made_one_after_another() {
    const EACH: usize = 4;
    let cluster = cluster(3, &["--strict-reconfig-check=false"]).await;
    let calls = (0..3 * EACH).map(|n| {
        let node = cluster[n % 3].node().clone();
        async move { node.members.change_members(add(n + 1, false)).await }
    });
    let made = within("the changes", futures::future::join_all(calls)).await;
    let mut ids: Vec<_> = made.into_iter().map(|changed| changed.unwrap().id).collect();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 3 * EACH);
    for member in &cluster {
        member.node().reader.read_barrier().await.unwrap();
        let members = member.node().replica.members();
        assert_eq!(members.len(), 3 + 3 * EACH);
        let unstarted = members.iter().filter(|member| member.name.is_empty());
        assert_eq!(unstarted.count(), 3 * EACH);
    }
    // Removes the same member through all members. Only one call succeeds.
    let removals = cluster.iter().map(|member| {
        let node = member.node().clone();
        let id = ids[0];
        async move { node.members.change_members(Change::Remove { id }).await }
    });
    let removals = within("the removals", futures::future::join_all(removals)).await;
    let refused = ChangeFailure::Refused(ChangeRefusal::NotFound);
    let done = removals.iter().filter(|removal| removal.is_ok()).count();
    assert_eq!(done, 1, "{removals:?}");
    assert!(removals.iter().flat_map(|removal| removal.as_ref().err()).all(|it| *it == refused));
    for member in cluster {
        member.kill().await;
    }
}

/// Only one of the calls that add the last allowed learner succeeds.
#[tokio::test]
async fn rules_also_apply_to_simultaneous_changes() {
    let flags = ["--strict-reconfig-check=false", "--max-learners=2"];
    let cluster = cluster(3, &flags).await;
    let calls = (0..6).map(|n| {
        let node = cluster[n % 3].node().clone();
        async move { node.members.change_members(add(n + 1, true)).await }
    });
    let made = within("the changes", futures::future::join_all(calls)).await;
    assert_eq!(made.iter().filter(|made| made.is_ok()).count(), 2, "{made:?}");
    let refused = ChangeFailure::Refused(ChangeRefusal::TooManyLearners);
    assert!(made.iter().flat_map(|made| made.as_ref().err()).all(|failure| *failure == refused));
    for member in cluster {
        member.kill().await;
    }
}

/// Two of three members are running, so the second must not be removed, although it did not answer the last
/// ping.
#[tokio::test]
async fn a_member_that_is_back_is_not_treated_as_one_that_is_down() {
    let cluster = ScriptedCluster::new().await;
    let node = &cluster.member.node;
    cluster.third.script.send_modify(|script| script.pings = false);
    let calls = cluster.third.received.borrow().pings;
    cluster.third.wait_for("a call", |received| received.pings > calls).await;
    cluster.settle().await;
    // The next ping follows half a second later.
    cluster.third.script.send_modify(|script| script.pings = true);
    let id = node.replica.members().into_iter().find(|member| member.name == "m2").unwrap().id;
    let removed = within("an answer", node.members.change_members(Change::Remove { id })).await;
    assert_eq!(removed.err(), Some(ChangeFailure::Refused(ChangeRefusal::Unhealthy)));
    cluster.member.stop().await;
}
