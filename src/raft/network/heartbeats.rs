//! Sends heartbeats on a stream that outlives the wait for each of them.
//!
//! openraft sends no heartbeat while one is unanswered, so a long round trip would let its lease expire. The wait therefore
//! ends after about a quarter of the election timeout. The next heartbeat follows on the same stream, and succeeds with the
//! first answer that arrives *after it was sent*, which may be that to an earlier one.
//!
//! That is enough to know that the follower is in contact. It is not enough for a linearizable read, so
//! [`Confirmations`](crate::confirmations::Confirmations) records each answer for the request that it belongs to.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryFutureExt};
use openraft::error::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{APPENDS_IN_FLIGHT, Remote, SentRequest, rpc_error};
use crate::types::Raft;
use holdfast_base::mutant;
use holdfast_messages::pb::peer::Frame;

type Answer = Result<AppendResult<Raft>, RPCError<Raft>>;

/// The heartbeats for one peer.
#[derive(Default)]
pub(super) struct Heartbeats(Option<HeartbeatStream>);

struct HeartbeatStream {
    requests: mpsc::Sender<Frame>,
    /// Never locked: the mutex only makes this type `Sync`, as openraft requires.
    responses: Mutex<BoxStream<'static, Result<Frame, Status>>>,
    /// Cancelled when the peer is removed.
    closed: CancellationToken,
    in_flight: VecDeque<SentRequest>,
    /// When the last answer was read, or when the oldest unanswered heartbeat was sent if that was later.
    last_progress_at: Instant,
}

impl Heartbeats {
    /// Sends `request`, and waits for the next answer. May be cancelled. A stream that has had no answer for `deadline`
    /// is replaced.
    pub async fn send(
        &mut self,
        remote: &Remote,
        request: &AppendEntriesRequest<Raft>,
        deadline: Duration,
    ) -> Answer {
        while let Some(stream) = self.0.as_mut().filter(|stream| !stream.in_flight.is_empty())
            && let Some(late) = stream.next_answer(remote).now_or_never()
        {
            self.0.take_if(|_| !matches!(late, Ok(Ok(_))));
            if let Ok(Err(_)) = late {
                return late;
            }
        }
        let stream = match self.0.take().filter(|stream| stream.is_usable(deadline)) {
            Some(stream) => stream,
            None => HeartbeatStream::open(remote)?,
        };
        let stream = self.0.insert(stream);
        let (frame, sent) = remote.encode(request, stream.in_flight.is_empty())?;
        if stream.in_flight.is_empty() {
            stream.last_progress_at = Instant::now();
        }
        stream.in_flight.push_back(sent);
        // Fails if the peer has closed its side. The reason follows among the responses.
        let _ = stream.requests.try_send(frame);
        let answer = stream.next_answer(remote).await;
        // The peer closes the stream after a refusal.
        self.0.take_if(|_| !matches!(answer, Ok(Ok(_))));
        answer
    }
}

impl HeartbeatStream {
    /// Does not wait until the peer accepts the stream. After an election, that round trip could delay the first
    /// heartbeat until the voter starts an election of its own.
    fn open(remote: &Remote) -> Result<HeartbeatStream, RPCError<Raft>> {
        let (requests, outgoing) = mpsc::channel(APPENDS_IN_FLIGHT);
        let peer = remote.peer()?;
        let mut client = peer.raft();
        let call = async move { client.append(ReceiverStream::new(outgoing)).await };
        let responses = call.map_ok(tonic::Response::into_inner).try_flatten_stream();
        Ok(HeartbeatStream {
            requests,
            responses: Mutex::new(responses.boxed()),
            closed: peer.closed().clone(),
            in_flight: VecDeque::new(),
            last_progress_at: Instant::now(),
        })
    }

    fn is_usable(&self, deadline: Duration) -> bool {
        if mutant::is("late-heartbeat-dropped") && !self.in_flight.is_empty() {
            return false;
        }
        let may_wait =
            self.in_flight.len() < APPENDS_IN_FLIGHT && self.last_progress_at.elapsed() < deadline;
        (self.in_flight.is_empty() || may_wait)
            && !self.requests.is_closed()
            && !self.closed.is_cancelled()
    }

    async fn next_answer(&mut self, remote: &Remote) -> Answer {
        let responses = self.responses.get_mut().unwrap_or_else(PoisonError::into_inner);
        let closed = || Err(Status::unavailable("the peer closed the stream"));
        let frame = responses.next().await.unwrap_or_else(closed).map_err(rpc_error)?;
        self.last_progress_at = Instant::now();
        remote.decode(&frame, self.in_flight.pop_front())
    }
}
