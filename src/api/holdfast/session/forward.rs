//! Forwards the stream of a session from a follower to the leader, message by message and in order.
//!
//! The follower reads nothing of its own state, so its lag delays nothing. It ends the stream when the leader changes.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::link::{Forwarded, Link};
use super::{Incoming, Responses, SessionClient, StreamPermit, serve, with_end};
use crate::api::grpc::status::{self, LockRefusal};
use crate::node::{Node, Role, until_true};
use crate::pb::holdfastpb as pb;
use crate::pb::peer::{Frame, sessions_server};
use crate::raft::frame;

/// How many messages wait between the task of a stream and its client's connection.
const MAX_QUEUED_MESSAGES: usize = 32;

/// Starts the task that connects a client with the leader of `role`.
pub(super) fn to_leader(
    node: Arc<Node>,
    role: Role,
    client: SessionClient,
    incoming: BoxStream<'static, Incoming>,
    permit: StreamPermit,
) -> Responses {
    let (to_client, messages) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let (ended, end) = oneshot::channel();
    node.background().clone().spawn(async move {
        let _open = (permit, node.meters().sessions.enter());
        let mut stopping = node.stopping();
        let result = tokio::select! {
            biased;
            () = until_true(&mut stopping) => Err(LockRefusal::Stopping.into()),
            result = relay(&node, role, client, incoming, to_client) => result,
            () = node.other_leader_than(role) => Err(LockRefusal::NoLeader.into()),
        };
        // Fails if the client no longer reads.
        let _ = ended.send(result);
    });
    with_end(ReceiverStream::new(messages).map(|message| *message), end)
}

/// Continues after the client is gone until the leader ends the stream, so that the leader receives everything.
async fn relay(
    node: &Node,
    role: Role,
    client: SessionClient,
    mut incoming: BoxStream<'static, Incoming>,
    // Boxed, because even an idle channel has room for 64 messages.
    to_client: mpsc::Sender<Box<pb::SessionResponse>>,
) -> Result<(), Status> {
    let leader =
        role.leader.and_then(|leader| node.links_to(leader)).ok_or(LockRefusal::NoLeader)?;
    let (link, frames) = Link::new();
    let (inbox, mut from_leader) = mpsc::unbounded_channel();
    link.send(&Forwarded::Client(Box::new(client)));
    let send = async {
        while let Some(Incoming::Message(message)) = incoming.next().await {
            link.send_message(message).await;
        }
        link.send(&Forwarded::Gone);
        std::future::pending().await
    };
    let receive = async {
        let responses = Box::pin(leader.sessions().serve(frames)).await?.into_inner();
        link.receive(responses, inbox).await
    };
    let deliver = async {
        while let Some(Forwarded::Message(message)) = from_leader.recv().await {
            let message = link.take(&message).ok_or(LockRefusal::OutcomeUnknown)?;
            // Fails if the client is gone, which the other direction reports.
            let _ = to_client.send(message).await;
        }
        Ok::<(), Status>(())
    };
    let respond = async {
        let (received, ()) = tokio::try_join!(biased; async { Ok(receive.await) }, deliver)?;
        received.map_err(for_client)
    };
    tokio::select! {
        biased;
        never = send => never,
        result = respond => result,
    }
}

/// The leader's own errors have a reason, and are meant for the client. Any other is one of the connection.
fn for_client(error: Status) -> Status {
    match status::reason_of(&error) {
        Some(reason) => status::with_reason(Status::new(error.code(), error.message()), reason),
        None => LockRefusal::OutcomeUnknown.into(),
    }
}

/// The service by which the leader receives the streams of its followers' clients.
pub(crate) struct ForwardedSessions {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl sessions_server::Sessions for ForwardedSessions {
    type ServeStream = BoxStream<'static, Result<Frame, Status>>;

    async fn serve(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::ServeStream>, Status> {
        let mut received = request.into_inner();
        let first = received.message().await?.map(|first| frame::decode(&first)).transpose()?;
        let Some(Forwarded::Client(client)) = first else {
            return Err(LockRefusal::OutcomeUnknown.into());
        };
        if self.node.role().leader != Some(self.node.identity().member_id) {
            return Err(LockRefusal::NoLeader.into());
        }
        let (link, frames) = Link::new();
        let link = Arc::new(link);
        let (inbox, from_follower) = mpsc::unbounded_channel();
        let incoming =
            UnboundedReceiverStream::new(from_follower).scan(link.clone(), |link, forwarded| {
                std::future::ready(match forwarded {
                    Forwarded::Message(message) => link.take(&message).map(Incoming::Message),
                    Forwarded::Gone => Some(Incoming::Gone),
                    Forwarded::Client(_) | Forwarded::Room(_) => None,
                })
            });
        let mut responses = serve(self.node.clone(), *client, incoming.boxed(), None);
        let (ended, end) = oneshot::channel();
        let mut stopping = self.node.stopping();
        self.node.background().spawn(async move {
            let respond = async {
                while let Some(response) = responses.next().await {
                    link.send_message(response?).await;
                }
                Ok(())
            };
            let result = tokio::select! {
                biased;
                _ = link.receive(received, inbox) => Err(LockRefusal::OutcomeUnknown.into()),
                result = respond => result,
                () = until_true(&mut stopping) => Err(LockRefusal::Stopping.into()),
            };
            // Fails if the follower is gone.
            let _ = ended.send(result);
        });
        Ok(Response::new(with_end(frames, end)))
    }
}
