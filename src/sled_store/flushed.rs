//! Checks that sled's metadata is complete, before sled opens it.
//!
//! sled replays its metadata log up to the first unreadable frame. It reports nothing, and continues with an
//! older mapping of its pages to places that were overwritten since. It may then return wrong data or loop
//! forever. So the file `FLUSHED`, beside sled's own files, records the durable length of that log after the
//! last flush:
//!
//! ```text
//! holdfast flushed 1, log 7, length 4711, crc 0badcafe
//! ```
//!
//! Every frame up to this length must be complete. Later bytes may be torn, because no call has reported
//! them as durable.

use std::io;
use std::path::Path;

use super::sled_files::damaged;
use super::sled_files::metadata::{Files, split_frame};
use holdfast_base::vfs::{Vfs, replace_file};

const MARKER_FILE: &str = "FLUSHED";
const MARKER_PREFIX: &str = "holdfast flushed 1, ";
/// The file starts with these bytes in every release. The format version follows.
const MARKER_MAGIC: &[u8] = b"holdfast flushed ";

/// A position in sled's metadata: the length of one log. All earlier logs are complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    log: u64,
    length: u64,
}

/// Records that everything sled has written so far, in the database in `dir`, is durable.
pub fn record(vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
    let files = Files::list(vfs, dir)?;
    let Some(log) = files.logs.last().copied() else { return Ok(()) };
    let length = vfs.open(&files.log(log))?.len()?;
    // sled creates the next log only after it has synced the directory.
    vfs.sync_dir(&files.dir)?;
    let position = Position { log, length };
    replace_file(vfs, &dir.join(MARKER_FILE), position.to_text().as_bytes())
}

/// Checks that everything recorded as durable in the database in `dir` still exists.
///
/// # Errors
///
/// `InvalidData` with the file and the offset of the damage, or if a later release wrote the file.
pub fn check(vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
    let path = dir.join(MARKER_FILE);
    let marker = match vfs.read(&path) {
        Ok(bytes) => bytes,
        // Nothing was flushed yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if marker.starts_with(MARKER_MAGIC) && !marker.starts_with(MARKER_PREFIX.as_bytes()) {
        let text = format!(
            "{}: this state was written by a later release of Holdfast; start that release",
            path.display()
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let durable = std::str::from_utf8(&marker).ok().and_then(Position::from_text);
    let durable = durable.ok_or_else(|| damaged(&path, 0, "this is not a valid flush record"))?;
    let files = Files::list(vfs, dir)?;
    for id in &files.snapshots {
        let path = files.snapshot(*id);
        let bytes = vfs.read(&path)?;
        if split_frame(&bytes).is_none_or(|(_, rest)| !rest.is_empty()) {
            return Err(damaged(&path, 0, "its frame is incomplete"));
        }
    }
    for id in files.covered() + 1..=durable.log {
        let path = files.log(id);
        if !files.logs.contains(&id) {
            return Err(damaged(&path, 0, "it is missing"));
        }
        let bytes = vfs.read(&path)?;
        let complete = complete_frame_bytes(&bytes);
        let expected = if id == durable.log { durable.length } else { bytes.len() as u64 };
        if complete < expected {
            return Err(damaged(&path, complete, "a frame that was flushed cannot be read"));
        }
    }
    Ok(())
}

impl Position {
    fn to_text(self) -> String {
        let fields = format!("log {}, length {}", self.log, self.length);
        format!("{MARKER_PREFIX}{fields}, crc {:08x}\n", crc32fast::hash(fields.as_bytes()))
    }

    fn from_text(text: &str) -> Option<Position> {
        let fields = text.strip_prefix(MARKER_PREFIX)?.strip_prefix("log ")?;
        let (log, rest) = fields.split_once(", length ")?;
        let (length, _) = rest.split_once(", crc ")?;
        let position = Position { log: log.parse().ok()?, length: length.parse().ok()? };
        (position.to_text() == text).then_some(position)
    }
}

/// Returns how many bytes at the beginning of `bytes` are complete frames.
fn complete_frame_bytes(bytes: &[u8]) -> u64 {
    let mut rest = bytes;
    while let Some((_, tail)) = split_frame(rest) {
        rest = tail;
    }
    (bytes.len() - rest.len()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::vfs::MemVfs;

    #[test]
    fn the_note_is_the_golden_one() {
        let position = Position { log: 7, length: 4711 };
        let text = "holdfast flushed 1, log 7, length 4711, crc 4dfd631d\n";
        assert_eq!(position.to_text(), text);
        assert_eq!(Position::from_text(text), Some(position));
    }

    #[test]
    fn a_note_of_a_later_release_is_distinguished_from_a_damaged_one() {
        let (vfs, dir) = (MemVfs::default(), Path::new("/state"));
        vfs.create_dir_all(dir).expect("made");
        let refusal = |marker: &str| {
            replace_file(&vfs, &dir.join(MARKER_FILE), marker.as_bytes()).expect("written");
            check(&vfs, dir).expect_err("refused").to_string()
        };
        let later = refusal("holdfast flushed 2, generation 9\n");
        assert!(later.contains("later release") && later.contains("FLUSHED"), "{later}");
        let damaged = refusal("holdfast flushed 1, log 7, length 4712, crc 4dfd631d\n");
        assert!(damaged.contains("not a valid flush record"), "{damaged}");
    }
}
