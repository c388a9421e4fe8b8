//! Connections to the other members.
//!
//! Each peer has three: one for small and urgent messages (heartbeats, votes, reads, renewals), one for entries,
//! proposals and snapshots, and one for sessions. So a large message does not delay a heartbeat. They connect at first
//! use and again after a failure, and close when the member is removed.
//!
//! When the peer URLs of a member change, new connections use the new ones, even if openraft still passes the
//! old ones. An open connection stays open, because the member keeps its old address until it restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tower::Service;

use super::frame::MAX_FRAME_BYTES;
use super::incarnation::{INCARNATION_KEY, IncarnationCheck, Purpose};
use super::silence::{PING_INTERVAL, PING_TIMEOUT, SilenceLimit};
use super::traffic::{Outgoing, Traffic};
use super::types::PeerNode;
use crate::dial::{Dial, DialFuture, Stream, Tcp, WatchedDial, is_secure};
use holdfast_base::clock::Clock;
use holdfast_base::sync::locked;
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_messages::pb::peer::forward_client::ForwardClient;
use holdfast_messages::pb::peer::introduction_client::IntroductionClient;
use holdfast_messages::pb::peer::membership_client::MembershipClient;
use holdfast_messages::pb::peer::queue_client::QueueClient;
use holdfast_messages::pb::peer::raft_client::RaftClient;
use holdfast_messages::pb::peer::relay_client::RelayClient;
use holdfast_messages::pb::peer::reports_client::ReportsClient;
use holdfast_messages::pb::peer::sessions_client::SessionsClient;

/// Metadata keys of every peer call: the caller's cluster id and the target's member id. The receiver rejects
/// the call unless both match its own.
pub const CLUSTER_KEY: &str = "holdfast-cluster";
pub const TARGET_KEY: &str = "holdfast-member";
/// Metadata key of the caller's member id.
pub const ORIGIN_KEY: &str = "holdfast-origin";

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A TLS handshake takes more round trips, and signatures by two members that may be busy.
const SECURE_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Disables HTTP/2's timeout for pings, on connections that have a [`SilenceLimit`].
const NO_PING_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// The error message returned to a removed member.
const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Whether `status` reports that the caller was removed from the cluster.
pub fn is_removed_error(status: &Status) -> bool {
    status.code() == Code::PermissionDenied && status.message() == REMOVED
}

const OTHER_CLUSTER: &str = "etcdserver: cluster ID mismatch";

/// Whether `status` comes from a member of another cluster.
pub fn is_other_cluster_error(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && status.message() == OTHER_CLUSTER
}

/// The members that were removed from the cluster. Their calls are refused.
#[derive(Debug, Default)]
pub struct RemovedMembers(RwLock<BTreeSet<MemberId>>);

impl RemovedMembers {
    pub fn replace(&self, members: &BTreeSet<MemberId>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).clone_from(members);
    }

    pub fn contains(&self, member: MemberId) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).contains(&member)
    }
}

/// Creates and keeps the connections of this member to the others.
pub struct Links {
    cluster: ClusterId,
    origin: MemberId,
    clock: Arc<dyn Clock>,
    dial: Arc<dyn Dial>,
    traffic: Arc<Traffic>,
    incarnation: Arc<IncarnationCheck>,
    channels: Mutex<Channels>,
    lost: Arc<Notify>,
}

#[derive(Default)]
struct Channels {
    /// The newest membership.
    members: BTreeMap<u64, PeerNode>,
    peers: BTreeMap<u64, Peer>,
}

/// The URLs for new connections to a member.
#[derive(Clone)]
struct Urls(Arc<Mutex<Vec<String>>>);

impl Urls {
    fn new(urls: Vec<String>) -> Urls {
        Urls(Arc::new(Mutex::new(urls)))
    }

    fn get(&self) -> Vec<String> {
        locked(&self.0).clone()
    }

    fn replace(&self, urls: &[String]) {
        let mut current = locked(&self.0);
        if *current != urls {
            *current = urls.to_vec();
        }
    }
}

