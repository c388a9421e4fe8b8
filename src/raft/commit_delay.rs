//! Lets the leader delay a commit-only message, so that the next entry can carry the commit index instead.
//!
//! Such a message costs a packet and a wake-up at each follower. Sessions do not need it, because the leader responds to them.
//!
//! - The follower counts its [`LocalCalls`]. Without any, it marks its append responses as *idle*. When a call begins, it at once
//!   sends a [receipt](super::receipts), which lacks the mark.
//! - The leader has a [`CommitDelay`] for each follower. While that is idle and entries are frequent, a commit-only message waits
//!   for up to [`MAX_DELAY`].
//!
//! No guarantee depends on this: a follower may lag at any time.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, Sleep};
use tonic::Status;

use super::types::Raft;
use holdfast_messages::pb::peer::Frame;

/// At 50 entries a second or more, the next entry comes within this time. A serializable read at an idle follower may see a
/// state that is this much older.
pub(super) const MAX_DELAY: Duration = Duration::from_millis(20);

/// Entries count as frequent once this many appends were sent in excess of one per [`MAX_DELAY`]. With rare entries, a delay
/// would save no message.
const FREQUENT_APPENDS: u32 = 8;

/// A follower is idle after this many responses without a call. Otherwise each call of a busy client would cost a receipt.
const IDLE_RESPONSES: u32 = 8;

/// Counts the calls and streams of clients that may wait for this member to apply an entry.
#[derive(Debug, Default)]
pub struct LocalCalls {
    begun: AtomicU64,
    ended: AtomicU64,
    /// The stream whose last response was marked as idle.
    stream: AtomicWaker,
}

/// Counts as one of the [`LocalCalls`] until it is dropped.
pub struct LocalCall(Arc<LocalCalls>);

impl Drop for LocalCall {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

impl LocalCalls {
    pub fn enter(self: &Arc<Self>) -> LocalCall {
        self.begun.fetch_add(1, Ordering::Relaxed);
        self.stream.wake();
        LocalCall(self.clone())
    }

    /// Marks append `responses` as idle, and inserts a receipt when a call ends that state. The leader must accept receipts.
    pub(super) fn mark(
        self: Arc<Self>,
        mut responses: impl Stream<Item = Result<Frame, Status>> + Unpin,
    ) -> impl Stream<Item = Result<Frame, Status>> {
        // The calls that had ended at the last response. If more have begun, one was open at some time since.
        let mut ended = 0;
        let mut idle_responses = 0;
        futures::stream::poll_fn(move |context| {
            let is_idle = idle_responses == IDLE_RESPONSES;
            if is_idle {
                self.stream.register(context.waker());
            }
            if self.begun.load(Ordering::Relaxed) != ended {
                idle_responses = 0;
                if is_idle {
                    return Poll::Ready(Some(Ok(Frame { receipt: true, ..Frame::default() })));
                }
            }
            let mut response = ready!(responses.poll_next_unpin(context));
            if let Some(Ok(frame)) = &mut response {
                ended = self.ended.load(Ordering::Relaxed);
                idle_responses = IDLE_RESPONSES.min(idle_responses + 1);
                frame.idle = idle_responses == IDLE_RESPONSES;
            }
            Poll::Ready(response)
        })
    }
}

/// The commit-only message that a leader delays for one follower.
pub(super) struct CommitDelay {
    delayed: Option<AppendEntriesRequest<Raft>>,
    /// Reused, because a new timer that is the runtime's earliest costs a system call.
    due: Pin<Box<Sleep>>,
    is_follower_idle: bool,
    /// Each append with entries moves this by [`MAX_DELAY`], so it gets ahead of the clock while they are frequent.
    frequent_until: Instant,
}

impl CommitDelay {
    pub fn new() -> CommitDelay {
        let now = Instant::now();
        let due = Box::pin(tokio::time::sleep_until(now));
        CommitDelay { delayed: None, due, is_follower_idle: false, frequent_until: now }
    }

    pub fn on_response(&mut self, frame: &Frame) {
        self.is_follower_idle = frame.idle;
    }

