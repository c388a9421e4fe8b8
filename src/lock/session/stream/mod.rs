//! `Locks/Session` on the member that receives it: connects the stream with each leader in turn, which may be this member.
//!
//! - [`convert`]: the messages;
//! - [`downstream`], [`ledger`]: the client's end, which outlasts leaders;
//! - [`forward`], [`link`], [`trunk`]: the way from a follower to the leader;
//! - [`moves`], [`movable`]: asking clients to move before this member stops.

mod convert;
mod downstream;
mod forward;
mod ledger;
mod link;
mod movable;
pub mod moves;
mod trunk;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

pub use forward::ForwardedSessions;
pub(crate) use forward::Uplink;
pub use movable::MovableStreams;

use self::downstream::Downstream;

use crate::session::leader::messages::{Begin, FromClient, ToClient};
use crate::session::leader::{self, Client, Messages};
use holdfast_base::mutant;
use holdfast_base::sync::until_true;
use holdfast_base::types::LeaseId;
use holdfast_fairness::budget::{CallMemory, Charge};
use holdfast_fairness::fair;
use holdfast_grpc::callers;
use holdfast_grpc::connection::Connection;
use holdfast_grpc::heartbeat::Heartbeat;
use holdfast_grpc::status::{self, LockRefusal};
use holdfast_grpc::stopping::Stopping;
use holdfast_messages::pb::holdfastpb::{self as pb, Reason};
use holdfast_messages::reason;
use holdfast_node::{Credentials, Node};
use holdfast_raft::replica::role::Role;

/// How long a new stream may take to send its first message.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stream waits for the next leader. A failover takes far less, even on members with a tenth of a core.
const NEXT_LEADER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A waiter at a frozen member would otherwise miss its grant until its next renewal is late, and block the queue meanwhile.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Marks the end of a stream at a member that follows the next leader. The client can attach over the same connection.
const ATTACH_HERE: &str = "holdfast-attach-here";
/// Marks the call of a client that understands Move, and has another address to move to.
const CAN_MOVE: &str = "holdfast-can-move";
/// Marks the call of a client whose application has chosen no TTL.
const DEFAULT_TTL: &str = "holdfast-default-ttl";

/// The part of a stream that one leader serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Leg {
    client: SessionClient,
    term: u64,
    /// Its first message is no Attach of the client, but asks to resume with the present epoch.
    is_resumed: bool,
}

/// The client of a stream, as the member that it is connected to sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SessionClient {
    token: Option<String>,
    certified: Option<String>,
    address: String,
}

impl SessionClient {
    fn credentials(&self) -> Credentials<'_> {
        Credentials { token: self.token.as_deref(), certified: self.certified.as_deref() }
    }
}

/// What arrives from a client. The stream of these ends without `Gone` if nothing is known about the client.
enum Incoming {
    Message(pb::SessionRequest),
    Gone,
}

type Requests = BoxStream<'static, Result<pb::SessionRequest, Status>>;
type Responses = BoxStream<'static, Result<pb::SessionResponse, Status>>;

/// Starts the task of a client's stream, which keeps `permit`.
pub(crate) async fn start(
    node: Arc<Node>,
    uplink: Arc<Uplink>,
    movable: Arc<MovableStreams>,
    request: Request<Requests>,
    permit: OwnedSemaphorePermit,
) -> Result<Responses, Status> {
    let connection = Connection::from_extensions(request.extensions());
    connection.memory.count_as_session();
    let address = connection.peer_address();
    let heartbeat = Heartbeat::of(&request);
    let (metadata, _, requests) = request.into_parts();
    let Credentials { token, certified } = callers::credentials(&metadata);
    let (token, certified) = (token.map(str::to_owned), certified.map(str::to_owned));
    let client = SessionClient { token, certified, address };
    let (failed, failure) = mpsc::channel(1);
    let is_marked = |key: &str| metadata.get(key).is_some_and(|value| value == "1");
    let min_ttl_seconds = is_marked(DEFAULT_TTL).then(|| node.intake.default_session_ttl_seconds());
    let incoming = from_connection(requests, min_ttl_seconds, failed);

    let (mut roles, mut leaderless, mut stopping) =
        (node.replica.watch_role(), node.replica.watch_leaderless(), node.replica.stopping());
    let role = tokio::select! {
        biased;
        () = until_true(&mut stopping) => return Err(LockRefusal::Stopping.into()),
        Ok(role) = roles.wait_for(|role| role.leader.is_some()) => *role,
        () = until_true(&mut leaderless) => return Err(LockRefusal::NoLeader.into()),
    };
    // The leader decides about the login. This only counts the connection for its user at a follower too.
    let is_user_known = role.leader == Some(node.identity().member_id)
        || node.logins.caller_now(client.credentials()).is_ok();
    let (downstream, responses) = Downstream::new(incoming, connection.memory.charge());
    let responses = responses.inspect(charge_user(node.clone(), is_user_known));
    let memory = connection.memory.clone();
    let responses = match is_marked(CAN_MOVE) {
        true => movable.add(responses).left_stream(),
        false => responses.right_stream(),
    };
    let (ended, end) = oneshot::channel();
    let has_waiter = downstream.has_waiter.clone();
    // The task outlives the client's connection.
    node.clone().replica.spawn(async move {
        let _open = (permit, node.replica.meters().sessions.enter());
        let mut out_of_service = Stopping::new(node.replica.watch_out_of_service());
        let result = tokio::select! {
            biased;
            // First, or the leader would take the end of the stream for that of the client.
            () = &mut out_of_service => Err(status::out_of_service(Reason::NoLeader)),
            result = follow_leaders(&node, &uplink, role, client, memory, &downstream) => result,
            () = Stopping::new(stopping) => Err(LockRefusal::Stopping.into()),
        };
        // Fails if the client no longer reads.
        let _ = ended.send(result);
    });
    // If a message could not be read, the task has taken that for the client's end.
    let responses = with_end(responses, end).chain(ReceiverStream::new(failure).take(1).map(Err));
    Ok(heartbeat.add_while(responses.boxed(), HEARTBEAT_INTERVAL, move || {
        has_waiter.load(Ordering::Relaxed)
    }))
}

