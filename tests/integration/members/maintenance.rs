//! Maintenance calls to one member.

use super::*;
use holdfast_base::types::LeaseId;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::{DefragmentRequest, HashRequest, SnapshotRequest};
use holdfast_mvcc::Put;
use holdfast_state_machine::Command;

#[tokio::test]
async fn answers_have_headers_like_in_etcd_and_all_members_return_the_same_hash() {
    let cluster = cluster(3, &[]).await;
    let put = Put {
        key: "k".into(),
        value: Some("v".into()),
        lease: Some(LeaseId::NONE),
        prev_kv: false,
    };
    let revision =
        cluster[0].node().proposer.propose(None, Command::put(put)).await.unwrap().revision;
    let mut hashes = Vec::new();
    for member in &cluster {
        let node = member.node();
        within("the key", node.reader.read_barrier()).await.unwrap();
        let mut client = MaintenanceClient::new(member.connect().await);
        let hashed = client.hash(HashRequest {}).await.unwrap().into_inner();
        let header = hashed.header.expect("a header");
        let (member_id, cluster_id) = (node.identity().member_id.0, node.identity().cluster_id.0);
        assert_eq!((header.member_id, header.cluster_id), (member_id, cluster_id));
        assert_eq!(header.revision, revision);
        assert!(header.raft_term > 0, "{header:?}");
        hashes.push(hashed.hash);

        let defragmented = client.defragment(DefragmentRequest {}).await.unwrap().into_inner();
        assert_eq!(defragmented.header, None);
        let mut snapshot = client.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        let piece = within("a piece", snapshot.message()).await.unwrap().expect("a piece");
        assert_eq!((piece.header, piece.blob.is_empty()), (None, false));
    }
    assert_eq!(hashes, [hashes[0]; 3]);
}
