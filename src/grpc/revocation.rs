//! Ends a watch when its user loses the right to it.
//!
//! Invariant: rights are checked after a message was read and before it is sent. So nothing that was written after a
//! revocation reaches the client.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::{Stream, StreamExt, stream};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::callers;
use super::poll_on_wake::PollOnWake;
use holdfast_base::mutant;
use holdfast_base::types::KeyRange;
use holdfast_node::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Principal, Right};

/// Follows the rights of the user of one stream.
pub struct StreamRights {
    node: Arc<Node>,
    user: Option<Principal>,
    unchecked: watch::Receiver<()>,
    /// Only wakes the task. It can be pending after a change, if the runtime wants the task to yield.
    wake_ups: PollOnWake<WatchStream<()>>,
}

impl StreamRights {
    /// A first check is due at once, for the changes since `caller` was authenticated.
    pub fn new(node: Arc<Node>, caller: &Caller) -> StreamRights {
        let wake_ups = PollOnWake::new(WatchStream::from_changes(node.logins.revocations()));
        let mut unchecked = node.logins.revocations();
        unchecked.mark_changed();
        StreamRights { node, user: caller.stream_user(), unchecked, wake_ups }
    }

    /// Follows the caller that sent `metadata` from now on.
    pub fn authenticate(&mut self, metadata: &MetadataMap) -> Result<(), Failure> {
        self.user = callers::caller_now(&self.node, metadata)?.stream_user();
        Ok(())
    }

    /// Ready while [`StreamRights::take_change`] would return true.
    pub fn poll_change(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while self.wake_ups.poll_next_unpin(context) == Poll::Ready(Some(())) {}
        if self.has_changed() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Whether a right may have been lost since the previous call.
    pub fn take_change(&mut self) -> bool {
        let has_changed = self.has_changed();
        if has_changed {
            self.unchecked.mark_unchanged();
        }
        has_changed
    }

    pub fn check_read(&self, range: &KeyRange) -> Result<(), Failure> {
        if mutant::is("stream-outlives-right") {
            return Ok(());
        }
        let caller = self.node.logins.present_rights(self.user.as_ref())?;
        Ok(caller.access()?.range(Right::Read, range)?)
    }

    fn has_changed(&self) -> bool {
        self.unchecked.has_changed().expect("the node has the sender")
    }

    /// Passes `responses` on while the user may read `range`, and then ends with an error.
    pub fn guard<T: Send + 'static>(
        mut self,
        range: KeyRange,
        to_status: fn(Failure) -> Status,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> stream::BoxStream<'static, Result<T, Status>> {
        let mut responses = Some(responses.boxed());
        Box::pin(stream::poll_fn(move |context| {
            let Some(open) = &mut responses else { return Poll::Ready(None) };
            let next = open.poll_next_unpin(context);
            if self.poll_change(context).is_ready()
                && self.take_change()
                && let Err(failure) = self.check_read(&range)
            {
                responses = None;
                return Poll::Ready(Some(Err(to_status(failure))));
            }
            next
        }))
    }
}
