//! sled's metadata: the location of each leaf.
//!
//! Each flush appends one frame to the newest log. Each opening, and sometimes a thread of sled, merges all
//! finished logs into one snapshot. The snapshot is a single frame and has the number of the last merged log.
//!
//! ```text
//! frame     length of the content (6 bytes), the low half of their CRC-32 (2), the content,
//!           CRC-32 of all that, XORed with 0xaf (4)
//! content   for each leaf that has changed: its id, its tree, its location (0: removed), its lowest key
//! ```
//!
//! Numbers are little-endian. The content is compressed.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::damaged;
use super::fields::Fields;
use super::leaf::Location;
use holdfast_base::vfs::Vfs;

pub const DIRECTORY: &str = "metadata";
const LOG: &str = "log_";
const SNAPSHOT: &str = "snapshot_";

const FRAME_HEAD_BYTES: usize = 8;
const FRAME_CHECKSUM_BYTES: usize = 4;

/// sled's default tree, the only one that Holdfast has.
const TREE: u64 = 1;

/// The numbers of the metadata files of a database, in ascending order.
#[derive(PartialEq, Eq)]
pub struct Files {
    pub dir: PathBuf,
    pub snapshots: Vec<u64>,
    pub logs: Vec<u64>,
}

impl Files {
    pub fn list(vfs: &dyn Vfs, database: &Path) -> io::Result<Files> {
        let dir = database.join(DIRECTORY);
        let names = if vfs.exists(&dir)? { vfs.list(&dir)? } else { Vec::new() };
        let ids = |prefix: &str| {
            let suffixes = names.iter().filter_map(|name| name.strip_prefix(prefix));
            let mut ids: Vec<u64> =
                suffixes.filter_map(|digits| u64::from_str_radix(digits, 16).ok()).collect();
            ids.sort_unstable();
            ids
        };
        Ok(Files { snapshots: ids(SNAPSHOT), logs: ids(LOG), dir })
    }

    pub fn log(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{LOG}{id:016x}"))
    }

    pub fn snapshot(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{SNAPSHOT}{id:016x}"))
    }

    /// The last log that the snapshot covers. Leftovers of this log and of earlier ones are ignored.
    pub fn covered(&self) -> u64 {
        self.snapshots.last().copied().unwrap_or(0)
    }
}

/// Returns the content of the first frame in `bytes` and the bytes after it, or `None` if the frame is
/// incomplete.
pub fn split_frame(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let head: [u8; FRAME_HEAD_BYTES] = bytes.get(..FRAME_HEAD_BYTES)?.try_into().ok()?;
    let length_checksum = (crc32fast::hash(&head[..6]) as u16).to_le_bytes();
    if length_checksum != head[6..] {
        return None;
    }
    let content = u64::from_le_bytes(head) & 0xffff_ffff_ffff;
    let content_end = usize::try_from(content).ok()?.checked_add(FRAME_HEAD_BYTES)?;
    let checksum = bytes.get(content_end..content_end.checked_add(FRAME_CHECKSUM_BYTES)?)?;
    let expected = crc32fast::hash(&bytes[..content_end]) ^ 0xaf;
    let is_intact = checksum == expected.to_le_bytes();
    is_intact.then(|| {
        (&bytes[FRAME_HEAD_BYTES..content_end], &bytes[content_end + FRAME_CHECKSUM_BYTES..])
    })
}

/// Returns the lowest key and the location of each leaf, in the order of those keys.
///
/// # Errors
///
/// `InvalidData` if a file is damaged or missing. An incomplete frame at the end of the last log is not damage:
/// the process ended while writing it.
pub fn locations(vfs: &dyn Vfs, database: &Path) -> io::Result<Vec<(Bytes, Location)>> {
    let files = Files::list(vfs, database)?;
    let mut leaves = Leaves::default();
    if let Some(id) = files.snapshots.last() {
        let path = files.snapshot(*id);
        let bytes = vfs.read(&path)?;
        let Some((content, [])) = split_frame(&bytes) else {
            return Err(damaged(&path, 0, "its frame is incomplete"));
        };
        leaves.replay_frame(content).map_err(|error| unreadable(&path, 0, &error))?;
    }
    let newest = files.logs.last().copied().unwrap_or(0);
    for id in files.covered() + 1..=newest {
        let path = files.log(id);
        if !files.logs.contains(&id) {
            return Err(damaged(&path, 0, "it is missing"));
        }
        let bytes = vfs.read(&path)?;
        let rest = leaves.replay(&path, &bytes)?;
        if rest > 0 && id < newest {
            let valid_bytes = (bytes.len() - rest) as u64;
            return Err(damaged(
                &path,
                valid_bytes,
                "a frame cannot be read, although a later log exists",
            ));
        }
    }
    leaves.by_key(&files.dir)
}

fn unreadable(path: &Path, offset: u64, error: &io::Error) -> io::Error {
    damaged(path, offset, &format!("a frame cannot be read: {error}"))
}

/// The lowest key and the location of each leaf, by its id.
#[derive(Default)]
pub struct Leaves(HashMap<u64, (Bytes, Location)>);

impl Leaves {
    /// Replays the frames in `bytes`, the content of the file `path`. Returns how many bytes at the end are not
    /// a complete frame.
    fn replay(&mut self, path: &Path, bytes: &[u8]) -> io::Result<usize> {
        let mut rest = bytes;
        while let Some((content, remainder)) = split_frame(rest) {
            let offset = (bytes.len() - rest.len()) as u64;
            self.replay_frame(content).map_err(|error| unreadable(path, offset, &error))?;
            rest = remainder;
        }
        Ok(rest.len())
    }

    pub fn replay_frame(&mut self, content: &[u8]) -> io::Result<()> {
        let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what);
        let mut fields = Fields::new(content)?;
        while !fields.is_at_end() {
            let (id, tree, raw_location) = (fields.number()?, fields.number()?, fields.number()?);
            let low_key = fields.bytes()?;
            if tree != TREE {
                return Err(invalid("it has a tree that Holdfast never creates"));
            }
            if raw_location == 0 {
                self.0.remove(&id);
                continue;
            }
            let location = Location::from_number(raw_location);
            let location =
                location.ok_or_else(|| invalid("it contains an invalid leaf location"))?;
            self.0.insert(id, (low_key, location));
        }
        Ok(())
    }

    fn by_key(self, dir: &Path) -> io::Result<Vec<(Bytes, Location)>> {
        let mut by_key = Vec::from_iter(self.0.into_values());
        by_key.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        match by_key.is_sorted_by(|a, b| a.0 < b.0) {
            true => Ok(by_key),
            false => Err(damaged(dir, 0, "two leaves begin with the same key")),
        }
    }
}
