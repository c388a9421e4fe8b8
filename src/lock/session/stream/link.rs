//! One end of a forwarded session, with flow control of its own.
//!
//! All forwarded sessions of a member share one connection. If an end left messages unread in it, they would use up its
//! window and stop the others. So each end reads at once, and the other sends only as much as it has been given room for.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use prost::Message;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tokio::sync::Semaphore;
use tonic::Status;

use super::Leg;
use super::trunk::{Trunk, error_from};
use holdfast_base::sync::locked;
use holdfast_fairness::budget::Charge;
use holdfast_grpc::status::LockRefusal;
use holdfast_messages::reason;

/// How much an end may send that the other has not used yet. This bounds all queues here.
const WINDOW_BYTES: u32 = 256 << 10;
/// What a message counts beside its size.
const MESSAGE_BYTES: usize = 512;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Forwarded {
    /// Keeps the numbers of the other variants.
    Reserved,
    /// A request or a response, as protobuf.
    Message(ByteBuf),
    /// The client has closed its side of the stream, or its connection.
    Gone,
    /// The receiver of this may send that many more bytes.
    Room(u32),
    /// The follower's first frame on a stream.
    Trunk,
    /// The beginning of a session's link.
    Leg(Box<Leg>),
    /// Its end. The leader adds code, text and reason of its error.
    End(Option<(i32, String, i32)>),
}

/// What has arrived for a link.
pub(super) struct Mailbox {
    state: Mutex<Arrived>,
    task: AtomicWaker,
    room: Semaphore,
}

#[derive(Default)]
struct Arrived {
    /// `None` stands for [`Forwarded::Gone`].
    messages: VecDeque<Option<ByteBuf>>,
    memory: Charge,
    end: Option<Result<(), Status>>,
    /// The bytes that were used here, and that the other end has not been given again.
    used_bytes: u32,
}

/// Dropping it ends the other end too. Only one task may use it.
pub(super) struct Link {
    trunk: Arc<Trunk>,
    number: u64,
    mailbox: Arc<Mailbox>,
    result: Result<(), Status>,
}

/// Room is returned when half the window is used, so no message may need more than the other half.
fn cost(message: &[u8]) -> u32 {
    u32::try_from(MESSAGE_BYTES + message.len()).unwrap_or(u32::MAX).min(WINDOW_BYTES / 2)
}

impl Mailbox {
    pub fn receive(&self, forwarded: Forwarded) {
        let mut state = locked(&self.state);
        match forwarded {
            Forwarded::Room(bytes) => {
                return self.room.add_permits(bytes.min(WINDOW_BYTES) as usize);
            }
            Forwarded::Message(message) => {
                let bytes = state.memory.bytes() + message.len();
                state.memory.resize(bytes);
                state.messages.push_back(Some(message));
            }
            Forwarded::Gone => state.messages.push_back(None),
            Forwarded::End(error) => state.end = Some(error.map(error_from).map_or(Ok(()), Err)),
            Forwarded::Reserved | Forwarded::Trunk | Forwarded::Leg(_) => {}
        }
        self.task.wake();
    }
}

impl Forwarded {
    /// The leader's own errors have a reason, and are meant for the client. Any other is one of the connection.
    pub fn end(result: &Result<(), Status>) -> Forwarded {
        let Err(error) = result else { return Forwarded::End(None) };
        match reason::reason_of(error) {
            Some(reason) => Forwarded::End(Some((
                error.code().into(),
                error.message().to_owned(),
                reason.into(),
            ))),
            None => Forwarded::end(&Err(LockRefusal::OutcomeUnknown.into())),
        }
    }
}

impl Link {
    /// Messages that arrive are charged to `memory`.
    pub fn new(trunk: Arc<Trunk>, number: u64, memory: Charge) -> Link {
        let (state, room) = (
            Mutex::new(Arrived { memory, ..Arrived::default() }),
            Semaphore::new(WINDOW_BYTES as usize),
        );
        let mailbox = Arc::new(Mailbox { state, task: AtomicWaker::new(), room });
        trunk.add(number, mailbox.clone());
        Link { trunk, number, mailbox, result: Ok(()) }
    }

