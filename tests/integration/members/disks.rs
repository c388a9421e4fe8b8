//! What clients see of members with low and full disks. The simulation covers their combinations with other faults.

use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Code, Request, Status};

use super::failover::{Stalling, StallingVfs, leader_of, seen, with_disks};
use super::leaderless::end_of;
use super::*;
use holdfast_member::node::DiskSpace;
use holdfast_rpc::pb::etcdserverpb::kv_client::KvClient;
use holdfast_rpc::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_rpc::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_rpc::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_rpc::pb::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, SnapshotRequest, StatusRequest,
    WatchCreateRequest, WatchRequest, watch_request,
};
use holdfast_rpc::pb::v3lockpb::lock_client::LockClient;
use holdfast_rpc::pb::v3lockpb::{LockRequest, UnlockRequest};
use holdfast_state::types::LeaseId;

/// Returns when `member` has noticed it.
async fn leave(member: &Running, disk: &Stalling, room: DiskSpace) {
    let free_mib: u64 = match room {
        DiskSpace::Full => 100,
        DiskSpace::Low => 200,
        DiskSpace::Enough => 1_000,
    };
    *disk.free_bytes.lock().unwrap() = Some(free_mib << 20);
    seen("the free space", || (member.node().disk().room == room).then_some(())).await;
}

async fn put(member: &Running) -> Result<(), Status> {
    let request = PutRequest { key: "k".into(), ..Default::default() };
    within("a put", KvClient::new(member.connect().await).put(request)).await.map(drop)
}

