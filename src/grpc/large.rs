//! Runs expensive reads and encodings outside the async runtime.
//!
//! A member may have a single runtime thread. Reading a million keys on it would delay the heartbeats, and the
//! others would elect another leader. So expensive work runs on another thread. tonic would still encode the
//! response on the runtime. So the pool returns an empty placeholder message, with the encoded bytes in an
//! extension, and the gate swaps them in.
//!
//! The pool is the scheduler's threads for reading. Work waits for the turn of its client, or until its caller is cancelled.
//!
//! A transaction that writes runs on every member as part of the log, including its ranges. For these, only the
//! encoding and the check of their cost run here.

use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prost::Message;
use tonic::body::Body;
use tonic::{Response, Status};

use super::status::{self, Refusal};
use holdfast_fairness::budget::CallMemory;
use holdfast_fairness::fair::{self, Resource};
use holdfast_messages::codec::unary::UnaryBody;
use holdfast_mvcc::{Page, Pages, Record, RevisionError, TxnOpReply, TxnReply, View};
use holdfast_raft::replica::Failure;
use holdfast_raft::replica::long_reads::MAX_INLINE_STEPS;
use holdfast_state_machine::Rejection;

/// How many keys one page of a range stream may scan on the runtime. It exceeds the 5,500 pairs that a page can hold.
const MAX_INLINE_PAGE_STEPS: usize = 6_000;

/// The largest response that is encoded on the runtime. Each pair counts as its size plus [`PAIR_OVERHEAD_BYTES`].
const MAX_INLINE_BYTES: usize = 1 << 20;
const PAIR_OVERHEAD_BYTES: usize = 512;

/// The memory for a pair in a response and for its encoded numbers, apart from key and value.
const PAIR_MEMORY_BYTES: usize = 176;
/// How many keys or ids in a list take as much.
const ITEMS_PER_PAIR: usize = 4;
/// The memory for a pair in a reply, whose list may have twice the necessary capacity.
pub const KEPT_PAIR_BYTES: usize = 2 * size_of::<Record>();
/// The same for a key or an id in a list.
const KEPT_ITEM_BYTES: usize = size_of::<bytes::Bytes>();

/// Runs `read` for `query` on `view`. Returns its result and the revision. The second argument of `read`
/// limits the number of scanned keys, and `read` returns `None` if it needs more. It runs with a small
/// limit on the runtime first, and then with `max` in the pool.
///
/// # Errors
///
/// [`Refusal::RequestTooLarge`] if `read` needs more than `max`.
pub async fn read<Q: Send + 'static, R: Send + 'static>(
    mut view: View,
    max: usize,
    query: Q,
    read: fn(&View, usize, &Q) -> Option<Result<R, RevisionError>>,
) -> Result<(R, i64), Status> {
    if let Some(reply) = read(&view, MAX_INLINE_STEPS, &query) {
        return Ok((reply.map_err(Rejection::from)?, view.revision()));
    }
    let work = move |cancelled: &Arc<AtomicBool>| {
        view.cancel_on(cancelled.clone());
        (read(&view, max, &query), view.revision())
    };
    let (reply, revision) = run(work).await?;
    Ok((reply.ok_or(Refusal::RequestTooLarge)?.map_err(Rejection::from)?, revision))
}

/// Reads the next of `pages`, and returns it with the remaining ones.
pub async fn next_page(mut pages: Pages) -> Result<(Option<Page>, Pages), Status> {
    if let Some(page) = pages.next_page_within(MAX_INLINE_PAGE_STEPS) {
        return Ok((page.map_err(Rejection::from)?, pages));
    }
    let work = move |cancelled: &Arc<AtomicBool>| {
        pages.cancel_on(cancelled.clone());
        (pages.next_page_within(usize::MAX), pages)
    };
    let (page, pages) = run(work).await?;
    let page = page.expect("the read is neither cancelled nor out of steps");
    Ok((page.map_err(Rejection::from)?, pages))
}

/// Builds a response with `make` and encodes it: on the runtime if `inline` is set, otherwise in the pool.
pub async fn respond<M: Message + Default + 'static>(
    inline: bool,
    make: impl FnOnce() -> M + Send + 'static,
) -> Result<Response<M>, Status> {
    if inline {
        return Ok(Response::new(make()));
    }
    let encoded = run(move |_| UnaryBody::encode(&make(), usize::MAX)).await?;
    let encoded = encoded.map_err(status::too_large_to_send)?;
    let mut response = Response::new(M::default());
    response.extensions_mut().insert(encoded);
    Ok(response)
}

/// Runs `work` on another thread. Its argument becomes true when the caller is dropped. The work occupies
/// its thread until it returns.
pub async fn run<T: Send + 'static>(
    work: impl FnOnce(&Arc<AtomicBool>) -> T + Send + 'static,
) -> Result<T, Status> {
    let cancelled = Arc::new(AtomicBool::new(false));
    let guard = DropGuard::new(cancelled.clone(), |it| it.store(true, Ordering::Relaxed));
    let done = fair::on_thread(Resource::Reading, move || work(&cancelled)).await;
    DropGuard::dismiss(guard);
    Ok(done.map_err(|_| Failure::Stopping)?)
}

