//! When this member last sent a backup. A file in the data directory keeps that across restarts.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::Node;
use holdfast_base::sync::locked;
use holdfast_base::vfs::{Vfs, replace_file};
use holdfast_raft::replica::Failure;
use holdfast_raft::snapshot::blocking;
use holdfast_state_machine::{Command, Note};

/// Contains seconds since the Unix epoch, in decimal.
const FILE: &str = "last-backup";

pub(crate) struct LastBackup {
    vfs: Arc<dyn Vfs>,
    /// Locked while the file is written.
    path: Mutex<PathBuf>,
    /// Zero: never.
    seconds: AtomicU64,
}

impl LastBackup {
    /// A file that cannot be read counts as no backup, so that the alert fires.
    pub fn load(vfs: Arc<dyn Vfs>, data_dir: &Path) -> LastBackup {
        let path = data_dir.join(FILE);
        let parse = |bytes: Vec<u8>| {
            String::from_utf8_lossy(&bytes).trim().parse().map_err(io::Error::other)
        };
        let seconds = vfs.read(&path).and_then(parse).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(file = %path.display(), %error, "the time of the last backup is unknown");
            }
            0
        });
        LastBackup { vfs, path: Mutex::new(path), seconds: AtomicU64::new(seconds) }
    }

    fn save(&self) {
        let path = locked(&self.path);
        let text = format!("{}\n", self.seconds.load(Ordering::Relaxed));
        if let Err(error) = replace_file(self.vfs.as_ref(), &path, text.as_bytes()) {
            tracing::warn!(file = %path.display(), %error, "cannot store the time of the last backup");
        }
    }
}

impl Node {
    /// When this member last sent a whole snapshot as a backup, in seconds since the Unix epoch.
    pub fn last_backup(&self) -> Option<u64> {
        Some(self.last_backup.seconds.load(Ordering::Relaxed)).filter(|at| *at > 0)
    }

    /// The same for any member, also one that is gone.
    pub fn last_backup_of_cluster(&self) -> Option<u64> {
        self.replica.machine().last_backup().max(self.last_backup())
    }

    /// Records a backup here and in the replicated state.
    pub fn announce_backup(self: Arc<Self>) -> impl Future<Output = Result<(), Failure>> {
        self.record_backup();
        let note = Note::Backup { unix_seconds: self.replica.clock.wall_ms() / 1_000 };
        async move { self.proposer.propose(None, Command::Note(note)).await.map(drop) }
    }

    /// Records that a backup was sent now.
    pub fn record_backup(&self) {
        let last = self.last_backup.clone();
        last.seconds.store(self.replica.clock.wall_ms() / 1_000, Ordering::Relaxed);
        let simulated = last.vfs.simulated_time().is_some();
        self.replica.background.spawn(blocking(simulated, move || {
            last.save();
            Ok(())
        }));
    }
}
