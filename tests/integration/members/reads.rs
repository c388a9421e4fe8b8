//! Linearizable reads: the leader's confirmation, and the order of competing clients.

use super::scripted::ScriptedCluster;
use super::*;
use holdfast_base::types::{LeaseId, MemberId};
use holdfast_messages::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};
use holdfast_mvcc::Put;
use holdfast_raft::types::Vote;
use holdfast_state_machine::Command;

/// The follower accepts two entries, then votes for another leader, and its answers arrive late. The commit
/// index that was sent between them has the same last entry as the second one. If the second answer counted
/// for it, it would confirm a read that began after the election.
#[tokio::test]
async fn an_answer_from_before_an_election_does_not_confirm_a_later_read() {
    let cluster = ScriptedCluster::new().await;
    let follower = &cluster.second;
    let node = &cluster.member.node;
    let last = node.replica.applied_index();
    follower
        .script
        .send_modify(|script| (script.entries_up_to, script.heartbeats_up_to) = (last, 0));
    let put = |key: &'static str| {
        let node = node.clone();
        let value = Some(key.into());
        let put = Put { key: key.into(), value, lease: Some(LeaseId::NONE), prev_kv: false };
        tokio::spawn(async move { node.proposer.propose(None, Command::put(put)).await.unwrap() })
    };
    let first = put("a");
    follower.wait_for("the first entry", |received| received.last_entry > last).await;
    let second = put("b");
    follower.wait_for("the second entry", |received| received.last_entry > last + 1).await;

    // The follower votes for another leader at this point.
    let reading = node.clone();
    let read = tokio::spawn(async move { reading.reader.read_barrier().await });
    cluster.settle().await;
    let commits = follower.received.borrow().lone_commits;
    follower.script.send_modify(|script| script.entries_up_to = last + 1);
    within("the first write", first).await.unwrap();
    follower.wait_for("its commit", |received| received.lone_commits > commits).await;
    follower.script.send_modify(|script| script.entries_up_to = last + 2);
    within("the second write", second).await.unwrap();
    cluster.settle().await;
    assert!(!read.is_finished(), "a majority follows another leader");

    let newer = Vote::new(node.replica.role().term + 1, 7);
    follower.script.send_modify(|script| {
        (script.heartbeats_up_to, script.follows) = (usize::MAX, Some(newer))
    });
    let me = node.identity().member_id;
    let mut role = node.replica.watch_role();
    within("its end", role.wait_for(|role| role.leader != Some(me))).await.unwrap();
    cluster.settle().await;
    assert!(!read.is_finished());
    read.abort();
    cluster.member.stop().await;
}

/// openraft takes the late answer to one heartbeat for that to the next. The follower may have voted between them.
#[tokio::test]
async fn the_late_answer_to_a_heartbeat_does_not_confirm_a_later_read() {
    // With a longer timeout, the leader would replace the stream before it sends the next heartbeat.
    let cluster = ScriptedCluster::with_election_timeout(Duration::from_secs(8)).await;
    let follower = &cluster.second;
    let answer_and_await_next = async |count: usize| {
        let before = follower.received.borrow().heartbeats;
        follower.script.send_modify(|script| script.heartbeats_up_to = count);
        follower.wait_for("a heartbeat", |received| received.heartbeats > before).await;
    };
    answer_and_await_next(0).await;
    let before_read = follower.received.borrow().heartbeats;
    let node = cluster.member.node.clone();
    let read = tokio::spawn(async move { node.reader.read_barrier().await });
    answer_and_await_next(0).await;
    answer_and_await_next(before_read).await;
    cluster.settle().await;
    assert!(!read.is_finished(), "no heartbeat since its start is answered");

    follower.script.send_modify(|script| script.heartbeats_up_to = usize::MAX);
    within("the read", read).await.unwrap().unwrap();
    cluster.member.stop().await;
}

#[tokio::test]
async fn a_follower_confirms_its_own_read_only_as_a_voter_of_the_same_term() {
    let cluster = ScriptedCluster::new().await;
    let node = &cluster.member.node;
    let (term, last) = (node.replica.role().term, node.replica.applied_index());
    cluster
        .second
        .script
        .send_modify(|script| (script.entries_up_to, script.heartbeats_up_to) = (last, 0));
    let mut members = node.replica.members().into_iter().map(|member| member.id);
    let voter = members.find(|id| *id != node.identity().member_id).unwrap();
    let unconfirmed = [(voter, 0), (voter, term + 1), (MemberId(7), term)].map(|(member, term)| {
        let node = node.clone();
        tokio::spawn(async move { node.reader.confirm_for_follower(member, term).await })
    });
    let point =
        within("a read without heartbeats", node.reader.confirm_for_follower(voter, term)).await;
    assert!(point.unwrap().index >= last);
    cluster.settle().await;
    for read in unconfirmed {
        assert!(!read.is_finished(), "no majority has confirmed it");
        read.abort();
    }
    cluster.member.stop().await;
}

/// Both clients have failed to change the key. So the second may read it only after the first has written it,
/// or, as here, after 5 ms.
#[tokio::test]
async fn clients_that_compete_for_a_key_read_it_in_turn() {
    let members = cluster(1, &[]).await;
    let mut clients = Vec::new();
    for _ in 0..2 {
        clients.push(KvClient::new(members[0].connect().await));
    }
    let put = PutRequest { key: "hot".into(), ..PutRequest::default() };
    clients[0].put(put.clone()).await.unwrap();
    let absent = Compare {
        key: "hot".into(),
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Compare::default()
    };
    let create = TxnRequest {
        compare: vec![absent],
        success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
        failure: Vec::new(),
    };
    for client in &mut clients {
        assert!(!client.txn(create.clone()).await.unwrap().get_ref().succeeded);
    }
    let started_at = tokio::time::Instant::now();
    for client in &mut clients {
        let read = RangeRequest { key: "hot".into(), ..RangeRequest::default() };
        within("a read", client.range(read)).await.unwrap();
    }
    assert!(started_at.elapsed() >= Duration::from_millis(5), "{:?}", started_at.elapsed());
    for member in members {
        member.kill().await;
    }
}
