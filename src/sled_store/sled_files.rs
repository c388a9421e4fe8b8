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

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use self::leaf::{Leaf, Location};
use self::metadata::Files;
use super::flushed;
use holdfast_base::vfs::{REPLACE_MEMBER, Vfs};

/// A merge changes about three names, and at most two merges are pending.
const OPEN_ATTEMPTS: u32 = 10;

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
    /// By the positions of their leaves.
    guesses: BTreeMap<usize, Guess>,
}

/// Which of a leaf's readings is used, see [`Leaf::readings`].
struct Guess {
    chosen: usize,
    readings: usize,
}

impl<'a> Reader<'a> {
    pub fn open(vfs: &'a dyn Vfs, dir: &Path) -> io::Result<Reader<'a>> {
        flushed::check(vfs, dir)?;
        let leaves = metadata::locations(vfs, dir)?;
        Ok(Reader { vfs, dir: dir.to_owned(), leaves, latest: None, guesses: BTreeMap::new() })
    }

    /// As [`Reader::open`], for a database that sled has open but does not flush. A thread of sled may still be merging the
    /// metadata, which adds a file and then removes others. So only a result between two equal listings counts.
    pub fn open_beside_sled(vfs: &'a dyn Vfs, dir: &Path) -> io::Result<Reader<'a>> {
        for _ in 0..OPEN_ATTEMPTS {
            let before = Files::list(vfs, dir)?;
            let reader = Reader::open(vfs, dir);
            if Files::list(vfs, dir)? == before {
                return reader;
            }
        }
        Err(io::Error::other(format!("{}: its metadata keep changing", dir.display())))
    }

    /// As [`super::Engine::scan`], for the pairs as sled has them.
    pub fn scan(
        &mut self,
        prefix: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        self.scan_from(prefix, prefix, visit)
    }

    /// As [`Reader::scan`], without the keys before `from`, which must begin with `prefix`.
    pub fn scan_from(
        &mut self,
        from: &[u8],
        prefix: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        let first = self.leaves.partition_point(|(low_key, _)| low_key <= from).saturating_sub(1);
        for position in first..self.leaves.len() {
            let leaf = self.leaf(position)?;
            let later = leaf.pairs.iter().skip_while(|(key, _)| key < from);
            let mut matching = later.filter(|(key, _)| key.starts_with(prefix));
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

    /// Whether a leaf that was read has lost a byte, and has several readings.
    pub fn has_guessed(&self) -> bool {
        !self.guesses.is_empty()
    }

    /// Makes later scans use the next combination of such readings. Returns false after the last.
    pub fn guess_again(&mut self) -> bool {
        self.latest = None;
        self.guesses.values_mut().any(|guess| {
            guess.chosen = (guess.chosen + 1) % guess.readings;
            guess.chosen > 0
        })
    }

    fn leaf(&mut self, position: usize) -> io::Result<&Leaf> {
        let latest = self.latest.take().filter(|(at, _)| *at == position);
        let leaf = latest.map_or_else(|| self.read_leaf(position), |(_, leaf)| Ok(leaf))?;
        Ok(&self.latest.insert((position, leaf)).1)
    }

    fn read_leaf(&mut self, position: usize) -> io::Result<Leaf> {
        let (low_key, location) = &self.leaves[position];
        let mut readings = Leaf::readings(self.vfs, &self.dir, *location)?;
        LEAF_BYTES_READ.fetch_add(location.slot_bytes, Ordering::Relaxed);
        let next = self.leaves.get(position + 1).map(|(low_key, _)| low_key);
        readings.retain(|leaf| {
            leaf.low_key == low_key
                && (position > 0 || low_key.is_empty())
                && leaf.next.as_ref() == next
        });
        let chosen = match readings.len() {
            0 => {
                let what = "this leaf does not fit between its neighbours";
                return Err(damaged(&location.file(&self.dir), location.offset(), what));
            }
            1 => 0,
            readings => {
                self.guesses.entry(position).or_insert(Guess { chosen: 0, readings }).chosen
            }
        };
        Ok(readings.swap_remove(chosen))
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

/// The lowest key of each leaf in the files at `dir`. Tests count an engine's pages with it.
pub fn low_keys(vfs: &dyn Vfs, dir: &Path) -> io::Result<Vec<Bytes>> {
    Ok(metadata::locations(vfs, dir)?.into_iter().map(|(low_key, _)| low_key).collect())
}

#[cfg(test)]
pub(super) mod tests;
