//! The Locks service of `holdfast.v1`: locks for Holdfast's own clients.
//!
//! [`convert`] translates lock states into messages. The status codes follow gRPC's conventions, unlike those
//! of etcd's lock service. The error texts are in [`status`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use crate::QueueServices;
use crate::etcd::acquire::{self, Terms};
use crate::etcd::call;
use crate::etcd::server_leases::SERVER_LEASE_TTL_SECONDS;
use crate::inspect::locks::{self, NotGranted, is_attached};
use crate::inspect::watch::{LockWatch, Scope};
use crate::release::{self, ReleaseResult};
use holdfast_base::sync::until_true;
use holdfast_base::types::text::escaped;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::check_response::Standing;
use holdfast_messages::pb::holdfastpb::locks_server::Locks;
use holdfast_node::{Caller, MAX_STREAMS, Node, QueuePosition};
use holdfast_state_machine::{
    ANNOTATIONS_SINCE, Annotation, Command, Force, Principal, QueueKey, Release, ReleaseHold,
    Reply, RequestKind, RequestRelease, Right, queue_name,
};

use holdfast_grpc::connection::{Connection, call_memory};
use holdfast_grpc::heartbeat::Heartbeat;
use holdfast_grpc::large::{self, AnswerSize};
use holdfast_grpc::revocation::StreamRights;
use holdfast_grpc::status::{self, LockRefusal};
use holdfast_grpc::stopping::until_leaderless;
use holdfast_grpc::{callers, deadline};

use crate::inspect::convert::{
    self, current_header, header, wire_list, wire_lock, wire_place, wire_update,
};
use crate::session::stream::{self, MovableStreams, Uplink};
use crate::status::{from_enter_failure, from_watch_failure};

/// The maximum length of a label and of other texts that a client stores.
pub const MAX_TEXT_BYTES: usize = 256;
/// The maximum TTL of any lease.
pub const MAX_TTL_SECONDS: i64 = 9_000_000_000;
/// The default number of locks in one response of List.
const LIST_DEFAULT: usize = 100;
const LIST_MAX: usize = 1_000;
/// A list with more than this many holders and waiters is encoded on the blocking pool.
const MAX_INLINE_PLACES: usize = 256;
/// A place in a list takes about as much memory as this many ids.
const ITEMS_PER_PLACE: usize = 16;

/// Clones share everything.
#[derive(Clone)]
pub struct LocksService {
    queues: QueueServices,
    /// Has a permit for each of [`MAX_STREAMS`].
    streams: Arc<Semaphore>,
    uplink: Arc<Uplink>,
    movable: Arc<MovableStreams>,
}

impl LocksService {
    /// Lists the sessions that can move in `movable`.
    pub fn new(queues: QueueServices, movable: Arc<MovableStreams>) -> LocksService {
        let streams = Arc::new(Semaphore::new(MAX_STREAMS));
        LocksService { queues, streams, uplink: Arc::default(), movable }
    }

    /// Begins the stream of a session, whose client sends the messages of `request`.
    pub(crate) async fn start_session(
        &self,
        request: Request<BoxStream<'static, Result<pb::SessionRequest, Status>>>,
    ) -> Result<BoxStream<'static, Result<pb::SessionResponse, Status>>, Status> {
        let (node, uplink, movable) =
            (self.queues.node.clone(), self.uplink.clone(), self.movable.clone());
        stream::start(node, uplink, movable, request, self.stream()?).await
    }

    fn stream(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.streams
            .clone()
            .try_acquire_owned()
            .map_err(|_| LockRefusal::TooManyStreams(MAX_STREAMS).into())
    }
}

pub async fn caller(node: &Node, metadata: &MetadataMap) -> Result<Caller, Status> {
    callers::caller(node, metadata).await.map_err(status::holdfast_status)
}

/// Authenticates a caller and checks that it may read the queue `name`.
pub async fn authorize_read(
    node: &Node,
    metadata: &MetadataMap,
    name: &[u8],
) -> Result<Caller, Status> {
    let caller = callers::up_to_date(node, metadata).await.map_err(status::holdfast_status)?;
    let access = caller.access().map_err(status::holdfast_status)?;
    access.queue(Right::Read, name).map_err(|it| status::holdfast_status(it.into()))?;
    Ok(caller)
}

