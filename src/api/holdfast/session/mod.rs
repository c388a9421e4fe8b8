//! `Locks/Session` on the member that receives it: serves the stream if it leads, and else forwards it.
//!
//! - [`convert`]: the messages;
//! - [`forward`], [`link`]: the way from a follower to the leader.

mod convert;
mod forward;
mod link;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

pub(crate) use forward::ForwardedSessions;

use super::locks::StreamPermit;
use crate::api::grpc::callers;
use crate::api::grpc::connection::Connection;
use crate::api::grpc::status::{self, LockRefusal};
use crate::concurrency::session::messages::{FromClient, ToClient};
use crate::concurrency::session::{self, Client};
use crate::machine::SESSIONS_SINCE;
use crate::node::{Credentials, Node, until_true};
use crate::pb::holdfastpb as pb;

/// How long a new stream may take to send its first message.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the end of a stream waits for the next leader. A failover takes a tenth of it, unless members are overloaded.
const NEXT_LEADER_TIMEOUT: Duration = Duration::from_millis(500);
/// The trailer that [`invite_back`] sets.
const ATTACH_HERE: &str = "holdfast-attach-here";

/// The client of a stream, as the member that it is connected to sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SessionClient {
    token: Option<String>,
    certified: Option<String>,
    address: String,
}

/// What arrives from a client. The stream of these ends without `Gone` if nothing is known about the client.
enum Incoming {
    Message(pb::SessionRequest),
    Gone,
}

type Responses = BoxStream<'static, Result<pb::SessionResponse, Status>>;

/// Starts the task of a client's stream, which keeps `permit`.
pub(super) async fn start(
    node: Arc<Node>,
    request: Request<Streaming<pb::SessionRequest>>,
    permit: StreamPermit,
) -> Result<Responses, Status> {
    if !node.supports_soon(SESSIONS_SINCE).await {
        return Err(LockRefusal::NoSessions.into());
    }
    let address = Connection::from_extensions(request.extensions()).peer_address();
    let (metadata, _, requests) = request.into_parts();
    let Credentials { token, certified } = callers::credentials(&metadata);
    let (token, certified) = (token.map(str::to_owned), certified.map(str::to_owned));
    let client = SessionClient { token, certified, address };
    let (failed, failure) = mpsc::channel(1);
    let incoming = from_connection(requests, failed);

    let (mut roles, mut leaderless, mut stopping) =
        (node.watch_role(), node.watch_leaderless(), node.stopping());
    let role = tokio::select! {
        biased;
        () = until_true(&mut stopping) => return Err(LockRefusal::Stopping.into()),
        Ok(role) = roles.wait_for(|role| role.leader.is_some()) => *role,
        () = until_true(&mut leaderless) => return Err(LockRefusal::NoLeader.into()),
    };
    let responses = match role.leader == Some(node.identity().member_id) {
        true => serve(node.clone(), client, incoming, Some(permit)),
        false => forward::to_leader(node.clone(), role, client, incoming, permit),
    };
    let responses = responses
        .or_else(move |status| invite_back(node.clone(), role.term, status).map(Err).boxed());
    // If a message could not be read, the task has taken that for the client's end.
    Ok(responses.chain(ReceiverStream::new(failure).take(1).map(Err)).boxed())
}

/// Marks the end of a stream that has lost the leader of `term`, if this member follows the next one in time. The
/// client can then attach over the same connection, which saves both sides most of the work of a failover.
async fn invite_back(node: Arc<Node>, term: u64, mut status: Status) -> Status {
    if matches!(status::reason_of(&status), Some(pb::Reason::NoLeader | pb::Reason::OutcomeUnknown))
    {
        let mut roles = node.watch_role();
        let next = roles.wait_for(|role| role.term > term && role.leader.is_some());
        let has_next = matches!(tokio::time::timeout(NEXT_LEADER_TIMEOUT, next).await, Ok(Ok(_)));
        if has_next && !*node.stopping().borrow() {
            status.metadata_mut().insert(ATTACH_HERE, MetadataValue::from_static("true"));
        }
    }
    status
}

