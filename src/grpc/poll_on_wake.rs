//! Polls a stream only after it has woken its task.
//!
//! A task that waits for several sources is woken by one of them and then polls all of them, and HTTP/2 polls for
//! the next message until there is none. Without this wrapper, a thousand streams that wait for the same event
//! spend most of their time on useless polls.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt};

/// Wraps `S`. After `S` was pending, returns pending without polling it until it wakes the task.
pub struct PollOnWake<S> {
    stream: S,
    state: Arc<State>,
    /// The waker for `S`, which wakes `state`.
    waker: Waker,
}

struct State {
    /// Whether the stream must be polled.
    woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for State {
    fn wake(self: Arc<State>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<State>) {
        self.woken.store(true, Ordering::Release);
        self.task.wake();
    }
}

impl<S> PollOnWake<S> {
    pub fn new(stream: S) -> PollOnWake<S> {
        let state = Arc::new(State { woken: AtomicBool::new(true), task: AtomicWaker::new() });
        PollOnWake { stream, waker: state.clone().into(), state }
    }
}

impl<S: Stream + Unpin> Stream for PollOnWake<S> {
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let this = self.get_mut();
        // Register before checking the flag, otherwise a wake-up in between would be lost.
        this.state.task.register(context.waker());
        if !this.state.woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        let next = this.stream.poll_next_unpin(&mut Context::from_waker(&this.waker));
        if next.is_ready() {
            this.state.woken.store(true, Ordering::Release);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_stream_is_polled_once_per_wake_up() {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let mut asked = 0;
        let inner = futures::stream::poll_fn(|context| {
            asked += 1;
            receiver.poll_recv(context)
        });
        let mut stream = PollOnWake::new(inner);
        for _ in 0..3 {
            assert_eq!(stream.next().now_or_never(), None);
        }
        sender.send(1).unwrap();
        sender.send(2).unwrap();
        assert_eq!(stream.next().await, Some(1));
        assert_eq!(stream.next().await, Some(2));
        for _ in 0..3 {
            assert_eq!(stream.next().now_or_never(), None);
        }
        drop(sender);
        assert_eq!(stream.next().await, None);
        drop(stream);
        assert_eq!(asked, 5);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_up_is_lost_between_threads() {
        let (sender, receiver) = mpsc::channel(1);
        let sent = 20_000;
        let sending = tokio::spawn(async move {
            for number in 0..sent {
                sender.send(number).await.unwrap();
            }
        });
        let stream = PollOnWake::new(tokio_stream::wrappers::ReceiverStream::new(receiver));
        let received: Vec<u32> = tokio::spawn(stream.collect()).await.unwrap();
        sending.await.unwrap();
        assert!(received.into_iter().eq(0..sent));
    }
}