/// The connections to one member. Cheap to clone.
#[derive(Clone)]
pub struct Peer {
    control: Outgoing<Channel>,
    bulk: Outgoing<Channel>,
    /// Its clients decide how much is sent and how fast it is read, which must not delay Raft.
    sessions: Outgoing<Channel>,
    identity: PeerIdentity,
    urls: Urls,
    closed: CancellationToken,
}

pub type PeerChannel = InterceptedService<Outgoing<Channel>, PeerIdentity>;

impl Links {
    pub fn new(cluster: ClusterId, origin: MemberId, clock: Arc<dyn Clock>) -> Links {
        let (traffic, channels) = (Arc::default(), Mutex::default());
        let (dial, incarnation) = (Arc::new(Tcp), Arc::default());
        let lost = Arc::default();
        Links { cluster, origin, clock, dial, traffic, incarnation, channels, lost }
    }

    /// Adds `incarnation` to the metadata of every call, with the value that it has at that time.
    pub fn with_incarnation(self, incarnation: Arc<IncarnationCheck>) -> Links {
        Links { incarnation, ..self }
    }

    /// Makes connections with `dial`.
    pub fn with_dial(self, dial: Arc<dyn Dial>) -> Links {
        Links { dial, ..self }
    }

    /// Waits until a peer connection has closed since the last call. Supports only one waiting task.
    pub async fn connection_lost(&self) {
        self.lost.notified().await;
    }

    /// The traffic between this member and the others, in both directions.
    pub fn traffic(&self) -> &Arc<Traffic> {
        &self.traffic
    }

    /// Monotonic time, for measuring how long peers take to answer.
    pub fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Sets the members and their URLs. Closes the connections to members that were removed, and drops their
    /// traffic counters.
    pub fn update(&self, members: BTreeMap<u64, PeerNode>) {
        let mut channels = locked(&self.channels);
        channels.peers.retain(|id, peer| {
            match members.get(id) {
                Some(node) => peer.urls.replace(&node.peer_urls),
                None => peer.closed.cancel(),
            }
            members.contains_key(id)
        });
        self.traffic.retain(|member| members.contains_key(&member.0));
        channels.members = members;
    }

    /// The connections to member `target`. `node` is used only if the newest membership does not contain the
    /// member.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the node has no valid URL.
    pub fn peer(&self, target: u64, node: &PeerNode) -> Result<Peer, Status> {
        let mut channels = locked(&self.channels);
        let node = channels.members.get(&target).unwrap_or(node).clone();
        if let Some(peer) = channels.peers.get(&target) {
            peer.urls.replace(&node.peer_urls);
            return Ok(peer.clone());
        }
        let traffic = self.traffic.for_peer(MemberId(target));
        let urls = Urls::new(node.peer_urls);
        let open = |dial, ping_timeout| {
            open(&urls, dial, ping_timeout)
                .map(|service| Outgoing { service, traffic: traffic.clone() })
        };
        let peer = Peer {
            control: open(self.watched_dial(), PING_TIMEOUT)?,
            bulk: open(Arc::new(BulkDial(self.dial.clone())), NO_PING_TIMEOUT)?,
            sessions: open(Arc::new(BulkDial(self.dial.clone())), NO_PING_TIMEOUT)?,
            identity: self.identity_for(target),
            urls,
            closed: CancellationToken::new(),
        };
        channels.peers.insert(target, peer.clone());
        Ok(peer)
    }

    /// A client with its own connection to `urls`, where the cluster has no member. Its calls are for member 0.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if a URL is invalid, or there is none.
    pub fn non_member(
        &self,
        urls: &[String],
    ) -> Result<MembershipClient<InterceptedService<Channel, PeerIdentity>>, Status> {
        let channel = open(&Urls::new(urls.to_vec()), self.dial.clone(), PING_TIMEOUT)?;
        Ok(MembershipClient::with_interceptor(channel, self.identity_for(0)))
    }

    fn watched_dial(&self) -> Arc<dyn Dial> {
        let lost = self.lost.clone();
        Arc::new(WatchedDial {
            dial: self.dial.clone(),
            on_end: Arc::new(move || lost.notify_one()),
        })
    }