/// The size of the pairs in a response.
#[derive(Debug, Clone, Copy, Default)]
pub struct AnswerSize {
    pairs: usize,
    /// Their keys, and their values if these are sent.
    payload_bytes: usize,
    /// What the reply takes while it waits. It refers to the keys and values of the store, and copies none.
    kept_bytes: usize,
}

impl AnswerSize {
    pub fn of(records: &[Record], keys_only: bool) -> AnswerSize {
        let bytes = |it: &Record| it.key().len() + if keys_only { 0 } else { it.value().len() };
        AnswerSize {
            pairs: records.len(),
            payload_bytes: records.iter().map(bytes).sum(),
            kept_bytes: records.len() * KEPT_PAIR_BYTES,
        }
    }

    pub fn of_txn(reply: &TxnReply) -> AnswerSize {
        let sizes = reply.responses.iter().map(|reply| match reply {
            TxnOpReply::Range { reply, .. } => AnswerSize::of(&reply.records, reply.keys_only),
            TxnOpReply::Put { reply, .. } => AnswerSize::of(reply.prev.as_slice(), false),
            TxnOpReply::DeleteRange { reply, .. } => AnswerSize::of(&reply.prev, false),
            TxnOpReply::Txn(reply) => AnswerSize::of_txn(reply),
        });
        sizes.fold(AnswerSize::default(), |sum, size| AnswerSize {
            pairs: sum.pairs + size.pairs,
            payload_bytes: sum.payload_bytes + size.payload_bytes,
            kept_bytes: sum.kept_bytes + size.kept_bytes,
        })
    }

    /// The size of a list of keys or ids.
    pub fn of_items(count: usize, payload_bytes: usize) -> AnswerSize {
        AnswerSize {
            pairs: count.div_ceil(ITEMS_PER_PAIR),
            payload_bytes,
            kept_bytes: count * KEPT_ITEM_BYTES,
        }
    }

    /// Whether the response is small enough to be encoded on the runtime.
    pub fn is_small(self) -> bool {
        self.payload_bytes + self.pairs * PAIR_OVERHEAD_BYTES <= MAX_INLINE_BYTES
    }

    /// Waits for the memory to build and encode the response of a read.
    pub async fn reserve(self, memory: &CallMemory) -> Result<(), Status> {
        Ok(memory.reserve_answer(self.memory_bytes(), self.kept_bytes).await?)
    }

    /// The same for a write that was applied.
    pub async fn reserve_after_write(self, memory: &CallMemory) -> Result<(), Status> {
        let reserved = memory.wait_for_answer(self.memory_bytes(), self.kept_bytes).await;
        reserved.map_err(status::applied_without_response)
    }

    /// The same for the next response of a stream, which a refusal would end.
    pub async fn reserve_in_stream(self, memory: &CallMemory) -> Result<(), Status> {
        Ok(memory.wait_for_answer(self.memory_bytes(), self.kept_bytes).await?)
    }

    fn memory_bytes(self) -> usize {
        self.payload_bytes + self.pairs * PAIR_MEMORY_BYTES
    }
}

/// Inserts the message that [`respond`] has encoded into `response`, if there is one.
pub fn insert_encoded(mut response: http::Response<Body>) -> http::Response<Body> {
    match response.extensions_mut().remove::<UnaryBody>() {
        Some(body) => response.map(|_| Body::new(body)),
        None => response,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;
    use holdfast_base::types::KeyRange;
    use holdfast_mvcc::Range;
    use holdfast_state_machine::Machine;

    /// Reports that it runs in the pool, and continues until its caller is dropped or the test has failed.
    fn endless(
        view: &View,
        steps: usize,
        started: &UnboundedSender<()>,
    ) -> Option<Result<(), RevisionError>> {
        if steps == MAX_INLINE_STEPS {
            return None;
        }
        started.send(()).expect("the test waits for it");
        let nothing = Range::all(KeyRange::One(Bytes::from_static(b"k")));
        (0..100_000_000).try_for_each(|_| view.range_within(steps, &nothing).map(drop)).map(Ok)
    }

    #[tokio::test]
    async fn an_abandoned_read_stops() {
        let store = Machine::new().store();
        let (started, mut starts) = unbounded_channel();
        let abandoned = read(store.view(), usize::MAX, started, endless);
        tokio::select! {
            _ = abandoned => panic!("the read never ends"),
            started = starts.recv() => started.expect("the read starts"),
        }
        let stopped = tokio::time::timeout(Duration::from_secs(20), starts.recv()).await;
        assert_eq!(stopped, Ok(None), "the read has dropped its query");
    }
}
