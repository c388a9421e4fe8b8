//! What clients see of members with low and full disks. The simulation covers their combinations with other faults.

use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Code, Request, Status};

use super::failover::{Stalling, StallingVfs, UnblockOnDrop, leader_of, seen, with_disks};
use super::leaderless::end_of;
use super::*;
use holdfast_base::types::LeaseId;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, SnapshotRequest, StatusRequest,
    WatchCreateRequest, WatchRequest, watch_request,
};
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, UnlockRequest};
use holdfast_raft::replica::disk_space::DiskSpace;

/// Returns when `member` has noticed it.
async fn leave(member: &Running, disk: &Stalling, room: DiskSpace) {
    let free_mib: u64 = match room {
        DiskSpace::Full => 100,
        DiskSpace::Low => 200,
        DiskSpace::Enough => 1_000,
    };
    *disk.free_bytes.lock().unwrap() = Some(free_mib << 20);
    seen("the free space", || (member.node().replica.disk().room == room).then_some(())).await;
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

async fn refuses_puts(member: &Running) {
    within("a put is refused", async {
        while !put(member).await.is_err_and(|it| it.message().ends_with("database space exceeded"))
        {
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
    let token =
        |member: &Running| member.node().replica.view().get(b"m/2").map(|it| it.create_revision());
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
async fn a_low_majority_refuses_growth_and_still_serves_locks() {
    let (members, disks) = with_disks().await;
    let leader = leader_of(&members).await;
    let [freed, other] = [(leader + 1) % 3, (leader + 2) % 3];
    leave(&members[freed], &disks[freed], DiskSpace::Low).await;
    put(&members[freed]).await.unwrap();
    leave(&members[other], &disks[other], DiskSpace::Low).await;
    refuses_puts(&members[leader]).await;
    assert!(put(&members[freed]).await.unwrap_err().message().ends_with("database space exceeded"));
    leave(&members[leader], &disks[leader], DiskSpace::Low).await;
    for (member, lease) in members.iter().zip(1..) {
        assert!(put(member).await.unwrap_err().message().ends_with("database space exceeded"));
        grant(member, lease).await;
        let key = lock(member, lease).await.unwrap();
        assert_eq!(member.node().leases.lease_renew(LeaseId(lease)).await, Ok(Some(600)));
        unlock(member, key).await;
    }
    leave(&members[freed], &disks[freed], DiskSpace::Enough).await;
    let successor = Some(members[freed].node().identity().member_id);
    seen("the hand-over", || (members[leader].node().replica.leader() == successor).then_some(()))
        .await;
    leave(&members[other], &disks[other], DiskSpace::Enough).await;
    accepts_puts(&members[leader]).await;
}

#[tokio::test]
async fn a_low_disk_gives_up_history_although_that_does_not_end_the_shortage() {
    let disk = Arc::new(Stalling::default());
    let members = cluster_of(1, &[], async |it| it.vfs = Arc::new(StallingVfs(disk.clone()))).await;
    let mut kv = KvClient::new(members[0].connect().await);
    for _ in 0..12 {
        let value = vec![0; 1 << 20].into();
        kv.put(PutRequest { key: "k".into(), value, ..Default::default() }).await.unwrap();
    }
    leave(&members[0], &disk, DiskSpace::Low).await;
    let used_mib = || members[0].node().compactor.store_size().used_bytes >> 20;
    assert!(members[0].node().compactor.store_size().compacts);
    seen("a compaction", || (used_mib() < 10).then_some(())).await;
    assert!(used_mib() > 5, "the newest history stays");
}

#[tokio::test]
async fn a_member_that_keeps_all_history_refuses_locks_before_its_disk_is_full() {
    let (disk, flags) = (Arc::new(Stalling::default()), ["--holdfast-compact-when-full=false"]);
    let members =
        cluster_of(1, &flags, async |it| it.vfs = Arc::new(StallingVfs(disk.clone()))).await;
    let member = &members[0];
    leave(member, &disk, DiskSpace::Low).await;
    grant(member, 1).await;
    let key = lock(member, 1).await.unwrap();
    *disk.free_bytes.lock().unwrap() = Some(150 << 20);
    seen("less space", || (member.node().replica.disk().free_bytes == 150 << 20).then_some(()))
        .await;
    // A result with a retention needs a lease.
    grant(member, 2).await;
    assert!(lock(member, 2).await.unwrap_err().message().ends_with("database space exceeded"));
    assert_eq!(member.node().leases.lease_renew(LeaseId(1)).await, Ok(Some(600)));
    unlock(member, key).await;
}

/// A call waits at each member during `outage`, and all get the lock in turn afterwards.
async fn waits_outlast(members: &[Running], outage: impl Future<Output = ()>) {
    for lease in 1..=4 {
        grant(&members[0], lease).await;
    }
    let held = lock(&members[0], 4).await.unwrap();
    let waits = members.iter().zip(1..).map(async |(member, lease)| {
        let (mut client, request) =
            (LockClient::new(member.connect().await), LockRequest { name: "m".into(), lease });
        unlock(member, client.lock(request).await.unwrap().into_inner().key).await;
    });
    let others = async {
        for (member, lease) in members.iter().zip(1..) {
            let key = format!("m/{lease}");
            eventually(member.node(), "the waiter", || {
                member.node().replica.view().get(key.as_bytes())
            })
            .await;
        }
        outage.await;
        for member in members {
            accepts_puts(member).await;
        }
        unlock(&members[0], held).await;
    };
    let (mut waits, mut others) =
        (std::pin::pin!(futures::future::join_all(waits)), std::pin::pin!(others));
    tokio::select! {
        biased;
        () = &mut others => drop(within("the waiters", waits).await),
        _ = &mut waits => others.await,
    }
}

/// Twice the time after which a member that is left behind sends its waiters away.
const LONG_OUTAGE: Duration = Duration::from_secs(4);

#[tokio::test]
async fn a_freeze_of_all_disks_ends_no_wait() {
    let (members, disks) = with_disks().await;
    let disks = UnblockOnDrop(disks);
    waits_outlast(&members, async {
        disks.0.iter().for_each(|disk| disk.stall(true));
        for member in &members {
            seen("the stall", || member.node().replica.disk_stalled().then_some(())).await;
        }
        tokio::time::sleep(LONG_OUTAGE).await;
        disks.0.iter().for_each(|disk| disk.stall(false));
    })
    .await;
}

#[tokio::test]
async fn disks_that_are_all_full_end_no_wait() {
    let (members, disks) = with_disks().await;
    let leave_all = |room| {
        futures::future::join_all(
            members.iter().zip(&disks).map(move |(member, disk)| leave(member, disk, room)),
        )
    };
    waits_outlast(&members, async {
        leave_all(DiskSpace::Full).await;
        tokio::time::sleep(LONG_OUTAGE).await;
        leave_all(DiskSpace::Enough).await;
    })
    .await;
}

#[tokio::test]
async fn a_member_that_is_about_to_stop_does_not_get_the_leadership_back() {
    let (members, disks) = with_disks().await;
    let leader = leader_of(&members).await;
    for follower in [(leader + 1) % 3, (leader + 2) % 3] {
        leave(&members[follower], &disks[follower], DiskSpace::Low).await;
    }
    let node = members[leader].node();
    node.leadership.leave().await;
    let is_other = |id: &_| *id != node.identity().member_id;
    let successor = seen("a successor", || node.replica.leader().filter(is_other)).await;
    // A low leader looks for a better one four times in this time.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(node.replica.role().leader, Some(successor));
}

#[tokio::test]
async fn members_that_are_all_full_can_be_read_and_saved_and_recover_with_a_majority() {
    let (members, disks) = with_disks().await;
    for member in &members {
        put(member).await.unwrap();
    }
    for (member, disk) in members.iter().zip(&disks) {
        leave(member, disk, DiskSpace::Full).await;
    }
    for member in &members {
        seen("the end of its service", || member.node().replica.is_out_of_service().then_some(()))
            .await;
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
async fn the_only_voter_keeps_its_holders_on_a_full_disk() {
    let disk = Arc::new(Stalling::default());
    let members = cluster_of(1, &[], async |it| it.vfs = Arc::new(StallingVfs(disk.clone()))).await;
    let member = &members[0];
    grant(member, 1).await;
    let key = lock(member, 1).await.unwrap();
    leave(member, &disk, DiskSpace::Full).await;
    assert_eq!(put(member).await.unwrap_err().code(), Code::ResourceExhausted);
    assert_eq!(member.node().leases.lease_renew(LeaseId(1)).await, Ok(Some(600)));
    unlock(member, key).await;
}
