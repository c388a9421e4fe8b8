//! A snapshot of a running cluster, from one of its members.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tonic::Status;

use super::progress::Progress;
use super::session::SessionError;
use super::session::endpoints::{Endpoints, is_retryable, within};
use crate::pb::etcdserverpb::SnapshotRequest;
use crate::pb::etcdserverpb::maintenance_client::MaintenanceClient;

/// The timeout for each chunk. It is long because a member reads its whole state before it sends the first chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{address}: the snapshot was cut off {missing} bytes before its end")]
    Truncated { address: String, missing: u64 },
}

/// Writes a snapshot to the file `path`, which is replaced if it exists. The file is durable on return.
///
/// # Errors
///
/// If no member sends a complete snapshot. The file may then contain a part of it.
pub async fn download(endpoints: &mut Endpoints, path: &Path) -> Result<(), DownloadError> {
    for _ in 0..endpoints.len() {
        let failure = match download_from(endpoints, path).await {
            Err(Failure::Call(status)) if is_retryable(&status) => status,
            Err(Failure::Call(status)) => return Err(SessionError::Refused(status).into()),
            Err(Failure::Download(error)) => return Err(error),
            Ok(()) => return Ok(()),
        };
        endpoints.record_failure(&failure);
        endpoints.rotate();
    }
    Err(endpoints.unreachable_error().await.into())
}

enum Failure {
    Call(Status),
    Download(DownloadError),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure::Call(status)
    }
}

async fn download_from(endpoints: &Endpoints, path: &Path) -> Result<(), Failure> {
    let file_error =
        |source| Failure::Download(DownloadError::File { path: path.to_owned(), source });
    let mut client = MaintenanceClient::new(endpoints.channel());
    let call = client.snapshot(SnapshotRequest {});
    let mut pieces = within(CHUNK_TIMEOUT, call).await?.into_inner();
    let mut file = create_private(path).map_err(file_error)?;
    let (mut progress, mut bytes, mut missing) = (None, 0, 0);
    while let Some(piece) = within(CHUNK_TIMEOUT, pieces.message()).await? {
        file.write_all(&piece.blob).map_err(file_error)?;
        (bytes, missing) = (bytes + piece.blob.len() as u64, piece.remaining_bytes);
        let total = bytes + missing;
        progress.get_or_insert_with(|| Progress::new("saving", total)).show(bytes);
    }
    if missing > 0 || bytes == 0 {
        let address = endpoints.address().to_owned();
        return Err(Failure::Download(DownloadError::Truncated { address, missing }));
    }
    file.sync_all().map_err(file_error)
}

/// Creates a file that only this user can read, because it has the hashes of passwords. Replaces what is at `path`
/// without following a link.
fn create_private(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// A file path. Dropping it removes the file.
pub struct TempFile(PathBuf);

impl TempFile {
    /// A path beside `file`.
    pub fn beside(file: &Path) -> TempFile {
        let mut path = file.as_os_str().to_owned();
        path.push(".unfinished");
        TempFile(path.into())
    }

    /// A path in the system's directory for temporary files.
    pub fn temporary(name: &str) -> TempFile {
        TempFile(std::env::temp_dir().join(format!("holdfast-{}-{name}", std::process::id())))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // Ignore errors: the file may have been renamed or never created, and a leftover file is harmless.
        let _ = fs::remove_file(&self.0);
    }
}
