//! Sets a password without credentials, for a caller that can write the data directory of a running member.
//!
//! Such a caller can already read and change all data. A file carries the request, so this works with any TLS settings,
//! and opens nothing to the network:
//!
//! 1. The caller locks a file with one line of JSON, and renames it to `password-request`.
//! 2. The member removes that name, proposes the change, and appends its response to the file, which both have open.
//!
//! A request counts only while its caller has the lock, so one that is left behind, or copied with the data, does nothing.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::on_another_thread;
use holdfast_base::sync::until_true;
use holdfast_node::Node;
use holdfast_state_machine::PasswordHash;

const FILE: &str = "password-request";
/// Its owner is the member's user.
const MEMBER_FILE: &str = "member.json";
/// How often a member looks for a request. An idle member wakes at these ticks anyway.
const INTERVAL: Duration = Duration::from_secs(1);
/// Longer than a member with default settings tries to commit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_POLL: Duration = Duration::from_millis(50);
/// The limit of a request, and of a response.
const MAX_BYTES: usize = 64 << 10;

#[derive(Serialize, Deserialize)]
pub struct Request {
    pub user: String,
    pub hash: PasswordHash,
    /// How long the present password stays valid. `None`: it ends at once.
    pub keep_old_seconds: Option<u64>,
}

type Response = Result<(), String>;

/// Has the member that runs in `data_dir` carry out `request`.
///
/// # Errors
///
/// A text for the operator, which says whether the password may have changed.
pub async fn send(data_dir: &Path, request: &Request) -> Response {
    let (path, dir) = (data_dir.join(FILE), data_dir.display());
    let line = serde_json::to_string(request).expect("a request has no map") + "\n";
    let file = place(data_dir, &line).map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            format!("{dir} is not the data directory of a member: it has no {MEMBER_FILE}")
        }
        ErrorKind::PermissionDenied => {
            format!("{dir}: {error}; run this as root, or as the member's user")
        }
        _ => format!("{dir}: {error}"),
    })?;
    let response = async {
        let mut bytes = vec![0; MAX_BYTES];
        loop {
            let length = file
                .read_at(&mut bytes, line.len() as u64)
                .map_err(|error| format!("{dir}: {error}"))?;
            // Until the response is complete, it is no JSON.
            if let Ok(response) = serde_json::from_slice::<Response>(&bytes[..length]) {
                return response;
            }
            sleep(RESPONSE_POLL).await;
        }
    };
    timeout(RESPONSE_TIMEOUT, response).await.unwrap_or_else(|_| {
        Err(match fs::remove_file(path) {
            Ok(()) => format!("nothing was changed, because no member runs in {dir}: start it, or use another member"),
            Err(_) => "the member has not responded, so the password may or may not have changed".to_owned(),
        })
    })
}

fn place(data_dir: &Path, line: &str) -> io::Result<File> {
    let owner = fs::metadata(data_dir.join(MEMBER_FILE))?.uid();
    let draft = data_dir.join(format!("{FILE}.{}", std::process::id()));
    let mut file =
        File::options().read(true).write(true).create_new(true).mode(0o600).open(&draft)?;
    let placed = fchown(&file, Some(owner), None)
        .and_then(|()| file.lock())
        .and_then(|()| file.write_all(line.as_bytes()))
        .and_then(|()| fs::rename(&draft, data_dir.join(FILE)));
    placed.or_else(|error| fs::remove_file(&draft).and(Err(error))).map(|()| file)
}

/// Serves the requests in `data_dir` until `node` stops.
pub(super) fn watch(data_dir: &Path, node: Arc<Node>) {
    let data_dir = Arc::from(data_dir);
    tokio::spawn(async move {
        let mut stopping = node.replica.stopping();
        let serve_all = async {
            let mut has_failed = false;
            loop {
                sleep(node.replica.time_to_tick(INTERVAL)).await;
                let served = serve(Arc::clone(&data_dir), &node).await;
                if let (Err(error), false) = (&served, has_failed) {
                    tracing::warn!(file = FILE, %error, "cannot serve a request for a new password in the data directory");
                }
                has_failed = served.is_err();
            }
        };
        tokio::select! {
            () = serve_all => {}
            () = until_true(&mut stopping) => {}
        }
    });
}

async fn serve(data_dir: Arc<Path>, node: &Node) -> io::Result<()> {
    let Some((mut file, request)) = on_another_thread(async move || take(&data_dir)).await? else {
        return Ok(());
    };
    let Request { user, hash, keep_old_seconds } = request;
    let response: Response = node.logins.set_password(user, hash, keep_old_seconds).await;
    let bytes = serde_json::to_vec(&response)?;
    on_another_thread(async move || file.write_all(&bytes)).await
}

/// The request in `data_dir`, if its caller still waits, and its file.
fn take(data_dir: &Path) -> io::Result<Option<(File, Request)>> {
    let path = data_dir.join(FILE);
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let file = match File::options().read(true).append(true).custom_flags(flags).open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    // In a directory such as /tmp, other users can create files, although they cannot change the member's.
    if file.metadata()?.uid() != fs::metadata(data_dir.join(MEMBER_FILE))?.uid() {
        return Err(io::Error::other("it does not belong to the member's user; remove it"));
    }
    fs::remove_file(&path)?;
    match file.try_lock() {
        Ok(()) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(error),
        Err(TryLockError::WouldBlock) => {}
    }
    let request = serde_json::from_reader((&file).take(MAX_BYTES as u64))?;
    Ok(Some((file, request)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_counts_once_and_only_while_its_caller_waits() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(MEMBER_FILE), "").unwrap();
        let line = "{\"user\":\"root\",\"hash\":\"h\",\"keep_old_seconds\":null}\n";
        let user = || take(dir.path()).unwrap().map(|(_, request)| request.user);

        place(dir.path(), line).unwrap().unlock().unwrap();
        assert_eq!(user(), None);
        let _caller = place(dir.path(), line).unwrap();
        assert_eq!(user().as_deref(), Some("root"));
        assert_eq!(user(), None);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