/// Authenticates a caller and checks that it may read all queues with keys in `range`.
async fn authorize_range_read(
    node: &Node,
    metadata: &MetadataMap,
    range: &KeyRange,
) -> Result<Caller, Status> {
    let caller = callers::up_to_date(node, metadata).await.map_err(status::holdfast_status)?;
    let access = caller.access().map_err(status::holdfast_status)?;
    access.range(Right::Read, range).map_err(|it| status::holdfast_status(it.into()))?;
    Ok(caller)
}

pub fn check_auth_unchanged(node: &Node, caller: &Caller) -> Result<(), Status> {
    node.logins.check_auth_unchanged(caller).map_err(status::holdfast_status)
}

/// Rejects a request that is larger than the cluster allows.
pub fn check_size(node: &Node, request: &impl Message) -> Result<(), Status> {
    let max = node.limits().max_request_bytes;
    if request.encoded_len() > max {
        return Err(LockRefusal::RequestTooLarge { max }.into());
    }
    Ok(())
}

/// Splits a request into metadata and message, and checks its size.
pub fn checked_parts<T: Message>(
    node: &Node,
    request: Request<T>,
) -> Result<(MetadataMap, T), Status> {
    let (metadata, _, message) = request.into_parts();
    check_size(node, &message)?;
    Ok((metadata, message))
}

pub fn checked_name(name: Bytes) -> Result<Bytes, Status> {
    if name.is_empty() { Err(LockRefusal::EmptyName.into()) } else { Ok(name) }
}

pub(crate) fn checked_text(what: &'static str, text: String) -> Result<String, Status> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(LockRefusal::TextTooLong { what, max: MAX_TEXT_BYTES }.into());
    }
    Ok(text)
}

pub fn checked_token(token: i64) -> Result<i64, Status> {
    if token > 0 { Ok(token) } else { Err(LockRefusal::NoToken.into()) }
}

pub(crate) fn checked_ttl(ttl_seconds: i64) -> Result<i64, Status> {
    match ttl_seconds {
        0 => Ok(SERVER_LEASE_TTL_SECONDS),
        1..=MAX_TTL_SECONDS => Ok(ttl_seconds),
        _ => Err(LockRefusal::Ttl { max: MAX_TTL_SECONDS }.into()),
    }
}

/// What a request says about itself. While the cluster is upgraded that is dropped, because no lock depends on it.
pub(crate) fn annotation(node: &Node, kind: Option<RequestKind>, label: String) -> Annotation {
    match node.replica.supports(ANNOTATIONS_SINCE) {
        true => Annotation { kind, label },
        false => Annotation::NONE,
    }
}

/// The fields of an Acquire or Campaign call.
pub struct UnaryCall {
    pub name: Bytes,
    pub lease: i64,
    pub value: Option<Bytes>,
    pub owner: String,
    pub label: String,
    pub wait_ms: Option<i64>,
    pub terms: Terms,
}

/// Serves an Acquire or Campaign call, whose message `read` takes apart.
pub async fn acquire<T: Message>(
    queues: &QueueServices,
    request: Request<T>,
    read: impl FnOnce(T) -> UnaryCall,
) -> Result<Response<pb::AcquireResponse>, Status> {
    let node = &queues.node;
    let connection = Connection::from_extensions(request.extensions());
    let client = connection.peer_address();
    let until = deadline::wait_until(request.metadata(), request.extensions());
    let (metadata, request) = checked_parts(node, request)?;
    let UnaryCall { name, lease, value, owner, label, wait_ms, terms } = read(request);
    let (owner, ttl_seconds) = (checked_text("owner", owner)?, checked_ttl(terms.ttl_seconds)?);
    let terms = Terms { ttl_seconds, hold: checked_text("hold", terms.hold)?, ..terms };
    let (name, label) = (checked_name(name)?, checked_text("label", label)?);
    // A call that does not wait may be answered without a proposal, so the permission is checked here.
    let caller = authorize_read(node, &metadata, &name).await?;
    let memory = connection.memory.clone();
    let enter = call::Request {
        caller,
        name,
        lease: LeaseId(lease),
        value,
        owner,
        client,
        label,
        until,
        memory,
    };
    // A negative wait has no limit.
    let wait = wait_ms.and_then(|ms| ms.try_into().ok()).map(Duration::from_millis);
    let acquired = acquire::acquire(queues, enter, terms, wait).await;
    match acquired.map_err(from_enter_failure)? {
        Ok((granted, undo)) => {
            let mut response = Response::new(pb::AcquireResponse {
                header: header(node, granted.revision),
                granted: true,
                token: granted.create_revision,
                key: granted.key,
                lease: granted.lease.0,
                ttl_seconds: granted.lease_ttl_seconds,
                holder: None,
                position: 0,
            });
            connection.grant_tracker.mark(response.metadata_mut().as_mut(), || undo.start());
            Ok(response)
        }
        Err(NotGranted { holder, ahead, now }) => Ok(Response::new(pb::AcquireResponse {
            header: current_header(node),
            holder: holder.map(|holder| wire_place(node, &holder, 0, now)),
            position: convert::count(ahead),
            ..Default::default()
        })),
    }
}

