//! Reads that take too long for one step on the runtime.

use std::time::Duration;

use crate::replica::{Failure, Replica};
use holdfast_fairness::fair::{self, Resource};
use holdfast_mvcc::{Range, RangeReply, View};

/// How many keys a read may scan on the runtime. After that it starts again on another thread.
pub const MAX_INLINE_STEPS: usize = 2_000;

impl Replica {
    /// Ends a step that began at `began`, on the monotonic clock.
    pub async fn give_way(&self, began: Duration) {
        let took = self.clock.monotonic().saturating_sub(began);
        self.scheduler().give_way(took, self.store.revision()).await;
    }

    /// Runs a step outside the runtime, and gives way.
    pub async fn in_background<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let began = self.clock.monotonic();
        let done = match self.writer.is_inline() {
            true => Ok(step()),
            false => fair::on_thread(Resource::Reading, step).await,
        };
        self.give_way(began).await;
        done.map_err(|_| Failure::Stopping)
    }

    /// Answers `query` in `view`, and returns the view's revision too.
    pub async fn long_range(&self, view: View, query: Range) -> Result<(RangeReply, i64), Failure> {
        match view.range_within(MAX_INLINE_STEPS, &query) {
            Some(reply) => Ok((reply?, view.revision())),
            None => self.in_background(move || Ok((view.range(&query)?, view.revision()))).await?,
        }
    }
}