    fn identity_for(&self, target: u64) -> PeerIdentity {
        PeerIdentity {
            cluster: AsciiMetadataValue::from(self.cluster.0),
            target: AsciiMetadataValue::from(target),
            origin: AsciiMetadataValue::from(self.origin.0),
            incarnation: self.incarnation.clone(),
        }
    }

    /// Opens a new connection to member `target`, which no other call uses.
    ///
    /// # Errors
    ///
    /// The error of the first URL that failed for a reason other than a refused connection. If all
    /// connections were refused, the last refusal.
    pub async fn open_connection(
        &self,
        target: u64,
        node: &PeerNode,
    ) -> Result<RaftClient<InterceptedService<Channel, PeerIdentity>>, Status> {
        let mut refusal = Status::unavailable(format!("member {} has no peer URL", node.name));
        for url in &node.peer_urls {
            let address = parse(url)?;
            let connector = connector(Urls::new(vec![url.clone()]), self.dial.clone());
            match endpoint(address, PING_TIMEOUT).connect_with_connector(connector).await {
                Ok(channel) => {
                    return Ok(RaftClient::with_interceptor(channel, self.identity_for(target)));
                }
                Err(error) => {
                    refusal = Status::unavailable(format!("peer URL {url}: {error}"));
                    refusal.set_source(Arc::new(error));
                    if !is_refusal(&refusal) {
                        break;
                    }
                }
            }
        }
        Err(refusal)
    }
}

fn parse(url: &str) -> Result<Uri, Status> {
    url.parse().map_err(|error| Status::unavailable(format!("peer URL {url}: {error}")))
}

/// Makes connections for large messages, behind which a ping may wait for long.
struct BulkDial(Arc<dyn Dial>);

impl Dial for BulkDial {
    fn dial(&self, url: &Uri) -> DialFuture {
        let limit = |stream| Box::new(SilenceLimit::new(stream)) as Box<dyn Stream>;
        self.0.dial(url).map(move |dialled| dialled.map(limit)).boxed()
    }
}

fn endpoint(url: Uri, ping_timeout: Duration) -> Endpoint {
    Endpoint::from(url)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(ping_timeout)
        .keep_alive_while_idle(true)
}

/// A client for the member at `urls`, for a caller that does not know its id or cluster yet.
///
/// # Errors
///
/// UNAVAILABLE if a URL is invalid, or there is none.
pub fn join_client(
    urls: &[String],
    dial: &Arc<dyn Dial>,
) -> Result<IntroductionClient<Channel>, Status> {
    open(&Urls::new(urls.to_vec()), dial.clone(), PING_TIMEOUT).map(IntroductionClient::new)
}

/// A channel that connects when first used and again after a failure.
fn open(urls: &Urls, dial: Arc<dyn Dial>, ping_timeout: Duration) -> Result<Channel, Status> {
    let parsed = urls.get().iter().map(|url| parse(url)).collect::<Result<Vec<Uri>, Status>>()?;
    let mut parsed = parsed.into_iter();
    let first = parsed.next().ok_or_else(|| Status::unavailable("the member has no peer URL"))?;
    Ok(endpoint(first, ping_timeout).connect_with_connector_lazy(connector(urls.clone(), dial)))
}

type Connection = TokioIo<Box<dyn Stream>>;
type Connecting = BoxFuture<'static, io::Result<Connection>>;

/// Connects to the first of `urls` that accepts a connection.
fn connector(
    urls: Urls,
    dial: Arc<dyn Dial>,
) -> impl Service<Uri, Response = Connection, Error = io::Error, Future = Connecting> + Send + 'static
{
    tower::service_fn(move |_| {
        let (urls, dial) = (urls.get(), dial.clone());
        async move {
            let mut failed = io::Error::from(io::ErrorKind::AddrNotAvailable);
            for url in urls {
                let url: Uri = match url.parse() {
                    Ok(url) => url,
                    Err(error) => {
                        failed = io::Error::new(io::ErrorKind::InvalidInput, error);
                        continue;
                    }
                };
                let limit = if is_secure(&url) { SECURE_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
                let dialled = tokio::time::timeout(limit, dial.dial(&url)).await;
                match dialled.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                    Ok(stream) => return Ok(TokioIo::new(stream)),
                    Err(error) => failed = error,
                }
            }
            Err(failed)
        }
        .boxed()
    })
}