#[tonic::async_trait]
impl Locks for LocksService {
    type SessionStream = BoxStream<'static, Result<pb::SessionResponse, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<pb::SessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        self.start_session(request.map(StreamExt::boxed)).await.map(Response::new)
    }

    async fn acquire(
        &self,
        request: Request<pb::AcquireRequest>,
    ) -> Result<Response<pb::AcquireResponse>, Status> {
        let read = |request: pb::AcquireRequest| {
            let pb::AcquireRequest { name, lease, owner, ttl_seconds, wait_ms, hold, label } =
                request;
            let terms = Terms { ttl_seconds, hold, keep_place: false };
            UnaryCall { name, lease, value: None, owner, label, wait_ms, terms }
        };
        acquire(&self.queues, request, read).await
    }

    async fn release(
        &self,
        request: Request<pb::ReleaseRequest>,
    ) -> Result<Response<pb::ReleaseResponse>, Status> {
        let node = &self.queues.node;
        let client = Connection::from_extensions(request.extensions()).peer_address();
        let (metadata, request) = checked_parts(node, request)?;
        let (name, token) = (checked_name(request.name)?, checked_token(request.token)?);
        let caller = caller(node, &metadata).await?;
        let hold = checked_text("hold", request.hold)?;
        let (released, held) = if hold.is_empty() {
            let (lease, client) = (LeaseId(request.lease), Some(client));
            let release = Release { name, token, forced: None, lease, client };
            (release_and_log(node, caller, release).await?, false)
        } else {
            let release = Command::ReleaseHold(ReleaseHold { name, token, hold, client });
            let applied = node.logins.propose_for(caller, release).await;
            match applied.map_err(status::holdfast_status)?.reply {
                Reply::Left(left) => (left, false),
                // The place stays, because it has other holds.
                Reply::StillClaimed => (false, true),
                other => unreachable!("the release of a hold was answered with {other:?}"),
            }
        };
        Ok(Response::new(pb::ReleaseResponse { header: current_header(node), released, held }))
    }

    async fn check(
        &self,
        request: Request<pb::CheckRequest>,
    ) -> Result<Response<pb::CheckResponse>, Status> {
        let node = &self.queues.node;
        let (metadata, request) = checked_parts(node, request)?;
        let (name, token) = (checked_name(request.name)?, checked_token(request.token)?);
        let caller = authorize_read(node, &metadata, &name).await?;
        node.reader.read_barrier().await.map_err(status::holdfast_status)?;
        let standing = standing(node, &name, token).into();
        check_auth_unchanged(node, &caller)?;
        Ok(Response::new(pb::CheckResponse { header: current_header(node), standing }))
    }

    async fn list(
        &self,
        mut request: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Status> {
        let node = &self.queues.node;
        // A name can take nearly all of a request's size, so it does not count beside the prefix.
        let memory = call_memory(request.extensions());
        let after = Some(std::mem::take(&mut request.get_mut().after)).filter(|it| !it.is_empty());
        let (metadata, request) = checked_parts(node, request)?;
        let range = KeyRange::prefix(&request.prefix);
        let caller = authorize_range_read(node, &metadata, &range).await?;
        let limit = match usize::try_from(request.limit) {
            Ok(0) | Err(_) => LIST_DEFAULT,
            Ok(limit) => limit.min(LIST_MAX),
        };
        let kind = request.only_elections.then_some(RequestKind::Election);
        let list = locks::list(node, request.prefix, after, kind, limit).await;
        let list = list.map_err(status::holdfast_status)?;
        check_auth_unchanged(node, &caller)?;
        let places: usize = list.locks.iter().map(|lock| lock.queue.len()).sum();
        AnswerSize::of_items(places * ITEMS_PER_PLACE, 0).reserve(&memory).await?;
        let node = node.clone();
        let response = move || wire_list(&node, list, &caller);
        large::respond(places <= MAX_INLINE_PLACES, response).await
    }

    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        let node = &self.queues.node;
        let (metadata, request) = checked_parts(node, request)?;
        let name = checked_name(request.name)?;
        let caller = authorize_read(node, &metadata, &name).await?;
        let state = locks::get(node, &name).await.map_err(status::holdfast_status)?;
        check_auth_unchanged(node, &caller)?;
        let lock = Some(wire_lock(node, &state, &caller));
        Ok(Response::new(pb::GetResponse { header: current_header(node), lock }))
    }

    type WatchStream = BoxStream<'static, Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let node = &self.queues.node;
        let permit = self.stream()?;
        let heartbeat = Heartbeat::of(&request);
        let charge = call_memory(request.extensions()).charge();
        let (metadata, request) = checked_parts(node, request)?;
        let scope = match request.prefix {
            true => Scope::Prefix(request.name),
            false if request.accept_changes => Scope::Holders(checked_name(request.name)?),
            false => Scope::Name(checked_name(request.name)?),
        };
        let range = scope.range();
        let caller = authorize_range_read(node, &metadata, &range).await?;
        let rights = StreamRights::new(node.clone(), &caller);
        let watch = LockWatch::begin(node, scope).await.and_then(|it| it.within(charge));
        let watch = watch.map_err(from_watch_failure)?;
        check_auth_unchanged(node, &caller)?;
        let state = WatchState {
            node: node.clone(),
            watch,
            user: caller.stream_user(),
            sent_synced: false,
            _permit: permit,
        };
        let outgoing = futures::stream::unfold(Some(state), |state| async move {
            let mut state = state?;
            let message = state.next().await;
            let rest = message.is_ok().then_some(state);
            Some((message, rest))
        });
        let outgoing = rights.guard(range, status::holdfast_status, outgoing);
        Ok(Response::new(heartbeat.add_to(until_leaderless(node, outgoing))))
    }

    async fn request_release(
        &self,
        request: Request<pb::RequestReleaseRequest>,
    ) -> Result<Response<pb::RequestReleaseResponse>, Status> {
        let node = &self.queues.node;
        let (metadata, request) = checked_parts(node, request)?;
        let release_request = RequestRelease {
            name: checked_name(request.name)?,
            token: if request.token == 0 { 0 } else { checked_token(request.token)? },
            by: checked_text("by", request.by)?,
            reason: checked_text("reason", request.reason)?,
        };
        let token = release_request.token;
        let caller = caller(node, &metadata).await?;
        let result = release::request_release(node, caller, release_request).await;
        let result = result.map_err(status::holdfast_status)?;
        let Some(result) = result else {
            let refusal = if token == 0 { LockRefusal::NotHeld } else { LockRefusal::StaleToken };
            return Err(refusal.into());
        };
        let now = node.cluster_time();
        Ok(Response::new(pb::RequestReleaseResponse {
            header: current_header(node),
            token: result.token,
            told: result.delivered,
            // The caller need not have the right to read the value.
            holder: result.holder.as_ref().map(|holder| pb::Place {
                value: Bytes::new(),
                ..wire_place(node, holder, 0, now)
            }),
        }))
    }

    async fn force_release(
        &self,
        request: Request<pb::ForceReleaseRequest>,
    ) -> Result<Response<pb::ForceReleaseResponse>, Status> {
        let node = &self.queues.node;
        let client = Connection::from_extensions(request.extensions()).peer_address();
        let (metadata, request) = checked_parts(node, request)?;
        let (name, token) = (checked_name(request.name)?, checked_token(request.token)?);
        if request.reason.is_empty() {
            return Err(LockRefusal::NoReason.into());
        }
        let force = Force {
            by: checked_text("by", request.by)?,
            reason: checked_text("reason", request.reason)?,
        };
        let caller = caller(node, &metadata).await?;
        let user = caller.user().unwrap_or_default().to_owned();
        let release = Release {
            forced: Some(force.clone()),
            client: Some(client.clone()),
            ..Release::new(name.clone(), token)
        };
        let released =
            release::release(node, caller, release).await.map_err(status::holdfast_status)?;
        if released == ReleaseResult::Gone {
            return Err(LockRefusal::StaleToken.into());
        }
        // The variable is named `fence` because the log hides fields that are called tokens.
        let fence = token;
        let (owner, label, waiters) = after_release(node, &name, fence);
        tracing::warn!(
            lock = escaped(&name),
            owner,
            label,
            fence,
            waiters,
            by = force.by,
            reason = force.reason,
            client,
            user,
            "a lock was released by force"
        );
        Ok(Response::new(pb::ForceReleaseResponse { header: current_header(node) }))
    }
}

