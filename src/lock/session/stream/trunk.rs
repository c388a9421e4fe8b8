//! One end of a stream between a follower and the leader, which carries the links of sessions.
//!
//! All sessions of a follower share one stream, whose frames are lists of messages with the numbers of their links. That makes
//! renewals and failovers cheap.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::Leg;
use super::link::{Forwarded, Mailbox};
use holdfast_base::sync::locked;
use holdfast_grpc::status::LockRefusal;
use holdfast_messages::pb::peer::Frame;
use holdfast_messages::reason;
use holdfast_raft::frame;

/// A frame ends after this many messages or bytes.
const FRAME_MESSAGES: usize = 256;
const FRAME_BYTES: usize = 64 << 10;

/// The stream ends when this is dropped.
pub(super) struct Trunk {
    /// Each link limits what it sends.
    outgoing: mpsc::UnboundedSender<(u64, Forwarded)>,
    pub incoming: Arc<Mailboxes>,
}

/// The open links by number. `None` when the stream has ended.
pub(super) struct Mailboxes {
    by_number: Mutex<Option<BTreeMap<u64, Arc<Mailbox>>>>,
}

impl Trunk {
    /// Also returns the frames that it sends.
    pub fn new() -> (Arc<Trunk>, BoxStream<'static, Result<Frame, Status>>) {
        let (outgoing, mut queue) = mpsc::unbounded_channel();
        let frames = stream::poll_fn(move |context| {
            let first = ready!(queue.poll_recv(context));
            Poll::Ready(first.map(|first| frame::encode(&with_ready(first, &mut queue))))
        });
        let incoming = Arc::new(Mailboxes { by_number: Mutex::new(Some(BTreeMap::new())) });
        (Arc::new(Trunk { outgoing, incoming }), frames.boxed())
    }

    pub fn is_open(&self) -> bool {
        locked(&self.incoming.by_number).is_some()
    }

    pub fn send(&self, number: u64, forwarded: Forwarded) {
        // Fails if the stream has ended, which its other direction reports.
        let _ = self.outgoing.send((number, forwarded));
    }

    pub fn add(&self, number: u64, mailbox: Arc<Mailbox>) {
        match &mut *locked(&self.incoming.by_number) {
            Some(all) => _ = all.insert(number, mailbox),
            None => mailbox.receive(Forwarded::end(&Err(LockRefusal::OutcomeUnknown.into()))),
        }
    }

    pub fn remove(&self, number: u64, result: &Result<(), Status>) {
        if locked(&self.incoming.by_number).as_mut().and_then(|all| all.remove(&number)).is_some() {
            self.send(number, Forwarded::end(result));
        }
    }
}

/// The error in [`Forwarded::End`].
pub(super) fn error_from((code, text, reason): (i32, String, i32)) -> Status {
    reason::with_reason(Status::new(code.into(), text), reason.try_into().unwrap_or_default())
}

/// `first` and the messages that can join its frame.
fn with_ready(
    first: (u64, Forwarded),
    queue: &mut mpsc::UnboundedReceiver<(u64, Forwarded)>,
) -> Vec<(u64, Forwarded)> {
    let mut bytes = 0;
    let next = |(_, previous): &(u64, Forwarded)| {
        let size = if let Forwarded::Message(message) = previous { message.len() } else { 0 };
        bytes += size.max(FRAME_BYTES / FRAME_MESSAGES);
        (bytes < FRAME_BYTES).then(|| queue.try_recv().ok()).flatten()
    };
    std::iter::successors(Some(first), next).collect()
}

impl Mailboxes {
    /// Passes on what arrives until the stream ends. This must not wait for the turn of any client.
    pub async fn fill(
        &self,
        mut frames: Streaming<Frame>,
        mut begin: impl FnMut(u64, Leg),
    ) -> Result<(), Status> {
        while let Some(frame) = frames.message().await? {
            let list: Vec<(u64, Forwarded)> = frame::decode(&frame)?;
            for (number, forwarded) in list {
                if let Forwarded::Leg(leg) = forwarded {
                    begin(number, *leg);
                } else if let Some(all) = &mut *locked(&self.by_number) {
                    let is_last = matches!(forwarded, Forwarded::End(_));
                    let mailbox =
                        if is_last { all.remove(&number) } else { all.get(&number).cloned() };
                    if let Some(mailbox) = mailbox {
                        mailbox.receive(forwarded);
                    }
                }
            }
            // The transport has no limit for the frames that it returns without a pause.
            tokio::task::consume_budget().await;
        }
        Err(LockRefusal::OutcomeUnknown.into())
    }

    /// Ends all links.
    pub fn close(&self, result: &Result<(), Status>) {
        let (open, end) = (locked(&self.by_number).take(), Forwarded::end(result));
        open.into_iter().flatten().for_each(|(_, mailbox)| mailbox.receive(end.clone()));
    }
}
