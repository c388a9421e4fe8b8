//! A current snapshot of a running cluster, from one of its members.
//!
//! A member sends what it has applied, also if it is cut off from the others. So a linearizable read comes first:
//! after it, that member has every write that was acknowledged before.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataValue;
use tonic::{Code, Response, Status};

use super::progress::Progress;
use super::snapshot_target::room::{Reserve, Shortage};
use super::{notice, outage};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::{
    Endpoints, is_learner_error, is_retryable, smallest_read, with_leader, within,
};
use holdfast_backup::save::History;
use holdfast_etcd_api::maintenance::{NO_BACKUP, NO_HISTORY, NOTED_LATER, SAVED_CLUSTER};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::{SnapshotRequest, TxnRequest};

/// The timeout for each chunk. It is long because a member reads its whole state before it sends the first chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a download may fail after each endpoint was tried once.
const MAX_EXTRA_FAILURES: usize = 2;
/// How long to wait while the members send as many snapshots as they can, and the pause between two attempts.
const BUSY_TIMEOUT: Duration = Duration::from_secs(600);
const BUSY_PAUSE: Duration = Duration::from_millis(500);
/// The free space is checked again after this many bytes, because other programs may write too.
const BYTES_PER_SPACE_CHECK: u64 = 4 << 20;

/// A snapshot that the caller keeps. It then calls NoteBackup.
#[derive(Debug, Clone, Copy)]
pub struct Backup {
    pub history: History,
    pub reserve: Option<Reserve>,
}

#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error(transparent)]
    Session(#[from] ClientError),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// `cluster` is the name of the cluster, if its member has sent that.
    #[error("{shortage}")]
    NoRoom { shortage: Shortage, cluster: Option<String> },
}

/// Writes a snapshot to the file `path`, in a private directory. The file is durable on return. Returns the revision
/// that the cluster had before.
///
/// # Errors
///
/// If no member with a leader sends a complete snapshot, or a `backup` does not fit. The file may then contain a part of it.
pub async fn download(
    endpoints: &mut Endpoints,
    path: &Path,
    backup: Option<Backup>,
) -> Result<i64, DownloadError> {
    let (started_at, mut failures, mut was_busy) = (Instant::now(), 0, false);
    loop {
        let revision = catch_up(endpoints).await?;
        let failure = match download_from(endpoints, path, revision.is_none(), backup).await {
            Ok(()) => {
                if revision.is_none() {
                    let address = endpoints.address();
                    notice::print(format_args!(
                        "warning: {address} is a learner, which may lack the latest writes"
                    ));
                }
                return Ok(revision.unwrap_or(0));
            }
            Err(Failure::Final(error)) => return Err(error),
            Err(Failure::Call(status)) if !is_retryable(&status) => {
                return Err(ClientError::Refused(status).into());
            }
            Err(Failure::Call(status)) => Some(status),
            Err(Failure::Switched) => None,
        };
        if let Some(failure) = &failure {
            endpoints.record_failure(failure);
            endpoints.rotate();
        }
        if failure.is_some_and(|it| it.code() == Code::ResourceExhausted)
            && started_at.elapsed() < BUSY_TIMEOUT
        {
            if !std::mem::replace(&mut was_busy, true) {
                notice::print("the member is sending other snapshots; waiting for a turn");
            }
            sleep(BUSY_PAUSE).await;
            continue;
        }
        failures += 1;
        if failures >= endpoints.count() + MAX_EXTRA_FAILURES {
            return Err(endpoints.unreachable_error().await.into());
        }
    }
}

