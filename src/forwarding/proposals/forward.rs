//! Forwards proposals from a follower to the leader.
//!
//! Proposals are sent over one stream. If it breaks while the leader stays the same, some of them may be in the log and
//! others lost. So a new stream begins with a barrier: an entry that the leader appends only after it has stopped
//! reading the old stream. Once the follower has applied the barrier, all proposals of the old stream that it has not
//! applied are lost, and it sends them again.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tokio::sync::{Notify, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use super::Router;
use super::calls::Sent;
use super::window::Share;
use super::write_limit::must_wait;
use holdfast_base::sync::locked;
use holdfast_base::types::{MemberId, Timestamp};
use holdfast_messages::pb::peer::Frame;
use holdfast_raft::replica::Failure;
use holdfast_raft::types::OnRefused;
use holdfast_raft::{frame, links, receipts};
use holdfast_state_machine::{Command, CommandEntry};

/// The maximum of proposals in one message, of messages in flight, and of proposals that wait for a message.
const PROPOSALS_PER_MESSAGE: usize = 256;
const MESSAGES_IN_FLIGHT: usize = 8;
const PROPOSALS_QUEUED: usize = 1024;
/// The maximum size of a message. Only a single proposal may be larger.
const MESSAGE_BYTES: usize = 1 << 20;
/// The messages that the leader reads while an earlier one waits for its window. The follower's write limit bounds their
/// bytes. Beyond this, the stream is not read.
const MESSAGES_READ_AHEAD: usize = 1024;

/// The pause between two attempts to reach a leader that does not answer.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
pub struct Proposals {
    /// The only term in which the proposals may be appended.
    pub term: u64,
    /// Encoded entries. The leader sets their time.
    pub payloads: Vec<ByteBuf>,
}

/// What a member needs to answer a linearizable read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadPoint {
    /// All entries up to this one must be applied.
    pub index: u64,
    /// Cluster time, for the remaining time of leases.
    pub now: Timestamp,
}

/// A stream to the leader of one term.
#[derive(Clone)]
pub struct ProposalStream {
    pub term: u64,
    /// The streams of this member are numbered from one.
    pub number: u64,
    proposals: mpsc::Sender<Bytes>,
}

impl ProposalStream {
    /// Returns whether the stream accepted the proposal. A broken stream accepts none.
    pub async fn send(&self, payload: Bytes) -> bool {
        self.proposals.send(payload).await.is_ok()
    }
}

/// Holds the stream to the present leader.
#[derive(Default)]
pub struct Forwarder {
    stream: watch::Sender<Option<ProposalStream>>,
}

impl Forwarder {
    /// The stream to the leader of `term`, if it is open.
    pub fn stream(&self, term: u64) -> Option<ProposalStream> {
        self.stream.borrow().clone().filter(|stream| stream.term == term)
    }

    pub fn watch(&self) -> watch::Receiver<Option<ProposalStream>> {
        self.stream.subscribe()
    }
}

impl Router {
    /// Keeps a stream to the leader open while another member leads. Runs as long as the member.
    pub async fn run_forwarding(self: Arc<Self>) {
        let mut role = self.replica.watch_role();
        let mut number = 0;
        loop {
            let now = *role.borrow_and_update();
            let me = self.replica.identity.member_id;
            let Some(leader) = now.leader.filter(|leader| *leader != me) else {
                if role.changed().await.is_err() {
                    return;
                }
                continue;
            };
            number += 1;
            tokio::select! {
                broken = self.run_stream(leader, now.term, number) => {
                    tracing::debug!(%leader, reason = %broken, "proposal stream ended");
                    self.forwarder.stream.send_replace(None);
                    self.failover.report_broken_stream(Some(&broken));
                    // Continue immediately if there is another leader.
                    tokio::select! {
                        _ = role.changed() => {}
                        () = tokio::time::sleep(RETRY_PAUSE) => {}
                    }
                }
                () = self.replica.other_leader_than(now) => {
                    self.forwarder.stream.send_replace(None);
                }
            }
        }
    }

