//! Decides when the *notice* of a commit may wait for the next entry.
//!
//! A notice of its own costs a packet and a wake-up at each follower. Sessions do not need it, because the leader
//! answers them. So a follower that serves no other calls marks its answers as *unhurried*. While entries are frequent,
//! the leader then keeps a notice back for up to [`MAX_DELAY`]. When a call begins, the follower at once sends a
//! [receipt](super::receipts), which lacks that mark, and the leader sends the notice.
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

/// It suffices for 50 entries a second. The first serializable read at an unhurried follower may see a state that much older.
pub(super) const MAX_DELAY: Duration = Duration::from_millis(20);

/// Entries are frequent once so many more have been sent than one in each [`MAX_DELAY`]. Among rare entries, a notice
/// would wait in vain.
const FREQUENT_APPENDS: u32 = 8;

/// A follower is unhurried after so many answers without a call. Otherwise each of a series of calls would cost a receipt.
const CALM_ANSWERS: u32 = 8;

/// Counts the calls and streams of clients that may wait for this member to apply an entry.
#[derive(Debug, Default)]
pub struct Audience {
    begun: AtomicU64,
    ended: AtomicU64,
    /// The stream whose last answer was unhurried.
    stream: AtomicWaker,
}

/// One call of the [`Audience`], until this is dropped.
pub struct Attendance(Arc<Audience>);

impl Drop for Attendance {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

impl Audience {
    pub fn enter(self: &Arc<Self>) -> Attendance {
        self.begun.fetch_add(1, Ordering::Relaxed);
        self.stream.wake();
        Attendance(self.clone())
    }

    /// Marks the `answers` to a leader that accepts receipts, and adds the receipts that withdraw the mark.
    pub(super) fn mark(
        self: Arc<Self>,
        mut answers: impl Stream<Item = Result<Frame, Status>> + Unpin,
    ) -> impl Stream<Item = Result<Frame, Status>> {
        // The calls that had ended at the last answer. If more have begun, one was open at some time since.
        let mut ended = 0;
        let mut calm_answers = 0;
        futures::stream::poll_fn(move |context| {
            let is_unhurried = calm_answers == CALM_ANSWERS;
            if is_unhurried {
                self.stream.register(context.waker());
            }
            if self.begun.load(Ordering::Relaxed) != ended {
                calm_answers = 0;
                if is_unhurried {
                    return Poll::Ready(Some(Ok(Frame { receipt: true, ..Frame::default() })));
                }
            }
            let mut answer = ready!(answers.poll_next_unpin(context));
            if let Some(Ok(frame)) = &mut answer {
                ended = self.ended.load(Ordering::Relaxed);
                calm_answers = CALM_ANSWERS.min(calm_answers + 1);
                frame.unhurried = calm_answers == CALM_ANSWERS;
            }
            Poll::Ready(answer)
        })
    }
}

/// The notice that a leader keeps back from one follower.
pub(super) struct Notices {
    kept: Option<AppendEntriesRequest<Raft>>,
    /// Reused, because a new timer that is the runtime's earliest costs a system call.
    due: Pin<Box<Sleep>>,
    is_unhurried: bool,
    /// Each append with entries moves this by [`MAX_DELAY`], so it gets ahead of the clock while they are frequent.
    busy_until: Instant,
}

impl Notices {
    pub fn new() -> Notices {
        let now = Instant::now();
        let due = Box::pin(tokio::time::sleep_until(now));
        Notices { kept: None, due, is_unhurried: false, busy_until: now }
    }

    pub fn on_answer(&mut self, frame: &Frame) {
        self.is_unhurried = frame.unhurried;
    }

    /// Returns `request` unless it is kept back. It supersedes a kept notice, whose commit index is no newer.
    pub fn pass(
        &mut self,
        request: AppendEntriesRequest<Raft>,
    ) -> Option<AppendEntriesRequest<Raft>> {
        let now = Instant::now();
        let superseded = self.kept.take();
        let lead = FREQUENT_APPENDS * MAX_DELAY;
        if !request.entries.is_empty() {
            self.busy_until = self.busy_until.clamp(now, now + 2 * lead) + MAX_DELAY;
            return Some(request);
        }
        if !self.is_unhurried || self.busy_until < now + lead {
            return Some(request);
        }
        if superseded.is_none() {
            self.due.as_mut().reset(now + MAX_DELAY);
        }
        self.kept = Some(request);
        None
    }

    /// Returns when the kept notice must be sent, and never without one.
    pub async fn due(&mut self) {
        match self.kept {
            Some(_) if self.is_unhurried => self.due.as_mut().await,
            Some(_) => {}
            None => std::future::pending().await,
        }
    }

    pub fn take(&mut self) -> Option<AppendEntriesRequest<Raft>> {
        self.kept.take()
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

    fn with_a_kept_notice() -> Notices {
        let mut notices = Notices::new();
        notices.on_answer(&Frame { unhurried: true, ..Frame::default() });
        assert!(notices.pass(request(0)).is_some(), "entries are not frequent yet");
        for _ in 0..1_000 {
            assert!(notices.pass(request(1)).is_some());
        }
        assert!(notices.pass(request(0)).is_none());
        notices
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_waits_for_a_limited_time_even_if_later_ones_replace_it() {
        let (mut notices, began) = (with_a_kept_notice(), Instant::now());
        tokio::time::advance(MAX_DELAY / 2).await;
        assert!(notices.pass(request(0)).is_none());
        notices.due().await;
        assert_eq!(began.elapsed(), MAX_DELAY);
        assert!(notices.take().is_some());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(notices.pass(request(0)).is_some(), "entries have become rare");
    }

    #[tokio::test(start_paused = true)]
    async fn entries_replace_a_notice_and_a_receipt_releases_it() {
        let mut notices = with_a_kept_notice();
        assert!(notices.pass(request(1)).is_some());
        assert!(notices.take().is_none());
        assert!(notices.pass(request(0)).is_none());
        assert!(notices.due().now_or_never().is_none());
        notices.on_answer(&Frame { receipt: true, ..Frame::default() });
        assert!(notices.due().now_or_never().is_some());
        assert!(notices.pass(request(0)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_withdraws_the_mark_at_once_and_for_as_long_as_it_lasts() {
        let audience = Arc::<Audience>::default();
        let (answers, unmarked) = futures::channel::mpsc::unbounded();
        let (sender, mut sent) = futures::channel::mpsc::unbounded();
        tokio::spawn(audience.clone().mark(unmarked).map(|it| Ok(it.unwrap())).forward(sender));
        let mut last_after = async |count: u32| {
            (0..count).for_each(|_| answers.unbounded_send(Ok(Frame::default())).unwrap());
            let mut last = sent.by_ref().skip(count.saturating_sub(1) as usize);
            tokio::time::timeout(MAX_DELAY, last.next()).await.expect("a frame").unwrap()
        };
        assert!(last_after(CALM_ANSWERS).await.unhurried);
        let call = audience.enter();
        assert_eq!(last_after(0).await, Frame { receipt: true, ..Frame::default() });
        assert!(!last_after(10 * CALM_ANSWERS).await.unhurried);
        drop(call);
        assert!(!last_after(1).await.unhurried);
        assert!(last_after(CALM_ANSWERS).await.unhurried);
    }
}