/// The messages of a client, and then `Gone`. Sends the error of a message that cannot be read to `failed`.
fn from_connection(
    requests: Streaming<pb::SessionRequest>,
    failed: mpsc::Sender<Status>,
) -> BoxStream<'static, Incoming> {
    let next = |state: Option<(Streaming<pb::SessionRequest>, mpsc::Sender<Status>)>| async move {
        let (mut requests, failed) = state?;
        Some(match requests.message().await {
            Ok(Some(message)) => (Incoming::Message(message), Some((requests, failed))),
            Ok(None) => (Incoming::Gone, None),
            Err(error) => {
                // Fails if the client no longer reads.
                let _ = failed.try_send(status::from_stream_error(error));
                (Incoming::Gone, None)
            }
        })
    };
    futures::stream::unfold(Some((requests, failed)), next).boxed()
}

/// Serves a stream on the leader, in a task that outlives the client's connection. A forwarded stream has no
/// permit, because the follower has counted it.
fn serve(
    node: Arc<Node>,
    client: SessionClient,
    incoming: BoxStream<'static, Incoming>,
    permit: Option<StreamPermit>,
) -> Responses {
    // Messages go in lists, because even an idle channel has room for 64 items.
    let (to_client, messages) = mpsc::channel(1);
    let (ended, end) = oneshot::channel();
    let responder = node.clone();
    node.background().clone().spawn(async move {
        let _open = permit.map(|permit| (permit, node.meters().sessions.enter()));
        let mut stopping = node.stopping();
        let result = tokio::select! {
            biased;
            result = run(&node, &client, incoming, to_client) => result,
            () = until_true(&mut stopping) => Err(LockRefusal::Stopping.into()),
        };
        // Fails if the client no longer reads.
        let _ = ended.send(result);
    });
    let messages = ReceiverStream::new(messages).flat_map(futures::stream::iter);
    with_end(messages.map(move |message| convert::to_client(&responder, message)), end)
}

async fn run(
    node: &Node,
    client: &SessionClient,
    mut incoming: BoxStream<'static, Incoming>,
    to_client: mpsc::Sender<Vec<ToClient>>,
) -> Result<(), Status> {
    let first = match tokio::time::timeout(BEGIN_TIMEOUT, incoming.next()).await {
        Ok(Some(Incoming::Message(message))) => Some(message),
        _ => None,
    };
    let begin = convert::begin(first)?;
    let mut refusal = None;
    let from_client = incoming.map(|incoming| match incoming {
        Incoming::Message(message) => convert::from_client(node, message),
        Incoming::Gone => Ok(Some(FromClient::Gone)),
    });
    let from_client = from_client
        .scan((), |(), message| std::future::ready(message.map_err(|it| refusal = Some(it)).ok()))
        .filter_map(std::future::ready);
    let SessionClient { token, certified, address } = client;
    let credentials = Credentials { token: token.as_deref(), certified: certified.as_deref() };
    let served =
        session::serve(node, Client { credentials, address }, begin, from_client, to_client).await;
    served.map_err(status::session_status)?;
    refusal.map_or(Ok(()), Err)
}

/// `messages`, and then the error with which their task has ended, if any.
fn with_end<T: Send + 'static>(
    messages: impl Stream<Item = T> + Send + 'static,
    end: oneshot::Receiver<Result<(), Status>>,
) -> BoxStream<'static, Result<T, Status>> {
    let error = |end: Result<Result<(), Status>, _>| {
        std::future::ready(end.unwrap_or_else(|_| Err(LockRefusal::Stopping.into())).err().map(Err))
    };
    messages.map(Ok).chain(futures::stream::once(end).filter_map(error)).boxed()
}
