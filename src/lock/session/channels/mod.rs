//! The Channels service: the stream of a session, made of two calls that HTTP/1.1 can carry.
//!
//! ```text
//! Listen ------------------------------> the member of the channel <--> stream <--> leader
//! Send --> any member --> peer's Relay --^
//! ```
//!
//! A channel only carries messages, so all rules of sessions are those of [`super::stream`]. It lasts as long as the response of
//! Listen, and [`open`] puts its commands in order. A Send has the channel's secret instead of a login, just as a message of
//! gRPC has only its connection. So a token that expires costs no renewal.

mod open;

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use prost::Message;
use serde_bytes::ByteBuf;
use tonic::{Code, Request, Response, Status};

use self::open::{Address, Channel, OpenChannels};
use crate::service::LocksService;
use holdfast_base::types::{LeaseId, MemberId};
use holdfast_fairness::fair::Purpose;
use holdfast_grpc::connection::call_memory;
use holdfast_grpc::status::{bad_request, holdfast_status};
use holdfast_messages::pb::holdfastpb::channels_server::Channels;
use holdfast_messages::pb::holdfastpb::{self as pb, Reason, session_response};
use holdfast_messages::pb::peer::{Frame, relay_server};
use holdfast_messages::reason::{own_status, reason_of, with_reason};
use holdfast_node::Node;
use holdfast_raft::frame;

/// The most commands of a Send.
const MAX_ITEMS: usize = 1_024;
/// Responses that are ready together share a message, until it has this size.
const LIST_BYTES: usize = 32 << 10;

/// Serves clients and other members. Clones share their channels.
#[derive(Clone)]
pub struct ChannelsService {
    node: Arc<Node>,
    locks: LocksService,
    open: Arc<OpenChannels>,
}

impl ChannelsService {
    pub fn new(node: Arc<Node>, locks: LocksService) -> ChannelsService {
        ChannelsService { node, locks, open: Arc::default() }
    }

    async fn send_to(
        &self,
        member: MemberId,
        request: pb::SendRequest,
    ) -> Result<pb::SendResponse, Status> {
        let unreachable = || {
            let text = format!("the member {member}, which serves the channel, does not answer");
            own_status(Code::Unavailable, Reason::OutcomeUnknown, text)
        };
        let mut peer = self.node.replica.links_to(member).ok_or_else(unreachable)?.relay();
        let relayed = peer.send(to_frame(&request)?).map(Ok);
        let relayed = self.node.replica.with_timeout(relayed).await.map_err(|_| unreachable())?;
        // That member's own errors have a reason. Any other is one of the connection.
        let for_client = |status: Status| match reason_of(&status) {
            Some(reason) => with_reason(Status::new(status.code(), status.message()), reason),
            None => unreachable(),
        };
        from_frame(relayed.map_err(for_client)?.get_ref())
    }
}

#[tonic::async_trait]
impl Channels for ChannelsService {
    type ListenStream = BoxStream<'static, Result<pb::ListenResponse, Status>>;

    async fn listen(
        &self,
        request: Request<pb::SessionRequest>,
    ) -> Result<Response<Self::ListenStream>, Status> {
        let charge = call_memory(request.extensions()).charge();
        let address = Address::random(&self.node);
        let (listed, commands) = self.open.add(address, charge);
        let requests = request.map(|first| stream::iter([first]).chain(commands).map(Ok).boxed());
        // The response owns the channel, so the commands end when the client hangs up.
        let responses = self.locks.start_session(requests).await?.inspect_ok(move |message| {
            if let Some(session_response::Response::Attached(attached)) = &message.response {
                listed.set_lease(LeaseId(attached.lease));
            }
        });
        let mut channel = address.to_string();
        let messages = in_lists(responses).map_ok(move |responses| pb::ListenResponse {
            channel: std::mem::take(&mut channel),
            responses,
        });
        Ok(Response::new(messages.boxed()))
    }

    async fn send(
        &self,
        request: Request<pb::SendRequest>,
    ) -> Result<Response<pb::SendResponse>, Status> {
        let request = request.into_inner();
        let address = Address::parse(&request.channel)?;
        if request.commands.len() > MAX_ITEMS {
            return Err(bad_request(format!("a call has at most {MAX_ITEMS} commands")));
        }
        if address.member != self.node.identity().member_id {
            return Box::pin(self.send_to(address.member, request)).await.map(Response::new);
        }
        let channel = self.open.find(address)?;
        if let Some(lease) = channel.lease() {
            // In HTTP/1.1 this connection has no other calls, so it would count for no user.
            self.node.logins.charge_user_of_session(lease);
        }
        send_here(&self.node, &channel, request).await.map(Response::new)
    }
}

#[tonic::async_trait]
impl relay_server::Relay for ChannelsService {
    async fn send(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let request: pb::SendRequest = from_frame(request.get_ref())?;
        let (node, channel) =
            (self.node.clone(), self.open.find(Address::parse(&request.channel)?)?);
        let flow = channel.flow.clone();
        let (work, response) =
            async move { send_here(&node, &channel, request).await }.remote_handle();
        // It is work of the client, and must not take the priority of calls between members.
        match flow {
            Some(flow) => flow.run(Purpose::Keeping, work.boxed()).await,
            None => work.await,
        }
        to_frame(&response.await?).map(Response::new)
    }
}

/// Serves a Send on the member of its channel.
async fn send_here(
    node: &Node,
    channel: &Channel,
    request: pb::SendRequest,
) -> Result<pb::SendResponse, Status> {
    let pb::SendRequest { offset, commands, probe, .. } = request;
    if probe {
        node.reader.read_barrier().await.map_err(holdfast_status)?;
    }
    let pushed = node.replica.with_timeout(channel.push(offset, commands).map(Ok)).await;
    pushed.map_err(holdfast_status)??;
    Ok(pb::SendResponse {})
}

fn to_frame(message: &impl Message) -> Result<Frame, Status> {
    frame::encode(&ByteBuf::from(message.encode_to_vec()))
}

fn from_frame<M: Message + Default>(frame: &Frame) -> Result<M, Status> {
    let encoded: ByteBuf = frame::decode(frame)?;
    M::decode(&encoded[..]).map_err(|error| Status::internal(error.to_string()))
}

/// Joins the responses that are ready. An error stays behind the responses before it.
fn in_lists(
    responses: impl Stream<Item = Result<pb::SessionResponse, Status>> + Send,
) -> impl Stream<Item = Result<Vec<pb::SessionResponse>, Status>> + Send {
    stream::try_unfold(Box::pin(responses.peekable()), |mut responses| async move {
        let Some(first) = responses.try_next().await? else { return Ok(None) };
        let (mut bytes, mut list) = (first.encoded_len(), vec![first]);
        while bytes < LIST_BYTES
            && let Some(Some(Ok(next))) = responses.as_mut().next_if(Result::is_ok).now_or_never()
        {
            bytes += next.encoded_len().max(1);
            list.push(next);
        }
        Ok(Some((list, responses)))
    })
}
