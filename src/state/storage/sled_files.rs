//! Reads a database that sled 1.0.0-alpha.124 wrote, without sled.
//!
//! A member loads its state with this module, because sled loops forever on leaves that do not fit together. A release with
//! another engine also reads older states with it, since Cargo cannot link two versions of sled 1 into one program.
//!
//! ```text
//! metadata/snapshot_X   where each leaf was when log X ended        metadata.rs
//! metadata/log_Y        what has changed since, one frame a flush
//! slabs/SIZE            leaves, in slots of SIZE bytes              leaf.rs
//! FLUSHED               durable length of the metadata              ../flushed.rs
//! ```
//!
//! The leaves form a chain: each contains its lowest key and that of the next leaf. The first leaf starts with
//! the empty key, and the last has no next key. Each leaf that is read must fit into that chain, so a missing or
//! outdated one causes an error and never a gap.

mod fields;
mod leaf;
pub(super) mod metadata;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use self::leaf::{Leaf, Location};
use super::flushed;
use crate::vfs::{REPLACE_MEMBER, Vfs};

/// How many leaves [`Reader::bytes_if_mostly_empty`] examines.
const SAMPLED_LEAVES: usize = 64;
/// It does not read a larger leaf. An empty one has only two compressed keys.
const MAX_EMPTY_LEAF_BYTES: u64 = 16 << 10;

static LEAF_BYTES_READ: AtomicU64 = AtomicU64::new(0);

/// How much this process has read from the files of states. A load that makes progress raises it.
pub fn state_bytes_read() -> u64 {
    LEAF_BYTES_READ.load(Ordering::Relaxed)
}

/// The pairs of all batches up to some point at or after the last successful flush.
///
/// It changes no file, and no file may change while it is used. It keeps the locations of all leaves in memory, and one
/// leaf. All calls fail with `InvalidData` and the file's name if anything is damaged or missing.
pub struct Reader<'a> {
    vfs: &'a dyn Vfs,
    dir: PathBuf,
    /// By their lowest keys, in ascending order. Empty if nothing was ever flushed.
    leaves: Vec<(Bytes, Location)>,
    /// The leaf that was read last, and its position. A load scans 256 prefixes, most of which end in the same leaf.
    latest: Option<(usize, Leaf)>,
}

impl<'a> Reader<'a> {
    pub fn open(vfs: &'a dyn Vfs, dir: &Path) -> io::Result<Reader<'a>> {
        flushed::check(vfs, dir)?;
        let leaves = metadata::locations(vfs, dir)?;
        Ok(Reader { vfs, dir: dir.to_owned(), leaves, latest: None })
    }

    /// As [`super::Engine::scan`].
    pub fn scan(
        &mut self,
        prefix: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        let first = self.leaves.partition_point(|(low_key, _)| low_key <= prefix).saturating_sub(1);
        for position in first..self.leaves.len() {
            let leaf = self.leaf(position)?;
            let mut matching = leaf.pairs.iter().filter(|(key, _)| key.starts_with(prefix));
            let continues = matching.all(|(key, value)| visit(key, value));
            if !continues || !leaf.next.as_ref().is_some_and(|next| next.starts_with(prefix)) {
                break;
            }
        }
        Ok(())
    }

    pub fn get(&mut self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let mut found = None;
        self.scan(key, &mut |first, value| {
            found = (first == key).then(|| value.to_vec());
            false
        })?;
        Ok(found)
    }

    /// If there are many leaves and most have no pair, about how large the others are. It judges by an evenly spaced sample.
    pub fn bytes_if_mostly_empty(&self) -> io::Result<Option<u64>> {
        let step = self.leaves.len().div_ceil(SAMPLED_LEAVES).max(1);
        let (mut empty, mut empty_bytes) = (0, 0);
        for (position, (_, location)) in self.leaves.iter().enumerate().step_by(step) {
            if location.slot_bytes <= MAX_EMPTY_LEAF_BYTES
                && self.read_leaf(position)?.pairs.is_empty()
            {
                empty += 1;
                empty_bytes += location.slot_bytes * step as u64;
            }
        }
        let all_bytes: u64 = self.leaves.iter().map(|(_, location)| location.slot_bytes).sum();
        Ok((empty > SAMPLED_LEAVES / 2).then_some(all_bytes.saturating_sub(empty_bytes)))
    }

    fn leaf(&mut self, position: usize) -> io::Result<&Leaf> {
        let latest = self.latest.take().filter(|(at, _)| *at == position);
        let leaf = latest.map_or_else(|| self.read_leaf(position), |(_, leaf)| Ok(leaf))?;
        Ok(&self.latest.insert((position, leaf)).1)
    }

    fn read_leaf(&self, position: usize) -> io::Result<Leaf> {
        let (low_key, location) = &self.leaves[position];
        let leaf = Leaf::read(self.vfs, &self.dir, *location)?;
        LEAF_BYTES_READ.fetch_add(location.slot_bytes, Ordering::Relaxed);
        let next = self.leaves.get(position + 1).map(|(low_key, _)| low_key);
        let begins_rightly = leaf.low_key == low_key && (position > 0 || low_key.is_empty());
        if !begins_rightly || leaf.next.as_ref() != next {
            let what = "this leaf does not fit between its neighbours";
            return Err(damaged(&location.file(&self.dir), location.offset(), what));
        }
        Ok(leaf)
    }
}

/// Frees the disk space of all leaves in `dir`, even while their files are open. This destroys the database.
pub fn truncate_leaves(vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
    let slabs = dir.join(leaf::DIRECTORY);
    vfs.list(&slabs)?.iter().try_for_each(|name| vfs.open(&slabs.join(name))?.set_len(0))
}

/// `InvalidData` with the location of the damage and what to do.
pub(super) fn damaged(file: &Path, offset: u64, what: &str) -> io::Error {
    let text = format!("{}: damaged at offset {offset}: {what}; {REPLACE_MEMBER}", file.display());
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
pub(super) mod tests;
