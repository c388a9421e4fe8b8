//! One end of a forwarded session, with flow control of its own.
//!
//! All forwarded sessions of a member share one connection. If an end left messages unread in it, they would use up its
//! window and stop the others. So each end reads at once, and the other sends only as much as it has been given room for.

use std::sync::atomic::{AtomicU32, Ordering};

use prost::Message;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use super::SessionClient;
use crate::pb::peer::Frame;
use crate::raft::frame;

/// How much an end may send that the other has not used yet. This bounds all channels here.
const WINDOW_BYTES: u32 = 256 << 10;
/// What a message counts beside its size.
const MESSAGE_BYTES: usize = 512;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Forwarded {
    /// The follower's first frame. Boxed, because even an idle channel has room for 64 of these.
    Client(Box<SessionClient>),
    /// A request or a response, as protobuf.
    Message(ByteBuf),
    /// The client has closed its side of the stream, or its connection.
    Gone,
    /// The receiver of this may send that many more bytes.
    Room(u32),
}

pub(super) struct Link {
    frames: mpsc::UnboundedSender<Frame>,
    room: Semaphore,
    /// The bytes that were used here, and that the other end has not been given again.
    used_bytes: AtomicU32,
}

/// Room is returned when half the window is used, so no message may need more than the other half.
fn cost(message: &[u8]) -> u32 {
    u32::try_from(MESSAGE_BYTES + message.len()).unwrap_or(u32::MAX).min(WINDOW_BYTES / 2)
}

impl Link {
    /// Also returns the frames that it sends.
    pub fn new() -> (Link, UnboundedReceiverStream<Frame>) {
        let (frames, sent) = mpsc::unbounded_channel();
        let room = Semaphore::new(WINDOW_BYTES as usize);
        (Link { frames, room, used_bytes: AtomicU32::new(0) }, UnboundedReceiverStream::new(sent))
    }

    /// Sends a frame that needs no room.
    pub fn send(&self, forwarded: &Forwarded) {
        let frame =
            frame::encode(forwarded).expect("a client's message is smaller than the largest frame");
        // Fails if the call has ended, which `receive` reports.
        let _ = self.frames.send(frame);
    }

    pub async fn send_message(&self, message: impl Message) {
        let bytes = message.encode_to_vec();
        self.room.acquire_many(cost(&bytes)).await.expect("it is never closed").forget();
        self.send(&Forwarded::Message(ByteBuf::from(bytes)));
    }

    /// Passes on the frames of the other end until its stream ends.
    pub async fn receive(
        &self,
        mut frames: Streaming<Frame>,
        inbox: mpsc::UnboundedSender<Forwarded>,
    ) -> Result<(), Status> {
        while let Some(frame) = frames.message().await? {
            match frame::decode(&frame)? {
                Forwarded::Room(bytes) => self.room.add_permits(bytes.min(WINDOW_BYTES) as usize),
                // Fails if the session's task has ended.
                other => _ = inbox.send(other),
            }
        }
        Ok(())
    }

    /// Decodes a message from the inbox, and makes room for more.
    pub fn take<M: Message + Default>(&self, message: &[u8]) -> Option<M> {
        let cost = cost(message);
        if self.used_bytes.fetch_add(cost, Ordering::Relaxed) + cost >= WINDOW_BYTES / 2 {
            self.send(&Forwarded::Room(self.used_bytes.swap(0, Ordering::Relaxed)));
        }
        M::decode(message).ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt};

    use super::*;
    use crate::raft::frame::{golden, golden_line};

    #[test]
    fn forwarded_sessions_are_the_golden_ones() {
        let (token, address) = (Some("t.1".to_owned()), "10.0.0.1:5".to_owned());
        let messages = [
            Forwarded::Client(Box::new(SessionClient { token, certified: None, address })),
            Forwarded::Message(ByteBuf::from([0x3a, 0])),
            Forwarded::Gone,
            Forwarded::Room(70_000),
        ];
        let lines = ["client", "message", "gone", "room"].into_iter().zip(&messages);
        let lines: Vec<_> = lines.map(|(name, it)| golden_line(name, it)).collect();
        golden::compare("peer_sessions.txt", &lines);
        frame::fuzz_decode(&messages);
    }

    #[test]
    fn a_sender_waits_for_the_receiver_and_no_size_blocks_it_for_good() {
        let ((sender, mut sent), (receiver, mut returned)) = (Link::new(), Link::new());
        for bytes in [0, 100_000, 2_000_000, 10, 130_000] {
            let mut count = 0;
            while sender.send_message(vec![0_u8; bytes]).now_or_never().is_some() {
                count += 1;
            }
            assert!((1..=512).contains(&count), "{count} of {bytes} bytes");
            while let Some(frame) = sent.next().now_or_never().flatten() {
                let Ok(Forwarded::Message(message)) = frame::decode(&frame) else { panic!() };
                assert_eq!(receiver.take::<Vec<u8>>(&message).map(|it| it.len()), Some(bytes));
            }
            while let Some(frame) = returned.next().now_or_never().flatten() {
                let Ok(Forwarded::Room(bytes)) = frame::decode(&frame) else { panic!() };
                sender.room.add_permits(bytes as usize);
            }
        }
    }
}
