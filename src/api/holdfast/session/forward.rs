//! Forwards the stream of a session from a follower to the leader, message by message and in order.
//!
//! The follower reads nothing of its own state, so its lag delays nothing. It ends the stream when the leader changes.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{
    Incoming, MAX_QUEUED_MESSAGES, Responses, SessionClient, StreamPermit, serve, with_end,
};
use crate::api::grpc::status::{self, LockRefusal};
use crate::node::{Node, Role, until_true};
use crate::pb::holdfastpb as pb;
use crate::pb::peer::{Frame, sessions_server};
use crate::raft::frame;
use crate::raft::links::Peer;

/// How long a client may leave its messages unread. All streams share the connection to the leader and its window.
const SLOW_CLIENT: Duration = Duration::from_secs(2);

/// What a follower sends: the client, its messages as protobuf, and perhaps its end.
#[derive(Debug, Serialize, Deserialize)]
enum Forwarded {
    Client(SessionClient),
    Message(ByteBuf),
    Gone,
}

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
    with_end(ReceiverStream::new(messages), end)
}

/// Continues after the client is gone until the leader ends the stream, so that the leader receives everything.
async fn relay(
    node: &Node,
    role: Role,
    client: SessionClient,
    incoming: BoxStream<'static, Incoming>,
    to_client: mpsc::Sender<pb::SessionResponse>,
) -> Result<(), Status> {
    let leader =
        role.leader.and_then(|leader| node.links_to(leader)).ok_or(LockRefusal::NoLeader)?;
    let forwarded = incoming.map(|incoming| match incoming {
        Incoming::Message(message) => Forwarded::Message(ByteBuf::from(message.encode_to_vec())),
        Incoming::Gone => Forwarded::Gone,
    });
    let mut forwarded = futures::stream::iter([Forwarded::Client(client)]).chain(forwarded).boxed();
    let (to_leader, frames) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let send = async move {
        while let Some(message) = forwarded.next().await {
            if to_leader.send(frame::encode(&message)?).await.is_err() {
                break;
            }
        }
        Ok::<(), Status>(())
    };
    tokio::select! {
        biased;
        Err(error) = send => Err(error),
        result = receive(leader, frames, to_client) => result,
    }
}

/// Makes the call to the leader with `frames`, and passes its responses on.
async fn receive(
    leader: Peer,
    frames: mpsc::Receiver<Frame>,
    to_client: mpsc::Sender<pb::SessionResponse>,
) -> Result<(), Status> {
    let call = leader.sessions().serve(ReceiverStream::new(frames)).await;
    let mut responses = call.map_err(from_leader)?.into_inner();
    while let Some(response) = responses.message().await.map_err(from_leader)? {
        let bytes: ByteBuf = frame::decode(&response).map_err(from_leader)?;
        let message =
            pb::SessionResponse::decode(&bytes[..]).map_err(|_| LockRefusal::OutcomeUnknown)?;
        let sent = match to_client.try_send(message) {
            Err(mpsc::error::TrySendError::Full(message)) => {
                to_client.send_timeout(message, SLOW_CLIENT).await
            }
            _ => Ok(()),
        };
        if let Err(mpsc::error::SendTimeoutError::Timeout(_)) = sent {
            return Err(LockRefusal::SlowClient.into());
        }
    }
    Ok(())
}

/// The leader's own errors have a reason, and are meant for the client. Any other is one of the connection.
fn from_leader(error: Status) -> Status {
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
        let mut frames = request.into_inner();
        let first = frames.message().await?.map(|first| frame::decode(&first)).transpose()?;
        let Some(Forwarded::Client(client)) = first else {
            return Err(LockRefusal::OutcomeUnknown.into());
        };
        if self.node.role().leader != Some(self.node.identity().member_id) {
            return Err(LockRefusal::NoLeader.into());
        }
        let incoming =
            frames.scan((), |(), frame| std::future::ready(frame.ok().and_then(|it| decode(&it))));
        let responses = serve(self.node.clone(), client, incoming.boxed(), None);
        let frames =
            responses.map(|response| frame::encode(&ByteBuf::from(response?.encode_to_vec())));
        Ok(Response::new(frames.boxed()))
    }
}

fn decode(frame: &Frame) -> Option<Incoming> {
    match frame::decode(frame).ok()? {
        Forwarded::Client(_) => None,
        Forwarded::Message(bytes) => {
            pb::SessionRequest::decode(&bytes[..]).ok().map(Incoming::Message)
        }
        Forwarded::Gone => Some(Incoming::Gone),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::frame::{golden, golden_line};

    #[test]
    fn forwarded_sessions_are_the_golden_ones() {
        let (token, address) = (Some("t.1".to_owned()), "10.0.0.1:5".to_owned());
        let messages = [
            Forwarded::Client(SessionClient { token, certified: None, address }),
            Forwarded::Message(ByteBuf::from([0x3a, 0])),
            Forwarded::Gone,
        ];
        let lines = ["client", "message", "gone"].into_iter().zip(&messages);
        golden::compare(
            "peer_sessions.txt",
            &lines.map(|(name, it)| golden_line(name, it)).collect::<Vec<_>>(),
        );
        frame::fuzz_decode(&messages);
    }
}
