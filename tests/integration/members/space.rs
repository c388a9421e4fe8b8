//! Quota and alarms.

use futures::{StreamExt, stream};
use tonic::{Code, Status};

use super::*;
use holdfast_messages::pb::etcdserverpb::alarm_request::AlarmAction;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::request_op::Request;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, DeleteRangeRequest,
    PutRequest, RequestOp, StatusRequest, StatusResponse, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use holdfast_messages::pb::holdfastpb::AcquireRequest;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, UnlockRequest};

const QUOTA_BYTES: i64 = 1 << 20;
const QUOTA: &str = "--quota-backend-bytes=1048576";
const KEEPS_HISTORY: &str = "--holdfast-compact-when-full=false";

fn put(key: impl Into<bytes::Bytes>, value_bytes: usize) -> PutRequest {
    PutRequest { key: key.into(), value: vec![7; value_bytes].into(), ..Default::default() }
}

fn code_and_message(status: Status) -> (Code, String) {
    (status.code(), status.message().to_owned())
}

async fn status(channel: &Channel) -> StatusResponse {
    MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await.unwrap().into_inner()
}

fn request(action: AlarmAction, member_id: u64, alarm: AlarmType) -> AlarmRequest {
    AlarmRequest { action: action.into(), member_id, alarm: alarm.into() }
}

