//! Data that a later release has written is refused with a clear reason.

use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

use super::*;
use holdfast_raft::log_store::{LogOptions, LogStore};
use holdfast_raft::types::{LogEntry, LogId, Payload};
use holdfast_sled_store::{Batch, Sled, StateDir};

/// A recorded data directory of a cluster of one.
fn recorded() -> TempDir {
    let data = TempDir::new().unwrap();
    files::unpack(&directory(Release::named("0.1.0")).join("imported.m0"), data.path());
    data
}

/// Starts a member with this data directory, and returns the reason for which it stops.
async fn reason(data: &TempDir) -> String {
    let url = peer_url(0);
    let arguments = [
        "holdfast".to_owned(),
        "--name=m0".to_owned(),
        format!("--data-dir={}", data.path().display()),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--initial-cluster=m0={url}"),
    ];
    let config = Program::try_parse_from(arguments).unwrap().server.check_with([], 2).unwrap();
    let bind = async || vec![plain(TcpListener::bind("127.0.0.1:0").await.unwrap())];
    let listeners = Listeners { clients: bind().await, http: Vec::new(), peers: bind().await };
    let ended = run_on(&config, listeners, 10, std::future::pending());
    within("the end", ended).await.unwrap_err().to_string()
}

#[tokio::test]
async fn an_entry_of_a_later_release_is_reported_as_the_reason() {
    let data = recorded();
    let options = LogOptions::default();
    let mut log = LogStore::open(platform().vfs, data.path().join("log"), options).unwrap();
    let last = log.get_log_state().await.unwrap().last_log_id.unwrap();
    let log_id = LogId { index: last.index + 1, ..last };
    let payload = EntryPayload::Normal(Payload(vec![250; 20].into()));
    log.blocking_append([LogEntry { log_id, payload }]).await.unwrap();
    log.close().unwrap();
    let reason = reason(&data).await;
    let expected = format!("entry {} was written by a later release of Holdfast", log_id.index);
    assert!(reason.contains(&expected), "{reason}");
}

#[tokio::test]
async fn a_stored_pair_of_a_later_release_is_refused() {
    let data = recorded();
    let home = StateDir::on_disk(data.path().join("state"), Sled::DEFAULT_CACHE_BYTES);
    let mut engine = home.open().unwrap();
    let mut batch = Batch::default();
    batch.put("k", "of a kind that this release does not know");
    engine.apply(batch).unwrap();
    engine.flush().unwrap();
    drop(engine);
    let reason = reason(&data).await;
    assert!(reason.contains("a later release of Holdfast"), "{reason}");
}
