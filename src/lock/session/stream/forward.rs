//! Forwards the stream of a session from a follower to the leader, message by message and in order.
//!
//! The follower reads nothing of its own state, so its lag delays nothing.

use std::future::{poll_fn, ready};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt};
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::link::{Forwarded, Link};
use super::trunk::Trunk;
use super::{Downstream, Incoming, Leg, convert, serve};
use holdfast_base::sync::{locked, until_true};
use holdfast_base::types::LeaseId;
use holdfast_fairness::budget::{Account, Charge};
use holdfast_fairness::fair::Purpose;
use holdfast_grpc::status::{self, LockRefusal};
use holdfast_messages::pb::holdfastpb::{SessionRequest, session_request};
use holdfast_messages::pb::peer::{Frame, sessions_server};
use holdfast_node::{Cadence, Node, Pace};
use holdfast_raft::frame;
use holdfast_raft::replica::Failure;
use holdfast_raft::replica::role::Role;

/// The most messages that go to the client's connection together.
const LIST_LENGTH: usize = 64;
/// How many sessions that expect no answer move to the next leader at a time. A client would give up if its Ping waited
/// behind thousands of them.
const IDLE_MOVES: usize = 8;
/// The pace of routine Pings on their way to the leader. A frame for each would cost both members more than its renewal.
const PING_INTERVAL: Duration = Duration::from_millis(100);
const PING_BURST: u32 = 8;

/// What the sessions of this member share on their way to the leader.
pub(crate) struct Uplink {
    /// The stream, its term, and the number of its last link.
    trunk: Mutex<(Weak<Trunk>, u64, u64)>,
    pub(super) idle_moves: Arc<Semaphore>,
    pings: Mutex<Pace>,
}

impl Default for Uplink {
    fn default() -> Uplink {
        Uplink {
            trunk: Mutex::default(),
            idle_moves: Arc::new(Semaphore::new(IDLE_MOVES)),
            pings: Mutex::new(Pace::new(PING_INTERVAL, PING_BURST, Instant::now())),
        }
    }
}

impl Uplink {
    /// The tick for which `message` should wait, if it is a routine Ping among many.
    fn tick_for(&self, message: &SessionRequest, cadence: &mut Cadence) -> Option<Instant> {
        let Some(session_request::Request::Ping(_)) = message.request else { return None };
        let now = Instant::now();
        cadence.on_renewal(now).then(|| locked(&self.pings).admit(now))?
    }

    /// Begins `leg` at the leader of `role`.
    fn link(&self, node: &Arc<Node>, role: Role, leg: &Leg, memory: Charge) -> Link {
        let (shared, term, number) = &mut *locked(&self.trunk);
        let open = shared.upgrade().filter(|it| *term == role.term && it.is_open());
        let trunk = open.unwrap_or_else(|| connect(node, role));
        (*shared, *term, *number) = (Arc::downgrade(&trunk), role.term, *number + 1);
        let link = Link::new(trunk, *number, memory);
        link.send(Forwarded::Leg(Box::new(leg.clone())));
        link
    }
}

/// Opens a stream to the leader of `role`, which ends when another member leads.
fn connect(node: &Arc<Node>, role: Role) -> Arc<Trunk> {
    let (trunk, frames) = Trunk::new();
    let frames = stream::iter([frame::encode(&Forwarded::Trunk)])
        .chain(frames)
        .scan((), |(), frame| ready(frame.ok()));
    let (node, mailboxes) = (node.clone(), trunk.incoming.clone());
    let leader = role.leader.and_then(|it| node.replica.links_to(it));
    let frames = Frames(frames.boxed());
    tokio::spawn(async move {
        let receive = async {
            let leader = leader.ok_or(LockRefusal::NoLeader)?;
            mailboxes
                .fill(Box::pin(leader.sessions().serve(frames)).await?.into_inner(), |_, _| {})
                .await
        };
        let mut stopping = node.replica.stopping();
        mailboxes.close(&tokio::select! {
            biased;
            ended = receive => ended,
            () = node.replica.other_leader_than(role) => Err(LockRefusal::NoLeader.into()),
            () = until_true(&mut stopping) => Err(LockRefusal::Stopping.into()),
        });
    });
    trunk
}

/// Hides the lifetime of the box, with which the compiler cannot prove that the call is `Send`.
struct Frames(BoxStream<'static, Frame>);

impl Stream for Frames {
    type Item = Frame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        self.0.poll_next_unpin(context)
    }
}