    pub fn end(mut self, result: Result<(), Status>) {
        self.result = result;
    }

    /// Sends a frame that needs no room.
    pub fn send(&self, forwarded: Forwarded) {
        self.trunk.send(self.number, forwarded);
    }

    pub async fn send_message(&self, message: impl Message) {
        let bytes = message.encode_to_vec();
        self.mailbox.room.acquire_many(cost(&bytes)).await.expect("it is never closed").forget();
        self.send(Forwarded::Message(ByteBuf::from(bytes)));
    }

    /// Takes the next message, and makes room for more. `None` if the client is gone, or nothing follows.
    pub fn poll_message(&self, context: &Context<'_>) -> Poll<Option<ByteBuf>> {
        let mut state = locked(&self.mailbox.state);
        let Some(message) = state.messages.pop_front() else {
            state.messages.shrink_to(4);
            self.mailbox.task.register(context.waker());
            return if state.end.is_some() { Poll::Ready(None) } else { Poll::Pending };
        };
        if let Some(message) = &message {
            let bytes = state.memory.bytes() - message.len();
            state.memory.resize(bytes);
            state.used_bytes += cost(message);
            if state.used_bytes >= WINDOW_BYTES / 2 {
                self.send(Forwarded::Room(std::mem::take(&mut state.used_bytes)));
            }
        }
        Poll::Ready(message)
    }

    /// Returns how the other end has ended, even if its messages are not all taken.
    pub async fn ended(&self) -> Result<(), Status> {
        let end = std::future::poll_fn(|context| {
            self.mailbox.task.register(context.waker());
            locked(&self.mailbox.state).end.clone().map_or(Poll::Pending, Poll::Ready)
        });
        end.await
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.trunk.remove(self.number, &self.result);
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt};

    use super::super::SessionClient;
    use super::*;
    use holdfast_base::golden;
    use holdfast_raft::frame::{self, golden_line};

    #[test]
    fn forwarded_sessions_are_the_golden_ones() {
        let (token, address) = (Some("t.1".to_owned()), "10.0.0.1:5".to_owned());
        let client = SessionClient { token, certified: None, address };
        let messages = [
            Forwarded::Message(ByteBuf::from([0x3a, 0])),
            Forwarded::Gone,
            Forwarded::Room(70_000),
            Forwarded::Trunk,
            Forwarded::Leg(Box::new(Leg { client, term: 300, is_resumed: true })),
            Forwarded::End(Some((14, "no leader".to_owned(), 3))),
        ];
        let lines = ["message", "gone", "room", "trunk", "leg", "end"].into_iter().zip(&messages);
        let lines: Vec<_> = lines.map(|(name, it)| golden_line(name, it)).collect();
        golden::compare("peer_sessions.txt", &lines);
        frame::fuzz_decode(&messages);
    }

    #[test]
    fn a_sender_waits_for_the_receiver_and_no_size_blocks_it_for_good() {
        let [(sender, mut sent), (receiver, mut returned)] = [(); 2].map(|()| {
            let (trunk, frames) = Trunk::new();
            (
                Link::new(trunk, 0, Charge::default()),
                frames.flat_map(|it| {
                    let list: Vec<(u64, Forwarded)> = frame::decode(&it.unwrap()).unwrap();
                    futures::stream::iter(list).map(|(_, forwarded)| forwarded)
                }),
            )
        });
        for bytes in [0, 100_000, 2_000_000, 10, 130_000] {
            let mut count = 0;
            while sender.send_message(vec![0_u8; bytes]).now_or_never().is_some() {
                count += 1;
            }
            assert!((1..=512).contains(&count), "{count} of {bytes} bytes");
            while let Some(frame) = sent.next().now_or_never().flatten() {
                receiver.mailbox.receive(frame);
                let message = std::future::poll_fn(|it| receiver.poll_message(it))
                    .now_or_never()
                    .flatten()
                    .unwrap();
                assert_eq!(Vec::<u8>::decode(&message[..]).unwrap().len(), bytes);
            }
            while let Some(frame) = returned.next().now_or_never().flatten() {
                sender.mailbox.receive(frame);
            }
        }
    }
}