    /// Runs one stream until it breaks, and returns the reason.
    async fn run_stream(self: &Arc<Self>, leader: MemberId, term: u64, number: u64) -> Status {
        let Some(peer) = self.replica.links_to(leader) else {
            return Status::unavailable("the leader is not a member");
        };
        let (messages, outgoing) = mpsc::channel(MESSAGES_IN_FLIGHT);
        let mut client = peer.forward_bulk();
        let open = client.propose(receipts::request(ReceiverStream::new(outgoing)));
        let mut response = match tokio::time::timeout(self.replica.limits.call_timeout, open).await
        {
            Ok(Ok(accepted)) => accepted.into_inner(),
            Ok(Err(status)) => return status,
            Err(_) => return Status::unavailable("no response within the deadline"),
        };
        let (proposals, queue) = mpsc::channel(PROPOSALS_QUEUED);
        let stream = ProposalStream { term, number, proposals };
        // Published first, because the barrier ends if its stream is not the open one.
        self.forwarder.stream.send_replace(Some(stream.clone()));
        if self.calls.any_sent_before(term, number) {
            tokio::spawn(self.clone().barrier(stream));
        }
        let ended = async {
            loop {
                match response.message().await {
                    Ok(Some(frame)) if frame.receipt => {
                        self.replica.traffic().slow_transfers.observe(&frame)
                    }
                    Ok(_) => return Status::unavailable("the leader closed the stream"),
                    Err(status) => return status,
                }
            }
        };
        tokio::select! {
            broken = send_batches(self, term, queue, messages) => broken,
            ended = ended => ended,
        }
    }

    /// Proposes the barrier of `stream`. Once it is applied, the lost proposals of earlier streams of the same term are
    /// marked to be sent again.
    async fn barrier(self: Arc<Self>, stream: ProposalStream) {
        let lost = |sent: Sent| {
            sent.term == stream.term && sent.stream != 0 && sent.stream < stream.number
        };
        let is_open = |now: ProposalStream| now.number == stream.number;
        while self.forwarder.stream(stream.term).is_some_and(is_open) {
            if self.propose_over(&stream, Command::Tick).await.is_ok() {
                self.calls.mark_unsent_if(lost);
                // Wakes the router.
                self.forwarder.stream.send_modify(|_| {});
                return;
            }
            // The error may be immediate, for example if too many calls are open. Pause, so that some can end.
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn propose_over(&self, stream: &ProposalStream, command: Command) -> Result<(), Failure> {
        let sent = Sent { term: stream.term, stream: stream.number };
        let (mut call, payload) = self.open(None, &command, Timestamp(0), Some(sent), None)?;
        if !stream.send(payload).await {
            return Err(Failure::NoLeader);
        }
        self.replica.with_timeout(call.answer()).await.map(drop)
    }
}

/// Sends the queued proposals in messages, until the stream ends. Returns the reason.
async fn send_batches(
    router: &Router,
    term: u64,
    mut queue: mpsc::Receiver<Bytes>,
    messages: mpsc::Sender<Frame>,
) -> Status {
    let mut waiting = Vec::new();
    loop {
        if queue.recv_many(&mut waiting, PROPOSALS_PER_MESSAGE).await == 0 {
            return Status::unavailable("this member closed the stream");
        }
        router.read_arrivals(|| waiting.len() + queue.len()).await;
        let room = PROPOSALS_PER_MESSAGE - waiting.len();
        waiting.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(room));
        let mut rest = waiting.drain(..).peekable();
        while rest.peek().is_some() {
            let mut bytes = 0;
            let mut payloads = Vec::new();
            while let Some(payload) =
                rest.next_if(|next| bytes == 0 || bytes + next.len() <= MESSAGE_BYTES)
            {
                bytes += payload.len();
                payloads.push(ByteBuf::from(payload));
            }
            let message = match frame::encode(&Proposals { term, payloads }) {
                Ok(message) => message,
                Err(status) => return status,
            };
            if messages.send(message).await.is_err() {
                return Status::unavailable("the leader closed the stream");
            }
        }
    }
}

/// The number of the newest stream from each other member. Older streams must not append any more.
#[derive(Default)]
pub struct Streams {
    newest: Mutex<HashMap<MemberId, Arc<tokio::sync::Mutex<u64>>>>,
}

impl Router {
    /// Serves a follower's stream of proposals. The response has receipts, and at last the reason why the stream has ended.
    pub async fn accept_stream(
        self: Arc<Self>,
        request: Request<Streaming<Frame>>,
    ) -> BoxStream<'static, Result<Frame, Status>> {
        let newest =
            locked(&self.streams.newest).entry(links::origin_of(&request)).or_default().clone();
        let number = {
            // Waits until the previous stream has finished its append, so that the barrier follows it.
            let mut newest = newest.lock().await;
            *newest += 1;
            *newest
        };
        let slow_transfers = self.replica.traffic().slow_transfers.clone();
        let receipts =
            receipts::for_request(&request).inspect_ok(move |it| slow_transfers.observe(it));
        let run = async move {
            let ended = self.append_forwarded(request.into_inner(), newest, number).await;
            Err(ended)
        };
        futures::stream::select(futures::stream::once(run), receipts).boxed()
    }