/// Connects the client with the leader of `role`, and then with its successors.
async fn follow_leaders(
    node: &Arc<Node>,
    uplink: &Uplink,
    mut role: Role,
    client: SessionClient,
    memory: CallMemory,
    downstream: &Downstream,
) -> Result<(), Status> {
    Box::pin(check_room(node, &client, memory, downstream)).await?;
    let (mut leg, first_term) = (Leg { client, term: role.term, is_resumed: false }, role.term);
    loop {
        // Boxed, so that a stream keeps room for only one of them.
        let served = match role.leader == Some(node.identity().member_id) {
            true => serve_here(node, &leg, downstream).boxed(),
            false => forward::to_leader(node, uplink, role, &leg, downstream).boxed(),
        };
        let Err(mut status) = served.await else { return Ok(()) };
        let reason = reason::reason_of(&status);
        match reason {
            Some(Reason::NoLeader | Reason::OutcomeUnknown | Reason::Stopping) => {}
            // The former leader may have committed the Attach that was repeated.
            Some(Reason::Superseded) if role.term > first_term && downstream.is_beginning() => {
                return Err(LockRefusal::OutcomeUnknown.into());
            }
            _ => return Err(status),
        }
        let may_be_broken = reason == Some(Reason::OutcomeUnknown) && role.leading.is_none();
        let next = tokio::select! {
            biased;
            next = Box::pin(next_leader(node, uplink, downstream, role.term)) => next,
            // Only the connection has failed, so no successor will come.
            () = Box::pin(until_still_leading(node, role.term)), if may_be_broken => None,
        };
        let Some(next) = next else { return Err(status) };
        let Some(is_resumed) = downstream.resume() else {
            status.metadata_mut().insert(ATTACH_HERE, MetadataValue::from_static("true"));
            return Err(status);
        };
        (role, leg.term, leg.is_resumed) = (next, next.term, is_resumed);
    }
}

/// Refuses a new session of a user that has its share. One that attaches may hold locks, and gets all that is left.
async fn check_room(
    node: &Node,
    client: &SessionClient,
    memory: CallMemory,
    downstream: &Downstream,
) -> Result<(), Status> {
    if !memory.is_crowded() {
        return Ok(());
    }
    let mut is_returning =
        tokio::time::timeout(BEGIN_TIMEOUT, downstream.begins_with_attach()).await == Ok(true);
    if mutant::is("full-member-refuses-attach") {
        is_returning = false;
    }
    if is_returning {
        return Ok(());
    }
    // The leader reports a wrong token. This only counts the connection for its user.
    _ = node.logins.caller(client.credentials()).await;
    Ok(memory.check_share()?)
}

/// Counts the connection for the user of its session. This member may not know a token that only the session remembers.
fn charge_user(node: Arc<Node>, mut is_known: bool) -> impl FnMut(&pb::SessionResponse) {
    let mut lease = None;
    move |message| {
        if let Some(pb::session_response::Response::Attached(attached)) = &message.response {
            lease = Some(LeaseId(attached.lease));
        }
        // A follower may apply a new session only after its first answer.
        is_known = is_known || lease.is_some_and(|lease| node.logins.charge_user_of_session(lease));
    }
}

/// Returns if a quorum confirms the leader of `term` after this call has begun.
async fn until_still_leading(node: &Node, term: u64) {
    node.reader.until_leader_responds().await;
    if node.replica.role().term != term {
        std::future::pending().await
    }
}

