//! Automatic compaction.

use super::failover::leader_of;
use super::*;
use holdfast_base::types::LeaseId;
use holdfast_mvcc::Put;
use holdfast_state_machine::Command;

/// Writes through each of `members`, and returns the last revision.
async fn write(members: &[Running]) -> i64 {
    let mut revision = 0;
    for member in members {
        let (key, value) = ("k".into(), Some("v".into()));
        let put = Put { key, value, lease: Some(LeaseId::NONE), prev_kv: false };
        let put = member.node().proposer.propose(None, Command::put(put));
        revision = within("a put", put).await.unwrap().revision;
    }
    revision
}

async fn compacted_at(members: &[Running], revision: i64) {
    for member in members {
        let node = member.node();
        let compacted = || (node.store().compacted() >= revision).then_some(());
        eventually(node, "a compaction", compacted).await;
    }
}

#[tokio::test]
async fn history_is_compacted_by_age_also_after_the_leader_has_died() {
    let mut members = cluster(3, &["--auto-compaction-retention=200ms"]).await;
    let written = write(&members).await;
    compacted_at(&members, written).await;
    members.remove(leader_of(&members).await).kill().await;
    let written = write(&members).await;
    compacted_at(&members, written).await;
}
