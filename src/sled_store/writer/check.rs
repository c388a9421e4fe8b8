//! Paces one step of a check of the stored state, which runs on the writer's thread.
//!
//! The engine changes its leaves only at a flush, so a step that follows a flush reads files that stand still. Batches are queued
//! meanwhile. The step ends early when a caller waits for the writer, and long before the queue is full.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use super::Shared;
use super::worker::now;

/// A step needs a flush, so it lasts as long as the usual interval between two.
const STEP_TIME: Duration = Duration::from_secs(2);
/// The step rests each time that it has read for this long.
const SLICE_TIME: Duration = Duration::from_micros(500);
/// The longest rest, which a waiting caller may have to sit out.
const MAX_REST: Duration = Duration::from_millis(30);
/// A check rests this many times as long as it works, so it takes a fifth of a core and of the disk's time at most.
pub const REST_PER_WORK: u32 = 4;

/// The result of [`super::StateWriter::check`].
#[derive(Debug)]
pub enum CheckStep {
    /// The next step continues this check.
    Unfinished,
    /// The disk has the state that was stored.
    Passed,
    /// The state is damaged, or could not be read.
    Failed(io::Error),
}

pub(super) struct Pace {
    shared: Arc<Shared>,
    began: Instant,
    slice_began: Instant,
    /// How long it took to find the first pair.
    overhead: Option<Duration>,
}

impl Pace {
    pub fn begin(shared: Arc<Shared>) -> Pace {
        let began = now();
        Pace { shared, began, slice_began: began, overhead: None }
    }

    /// Rests if that is due, and returns whether the step continues.
    pub fn proceeds(&mut self) -> bool {
        let at = now();
        let (took, worked) = (at - self.began, at - self.slice_began);
        let overhead = *self.overhead.get_or_insert(took);
        if worked < SLICE_TIME {
            return true;
        }
        self.shared.work.begin(0);
        let is_awaited = self.shared.urgent_messages.load(Ordering::Relaxed) > 0;
        if took >= STEP_TIME || is_awaited || self.shared.has_backlog() {
            // Otherwise a check beside a compaction would spend nearly all its time on beginning steps.
            return took < (2 * overhead).max(MAX_REST);
        }
        thread::sleep((REST_PER_WORK * worked).min(MAX_REST));
        self.slice_began = now();
        true
    }
}