/// Connects a client with the leader of `role`. Continues after the client is gone until the leader ends the link, so that
/// the leader receives everything.
pub(super) async fn to_leader(
    node: &Arc<Node>,
    uplink: &Uplink,
    role: Role,
    leg: &Leg,
    downstream: &Downstream,
) -> Result<(), Status> {
    // This only finds the user for the scheduler. The leader decides what the client may do.
    _ = node.logins.caller_now(leg.client.credentials());
    let link = uplink.link(node, role, leg, downstream.memory());
    let send = async {
        let mut incoming = downstream.requests().peekable();
        let mut cadence = Cadence::since(Instant::now());
        while let Some(Incoming::Message(message)) = incoming.next().await {
            if let Some(session_request::Request::Attach(attach)) = &message.request {
                // The same, for a token that only the session still knows.
                _ = node
                    .logins
                    .session_caller(leg.client.credentials().into(), LeaseId(attach.lease));
            }
            if let Some(tick) = uplink.tick_for(&message, &mut cadence) {
                // The next message ends the wait, so that no command is delayed.
                _ = tokio::time::timeout_at(tick, Pin::new(&mut incoming).peek()).await;
            }
            link.send_message(message).await;
        }
        link.send(Forwarded::Gone);
        std::future::pending().await
    };
    let deliver = async {
        let next = || poll_fn(|context| link.poll_message(context));
        while let Some(first) = next().await {
            let (mut list, mut memory) = (Vec::new(), downstream.memory());
            let others = std::iter::from_fn(|| next().now_or_never().flatten());
            for message in std::iter::once(first).chain(others).take(LIST_LENGTH) {
                list.push(Message::decode(&message[..]).or(Err(LockRefusal::OutcomeUnknown))?);
                memory.resize(memory.bytes() + message.len());
            }
            downstream.deliver(list.into_iter(), memory).await;
        }
        link.ended().await
    };
    tokio::select! {
        biased;
        ended = deliver => ended,
        never = send => never,
    }
}

/// The service by which the leader receives the streams of its followers' clients.
pub struct ForwardedSessions {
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
        if !matches!(first, Some(Forwarded::Trunk)) {
            return Err(LockRefusal::OutcomeUnknown.into());
        }
        let (node, (trunk, frames)) = (self.node.clone(), Trunk::new());
        tokio::spawn(async move {
            let mut stopping = node.replica.stopping();
            let ended = tokio::select! {
                biased;
                ended = trunk.incoming.fill(received, |number, leg| begin(&node, &trunk, number, leg)) => ended,
                () = until_true(&mut stopping) => Err(LockRefusal::Stopping.into()),
            };
            trunk.incoming.close(&ended);
        });
        Ok(Response::new(frames))
    }
}

/// Starts the task that serves a forwarded `leg`, as work and memory of its client.
fn begin(node: &Arc<Node>, trunk: &Arc<Trunk>, number: u64, leg: Leg) {
    let account = Account::open(
        node.memory_guard.client_budget(),
        leg.client.address.parse().ok(),
        Arc::default(),
    );
    let link = Link::new(trunk.clone(), number, account.charge());
    let (flow, background, node) =
        (node.replica.scheduler().flow(&leg.client.address), node.background(), node.clone());
    let task = async move {
        let result = serve_forwarded(&node, &leg, &link, &account).await;
        link.end(result);
    };
    background.spawn(flow.run(Purpose::Keeping, Box::pin(task)));
}

async fn serve_forwarded(
    node: &Node,
    leg: &Leg,
    link: &Link,
    account: &Arc<Account>,
) -> Result<(), Status> {
    let incoming = stream::poll_fn(|context| {
        link.poll_message(context).map(|message| match message {
            Some(message) => Message::decode(&message[..]).ok().map(Incoming::Message),
            None => Some(Incoming::Gone),
        })
    });
    let (to_client, mut lists) = mpsc::channel(1);
    // Boxed, or each enclosing future would have room for it.
    let serving = serve(node, leg, incoming.boxed(), to_client, account.charge()).boxed();
    // Only its follower knows whether it holds a lock.
    let _holding = account.holding();
    let respond = async {
        let mut flow = holdfast_fairness::fair::current();
        while let Some((messages, _charge)) = lists.recv().await {
            // The client is authenticated before its first answer.
            if let Some(flow) = flow.take() {
                account.set_payer(flow.payer());
            }
            for message in messages {
                link.send_message(convert::to_client(node, message)).await;
            }
        }
    };
    tokio::select! {
        biased;
        (result, ()) = futures::future::join(serving, respond) => result,
        // Nothing is known about the client then, so its session does not become absent.
        _ = link.ended() => Ok(()),
        () = poll_fn(|context| account.poll_closed(context)) => Err(status::session_status(Failure::TooManyRequests)),
    }
}