async fn accepts_puts(member: &Running) {
    within("a put succeeds", async {
        while put(member).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

async fn grant(member: &Running, id: i64) {
    let request = LeaseGrantRequest { id, ttl: 600 };
    LeaseClient::new(member.connect().await).lease_grant(request).await.unwrap();
}

async fn lock(member: &Running, lease: i64) -> Result<Bytes, Status> {
    let request = LockRequest { name: "m".into(), lease };
    let locked = within("a lock", LockClient::new(member.connect().await).lock(request)).await;
    Ok(locked?.into_inner().key)
}

async fn unlock(member: &Running, key: Bytes) {
    LockClient::new(member.connect().await).unlock(UnlockRequest { key }).await.unwrap();
}

fn assert_sent_away(status: Status) {
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert!(status.message().contains("the disk of this member is full"), "{status}");
}

#[tokio::test]
#[ignore = "real clock"]
async fn a_full_follower_sends_its_clients_away_with_their_places_and_returns() {
    let (members, disks) = with_disks().await;
    let leader = leader_of(&members).await;
    let (sound, full, disk) =
        (&members[leader], &members[(leader + 1) % 3], &disks[(leader + 1) % 3]);
    tokio::join!(grant(sound, 1), grant(sound, 2));
    let held = lock(sound, 1).await.unwrap();
    let mut watches = Vec::new();
    for requires_leader in ["false", "true"] {
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request_union = Some(watch_request::RequestUnion::CreateRequest(create));
        let mut request =
            Request::new(stream::iter([WatchRequest { request_union }]).chain(stream::pending()));
        request.metadata_mut().insert("hasleader", requires_leader.parse().unwrap());
        watches.push(WatchClient::new(full.connect().await).watch(request).await.unwrap());
    }
    let token = |member: &Running| member.node().view().get(b"m/2").map(|it| it.create_revision());
    let fill = async {
        let queued = eventually(full.node(), "the waiter", || token(full)).await;
        leave(full, disk, DiskSpace::Full).await;
        queued
    };
    let (waited, queued) = tokio::join!(lock(full, 2), fill);

    assert_sent_away(waited.unwrap_err());
    for watch in &mut watches {
        assert_sent_away(end_of(watch.get_mut()).await);
    }
    assert_sent_away(put(full).await.unwrap_err());
    assert_eq!(super::http::ask_at(&full.endpoint, "GET /readyz").await.status, 503);
    let mut of_etcd = Request::new(PutRequest { key: "k".into(), ..Default::default() });
    of_etcd.metadata_mut().insert("client-api-version", "3.5".parse().unwrap());
    let refusal = KvClient::new(full.connect().await).put(of_etcd).await.unwrap_err();
    assert_eq!(
        (refusal.code(), refusal.message()),
        (Code::Unavailable, "there is no connection available")
    );

    leave(full, disk, DiskSpace::Enough).await;
    accepts_puts(full).await;
    unlock(sound, held).await;
    lock(sound, 2).await.unwrap();
    assert_eq!(token(sound), Some(queued));
}

#[tokio::test]
#[ignore = "real clock"]
async fn only_a_low_leader_refuses_growth_and_it_still_serves_locks() {
    let (members, disks) = with_disks().await;
    let leader = leader_of(&members).await;
    for follower in [(leader + 1) % 3, (leader + 2) % 3] {
        leave(&members[follower], &disks[follower], DiskSpace::Low).await;
        put(&members[follower]).await.unwrap();
    }
    leave(&members[leader], &disks[leader], DiskSpace::Low).await;
    for (member, lease) in members.iter().zip(1..) {
        assert!(put(member).await.unwrap_err().message().ends_with("database space exceeded"));
        grant(member, lease).await;
        let key = lock(member, lease).await.unwrap();
        assert_eq!(member.node().lease_renew(LeaseId(lease)).await, Ok(Some(600)));
        unlock(member, key).await;
    }
    let freed = (leader + 1) % 3;
    leave(&members[freed], &disks[freed], DiskSpace::Enough).await;
    accepts_puts(&members[leader]).await;
    assert_eq!(leader_of(&members).await, freed);
}

#[tokio::test]
#[ignore = "real clock"]
async fn members_that_are_all_full_can_be_read_and_saved_and_recover_with_a_majority() {
    let (members, disks) = with_disks().await;
    for member in &members {
        put(member).await.unwrap();
    }
    for (member, disk) in members.iter().zip(&disks) {
        leave(member, disk, DiskSpace::Full).await;
    }
    for member in &members {
        seen("the end of its service", || member.node().is_out_of_service().then_some(())).await;
        let channel = member.connect().await;
        let (mut kv, mut maintenance) =
            (KvClient::new(channel.clone()), MaintenanceClient::new(channel));
        let read =
            |serializable| RangeRequest { key: "k".into(), serializable, ..Default::default() };
        assert_eq!(kv.range(read(true)).await.unwrap().get_ref().count, 1);
        assert_eq!(kv.range(read(false)).await.unwrap_err().code(), Code::Unavailable);
        let errors = maintenance.status(StatusRequest {}).await.unwrap().into_inner().errors;
        assert!(errors.iter().any(|it| it.contains("is full")), "{errors:?}");
        let pieces = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        let pieces: Vec<_> = pieces.try_collect().await.unwrap();
        assert_eq!(pieces.last().unwrap().remaining_bytes, 0);
    }
    for (member, disk) in members.iter().zip(&disks).skip(1) {
        leave(member, disk, DiskSpace::Enough).await;
    }
    accepts_puts(&members[1]).await;
}

#[tokio::test]
#[ignore = "real clock"]
async fn the_only_voter_keeps_its_holders_on_a_full_disk() {
    let disk = Arc::new(Stalling::default());
    let members = cluster_of(1, &[], async |it| it.vfs = Arc::new(StallingVfs(disk.clone()))).await;
    let member = &members[0];
    grant(member, 1).await;
    let key = lock(member, 1).await.unwrap();
    leave(member, &disk, DiskSpace::Full).await;
    assert_eq!(put(member).await.unwrap_err().code(), Code::ResourceExhausted);
    assert_eq!(member.node().lease_renew(LeaseId(1)).await, Ok(Some(600)));
    unlock(member, key).await;
}
