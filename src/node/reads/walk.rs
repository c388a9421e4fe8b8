//! Reads a large range of keys in short steps, between which other tasks run.

use bytes::Bytes;

use crate::Node;
use holdfast_base::types::KeyRange;
use holdfast_mvcc::{Range, Record};
use holdfast_raft::replica::Failure;

const KEYS_PER_STEP: i64 = 512;

impl Node {
    /// Passes on the keys of the range `rest` in order, a step at a time. Returns their number.
    pub async fn walk_keys(
        &self,
        mut rest: KeyRange,
        mut step: impl FnMut(Vec<Record>),
    ) -> Result<usize, Failure> {
        let mut visited = 0;
        loop {
            let query = Range { limit: KEYS_PER_STEP, ..Range::all(rest.clone()) };
            let (page, _) = self.replica.long_range(self.replica.view(), query).await?;
            visited += page.records.len();
            let last = page.records.last().filter(|_| page.more);
            let next = last.map(|last| Bytes::from([last.key(), b"\0"].concat()));
            step(page.records);
            tokio::task::yield_now().await;
            rest = match (next, rest) {
                (None, _) => return Ok(visited),
                (Some(start), KeyRange::Span { end, .. }) => KeyRange::Span { start, end },
                (Some(start), _) => KeyRange::From(start),
            };
        }
    }
}
