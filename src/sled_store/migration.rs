//! Converts a state of engine format 1, in which each pair is one pair of sled.
//!
//! `CURRENT` records the format of a state (`home.rs`). Only our own reader opens the old files, and it changes none.

use std::io;
use std::path::Path;

use super::sled_files::{Reader, damaged};
use super::{Batch, Engine, sealed};
use holdfast_base::vfs::Vfs;

/// Pairs are written and flushed in batches of about this size, which an engine may keep in memory several times.
const BATCH_BYTES: usize = 8 << 20;
/// What a pair takes in memory beside its bytes.
const PAIR_OVERHEAD_BYTES: usize = 128;

/// A state of format 1 that has been read whole.
pub struct FormerState<'a> {
    reader: Reader<'a>,
    /// See [`sealed`].
    sum: u64,
}

impl<'a> FormerState<'a> {
    /// Reads the state in `dir`. Its seal decides between the readings of a leaf that has lost a byte.
    ///
    /// # Errors
    ///
    /// `InvalidData` if a pair is damaged or missing, and if the state `is_sealed` but does not match its seal.
    pub fn read(vfs: &'a dyn Vfs, dir: &Path, is_sealed: bool) -> io::Result<FormerState<'a>> {
        let mut reader = Reader::open(vfs, dir)?;
        let (sum, seal) = loop {
            let (sum, seal) = sum_and_seal(&mut reader)?;
            if seal == Some(sum) || !reader.has_guessed() {
                break (sum, seal);
            }
            if seal.is_none() || !reader.guess_again() {
                return Err(damaged(
                    dir,
                    0,
                    "a leaf has lost a byte, and no checksum confirms its value",
                ));
            }
        };
        match is_sealed {
            true => sealed::check(dir, seal, sum)?,
            false => sealed::warn_if_changed(seal, sum),
        }
        Ok(FormerState { reader, sum })
    }

    /// Copies each pair into the empty engine `to`, seals that, and flushes it. After an error its content is incomplete.
    pub fn copy(mut self, to: &mut dyn Engine) -> io::Result<()> {
        let (mut batch, mut batch_bytes, mut written) = (Batch::default(), 0, Ok(()));
        self.reader.scan(&[], &mut |key, value| {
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
        sealed::put_seal(&mut batch, self.sum);
        to.write_batch(&mut batch)?;
        to.flush()
    }
}

fn sum_and_seal(reader: &mut Reader<'_>) -> io::Result<(u64, Option<u64>)> {
    let (mut sum, mut seal) = (0_u64, None);
    reader.scan(&[], &mut |key, value| {
        match key {
            sealed::SEAL_KEY => seal = sealed::decode(value),
            _ => sum = sum.wrapping_add(sealed::hash(key, value)),
        }
        true
    })?;
    Ok((sum, seal))
}

#[cfg(test)]
mod tests;
