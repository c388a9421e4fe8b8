//! Repairs what a crash leaves in sled's directory and sled itself would mishandle.
//!
//! No repair changes the stored pairs, and each is one operation on a file. So a crash during a repair is harmless.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::sled_files::damaged;
use super::sled_files::metadata::{self, Files};
use super::{flushed, pieces};
use holdfast_base::mutant;
use holdfast_base::vfs::{OsVfs, Vfs};

const COOKIE: &str = "durability_cookie";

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

/// Fails with `InvalidData` if sled would refuse the `durability_cookie` in `dir`, even after [`check_and_repair`].
pub fn check_cookie(vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
    // A version, the pairs in a leaf, zeros, and a checksum.
    let mut expected =
        [&1_u16.to_le_bytes()[..], &(pieces::LEAF_FANOUT as u64).to_le_bytes()].concat();
    expected.resize(60, 0);
    expected.extend((crc32fast::hash(&expected) ^ 0xaf).to_le_bytes());
    let path = dir.join(COOKIE);
    match vfs.read(&path) {
        Ok(bytes) if bytes.starts_with(&expected) || is_unwritten(&bytes) => Ok(()),
        Ok(_) => Err(damaged(&path, 0, "it has other content than sled wrote")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// After a power cut, an unsynced file is empty or contains zeros.
fn is_unwritten(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Repairs a database whose `durability_cookie` was emptied by a power cut.
///
/// sled writes this file once, when the database is created, and relies on the program `sync` to make it
/// durable. The file only contains the number of pairs in a leaf, which is the same for all our databases, and
/// sled recreates it if it is missing.
fn remove_unwritten_cookie(path: &Path) -> io::Result<()> {
    let cookie = path.join(COOKIE);
    match fs::read(&cookie) {
        Ok(bytes) if is_unwritten(&bytes) => fs::remove_file(cookie),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
