//! Copies a state from its files into a new engine.
//!
//! Each format has a number, which `CURRENT` records (`home.rs`). A release that changes the format converts
//! older files with this module. Where sled itself can no longer read them, the release adds a reader here.

use std::io;
use std::path::Path;

use super::sled_files::Reader;
use super::{Batch, Engine};
use crate::vfs::Vfs;

/// sled 1.0.0-alpha.124 with 32 pairs in a leaf.
pub const SLED_ALPHA_124: u32 = 1;

/// Pairs are written and flushed in batches of about this size, which an engine may keep in memory several times.
const BATCH_BYTES: usize = 8 << 20;
/// What a pair takes in memory beside its bytes.
const PAIR_OVERHEAD_BYTES: usize = 128;

/// Whether [`copy`] can read files of `format`.
pub fn reads(format: u32) -> bool {
    format == SLED_ALPHA_124
}

/// Whether a copy would free the state in `dir` of most of its leaves, and the disk has room for that.
///
/// Releases before 0.8.0 never removed a leaf whose pairs had ended. Each costs memory and time whenever sled is opened.
pub fn is_worth_copying(vfs: &dyn Vfs, dir: &Path) -> io::Result<bool> {
    let Some(bytes) = Reader::open(vfs, dir)?.bytes_if_mostly_empty()? else { return Ok(false) };
    // The copy must not take the last space from the log.
    let needed_bytes = 2 * bytes + BATCH_BYTES as u64;
    let has_room = vfs.free_bytes(dir)? >= needed_bytes;
    if !has_room {
        tracing::warn!(
            needed_bytes,
            "the state has many empty pages, which slow each start and take memory, but the disk lacks the room \
             to rewrite it; free that space and restart this member"
        );
    }
    Ok(has_room)
}

/// Copies each pair of the state in `dir` into the empty engine `to` and flushes it. [`reads`] must accept the
/// format of `dir`.
///
/// # Errors
///
/// `InvalidData` if a pair is damaged or missing; errors of `to`. The content of `to` is then incomplete.
pub fn copy(vfs: &dyn Vfs, dir: &Path, to: &mut dyn Engine) -> io::Result<()> {
    let (mut batch, mut batch_bytes, mut written) = (Batch::default(), 0, Ok(()));
    Reader::open(vfs, dir)?.scan(&[], &mut |key, value| {
        batch.put(key, value);
        batch_bytes += key.len() + value.len() + PAIR_OVERHEAD_BYTES;
        if batch_bytes >= BATCH_BYTES {
            batch_bytes = 0;
            written = to
                .write_batch(&mut batch)
                .and_then(|()| to.flush())
                .and_then(|()| to.relieve_memory());
        }
        written.is_ok()
    })?;
    written?;
    to.write_batch(&mut batch)?;
    to.flush()
}

#[cfg(test)]
mod tests {
    use super::super::{Memory, Sled};
    use super::*;
    use crate::vfs::OsVfs;

    /// Keeps what it has written in memory until it is relieved.
    #[derive(Default)]
    struct Caching {
        memory: Memory,
        cached_bytes: usize,
    }

    impl Engine for Caching {
        fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
            self.cached_bytes += batch.len_bytes();
            self.memory.write_batch(batch)
        }

        fn flush(&mut self) -> io::Result<()> {
            self.memory.flush()
        }

        fn relieve_memory(&mut self) -> io::Result<()> {
            self.cached_bytes = 0;
            Ok(())
        }

        fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
            self.memory.get(key)
        }

        fn scan(
            &self,
            prefix: &[u8],
            visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
        ) -> io::Result<()> {
            self.memory.scan(prefix, visit)
        }

        fn size_bytes(&self) -> u64 {
            0
        }
    }

    #[test]
    fn a_copy_lets_the_engine_empty_its_cache_between_batches() {
        let directory = tempfile::tempdir().unwrap();
        let mut batch = Batch::default();
        batch.put("first", vec![0; BATCH_BYTES]);
        batch.put("last", "small");
        Sled::open(directory.path(), 1 << 20).unwrap().apply(batch).unwrap();
        let mut to = Caching::default();
        copy(&OsVfs, directory.path(), &mut to).unwrap();
        assert_eq!(to.cached_bytes, "last".len() + "small".len());
    }
}