/// The state of a fencing token on this member.
fn standing(node: &Node, name: &[u8], token: i64) -> Standing {
    let QueuePosition { first, own, ahead, view, .. } = node.queue_position(name, Some(token));
    let has_turn =
        |own: &QueueKey| ahead == Some(0) || own.share().is_some_and(|it| it.slot.is_some());
    if let Some(own) = own.filter(has_turn) {
        // A key that is not attached to its lease holds nothing, and never will again.
        return match own.holds && own.has_token() {
            true if own.is_exclusive() => Standing::Current,
            true => Standing::Shared,
            false => Standing::Stale,
        };
    }
    if first.is_some_and(|first| first.record.create_revision() > token) {
        return Standing::Stale;
    }
    if ahead.is_some() || token > view.revision() {
        return Standing::Future;
    }
    // No key in the queue has this token. Check the uncompacted history for one that did.
    let existed =
        view.has_created(token, |it| queue_name(it.key()) == Some(name) && is_attached(it));
    if existed { Standing::Stale } else { Standing::Unknown }
}

/// Releases the place with this token. Logs the release if the place belongs to another client. Returns whether
/// the place existed.
pub async fn release_and_log(
    node: &Node,
    caller: Caller,
    release: Release,
) -> Result<bool, Status> {
    let user = caller.user().unwrap_or_default().to_owned();
    let (name, client) = (release.name.clone(), release.client.clone());
    // The variable is named `fence` because the log hides fields that are called tokens.
    let fence = release.token;
    let released =
        release::release(node, caller, release).await.map_err(status::holdfast_status)?;
    if released == ReleaseResult::OwnedByOther {
        let (owner, label, waiters) = after_release(node, &name, fence);
        tracing::warn!(
            lock = escaped(&name),
            owner,
            label,
            fence,
            waiters,
            client,
            user,
            "a lock was released by a client other than its holder"
        );
    }
    Ok(released != ReleaseResult::Gone)
}

