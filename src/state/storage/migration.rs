//! Copies a state from the files of another engine format.
//!
//! Each format has a number, which `CURRENT` records (`home.rs`). A release that changes the format converts
//! older files with this module. Where sled itself can no longer read them, the release adds a reader here.

use std::io;
use std::path::Path;

use super::{Batch, Engine, sled_files};
use crate::vfs::Vfs;

/// sled 1.0.0-alpha.124 with 32 pairs in a leaf.
pub const SLED_ALPHA_124: u32 = 1;

/// Pairs are written in batches of about this size.
const BATCH_BYTES: usize = 1 << 20;
/// The number of batches between two flushes. Until a flush, an engine may keep the batches in memory.
const BATCHES_PER_FLUSH: u32 = 64;

/// Whether [`copy`] can read files of `format`.
pub fn reads(format: u32) -> bool {
    format == SLED_ALPHA_124
}

/// Copies each pair of the state in `dir` into the empty engine `to` and flushes it. [`reads`] must accept the
/// format of `dir`.
///
/// # Errors
///
/// `InvalidData` if a pair is damaged or missing; errors of `to`. The content of `to` is then incomplete.
pub fn copy(vfs: &dyn Vfs, dir: &Path, to: &mut dyn Engine) -> io::Result<()> {
    let (mut batch, mut batch_bytes, mut batches) = (Batch::default(), 0, 0);
    sled_files::read(vfs, dir, &mut |key, value| {
        batch_bytes += key.len() + value.len();
        batch.put(key, value);
        if batch_bytes >= BATCH_BYTES {
            to.write_batch(&mut batch)?;
            (batch_bytes, batches) = (0, batches + 1);
            if batches % BATCHES_PER_FLUSH == 0 {
                to.flush()?;
            }
        }
        Ok(())
    })?;
    to.write_batch(&mut batch)?;
    to.flush()
}
