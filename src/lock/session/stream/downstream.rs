//! The client's end of a stream. Every message passes through the [`Ledger`] in the step that passes it on, so a
//! leader's part can be dropped at any time.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker, ready};

use futures::stream::{self, BoxStream, Peekable};
use futures::{Stream, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::Incoming;
use super::ledger::Ledger;
use crate::session::leader::Messages;
use holdfast_base::sync::locked;
use holdfast_fairness::budget::{Charge, Holding};
use holdfast_messages::pb::holdfastpb::session_request::Request;
use holdfast_messages::pb::holdfastpb::session_response::Response;
use holdfast_messages::pb::holdfastpb::{SessionRequest, SessionResponse};

pub(super) struct Downstream {
    /// Only the two directions of one task share it.
    state: Mutex<State>,
    to_client: mpsc::Sender<Messages<Response>>,
    /// Whether the client has a waiting request, as of the latest message to it.
    pub has_waiter: Arc<AtomicBool>,
}

struct State {
    ledger: Ledger,
    /// For the ledger.
    memory: Charge,
    holding: Option<Holding>,
    incoming: Peekable<BoxStream<'static, Incoming>>,
    /// Waits for the end of the next leader's report.
    reader: Option<Waker>,
    turn: Option<OwnedSemaphorePermit>,
}

impl Downstream {
    /// Also returns what the client receives.
    pub fn new(
        incoming: BoxStream<'static, Incoming>,
        memory: Charge,
    ) -> (Downstream, impl Stream<Item = SessionResponse>) {
        let (to_client, lists) = mpsc::channel::<Messages<Response>>(1);
        let responses = ReceiverStream::new(lists).flat_map(|(list, charge)| {
            stream::iter(list).map(move |response| {
                let _until_all_are_read = &charge;
                SessionResponse { response: Some(response) }
            })
        });
        let state = Mutex::new(State {
            ledger: Ledger::default(),
            memory,
            holding: None,
            incoming: incoming.peekable(),
            reader: None,
            turn: None,
        });
        (Downstream { state, to_client, has_waiter: Arc::default() }, responses)
    }

    /// An empty charge to the client's connection.
    pub fn memory(&self) -> Charge {
        locked(&self.state).memory.sibling()
    }

    pub fn is_beginning(&self) -> bool {
        locked(&self.state).ledger.is_beginning()
    }

    /// Waits for the first message, and leaves it to be read.
    pub async fn begins_with_attach(&self) -> bool {
        let peeked = std::future::poll_fn(|context| {
            Pin::new(&mut locked(&self.state).incoming).poll_peek(context).map(|first| {
                let Some(Incoming::Message(message)) = first else { return false };
                matches!(message.request, Some(Request::Attach(_)))
            })
        });
        peeked.await
    }

    /// Waits for one of the `turns`, but not while the client expects an answer. Keeps it until the next leader has answered.
    pub async fn await_turn(&self, turns: Arc<Semaphore>) {
        locked(&self.state).turn = None;
        let expects = std::future::poll_fn(|context| {
            let State { ledger, incoming, .. } = &mut *locked(&self.state);
            if ledger.is_idle() {
                Pin::new(incoming).poll_peek(context).map(drop)
            } else {
                Poll::Ready(())
            }
        });
        tokio::select! {
            biased;
            () = expects => {}
            turn = turns.acquire_owned() => locked(&self.state).turn = turn.ok(),
        }
    }

    /// Prepares for the next leader, and returns whether the session is attached already. `None` if the stream has to end.
    pub fn resume(&self) -> Option<bool> {
        let ledger = &mut locked(&self.state).ledger;
        (!self.to_client.is_closed() && ledger.resume()).then(|| ledger.is_resuming())
    }

    /// What the present leader receives.
    pub fn requests(&self) -> BoxStream<'_, Incoming> {
        let next = stream::poll_fn(|context| {
            let State { ledger, memory, incoming, reader, .. } = &mut *locked(&self.state);
            if let request @ Some(_) = ledger.next_repeated() {
                return Poll::Ready(Some(Incoming::Message(SessionRequest { request })));
            }
            if ledger.is_resuming() {
                *reader = Some(context.waker().clone());
                return Poll::Pending;
            }
            let next = ready!(incoming.poll_next_unpin(context));
            match &next {
                Some(Incoming::Message(message)) => {
                    message.request.iter().for_each(|it| ledger.on_request(it))
                }
                _ => ledger.end(),
            }
            memory.resize(ledger.size_bytes());
            Poll::Ready(next)
        });
        next.boxed()
    }

    /// Passes on messages of the present leader, when the client has read the earlier ones.
    pub async fn deliver(&self, messages: impl Iterator<Item = SessionResponse>, charge: Charge) {
        locked(&self.state).turn = None;
        let room = self.to_client.reserve().await;
        let State { ledger, memory, holding, reader, .. } = &mut *locked(&self.state);
        let mut list = Vec::with_capacity(messages.size_hint().0);
        messages.filter_map(|it| it.response).for_each(|it| ledger.on_response(it, &mut list));
        memory.resize(ledger.size_bytes());
        self.has_waiter.store(ledger.has_waiter(), Ordering::Relaxed);
        if ledger.may_hold() != holding.is_some() {
            *holding = memory.holding().filter(|_| ledger.may_hold());
        }
        reader.take().into_iter().for_each(Waker::wake);
        // Without room the client is gone, which the other direction reports.
        if let (Ok(room), false) = (room, list.is_empty()) {
            room.send((list, charge));
        }
    }
}
