//! The applier obeys `Decision::frees_first` by itself, as it must while it replays the log before any task runs.

use bytes::Bytes;
use futures::stream;
use openraft::EntryPayload;
use openraft::storage::RaftStateMachine;

use crate::crash_tests::{OpenMember, log_id};
use holdfast_base::types::{LeaseId, Timestamp};
use holdfast_base::vfs::MemVfs;
use holdfast_mvcc::Put;
use holdfast_raft::applier::ScrubProgress;
use holdfast_raft::types::{LogEntry, Payload};
use holdfast_state_machine::{Command, CommandEntry, Origin};

const VERSIONS: usize = 40;

fn puts(count: usize) -> impl Iterator<Item = Command> {
    (0..count).map(|_| {
        let value = Some(Bytes::from(vec![0; 32 << 10]));
        Command::put(Put { key: "key".into(), value, lease: Some(LeaseId::NONE), prev_kv: false })
    })
}

/// Compacts the history of a key, and writes a quarter as much again.
async fn leaves_compacted_records(is_short: bool) -> bool {
    let member = OpenMember::start(&MemVfs::default()).await.unwrap();
    let mut applier = member.applier;
    applier.frees_first = Box::new(move || is_short);
    let compaction = Command::Compact { revision: VERSIONS as i64 };
    let commands = puts(VERSIONS).chain([compaction]).chain(puts(VERSIONS / 4));
    for (index, command) in (1..).zip(commands) {
        let origin = Origin::default();
        let entry = CommandEntry { at: Timestamp(index), origin, command, principal: None };
        let payload = EntryPayload::Normal(Payload(CommandEntry::group(&[entry.encode()])));
        let entry = LogEntry { log_id: log_id(1, index), payload };
        applier.apply(stream::iter([Ok((entry, None))])).await.unwrap();
    }
    applier.scrub(1).await.unwrap() == ScrubProgress::Some
}

#[tokio::test]
async fn writes_wait_for_the_removal_of_compacted_records_only_if_memory_is_short() {
    assert!(leaves_compacted_records(false).await);
    assert!(!leaves_compacted_records(true).await);
}