    /// Returns `request` if it must be sent now. It replaces a delayed message, whose commit index is no newer.
    pub fn pass(
        &mut self,
        request: AppendEntriesRequest<Raft>,
    ) -> Option<AppendEntriesRequest<Raft>> {
        let now = Instant::now();
        let superseded = self.delayed.take();
        let lead = FREQUENT_APPENDS * MAX_DELAY;
        if !request.entries.is_empty() {
            self.frequent_until = self.frequent_until.clamp(now, now + 2 * lead) + MAX_DELAY;
            return Some(request);
        }
        if !self.is_follower_idle || self.frequent_until < now + lead {
            return Some(request);
        }
        if superseded.is_none() {
            self.due.as_mut().reset(now + MAX_DELAY);
        }
        self.delayed = Some(request);
        None
    }

    /// Returns when the delayed message must be sent, and never without one.
    pub async fn due(&mut self) {
        match self.delayed {
            Some(_) if self.is_follower_idle => self.due.as_mut().await,
            Some(_) => {}
            None => std::future::pending().await,
        }
    }

    pub fn take(&mut self) -> Option<AppendEntriesRequest<Raft>> {
        self.delayed.take()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::EntryPayload;
    use openraft::alias::CommittedLeaderIdOf;

    use super::*;
    use crate::types::{LogEntry, LogId, Vote};

    fn request(entries: usize) -> AppendEntriesRequest<Raft> {
        let log_id = LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(1), index: 0 };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: vec![LogEntry { log_id, payload: EntryPayload::Blank }; entries],
            leader_commit: Some(log_id),
        }
    }

    fn with_a_delayed_commit() -> CommitDelay {
        let mut delay = CommitDelay::new();
        delay.on_response(&Frame { idle: true, ..Frame::default() });
        assert!(delay.pass(request(0)).is_some(), "entries are not frequent yet");
        for _ in 0..1_000 {
            assert!(delay.pass(request(1)).is_some());
        }
        assert!(delay.pass(request(0)).is_none());
        delay
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_waits_for_a_limited_time_even_if_later_ones_replace_it() {
        let (mut delay, began) = (with_a_delayed_commit(), Instant::now());
        tokio::time::advance(MAX_DELAY / 2).await;
        assert!(delay.pass(request(0)).is_none());
        delay.due().await;
        assert_eq!(began.elapsed(), MAX_DELAY);
        assert!(delay.take().is_some());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(delay.pass(request(0)).is_some(), "entries have become rare");
    }

    #[tokio::test(start_paused = true)]
    async fn entries_replace_a_delayed_commit_and_a_receipt_releases_it() {
        let mut delay = with_a_delayed_commit();
        assert!(delay.pass(request(1)).is_some());
        assert!(delay.take().is_none());
        assert!(delay.pass(request(0)).is_none());
        assert!(delay.due().now_or_never().is_none());
        delay.on_response(&Frame { receipt: true, ..Frame::default() });
        assert!(delay.due().now_or_never().is_some());
        assert!(delay.pass(request(0)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_withdraws_the_mark_at_once_and_for_as_long_as_it_lasts() {
        let local_calls = Arc::<LocalCalls>::default();
        let (responses, unmarked) = futures::channel::mpsc::unbounded();
        let (sender, mut sent) = futures::channel::mpsc::unbounded();
        tokio::spawn(local_calls.clone().mark(unmarked).map(|it| Ok(it.unwrap())).forward(sender));
        let mut last_after = async |count: u32| {
            (0..count).for_each(|_| responses.unbounded_send(Ok(Frame::default())).unwrap());
            let mut last = sent.by_ref().skip(count.saturating_sub(1) as usize);
            tokio::time::timeout(MAX_DELAY, last.next()).await.expect("a frame").unwrap()
        };
        assert!(last_after(IDLE_RESPONSES).await.idle);
        let call = local_calls.enter();
        assert_eq!(last_after(0).await, Frame { receipt: true, ..Frame::default() });
        assert!(!last_after(10 * IDLE_RESPONSES).await.idle);
        drop(call);
        assert!(!last_after(1).await.idle);
        assert!(last_after(IDLE_RESPONSES).await.idle);
    }
}