/// Lifts tonic's limits on the size of a client's or a server's messages to [`MAX_FRAME_BYTES`].
#[macro_export]
macro_rules! with_frame_limits {
    ($service:expr) => {
        $service
            .max_decoding_message_size($crate::frame::MAX_FRAME_BYTES)
            .max_encoding_message_size($crate::frame::MAX_FRAME_BYTES)
    };
}

impl Peer {
    pub fn raft(&self) -> RaftClient<PeerChannel> {
        with_frame_limits!(RaftClient::new(self.over(&self.control)))
    }

    /// For entries and snapshots.
    pub fn raft_bulk(&self) -> RaftClient<PeerChannel> {
        with_frame_limits!(RaftClient::new(self.over(&self.bulk)))
    }

    /// Cancelled when the member was removed. These connections must not be used any more.
    pub fn closed(&self) -> &CancellationToken {
        &self.closed
    }

    pub fn reports(&self) -> ReportsClient<PeerChannel> {
        ReportsClient::new(self.over(&self.control))
    }

    pub fn membership(&self) -> MembershipClient<PeerChannel> {
        MembershipClient::new(self.over(&self.control))
    }

    pub fn queue(&self) -> QueueClient<PeerChannel> {
        with_frame_limits!(QueueClient::new(self.over(&self.control)))
    }

    pub fn sessions(&self) -> SessionsClient<PeerChannel> {
        with_frame_limits!(SessionsClient::new(self.over(&self.sessions)))
    }

    pub fn relay(&self) -> RelayClient<PeerChannel> {
        with_frame_limits!(RelayClient::new(self.over(&self.sessions)))
    }

    /// For proposals.
    pub fn forward_bulk(&self) -> ForwardClient<PeerChannel> {
        ForwardClient::new(self.over(&self.bulk)).max_encoding_message_size(MAX_FRAME_BYTES)
    }

    pub fn forward(&self) -> ForwardClient<PeerChannel> {
        with_frame_limits!(ForwardClient::new(self.over(&self.control)))
    }

    fn over(&self, channel: &Outgoing<Channel>) -> PeerChannel {
        InterceptedService::new(channel.clone(), self.identity.clone())
    }
}

/// The I/O error that caused `status`, if any.
pub fn io_error(status: &Status) -> Option<&io::Error> {
    let mut source = status.source();
    while let Some(error) = source {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return Some(error);
        }
        if let Some(error) = error.downcast_ref::<h2::Error>() {
            return error.get_io();
        }
        source = error.source();
    }
    None
}

/// The innermost cause of a failed call: tonic's own message says only "transport error".
pub fn root_cause(status: &Status) -> String {
    let causes = std::iter::successors(status.source(), |error| (*error).source());
    causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Whether the connection was refused, because no process listens at the address.
pub fn is_refusal(status: &Status) -> bool {
    io_error(status).is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Adds the caller, the target and the cluster to each call.
#[derive(Clone)]
pub struct PeerIdentity {
    cluster: AsciiMetadataValue,
    target: AsciiMetadataValue,
    origin: AsciiMetadataValue,
    incarnation: Arc<IncarnationCheck>,
}

impl Interceptor for PeerIdentity {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        metadata.insert(CLUSTER_KEY, self.cluster.clone());
        metadata.insert(TARGET_KEY, self.target.clone());
        metadata.insert(ORIGIN_KEY, self.origin.clone());
        metadata.insert(INCARNATION_KEY, self.incarnation.to_metadata());
        Ok(request)
    }
}

/// Checks the metadata that [`PeerIdentity`] adds, on the receiving member.
#[derive(Clone)]
pub struct PeerCheck {
    pub cluster: ClusterId,
    pub member: MemberId,
    pub retired: Arc<RemovedMembers>,
    pub incarnation: Arc<IncarnationCheck>,
    pub purpose: Purpose,
}

impl Interceptor for PeerCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let number = |key| number_in(request.metadata(), key);
        if number(CLUSTER_KEY) != Some(self.cluster.0) {
            return Err(Status::failed_precondition(OTHER_CLUSTER));
        }
        self.incarnation.check(number(INCARNATION_KEY).unwrap_or(0), self.purpose)?;
        // A removed member must not take part in anything, votes included.
        if number(ORIGIN_KEY).is_some_and(|origin| self.retired.contains(MemberId(origin))) {
            return Err(Status::permission_denied(REMOVED));
        }
        if number(TARGET_KEY) != Some(self.member.0) {
            return Err(Status::failed_precondition(format!(
                "this is member {}, not the one called",
                self.member
            )));
        }
        Ok(request)
    }
}

