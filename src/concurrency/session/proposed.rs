//! The numbers of the orders that were appended without waiting, oldest first.
//!
//! The log answers them in that order, so only the oldest needs a waker. That takes a fraction of the time of a
//! future for each. None times out: the stream ends with the leadership, and the client times its renewals.

use std::collections::VecDeque;

use futures::FutureExt;

use super::IDLE_CAPACITY;
use crate::node::{Applied, Failure, OpenCall};

#[derive(Default)]
pub(super) struct Proposed<'a>(VecDeque<(u64, OpenCall<'a>)>);

impl<'a> Proposed<'a> {
    pub fn push(&mut self, order: u64, call: OpenCall<'a>) {
        self.0.push_back((order, call));
    }

    /// Waits for the outcome of the oldest order. `None` at once if there is no order.
    pub async fn next(&mut self) -> Option<(u64, Result<Applied, Failure>)> {
        let Some((_, call)) = self.0.front_mut() else {
            self.0.shrink_to(IDLE_CAPACITY);
            return None;
        };
        let applied = call.applied().await;
        self.0.pop_front().map(|(order, _)| (order, applied))
    }

    /// As [`Proposed::next`], if the outcome is there.
    pub fn next_ready(&mut self) -> Option<(u64, Result<Applied, Failure>)> {
        let applied = self.0.front_mut()?.1.applied().now_or_never()?;
        self.0.pop_front().map(|(order, _)| (order, applied))
    }
}
