//! Repairs what a crash leaves in sled's directory and sled itself would mishandle.
//!
//! No repair changes the stored pairs, and each is one operation on a file. So a crash during a repair is harmless.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::flushed;
use super::sled_files::metadata::{self, Files};
use holdfast_base::mutant;
use holdfast_base::vfs::{OsVfs, Vfs};

/// Makes the database in `dir` safe for sled to open. The directory need not exist. Call [`ensure_closed`] first.
///
/// # Errors
///
/// Those of [`flushed::check`]. Nothing is changed then.
pub fn check_and_repair(dir: &Path) -> io::Result<()> {
    // The check comes first, because an empty log must not replace one that was lost.
    flushed::check(&OsVfs, dir)?;
    remove_unwritten_cookie(dir)?;
    finish_merge(&Files::list(&OsVfs, dir)?)
}

/// Fails with `WouldBlock` while another handle may change the files. sled locks the directory of its metadata until its
/// last thread has ended.
pub fn ensure_closed(dir: &Path) -> io::Result<()> {
    let metadata = match File::open(dir.join(metadata::DIRECTORY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    metadata.try_lock()?;
    metadata.unlock()
}

/// Completes an interrupted merge of the metadata.
///
/// When sled opens, it merges its logs into `snapshot_N`, removes them and the previous snapshot, and only then creates
/// `log_N+1`. If the next opening finds no such log, it writes `snapshot_N` again and removes it as the previous one.
/// sled also never removes a previous snapshot that a crash has left.
fn finish_merge(files: &Files) -> io::Result<()> {
    let Some((newest, previous)) = files.snapshots.split_last() else { return Ok(()) };
    if mutant::is("merge-unfinished") {
        return Ok(());
    }
    if files.logs.iter().all(|log| log <= newest) {
        // It needs no sync, because the next opening would create it again.
        OsVfs.create(&files.log(newest + 1))?;
    }
    previous.iter().try_for_each(|id| fs::remove_file(files.snapshot(*id)))
}

/// Repairs a database whose `durability_cookie` was emptied by a power cut.
///
/// sled writes this file once, when the database is created, and relies on the program `sync` to make it
/// durable. The file only contains the number of pairs in a leaf, which is the same for all our databases, and
/// sled recreates it if it is missing.
fn remove_unwritten_cookie(path: &Path) -> io::Result<()> {
    let cookie = path.join("durability_cookie");
    match fs::read(&cookie) {
        // After a power cut, an unsynced file is empty or contains zeros.
        Ok(bytes) if bytes.iter().all(|byte| *byte == 0) => fs::remove_file(cookie),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