async fn next_leader(
    node: &Node,
    uplink: &Uplink,
    downstream: &Downstream,
    term: u64,
) -> Option<Role> {
    let deadline = tokio::time::Instant::now() + NEXT_LEADER_TIMEOUT;
    downstream.await_turn(uplink.idle_moves.clone()).await;
    let mut roles = node.replica.watch_role();
    let next = roles.wait_for(|role| role.term > term && role.leader.is_some());
    let next = *tokio::time::timeout_at(deadline, next).await.ok()?.ok()?;
    (!*node.replica.stopping().borrow()).then_some(next)
}

async fn serve_here(node: &Node, leg: &Leg, downstream: &Downstream) -> Result<(), Status> {
    let (to_client, mut lists) = mpsc::channel(1);
    let serving = serve(node, leg, downstream.requests(), to_client, downstream.memory()).boxed();
    let delivering = async {
        while let Some((messages, charge)) = lists.recv().await {
            downstream
                .deliver(messages.into_iter().map(|it| convert::to_client(node, it)), charge)
                .await;
        }
    };
    tokio::join!(biased; serving, delivering).0
}

/// The messages of a client, and then `Gone`. Sends the error of a message that cannot be read to `failed`, which closes when
/// the client hangs up.
fn from_connection(
    requests: Requests,
    min_ttl_seconds: Option<i64>,
    failed: mpsc::Sender<Status>,
) -> BoxStream<'static, Incoming> {
    type State = Option<(Requests, mpsc::Sender<Status>)>;
    let next = move |state: State| async move {
        let (mut requests, failed) = state?;
        Some(match requests.next().await.transpose() {
            Ok(Some(mut message)) => {
                // A whole window of messages can precede `Gone`, and would take locks for a minute that no client holds.
                if failed.is_closed() {
                    message
                        .request
                        .take_if(|it| matches!(it, pb::session_request::Request::Enter(_)));
                }
                // The session pauses after a number of messages, but unknown ones never reach it. To use up the
                // runtime's budget instead would leave this task none for its answers.
                if message.request.is_none() {
                    fair::end_step().await;
                }
                if let Some(seconds) = min_ttl_seconds {
                    convert::raise_ttl(&mut message, seconds);
                }
                (Incoming::Message(message), Some((requests, failed)))
            }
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

/// Serves `leg` on the leader.
async fn serve(
    node: &Node,
    leg: &Leg,
    mut incoming: BoxStream<'_, Incoming>,
    to_client: mpsc::Sender<Messages<ToClient>>,
    memory: Charge,
) -> Result<(), Status> {
    let first = match tokio::time::timeout(BEGIN_TIMEOUT, incoming.next()).await {
        Ok(Some(Incoming::Message(message))) => Some(message),
        Ok(_) => None,
        Err(_) => return Err(status::late_first_message()),
    };
    let begin = convert::begin(first, leg.is_resumed)?;
    if let Begin::Attach { lease, .. } = &begin {
        // This only finds the user for the scheduler.
        _ = node.logins.session_caller(leg.client.credentials().into(), *lease);
        if let Some(tick) = node.leases.attach_tick() {
            tokio::time::sleep_until(tick).await;
        }
    }
    let mut refusal = None;
    let from_client = incoming.map(|incoming| match incoming {
        Incoming::Message(message) => convert::from_client(node, message),
        Incoming::Gone => Ok(Some(FromClient::Gone)),
    });
    let from_client = from_client
        .scan((), |(), message| std::future::ready(message.map_err(|it| refusal = Some(it)).ok()))
        .filter_map(std::future::ready);
    let (credentials, address) = (leg.client.credentials(), &leg.client.address);
    let client = Client { credentials, address, memory: &memory, term: leg.term };
    let served = leader::serve(node, client, begin, from_client, to_client).await;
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

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_messages::pb::holdfastpb::session_request::{Enter, Leave, Request};

    fn received(requests: &[Request]) -> Requests {
        let message = |request| Ok(pb::SessionRequest { request: Some(request) });
        futures::stream::iter(requests.to_vec()).map(message).boxed()
    }

    #[tokio::test]
    async fn a_client_that_has_hung_up_still_releases_but_takes_no_further_lock() {
        let enter = |id| Request::Enter(Enter { id, ..Enter::default() });
        let leave = Request::Leave(Leave { id: 1, exit_code: None });
        let (failed, failure) = mpsc::channel(1);
        let incoming =
            from_connection(received(&[enter(1), enter(2), leave.clone()]), None, failed);
        let mut requests = incoming.filter_map(|incoming| match incoming {
            Incoming::Message(message) => std::future::ready(message.request),
            Incoming::Gone => std::future::ready(None),
        });
        assert_eq!(requests.next().await, Some(enter(1)));
        drop(failure);
        assert_eq!(requests.collect::<Vec<_>>().await, [leave]);
    }
}