/// The member that sent `request`. Zero if the request does not contain it.
pub fn origin_of<T>(request: &Request<T>) -> MemberId {
    MemberId(number_in(request.metadata(), ORIGIN_KEY).unwrap_or(0))
}

/// One of the numbers that [`PeerIdentity`] adds to a call.
pub fn number_in(metadata: &MetadataMap, key: &str) -> Option<u64> {
    metadata.get(key)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::clock::ManualClock;

    fn signed(origin: u64, target: u64) -> Request<()> {
        let links = Links::new(ClusterId(1), MemberId(origin), Arc::new(ManualClock::default()));
        links.identity_for(target).call(Request::new(())).unwrap()
    }

    #[test]
    fn every_call_of_a_removed_member_is_refused() {
        let retired = Arc::new(RemovedMembers::default());
        let mut check = PeerCheck {
            cluster: ClusterId(1),
            member: MemberId(2),
            retired,
            incarnation: Arc::default(),
            purpose: Purpose::Other,
        };
        check.call(signed(3, 2)).unwrap();
        let mistaken = check.call(signed(3, 9)).unwrap_err();
        assert_eq!(mistaken.code(), Code::FailedPrecondition);
        check.retired.replace(&BTreeSet::from([MemberId(3)]));
        for target in [2, 9] {
            assert!(is_removed_error(&check.call(signed(3, target)).unwrap_err()));
        }
        check.call(signed(4, 2)).unwrap();
    }

    /// Refuses all connections, and notes where they went.
    #[derive(Default)]
    struct Refusing(Mutex<Vec<String>>);

    impl Dial for Refusing {
        fn dial(&self, url: &Uri) -> DialFuture {
            self.0.lock().unwrap().push(url.to_string());
            async { Err(io::ErrorKind::ConnectionRefused.into()) }.boxed()
        }
    }

    #[tokio::test]
    async fn connections_close_with_a_removed_member_and_new_ones_use_the_newest_urls() {
        let dial = Arc::new(Refusing::default());
        let links = Links::new(ClusterId(1), MemberId(1), Arc::new(ManualClock::default()));
        let links = links.with_dial(dial.clone());
        let node = |port: u16| PeerNode {
            name: "m".to_owned(),
            peer_urls: vec![format!("http://127.0.0.1:{port}/")],
        };
        let members = |ports: &[(u64, u16)]| {
            ports.iter().map(|(id, port)| (*id, node(*port))).collect::<BTreeMap<_, _>>()
        };
        links.update(members(&[(2, 1), (3, 1)]));
        let (two, three) = (links.peer(2, &node(1)).unwrap(), links.peer(3, &node(1)).unwrap());
        links.update(members(&[(2, 2)]));
        assert!(!two.closed().is_cancelled(), "it may still use its old address");
        assert!(three.closed().is_cancelled(), "it was removed");
        let met = links.traffic().all();
        assert_eq!(met.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [MemberId(2)]);
        // openraft still passes the old URL.
        for peer in [two, links.peer(2, &node(1)).unwrap()] {
            let refused = peer.membership().ping(super::super::frame::encode(&()).unwrap()).await;
            assert!(is_refusal(&refused.unwrap_err()));
        }
        assert_eq!(*dial.0.lock().unwrap(), ["http://127.0.0.1:2/", "http://127.0.0.1:2/"]);
    }
}