/// Switches to a member that answers a linearizable read, and returns the revision of that. A learner cannot answer
/// one; it is chosen only after all other endpoints were tried, and has no revision.
async fn catch_up(endpoints: &mut Endpoints) -> Result<Option<i64>, ClientError> {
    let urls = endpoints.urls();
    let last = &urls[(endpoints.current() + urls.len() - 1) % urls.len()];
    // Counting the calls would miss the members that fail the check of their cluster.
    let tried = RefCell::new(BTreeSet::new());
    let read = endpoints.call_with_retry(endpoints.time_limit(), |channel| {
        let is_repeated = !tried.borrow_mut().insert(channel.url().to_string());
        let accepts_learner = is_repeated || channel.url() == last;
        async move {
            let mut kv = KvClient::new(channel);
            let header = match kv.range(smallest_read()).await {
                // A user for backups may read no key. An empty transaction needs no right, but only Holdfast makes it
                // linearizable. etcd refuses such a user the snapshot anyway.
                Err(status) if status.code() == Code::PermissionDenied => {
                    let read = kv.txn(with_leader(TxnRequest::default())).await;
                    read.map(|read| read.map(|read| read.header))
                }
                read => read.map(|read| read.map(|read| read.header)),
            };
            match header {
                Err(status) if accepts_learner && is_learner_error(&status) => {
                    Ok(Response::new(None))
                }
                header => Ok(header?.map(|header| Some(header.map_or(0, |it| it.revision)))),
            }
        }
    });
    read.await
}

enum Failure {
    Call(Status),
    /// The member has stopped answering, and another one is the current one now.
    Switched,
    Final(DownloadError),
}

async fn download_from(
    endpoints: &mut Endpoints,
    path: &Path,
    is_learner: bool,
    backup: Option<Backup>,
) -> Result<(), Failure> {
    let file_error = |source| Failure::Final(DownloadError::File { path: path.to_owned(), source });
    let mut client = MaintenanceClient::new(endpoints.channel());
    let mut request = if is_learner {
        with_leader(SnapshotRequest {})
    } else {
        tonic::Request::new(SnapshotRequest {})
    };
    if backup.is_none() {
        request.metadata_mut().insert(NO_BACKUP, MetadataValue::from_static("true"));
    } else if !is_learner {
        request.metadata_mut().insert(NOTED_LATER, MetadataValue::from_static("true"));
    }
    if backup.is_some_and(|it| it.history == History::Omitted) {
        request.metadata_mut().insert(NO_HISTORY, MetadataValue::from_static("true"));
    }
    let response = receive(endpoints, is_learner, client.snapshot(request)).await?;
    let cluster = response.metadata().get(SAVED_CLUSTER).and_then(|name| name.to_str().ok());
    let cluster = cluster.map(str::to_owned);
    let no_room =
        |shortage| Failure::Final(DownloadError::NoRoom { shortage, cluster: cluster.clone() });
    let mut pieces = response.into_inner();
    // Only this user may read the file, because it has the hashes of passwords.
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
    let mut file = file.map_err(file_error)?;
    let (mut progress, mut bytes, mut missing, mut next_check) = (None, 0, 0, 0);
    while let Some(piece) = receive(endpoints, is_learner, pieces.message()).await? {
        if let Some(reserve) = backup.and_then(|it| it.reserve).filter(|_| bytes >= next_check) {
            let growth_bytes = piece.remaining_bytes.saturating_add(piece.blob.len() as u64);
            reserve.check(&file, growth_bytes).map_err(no_room)?;
            next_check = bytes + BYTES_PER_SPACE_CHECK;
        }
        file.write_all(&piece.blob).map_err(file_error)?;
        (bytes, missing) = (bytes + piece.blob.len() as u64, piece.remaining_bytes);
        let total = bytes + missing;
        progress.get_or_insert_with(|| Progress::new("saving", total)).show(bytes);
    }
    if missing > 0 || bytes == 0 {
        let reason = format!("the snapshot was cut off {missing} bytes before its end");
        return Err(Failure::Call(Status::unavailable(reason)));
    }
    file.sync_all().map_err(file_error)
}

/// Waits for the next part of a snapshot, as long as the member answers probes. A learner answers none.
async fn receive<T>(
    endpoints: &mut Endpoints,
    is_learner: bool,
    part: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    let part = within(CHUNK_TIMEOUT, part);
    if is_learner {
        return part.await.map_err(Failure::Call);
    }
    let received = outage::beside(endpoints, part).await;
    received
        .map_err(|error| Failure::Final(error.into()))?
        .ok_or(Failure::Switched)?
        .map_err(Failure::Call)
}
