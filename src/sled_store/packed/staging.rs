//! Writes the blocks of one batch in steps, if the engine lacks the memory to take them at once.
//!
//! The batch remains atomic. Each step stores a marker that hides all new blocks, and the rest of the batch removes it:
//!
//! ```text
//! marker, blocks | marker, blocks | ... | the last blocks, all other changes, no marker
//! ```
//!
//! After a crash in between, reads skip the hidden blocks, and the first write removes them.

use std::io;

use crate::blocks::{BLOCK_BYTES, REMOVED_PREFIX, block_key};
use crate::{Batch, Change, DeferredPuts, Engine};
use holdfast_base::types::Revision;

/// Blocks are hidden if their keys are greater than its value.
pub(super) const MARKER_KEY: [u8; 1] = [REMOVED_PREFIX];

/// The engine's copies of such a step fit into the spare memory of the smallest member.
pub(super) const MIN_STEP_BYTES: usize = 2 << 20;
/// Each step reopens the engine, so those of a larger batch are larger.
const MAX_STEPS: usize = 32;
/// A batch takes up to this multiple of its size: as blocks, in the engine's pages, and while those are written.
const ENGINE_COPIES: usize = 3;

/// The steps of one batch.
pub(super) struct Staging {
    /// No block that existed before the batch has a greater key.
    boundary: [u8; 13],
    has_marker: bool,
}

impl Staging {
    /// `newest` is the last record before the batch.
    pub fn after(newest: Option<Revision>) -> Staging {
        Staging { boundary: block_key(newest.unwrap_or_default()), has_marker: false }
    }

    /// Moves the new ones of `blocks` to `engine`, hidden.
    pub fn write_step(&mut self, blocks: &mut Batch, engine: &mut dyn Engine) -> io::Result<()> {
        let is_new =
            |it: &mut Change| matches!(it, Change::Put { key, .. } if key[..] > self.boundary[..]);
        let mut step = Batch::default();
        step.changes.extend(blocks.changes.extract_if(.., is_new));
        step.put(MARKER_KEY, self.boundary);
        self.has_marker = true;
        engine.write_batch(&mut step)?;
        engine.relieve_memory()
    }

    /// Makes `rest` reveal the blocks of all steps.
    pub fn finish(self, rest: &mut Batch) {
        if self.has_marker {
            rest.remove(MARKER_KEY);
        }
    }
}

/// The size of the steps for `puts`. `None` if `engine` can take them at once.
pub(super) fn step_bytes(puts: &dyn DeferredPuts, engine: &dyn Engine) -> Option<usize> {
    let (_, bytes) = puts.size();
    let needs_steps = bytes > MIN_STEP_BYTES && engine.lacks_memory_for(ENGINE_COPIES * bytes);
    needs_steps.then_some(MIN_STEP_BYTES.max(bytes / MAX_STEPS))
}

/// Removes the `hidden` blocks that a crash has left, and then their marker.
pub(super) fn discard(hidden: &[Revision], engine: &mut dyn Engine) -> io::Result<()> {
    let mut batch = Batch::default();
    for step in hidden.chunks((MIN_STEP_BYTES / BLOCK_BYTES).max(hidden.len() / MAX_STEPS)) {
        step.iter().for_each(|first| batch.remove(block_key(*first)));
        engine.write_batch(&mut batch)?;
        engine.relieve_memory()?;
    }
    engine.flush()?;
    batch.remove(MARKER_KEY);
    engine.write_batch(&mut batch)
}