/// The owner and the label of a place that another client has just released, and the number of places that were beside it.
fn after_release(node: &Node, name: &[u8], token: i64) -> (Option<String>, Option<String>, usize) {
    let released = node.forced_releases(name, Some(token), 1).pop();
    let (owner, label) = released.map(|it| (it.owner, it.label)).unzip();
    let shown = |text: String| escaped(text.as_bytes());
    (
        owner.map(shown),
        label.filter(|it| !it.is_empty()).map(shown),
        node.queue_front(name, 0).length,
    )
}

/// The state of a Watch stream between two messages.
struct WatchState {
    node: Arc<Node>,
    watch: LockWatch,
    user: Option<Principal>,
    sent_synced: bool,
    _permit: OwnedSemaphorePermit,
}

impl WatchState {
    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let node = &self.node;
        if self.watch.is_synced() && !std::mem::replace(&mut self.sent_synced, true) {
            let header = current_header(node);
            return Ok(pb::WatchResponse { header, synced: true, ..Default::default() });
        }
        let mut stopping = node.replica.stopping();
        let update = tokio::select! {
            next = self.watch.next(node) => next.map_err(from_watch_failure)?,
            () = until_true(&mut stopping) => return Err(LockRefusal::Stopping.into()),
        };
        let reader = node.logins.present_rights(self.user.as_ref());
        Ok(wire_update(node, update, &reader.map_err(status::holdfast_status)?))
    }
}