    /// Appends the proposals of another member's stream until it ends, and returns the reason.
    async fn append_forwarded(
        &self,
        mut messages: Streaming<Frame>,
        newest: Arc<tokio::sync::Mutex<u64>>,
        number: u64,
    ) -> Status {
        let refused = Arc::new(Notify::new());
        let mut read_ahead = VecDeque::new();
        loop {
            let next = async {
                match read_ahead.pop_front() {
                    Some(message) => Ok(Some(message)),
                    None => messages.message().await,
                }
            };
            let message = tokio::select! {
                message = next => message,
                // Do not repeat the proposal here: it could follow the barrier of a newer stream. The follower does it
                // once this stream has ended.
                () = refused.notified() => return Status::unavailable("a proposal was refused"),
            };
            let proposals: Proposals = match message {
                Ok(Some(message)) => match frame::decode(&message) {
                    Ok(proposals) => proposals,
                    Err(status) => return status,
                },
                Ok(None) => return Status::unavailable("closed by the other side"),
                Err(status) => return status,
            };
            if !self.replica.wait_until_leading(proposals.term).await {
                if self.replica.role().term > proposals.term {
                    // Drop them. The follower sends them again once it has applied an entry of the later term.
                    continue;
                }
                return Status::unavailable("not leading");
            }
            let share = match self.admit_forwarded(&proposals, &mut messages, &mut read_ahead).await
            {
                Ok(share) => share,
                Err(status) => return status,
            };
            let refused = refused.clone();
            let on_refused: OnRefused = Arc::new(move |_, _| {
                // openraft keeps this callback until the entries are applied or lost.
                let _in_flight = &share;
                refused.notify_one();
            });
            let newest = newest.lock().await;
            if *newest != number {
                return Status::aborted("replaced by a newer stream");
            }
            let term = proposals.term;
            let mut payloads = Vec::with_capacity(proposals.payloads.len());
            for payload in &proposals.payloads {
                if let Err(fault) = CommandEntry::decode_proposal(payload) {
                    tracing::error!(
                        %fault,
                        "cannot decode a proposal from another member; dropping it, because in the log it would stop \
                         every member"
                    );
                    continue;
                }
                match self.stamp(term, payload) {
                    Some(payload) => payloads.push((0, payload)),
                    None => return Status::unavailable("not leading"),
                }
            }
            if self.append_now(term, payloads, &on_refused).await.is_err() {
                return Status::unavailable("stopping");
            }
        }
    }

    /// Waits until the window has room for `proposals`, unless none of them has to wait. Meanwhile `messages` are read
    /// into `read_ahead`, because only then does the follower get receipts.
    async fn admit_forwarded(
        &self,
        proposals: &Proposals,
        messages: &mut Streaming<Frame>,
        read_ahead: &mut VecDeque<Frame>,
    ) -> Result<Option<Share>, Status> {
        let bytes = proposals.payloads.iter().map(|payload| payload.len() as u64).sum();
        let share = self.write_limit.window.try_enter(bytes);
        let waits = |payload: &ByteBuf| {
            let entries = CommandEntry::decode_proposal(payload).unwrap_or_default();
            entries.iter().any(|it| must_wait(&it.command, || self.replica.view()))
        };
        if share.is_some() || !proposals.payloads.iter().any(waits) {
            return Ok(share);
        }
        let mut share = std::pin::pin!(self.write_limit.window.enter(bytes));
        loop {
            tokio::select! {
                biased;
                share = &mut share => return Ok(Some(share)),
                // The follower also closes the stream when the leader changes.
                message = messages.message(), if read_ahead.len() < MESSAGES_READ_AHEAD => {
                    let closed = || Status::unavailable("closed by the other side");
                    read_ahead.push_back(message?.ok_or_else(closed)?);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_forwarded_proposals_do_not_panic() {
        let payloads = vec![ByteBuf::from("an entry"), ByteBuf::from("another")];
        frame::fuzz_decode(&[Proposals { term: 3, payloads }]);
        frame::fuzz_decode(&[ReadPoint { index: 9, now: Timestamp(7) }]);
    }
}
