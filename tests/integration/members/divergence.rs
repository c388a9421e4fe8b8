//! Members whose states differ although they have the same log.

use tonic::Code;

use super::*;
use holdfast_messages::pb::etcdserverpb::alarm_request::AlarmAction;
use holdfast_messages::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::request_op::Request;
use holdfast_messages::pb::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, Compare, DeleteRangeRequest, HashKvRequest,
    PutRequest, RequestOp, TxnRequest,
};
use holdfast_state_machine::{Alarm, AlarmKind};

fn put(key: impl Into<bytes::Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: "v".into(), ..Default::default() }
}

fn corrupt(member: &Running) -> Alarm {
    Alarm { member: member.node().identity().member_id, kind: AlarmKind::Corrupt }
}

fn alarms(node: &Node) -> Vec<Alarm> {
    node.inspect().alarms().collect()
}

/// The position of the leader in `cluster`.
fn leader(cluster: &[Running]) -> usize {
    let leader = cluster[0].node().replica.leader().expect("a leader");
    let leads = |member: &Running| member.node().identity().member_id == leader;
    cluster.iter().position(leads).expect("a member of the cluster")
}

async fn refused(channel: Channel) -> (Code, String) {
    let status = KvClient::new(channel).put(put("other")).await.unwrap_err();
    (status.code(), status.message().to_owned())
}

async fn disarm(channel: Channel, alarm: Alarm) {
    let request = AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        member_id: alarm.member.0,
        alarm: AlarmType::Corrupt.into(),
    };
    let disarmed = MaintenanceClient::new(channel).alarm(request).await.unwrap().into_inner();
    assert_eq!(disarmed.alarms.len(), 1);
}

#[tokio::test]
async fn a_diverged_member_stops_and_the_others_continue() {
    for differing_leads in [false, true] {
        let mut cluster = cluster(3, &[]).await;
        let leads = leader(&cluster);
        let mut differing = cluster.remove(if differing_leads { leads } else { (leads + 1) % 3 });
        let node = differing.node().clone();
        let alarm = Alarm { member: node.identity().member_id, kind: AlarmKind::Diverged };

        let mut kv = KvClient::new(cluster[0].connect().await);
        let written = kv.put(put("k")).await.unwrap().into_inner().header.unwrap().revision;
        eventually(&node, "the key", || (node.store().revision() >= written).then_some(())).await;
        node.inspect().lose(b"k");
        kv.put(put("k")).await.expect("not detected yet");

        let reason = within("the end of the member", differing.server.faults.wait()).await;
        assert!(reason.contains("differs from the majority's"), "{reason}");
        assert!(*node.replica.stopping().borrow(), "it serves clients");
        for member in &cluster {
            let raised = || (alarms(member.node()) == [alarm]).then_some(());
            eventually(member.node(), "only this alarm", raised).await;
            let channel = member.connect().await;
            KvClient::new(channel.clone()).put(put("other")).await.expect("a majority agrees");
            let request = AlarmRequest::default();
            let listed = MaintenanceClient::new(channel).alarm(request).await.unwrap().into_inner();
            let [listed] = &listed.alarms[..] else { panic!("not one alarm: {listed:?}") };
            assert_eq!((listed.member_id, listed.alarm()), (alarm.member.0, AlarmType::Corrupt));
        }
        disarm(cluster[0].connect().await, alarm).await;
        assert_eq!(alarms(cluster[0].node()), []);
        differing.kill().await;
    }
}

#[tokio::test]
async fn two_diverged_members_both_raise_the_alarm_and_continue() {
    let cluster = cluster(2, &[]).await;
    let channel = cluster[0].connect().await;
    let mut kv = KvClient::new(channel.clone());
    kv.put(put("k")).await.unwrap();
    let node = cluster[1].node();
    eventually(node, "the key", || node.replica.view().get(b"k")).await;
    node.inspect().lose(b"k");
    kv.put(put("k")).await.expect("not detected yet");
    let mut both = [corrupt(&cluster[0]), corrupt(&cluster[1])];
    both.sort_unstable();
    for member in &cluster {
        let node = member.node();
        eventually(node, "both alarms", || (alarms(node) == both).then_some(())).await;
        let refused = refused(member.connect().await).await;
        assert_eq!(refused, (Code::DataLoss, "etcdserver: corrupt cluster".to_owned()));
        assert!(!*node.replica.stopping().borrow(), "neither state is known to be wrong");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_return_the_same_hash_for_every_readable_revision() {
    const WRITES: i64 = 150;
    let cluster = cluster(3, &["--snapshot-count=100"]).await;
    let writers = cluster.iter().enumerate().map(async |(writer, member)| {
        let mut kv = KvClient::new(member.connect().await);
        for n in 0..WRITES {
            let key = format!("k{}", (n * 7 + writer as i64) % 13);
            match n % 5 {
                0 => {
                    let key = key.into();
                    let range_end = "k5".into();
                    let delete = DeleteRangeRequest { key, range_end, ..Default::default() };
                    kv.delete_range(delete).await.map(drop).unwrap();
                }
                1 => {
                    let operation =
                        |request| vec![RequestOp { request: Some(Request::RequestPut(request)) }];
                    let compare = Compare {
                        key: key.clone().into(),
                        target: CompareTarget::Version.into(),
                        result: CompareResult::Greater.into(),
                        target_union: Some(TargetUnion::Version(1)),
                        ..Default::default()
                    };
                    let txn = TxnRequest {
                        compare: vec![compare],
                        success: operation(put("changed")),
                        failure: operation(put(key)),
                    };
                    kv.txn(txn).await.map(drop).unwrap();
                }
                _ => kv.put(put(key)).await.map(drop).unwrap(),
            }
            if n == WRITES / 2 && writer == 0 {
                let revision = member.node().store().revision() - 20;
                let compact = CompactionRequest { revision, physical: false };
                kv.compact(compact).await.unwrap();
            }
        }
    });
    within("the writes", futures::future::join_all(writers)).await;
    for member in &cluster {
        member.node().reader.read_barrier().await.unwrap();
    }
    let mut clients = Vec::new();
    for member in &cluster {
        clients.push(MaintenanceClient::new(member.connect().await));
    }
    let store = cluster[0].node().store();
    assert!(store.compacted() > 0);
    for revision in store.compacted()..=store.revision() {
        let mut hashes = Vec::new();
        for client in &mut clients {
            let answer = client.hash_kv(HashKvRequest { revision }).await.unwrap().into_inner();
            hashes.push((answer.hash, answer.compact_revision));
        }
        hashes.dedup();
        assert_eq!(hashes.len(), 1, "at revision {revision}");
    }
    let applied = cluster.iter().map(|member| member.node().replica.applied_index()).max().unwrap();
    let mut digests = Vec::new();
    for member in &cluster {
        member.node().replica.wait_applied_with_timeout(applied).await.unwrap();
        digests.push((member.node().replica.applied_index(), member.node().inspect().digest()));
    }
    digests.dedup();
    assert_eq!(digests.len(), 1);
}
