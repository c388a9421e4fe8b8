//! Snapshots of a running member, and a member that starts from one.

use futures::StreamExt;
use tonic::Code;

use super::*;
use holdfast_backup::new_cluster::NewMember;
use holdfast_backup::restore;
use holdfast_backup::save::{History, MAX_CONCURRENT_SAVES, Piece, SnapshotStreamer};
use holdfast_base::types::LeaseId;
use holdfast_messages::pb::etcdserverpb::SnapshotRequest;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_mvcc::Put;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, RestoreRebase};

/// More than all buffers on the way of a snapshot can hold.
const VALUE_BYTES: usize = 1 << 20;

fn put(key: &str, bytes: usize) -> Command {
    Command::put(Put {
        key: key.to_owned().into(),
        value: Some(vec![b'v'; bytes].into()),
        lease: Some(LeaseId::NONE),
        prev_kv: false,
    })
}

async fn filled() -> Running {
    let member = cluster(1, &[]).await.pop().unwrap();
    latest(&member).await;
    for n in 0..4 {
        member.node().proposer.propose(None, put(&format!("big/{n}"), VALUE_BYTES)).await.unwrap();
    }
    member
}

#[tokio::test]
async fn a_snapshot_does_not_change_while_its_member_accepts_writes() {
    let member = filled().await;
    let node = member.node();
    let begun_at = node.header().revision;
    let mut client = MaintenanceClient::new(member.connect().await);
    let mut stream = client.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let first = within("the first piece", stream.message()).await.unwrap().unwrap();
    // Overwrite, delete and compact everything that the snapshot has yet to send.
    for n in 0..4 {
        node.proposer.propose(None, put(&format!("big/{n}"), 1)).await.unwrap();
    }
    let compacted = node.proposer.propose(None, put("more", 1)).await.unwrap().revision;
    node.proposer.propose(None, Command::Compact { revision: compacted }).await.unwrap();

    let mut left = first.remaining_bytes;
    let mut file = first.blob.to_vec();
    assert_eq!(first.version, "3.7.0");
    while let Some(piece) = within("a piece", stream.message()).await.unwrap() {
        assert_eq!(piece.remaining_bytes, left - piece.blob.len() as u64);
        left = piece.remaining_bytes;
        file.extend(piece.blob);
    }
    assert_eq!((left, file.len() % 512), (0, 32));

    let saved = TempDir::new().unwrap();
    let path = saved.path().join("file");
    std::fs::write(&path, &file).unwrap();
    let contents = restore::inspect(&path).unwrap();
    assert_eq!((contents.summary.keys, contents.summary.compacted), (4, -1));
    assert_eq!(contents.header.revision, begun_at);
    assert_eq!(contents.header.cluster_id, node.identity().cluster_id.to_string());
    member.kill().await;
}

#[tokio::test]
async fn the_number_of_simultaneous_snapshots_is_limited() {
    let member = filled().await;
    let saves = SnapshotStreamer::default();
    let mut running: Vec<_> = (0..MAX_CONCURRENT_SAVES)
        .map(|_| Box::pin(saves.begin(member.node(), History::Kept).unwrap()))
        .collect();
    assert!(matches!(saves.begin(member.node(), History::Kept), Err(Failure::TooManyRequests)));
    let refused = tonic::Status::from(Failure::TooManyRequests);
    assert_eq!(refused.code(), Code::ResourceExhausted);

    // One client disconnects, and another one reads to the end.
    drop(running.pop());
    within("another snapshot is allowed", async {
        while saves.begin(member.node(), History::Kept).is_err() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let pieces: Vec<Result<Piece, Failure>> =
        within("a whole file", running.pop().unwrap().collect()).await;
    assert_eq!(pieces.last().unwrap().as_ref().unwrap().remaining_bytes, 0);
    drop(running);
    within("the end of all", async {
        while !member.node().background().is_empty() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    member.kill().await;
}

#[tokio::test]
async fn a_snapshot_fails_if_its_client_stops_reading_or_its_member_stops() {
    let member = filled().await;
    let node = member.node();
    let impatient = SnapshotStreamer::with_timeout(Duration::from_millis(50));
    let ignored = impatient.begin(node, History::Kept).unwrap();
    within("the end of the unread snapshot", async {
        while !node.background().is_empty() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let pieces: Vec<_> = within("what was sent", ignored.collect()).await;
    assert!(matches!(pieces.last(), Some(Err(Failure::TimedOut))), "{:?}", pieces.last());

    let cut_off = SnapshotStreamer::default().begin(node, History::Kept).unwrap();
    node.replica.stop();
    let pieces: Vec<_> = within("what was sent", cut_off.collect()).await;
    assert!(matches!(pieces.last(), Some(Err(Failure::Stopping))), "{:?}", pieces.last());
    assert!(matches!(
        SnapshotStreamer::default().begin(node, History::Kept),
        Err(Failure::Stopping)
    ));
    member.kill().await;
}

#[tokio::test]
async fn a_restored_member_has_the_state_and_a_new_cluster_id() {
    let member = filled().await;
    let saved = TempDir::new().unwrap();
    let path = saved.path().join("file");
    let mut pieces =
        Box::pin(SnapshotStreamer::default().begin(member.node(), History::Kept).unwrap());
    let mut file = Vec::new();
    while let Some(piece) = within("a piece", pieces.next()).await {
        file.extend(piece.unwrap().bytes);
    }
    std::fs::write(&path, &file).unwrap();
    let revision = member.node().header().revision;
    let index = member.node().replica.applied_index();
    member.kill().await;

    let data_dir = saved.path().join("data");
    let data_dir_flag = format!("--data-dir={}", data_dir.display());
    let flags = ["holdfast", "--name=m0", &data_dir_flag];
    let config = Program::try_parse_from(flags).unwrap().server.check_with([], 2).unwrap();
    let Settings { identity, initial_members: members, .. } = settings(&config);
    let new = NewMember { data_dir, identity, members };
    let rebase = RestoreRebase { bump_revision: 1_000, mark_compacted: true, forget_leases: false };
    let restored_member =
        restore::restore(&path, rebase.into(), &new, &mut |_| {}).unwrap().restored_member;
    let mut first = None;
    for start in 1..3 {
        let (member, _faults) = bootstrap::start(&settings(&config), platform()).await.unwrap();
        within("a leader", member.node.recovered()).await.unwrap();
        assert_eq!(member.node.identity().cluster_id, restored_member.cluster_id);
        assert_ne!(restored_member.cluster_id, config.cluster_id());
        assert!(
            member.node.replica.applied_index() > index,
            "leases refer to indexes, so they must continue"
        );
        let put = member.node.proposer.propose(None, put("new", 1)).await.unwrap();
        // Another cluster restored from the same file may have used the first revisions, so they are skipped.
        let skipped = put.revision - start;
        assert!(skipped > revision + 1_000 && *first.get_or_insert(skipped) == skipped);
        assert_eq!(member.node.inspect().live_keys(), 5);
        member.stop().await;
    }
}