#[tokio::test]
async fn a_full_store_refuses_writes_until_it_is_compacted() {
    let cluster = cluster(3, &[QUOTA, KEEPS_HISTORY]).await;
    for member in &cluster {
        latest(member).await;
    }
    let mut channels = Vec::new();
    for member in &cluster {
        channels.push(member.connect().await);
    }
    let no_space =
        (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded".to_owned());
    // Writes through a follower, so that a member other than the leader raises the alarm.
    let leads = |n: usize| cluster[n].node().replica.role().leader;
    let asked = (0..3).find(|n| leads(*n) != Some(cluster[*n].node().identity().member_id));
    let asked = asked.expect("a follower");
    let mut kv = KvClient::new(channels[asked].clone());
    let mut written = 0;
    let refused = loop {
        match kv.put(put("k", 50_000)).await {
            Ok(_) => written += 1,
            Err(status) => break code_and_message(status),
        }
    };
    assert_eq!(refused, no_space);
    assert_eq!(written, QUOTA_BYTES / 50_257, "as many as fit");
    let raised = AlarmMember {
        member_id: cluster[asked].node().identity().member_id.0,
        alarm: AlarmType::Nospace.into(),
    };
    let error = format!("memberID:{} alarm:NOSPACE", raised.member_id);
    for (member, channel) in cluster.iter().zip(&channels) {
        let mut alarms = MaintenanceClient::new(channel.clone());
        let listed = alarms.alarm(request(AlarmAction::Get, 0, AlarmType::None)).await.unwrap();
        assert_eq!(listed.into_inner().alarms, [raised]);
        let shown = status(channel).await;
        assert_eq!((shown.errors, shown.db_size_quota), (vec![error.clone()], QUOTA_BYTES));
        assert!(shown.db_size_in_use <= shown.db_size && shown.db_size_in_use <= QUOTA_BYTES);
        assert_eq!(
            code_and_message(KvClient::new(channel.clone()).put(put("s", 0)).await.unwrap_err()),
            no_space
        );
        assert_eq!(member.node().replica.used_bytes(), cluster[asked].node().replica.used_bytes());
    }

    // Commands that free space work immediately.
    let delete = DeleteRangeRequest { key: "k".into(), ..Default::default() };
    let deleted = kv.delete_range(delete).await.unwrap().into_inner();
    let revision = deleted.header.unwrap().revision;
    kv.compact(CompactionRequest { revision, physical: false }).await.unwrap();
    assert!(status(&channels[asked]).await.db_size_in_use < 10_000);
    alarm_ends(&cluster[asked]).await;
    for channel in &channels {
        KvClient::new(channel.clone())
            .put(put("k", 50_000))
            .await
            .expect("writes are accepted again");
    }
    assert!(status(&channels[asked]).await.errors.is_empty());
}

async fn alarm_ends(member: &Running) {
    let node = member.node();
    eventually(node, "the alarm ends", || node.alarms().is_empty().then_some(())).await;
}

/// Writes distinct keys with empty values until the store is full.
async fn fill(member: &Running) -> KvClient<Channel> {
    latest(member).await;
    let mut kv = KvClient::new(member.connect().await);
    for round in 0.. {
        let operation = |n| RequestOp {
            request: Some(Request::RequestPut(put(format!("live/{round}/{n}"), 0))),
        };
        let txn = TxnRequest { success: (0..100).map(operation).collect(), ..Default::default() };
        if kv.txn(txn).await.is_err() {
            break;
        }
    }
    assert_eq!(member.node().alarms().len(), 1);
    kv
}

/// Deletes the keys of [`fill`] in one revision, and returns it. Their tombstones are as large as they were.
async fn delete_all(kv: &mut KvClient<Channel>) -> i64 {
    let (key, range_end) = ("live/".into(), "live0".into());
    let deleted = kv.delete_range(DeleteRangeRequest { key, range_end, ..Default::default() });
    deleted.await.unwrap().into_inner().header.unwrap().revision
}

#[tokio::test]
async fn a_full_store_grants_locks_on_all_members_unless_an_operator_has_raised_the_alarm() {
    let cluster = cluster(3, &[QUOTA]).await;
    let mut kv = fill(&cluster[0]).await;
    let lock = |name: String| LockRequest { name: name.into(), lease: 0 };
    let acquire =
        |name: String| AcquireRequest { name: name.into(), ttl_seconds: 60, ..Default::default() };
    for (n, member) in cluster.iter().enumerate() {
        latest(member).await;
        let channel = member.connect().await;
        LockClient::new(channel.clone()).lock(lock(format!("lock{n}"))).await.unwrap();
        LocksClient::new(channel).acquire(acquire(format!("acquire{n}"))).await.unwrap();
        let mut session = super::sessions::Stream::open_as(member, "").await;
        session.take(1, &[(&format!("session{n}"), (1, 1))]).await;
    }
    assert_eq!(kv.put(put("k", 0)).await.unwrap_err().code(), Code::ResourceExhausted);

    let channel = cluster[0].connect().await;
    let raise = request(AlarmAction::Activate, 1, AlarmType::Nospace);
    MaintenanceClient::new(channel.clone()).alarm(raise).await.unwrap();
    let refused = LockClient::new(channel.clone()).lock(lock("m".into())).await.unwrap_err();
    let no_space = "etcdserver: mvcc: database space exceeded".to_owned();
    assert_eq!(code_and_message(refused), (Code::Unknown, no_space));
    let refused = LocksClient::new(channel).acquire(acquire("m".into())).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(refused.message().contains("NOSPACE"), "{refused}");
}

#[tokio::test]
async fn the_history_of_locks_uses_up_the_reserve_only_if_it_must_be_kept() {
    for (flags, expected) in [(&[QUOTA][..], 40), (&[QUOTA, KEEPS_HISTORY], 14)] {
        let cluster = cluster(1, flags).await;
        fill(&cluster[0]).await;
        let mut client = LockClient::new(cluster[0].connect().await);
        let lock = LockRequest { name: vec![b'n'; 500_000].into(), lease: 0 };
        let mut granted = 0;
        while granted < 40
            && let Ok(held) = client.lock(lock.clone()).await
        {
            client.unlock(UnlockRequest { key: held.into_inner().key }).await.unwrap();
            granted += 1;
        }
        assert_eq!((granted, cluster[0].node().alarms().len()), (expected, 1));
    }
}

#[tokio::test]
async fn a_burst_of_large_writes_on_all_members_waits_for_compactions() {
    let cluster = cluster(3, &[QUOTA]).await;
    let writers = (0..6).map(async |writer| {
        let mut kv = KvClient::new(cluster[writer % 3].connect().await);
        for _ in 0..20 {
            kv.put(put(format!("k{writer}"), 60_000)).await.expect("history makes way");
        }
    });
    futures::future::join_all(writers).await;
    let node = cluster[0].node();
    node.reader.read_barrier().await.unwrap();
    assert_eq!(node.alarms(), []);
    let is_below = || (node.replica.used_bytes() < QUOTA_BYTES as u64 * 8 / 10).then_some(());
    eventually(node, "the leader compacts below 80 %", is_below).await;
    assert!(node.replica.used_bytes() > QUOTA_BYTES as u64 / 2, "recent history is kept");
}

#[tokio::test]
async fn deleting_keys_ends_the_alarm_and_watches_follow() {
    let cluster = cluster(1, &[QUOTA]).await;
    let mut kv = fill(&cluster[0]).await;
    let revision = delete_all(&mut kv).await;
    alarm_ends(&cluster[0]).await;
    // A progress request waits until the watches have reached the revision of the store.
    let request = |union| WatchRequest { request_union: Some(union) };
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    let requests =
        [RequestUnion::CreateRequest(create), RequestUnion::ProgressRequest(Default::default())];
    let requests = stream::iter(requests.map(request)).chain(stream::pending());
    let mut watch = WatchClient::new(cluster[0].connect().await);
    let mut responses = watch.watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    let progress = within("progress", responses.message()).await.unwrap().unwrap();
    assert_eq!(progress.header.unwrap().revision, revision + 1);
    kv.put(put("k", 500_000)).await.expect("there is room");
}

#[tokio::test]
async fn a_cluster_that_keeps_its_history_has_room_after_a_compaction_at_a_large_delete() {
    let cluster = cluster(1, &[QUOTA, KEEPS_HISTORY]).await;
    let mut kv = fill(&cluster[0]).await;
    let revision = delete_all(&mut kv).await;
    kv.compact(CompactionRequest { revision, physical: false }).await.unwrap();
    alarm_ends(&cluster[0]).await;
    kv.put(put("k", 500_000)).await.expect("there is room");
}

#[tokio::test]
async fn the_leader_clears_the_alarm_of_a_dead_member_and_leaves_that_of_an_operator() {
    let mut cluster = cluster(3, &[QUOTA]).await;
    fill(&cluster[2]).await;
    cluster.pop().unwrap().kill().await;
    let (node, channel) = (cluster[0].node(), cluster[0].connect().await);
    let raise = request(AlarmAction::Activate, node.identity().member_id.0, AlarmType::Nospace);
    let mut maintenance = MaintenanceClient::new(channel.clone());
    within("a leader", async { while maintenance.alarm(raise).await.is_err() {} }).await;
    delete_all(&mut KvClient::new(channel)).await;
    let only = || <[_; 1]>::try_from(node.alarms()).ok();
    let [left] = eventually(node, "one alarm ends", only).await;
    assert_eq!(left.member, node.identity().member_id);
}

#[tokio::test]
async fn a_write_that_can_never_fit_is_refused_without_an_alarm() {
    let cluster = cluster(1, &[QUOTA]).await;
    let mut kv = KvClient::new(cluster[0].connect().await);
    assert_eq!(kv.put(put("k", 1 << 20)).await.unwrap_err().code(), Code::ResourceExhausted);
    assert_eq!(cluster[0].node().alarms(), []);
}

#[tokio::test]
async fn without_a_quota_nothing_is_refused() {
    let cluster = cluster(1, &["--quota-backend-bytes=-1"]).await;
    let channel = cluster[0].connect().await;
    for _ in 0..3 {
        KvClient::new(channel.clone()).put(put("k", 1 << 20)).await.unwrap();
    }
    assert_eq!(status(&channel).await.db_size_quota, 0);
}

/// Bytes that do not compress.
fn noise(seed: &mut u64, len: usize) -> bytes::Bytes {
    let next = |_| {
        *seed = seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        (*seed >> 40) as u8
    };
    (0..len).map(next).collect()
}

#[tokio::test]
async fn compacted_data_is_removed_from_disk_without_a_restart() {
    const TXNS: usize = 400;
    const PUTS: usize = 100;
    let cluster = cluster(1, &[]).await;
    let channel = cluster[0].connect().await;
    let mut kv = KvClient::new(channel.clone());
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let mut seed = 1;
    for n in 0..TXNS {
        let operation = |at: usize| {
            let key = format!("k{:06}", n * PUTS + at).into();
            let put = PutRequest { key, value: noise(&mut seed, 400), ..put("", 0) };
            RequestOp { request: Some(Request::RequestPut(put)) }
        };
        let success = (0..PUTS).map(operation).collect();
        kv.txn(TxnRequest { success, ..Default::default() }).await.unwrap();
    }
    let disk_bytes = || cluster[0].node().replica.writer.size_bytes();
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
    let full = disk_bytes();
    assert!(full > (TXNS * PUTS * 400) as u64, "{full}");
    let delete =
        DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    kv.delete_range(delete).await.unwrap();
    let after = kv.put(put("rest", 1)).await.unwrap().into_inner().header.unwrap().revision;
    let backup = cluster[0].node().image();
    kv.compact(CompactionRequest { revision: after, physical: false }).await.unwrap();
    assert!(status(&channel).await.db_size_in_use < 10_000, "at once");
    let is_removing = || cluster[0].node().replica.meters().removing_history.get() == 1;
    let begun = async {
        while !is_removing() {
            status(&channel).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, begun).await.expect("the removal waits for the backup");
    drop(backup);
    let started_at = tokio::time::Instant::now();
    let reclaimed = async {
        while is_removing() || disk_bytes() > full / 4 {
            kv.put(put("rest", 1)).await.unwrap();
            maintenance.defragment(DefragmentRequest {}).await.unwrap();
        }
    };
    // sled may run `sync` here, which waits for all writes of the machine, such as those of a parallel build.
    tokio::time::timeout(10 * TEST_TIMEOUT, reclaimed).await.expect("disk space is reclaimed");
    let (left, took) = (disk_bytes(), started_at.elapsed());
    println!("of {full} bytes on disk {left} are left after {took:?}");
    assert!(status(&channel).await.db_size <= left as i64);
}

#[tokio::test]
async fn puts_that_keep_their_value_count_it_against_the_quota() {
    const VALUE_BYTES: usize = 200_000;
    let cluster = cluster(1, &[QUOTA, KEEPS_HISTORY]).await;
    let mut kv = KvClient::new(cluster[0].connect().await);
    kv.put(put("k", VALUE_BYTES)).await.unwrap();
    let puts = (0..200).map(|_| {
        let (mut kv, put) = (kv.clone(), PutRequest { ignore_value: true, ..put("k", 0) });
        async move { kv.put(put).await }
    });
    let answers = within("the answers", futures::future::join_all(puts)).await;
    assert!(answers.iter().any(Result::is_ok));
    let used_bytes = cluster[0].node().replica.used_bytes() as usize;
    // Those in flight may exceed it.
    assert!(used_bytes < QUOTA_BYTES as usize + 17 * VALUE_BYTES, "{used_bytes}");
}
