//! Reads a database that sled 1.0.0-alpha.124 wrote, without sled.
//!
//! Cargo cannot link two versions of sled 1 into one program. So a release with another engine, or with another
//! number of pairs in a leaf, reads older states with this module and writes them into its own engine (see
//! [`super::StateDir`]).
//!
//! ```text
//! metadata/snapshot_X   where each leaf was when log X ended        metadata.rs
//! metadata/log_Y        what has changed since, one frame a flush
//! slabs/SIZE            leaves, in slots of SIZE bytes              leaf.rs
//! FLUSHED               durable length of the metadata              ../flushed.rs
//! ```
//!
//! The leaves form a chain: each contains its lowest key and that of the next leaf. The first leaf starts with
//! the empty key, and the last has no next key. Reading follows the chain, so a missing or outdated leaf causes
//! an error and never a gap.

mod fields;
mod leaf;
pub(super) mod metadata;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use self::leaf::{Leaf, Location};
use super::flushed;
use crate::vfs::{REPLACE_MEMBER, Vfs};

/// Calls `visit(key, value)` for each pair in `dir`, in key order, until it returns an error.
///
/// Visits the pairs of all batches up to some point at or after the last successful flush. Does not change the
/// files. Keeps the locations of all leaves in memory, and one metadata file or one leaf at a time.
///
/// # Errors
///
/// `InvalidData` with the file name if anything is damaged or missing. Earlier pairs were visited by then.
pub fn read(
    vfs: &dyn Vfs,
    dir: &Path,
    visit: &mut dyn FnMut(Vec<u8>, Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    flushed::check(vfs, dir)?;
    follow(vfs, dir, metadata::locations(vfs, dir)?, visit)
}

/// Reads the leaves at `locations`, which must form the whole chain.
fn follow(
    vfs: &dyn Vfs,
    dir: &Path,
    locations: BTreeMap<Vec<u8>, Location>,
    visit: &mut dyn FnMut(Vec<u8>, Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    if locations.is_empty() {
        // Nothing was ever flushed.
        return Ok(());
    }
    let mut next = Some(Vec::new());
    for (low_key, location) in locations {
        let leaf = Leaf::read(vfs, dir, location)?;
        if leaf.low_key != low_key || next != Some(low_key) {
            let what = "this leaf does not follow the previous one";
            return Err(damaged(&location.file(dir), location.offset(), what));
        }
        for (key, value) in leaf.pairs {
            visit(key, value)?;
        }
        next = leaf.next;
    }
    match next {
        None => Ok(()),
        Some(_) => Err(damaged(&dir.join(metadata::DIRECTORY), 0, "the last leaf is missing")),
    }
}

/// `InvalidData` with the location of the damage and what to do.
pub(super) fn damaged(file: &Path, offset: u64, what: &str) -> io::Error {
    let text = format!("{}: damaged at offset {offset}: {what}; {REPLACE_MEMBER}", file.display());
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests;
