//! Notifies open streams that their member is stopping, or is out of the cluster.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use super::poll_on_wake::PollOnWake;
use super::status::LockRefusal;
use holdfast_node::Node;

/// Completes when the member begins to stop. Cheap to poll with every message, see [`PollOnWake`].
pub struct Stopping(PollOnWake<WatchStream<bool>>);

impl Stopping {
    /// `signal` becomes true when the member begins to stop.
    pub fn new(signal: watch::Receiver<bool>) -> Stopping {
        Stopping(PollOnWake::new(WatchStream::new(signal)))
    }
}

impl Future for Stopping {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // A closed channel means that the member has stopped.
        while ready!(self.0.poll_next_unpin(context)) == Some(false) {}
        Poll::Ready(())
    }
}

/// Ends a watch of our own API with UNAVAILABLE when the member is leaderless, because it would miss changes.
/// `responses` must end only after an error.
pub fn until_leaderless<T: Send + 'static>(
    node: &Node,
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> BoxStream<'static, Result<T, Status>> {
    let leaderless = Stopping::new(node.replica.watch_leaderless());
    responses
        .take_until(leaderless)
        .chain(stream::once(async { Err(LockRefusal::NoLeader.into()) }))
        .boxed()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn it_is_ready_when_the_member_stops_or_had_stopped_before() {
        let member = watch::Sender::new(false);
        let mut stopping = Stopping::new(member.subscribe());
        assert_eq!((&mut stopping).now_or_never(), None);
        assert_eq!((&mut stopping).now_or_never(), None);
        member.send_replace(true);
        assert_eq!(stopping.now_or_never(), Some(()));
        assert_eq!(Stopping::new(member.subscribe()).now_or_never(), Some(()));
    }
}
