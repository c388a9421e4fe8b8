//! The Locks service of `holdfast.v1`: locks for Holdfast's own clients.
//!
//! [`convert`] translates lock states into messages. The status codes follow gRPC's conventions, unlike those
//! of etcd's lock service. The error texts are in [`status`].

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use crate::QueueServices;
use crate::locks::{self, NotGranted, ReleaseHoldResult, ReleaseResult, Wait};
use crate::request::{self, IfTaken, Kind, SESSION_TTL_SECONDS, Terms};
use crate::watch::{LockWatch, Scope};
use holdfast_base::sync::until_true;
use holdfast_base::types::text::escaped;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::locks_server::Locks;
use holdfast_node::{Caller, MAX_STREAMS, Node};
use holdfast_state_machine::{
    Force, Principal, Release, ReleaseFrom, ReleaseHold, RequestRelease, Right,
};

use holdfast_grpc::connection::{Connection, call_memory};
use holdfast_grpc::heartbeat::Heartbeat;
use holdfast_grpc::large::{self, AnswerSize};
use holdfast_grpc::revocation::StreamRights;
use holdfast_grpc::status::{self, LockRefusal};
use holdfast_grpc::stopping::until_leaderless;
use holdfast_grpc::{callers, deadline};

use super::convert::{self, ResponseBuilder, header};
use crate::services::status::{from_enter_failure, from_watch_failure};

/// The maximum length of a label and of other texts that a client stores.
pub(crate) const MAX_TEXT_BYTES: usize = 256;
/// The maximum TTL of any lease.
pub const MAX_TTL_SECONDS: i64 = 9_000_000_000;
/// The default number of locks in one response of List.
const LIST_DEFAULT: usize = 100;
const LIST_MAX: usize = 1_000;
/// A list with more than this many holders and waiters is encoded on the blocking pool.
const MAX_INLINE_PLACES: usize = 256;
/// A place in a list takes about as much memory as this many ids.
const ITEMS_PER_PLACE: usize = 16;

pub struct LocksService {
    queues: QueueServices,
    streams: Arc<AtomicUsize>,
    uplink: Arc<super::session::Uplink>,
    movable: Arc<super::session::MovableStreams>,
}

impl LocksService {
    pub fn new(queues: QueueServices) -> LocksService {
        LocksService {
            queues,
            streams: Arc::default(),
            uplink: Arc::default(),
            movable: Arc::default(),
        }
    }

    /// Lists the sessions that can move in `movable`.
    pub fn with_movable(self, movable: Arc<super::session::MovableStreams>) -> LocksService {
        LocksService { movable, ..self }
    }

    fn stream(&self) -> Result<StreamPermit, Status> {
        let permit = StreamPermit(self.streams.clone());
        if permit.0.fetch_add(1, Ordering::Relaxed) >= MAX_STREAMS {
            return Err(LockRefusal::TooManyStreams(MAX_STREAMS).into());
        }
        Ok(permit)
    }

    fn responses(&self) -> ResponseBuilder<'_> {
        ResponseBuilder { node: &self.queues.node }
    }
}

/// A permit for one of [`MAX_STREAMS`].
pub(crate) struct StreamPermit(Arc<AtomicUsize>);

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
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
        0 => Ok(SESSION_TTL_SECONDS),
        1..=MAX_TTL_SECONDS => Ok(ttl_seconds),
        _ => Err(LockRefusal::Ttl { max: MAX_TTL_SECONDS }.into()),
    }
}

/// Validates what Acquire and Campaign have in common.
pub fn checked_terms(owner: String, ttl_seconds: i64) -> Result<Terms, Status> {
    let (owner, ttl_seconds) = (checked_text("owner", owner)?, checked_ttl(ttl_seconds)?);
    Ok(Terms { owner, ttl_seconds, if_taken: IfTaken::Wait })
}

/// The fields of an Acquire or Campaign call.
pub struct UnaryCall {
    pub kind: Kind,
    pub name: Bytes,
    pub lease: i64,
    pub wait_ms: Option<i64>,
}

/// Serves an Acquire or Campaign call, whose message `read` takes apart.
pub async fn acquire<T: Message>(
    queues: &QueueServices,
    request: Request<T>,
    read: impl FnOnce(T) -> Result<UnaryCall, Status>,
) -> Result<Response<pb::AcquireResponse>, Status> {
    let node = &queues.node;
    let connection = Connection::from_extensions(request.extensions());
    let client = connection.peer_address();
    let until = deadline::wait_until(request.metadata(), request.extensions());
    let (metadata, request) = checked_parts(node, request)?;
    let UnaryCall { kind, name, lease, wait_ms } = read(request)?;
    let name = checked_name(name)?;
    // A call that does not wait may be answered without a proposal, so the permission is checked here.
    let caller = authorize_read(node, &metadata, &name).await?;
    let memory = connection.memory.clone();
    let enter =
        request::Request { caller, name, lease: LeaseId(lease), client, until, kind, memory };
    let acquired = locks::acquire(queues, enter, parse_wait(wait_ms)).await;
    let responses = ResponseBuilder { node };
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
            header: responses.header(),
            holder: holder.map(|holder| responses.place(&holder, 0, now)),
            position: convert::count(ahead),
            ..Default::default()
        })),
    }
}

fn parse_wait(wait_ms: Option<i64>) -> Wait {
    match wait_ms {
        Some(0) => Wait::Never,
        Some(ms) if ms > 0 => Wait::For(Duration::from_millis(ms.unsigned_abs())),
        _ => Wait::Unbounded,
    }
}

#[tonic::async_trait]
impl Locks for LocksService {
    type SessionStream = BoxStream<'static, Result<pb::SessionResponse, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<pb::SessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        super::session::start(
            self.queues.node.clone(),
            self.uplink.clone(),
            self.movable.clone(),
            request,
            self.stream()?,
        )
        .await
        .map(Response::new)
    }

    async fn acquire(
        &self,
        request: Request<pb::AcquireRequest>,
    ) -> Result<Response<pb::AcquireResponse>, Status> {
        let read = |request: pb::AcquireRequest| {
            let pb::AcquireRequest { name, lease, owner, ttl_seconds, wait_ms, hold } = request;
            let terms = checked_terms(owner, ttl_seconds)?;
            let kind = Kind::Acquire { terms, hold: checked_text("hold", hold)? };
            Ok(UnaryCall { kind, name, lease, wait_ms })
        };
        acquire(&self.queues, request, read).await
    }

    async fn release(
        &self,
        request: Request<pb::ReleaseRequest>,
    ) -> Result<Response<pb::ReleaseResponse>, Status> {
        let client = Connection::from_extensions(request.extensions()).peer_address();
        let (metadata, request) = checked_parts(&self.queues.node, request)?;
        let (name, token) = (checked_name(request.name)?, checked_token(request.token)?);
        let caller = caller(&self.queues.node, &metadata).await?;
        let node = &self.queues.node;
        let hold = checked_text("hold", request.hold)?;
        let (released, held) = if hold.is_empty() {
            let release = Release { name, token, forced: None };
            let release = ReleaseFrom { release, lease: LeaseId(request.lease), client };
            (release_and_log(node, caller, release).await?, false)
        } else {
            let release = ReleaseHold { name, token, hold };
            let left = locks::release_hold(node, caller, release, client)
                .await
                .map_err(status::holdfast_status)?;
            (left == ReleaseHoldResult::Last, left == ReleaseHoldResult::StillHeld)
        };
        Ok(Response::new(pb::ReleaseResponse { header: self.responses().header(), released, held }))
    }

    async fn check(
        &self,
        request: Request<pb::CheckRequest>,
    ) -> Result<Response<pb::CheckResponse>, Status> {
        let (metadata, request) = checked_parts(&self.queues.node, request)?;
        let (name, token) = (checked_name(request.name)?, checked_token(request.token)?);
        let caller = authorize_read(&self.queues.node, &metadata, &name).await?;
        let standing = locks::check(&self.queues.node, &name, token).await;
        let standing = convert::wire_token_status(standing.map_err(status::holdfast_status)?);
        check_auth_unchanged(&self.queues.node, &caller)?;
        Ok(Response::new(pb::CheckResponse { header: self.responses().header(), standing }))
    }

    async fn list(
        &self,
        mut request: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Status> {
        // A name can take nearly all of a request's size, so it does not count beside the prefix.
        let memory = call_memory(request.extensions());
        let after = Some(std::mem::take(&mut request.get_mut().after)).filter(|it| !it.is_empty());
        let (metadata, request) = checked_parts(&self.queues.node, request)?;
        let range = KeyRange::prefix(&request.prefix);
        let caller = authorize_range_read(&self.queues.node, &metadata, &range).await?;
        let limit = match usize::try_from(request.limit) {
            Ok(0) | Err(_) => LIST_DEFAULT,
            Ok(limit) => limit.min(LIST_MAX),
        };
        let node = self.queues.node.clone();
        let list = locks::list(&node, request.prefix, after, limit).await;
        let list = list.map_err(status::holdfast_status)?;
        check_auth_unchanged(&node, &caller)?;
        let places: usize = list.locks.iter().map(|lock| lock.queue.len()).sum();
        AnswerSize::of_items(places * ITEMS_PER_PLACE, 0).reserve(&memory).await?;
        let response = move || ResponseBuilder { node: &node }.list(list, &caller);
        large::respond(places <= MAX_INLINE_PLACES, response).await
    }

    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        let (metadata, request) = checked_parts(&self.queues.node, request)?;
        let name = checked_name(request.name)?;
        let caller = authorize_read(&self.queues.node, &metadata, &name).await?;
        let state = locks::get(&self.queues.node, &name).await.map_err(status::holdfast_status)?;
        check_auth_unchanged(&self.queues.node, &caller)?;
        let responses = self.responses();
        let lock = Some(responses.lock(&state, &caller));
        Ok(Response::new(pb::GetResponse { header: responses.header(), lock }))
    }

    type WatchStream = BoxStream<'static, Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let permit = self.stream()?;
        let heartbeat = Heartbeat::of(&request);
        let charge = call_memory(request.extensions()).charge();
        let (metadata, request) = checked_parts(&self.queues.node, request)?;
        let scope = match request.prefix {
            true => Scope::Prefix(request.name),
            false if request.accept_changes => Scope::Holders(checked_name(request.name)?),
            false => Scope::Name(checked_name(request.name)?),
        };
        let node = self.queues.node.clone();
        let range = scope.range();
        let caller = authorize_range_read(&node, &metadata, &range).await?;
        let rights = StreamRights::new(node.clone(), &caller);
        let watch = LockWatch::begin(&node, scope).await.and_then(|it| it.within(charge));
        let watch = watch.map_err(from_watch_failure)?;
        check_auth_unchanged(&node, &caller)?;
        let watch_state = WatchState {
            watch,
            user: caller.stream_user(),
            sent_synced: false,
            failed: false,
            _permit: permit,
        };
        let outgoing = futures::stream::unfold(watch_state, move |mut watch_state| {
            let node = node.clone();
            async move {
                if watch_state.failed {
                    return None;
                }
                let responses = ResponseBuilder { node: &node };
                let synced = watch_state.watch.is_synced();
                if synced && !watch_state.sent_synced {
                    watch_state.sent_synced = true;
                    let header = responses.header();
                    let synced = pb::WatchResponse { header, synced: true, ..Default::default() };
                    return Some((Ok(synced), watch_state));
                }
                let mut stopping = node.replica.stopping();
                let next = tokio::select! {
                    next = watch_state.watch.next(&node) => next.map_err(from_watch_failure),
                    () = until_true(&mut stopping) => Err(LockRefusal::Stopping.into()),
                };
                let message = next.and_then(|update| {
                    let reader = node.logins.present_rights(watch_state.user.as_ref());
                    Ok(responses.update(update, &reader.map_err(status::holdfast_status)?))
                });
                watch_state.failed = message.is_err();
                Some((message, watch_state))
            }
        });
        let outgoing = rights.guard(range, status::holdfast_status, outgoing);
        Ok(Response::new(heartbeat.add_to(until_leaderless(&self.queues.node, outgoing))))
    }

    async fn request_release(
        &self,
        request: Request<pb::RequestReleaseRequest>,
    ) -> Result<Response<pb::RequestReleaseResponse>, Status> {
        let (metadata, request) = checked_parts(&self.queues.node, request)?;
        let release_request = RequestRelease {
            name: checked_name(request.name)?,
            token: if request.token == 0 { 0 } else { checked_token(request.token)? },
            by: checked_text("by", request.by)?,
            reason: checked_text("reason", request.reason)?,
        };
        let token = release_request.token;
        let caller = caller(&self.queues.node, &metadata).await?;
        let result = locks::request_release(&self.queues.node, caller, release_request).await;
        let result = result.map_err(status::holdfast_status)?;
        let Some(result) = result else {
            let refusal = if token == 0 { LockRefusal::NotHeld } else { LockRefusal::StaleToken };
            return Err(refusal.into());
        };
        let responses = self.responses();
        let now = self.queues.node.cluster_time();
        Ok(Response::new(pb::RequestReleaseResponse {
            header: responses.header(),
            token: result.token,
            told: result.delivered,
            // The caller need not have the right to read the value.
            holder: result
                .holder
                .as_ref()
                .map(|holder| pb::Place { value: Bytes::new(), ..responses.place(holder, 0, now) }),
        }))
    }

    async fn force_release(
        &self,
        request: Request<pb::ForceReleaseRequest>,
    ) -> Result<Response<pb::ForceReleaseResponse>, Status> {
        let client = Connection::from_extensions(request.extensions()).peer_address();
        let (metadata, request) = checked_parts(&self.queues.node, request)?;
        let (name, token) = (checked_name(request.name)?, checked_token(request.token)?);
        if request.reason.is_empty() {
            return Err(LockRefusal::NoReason.into());
        }
        let force = Force {
            by: checked_text("by", request.by)?,
            reason: checked_text("reason", request.reason)?,
        };
        let node = &self.queues.node;
        let caller = caller(node, &metadata).await?;
        let user = caller.user().unwrap_or_default().to_owned();
        let release = Release { name: name.clone(), token, forced: Some(force.clone()) };
        let release = ReleaseFrom { release, lease: LeaseId::NONE, client: client.clone() };
        let released =
            locks::release(node, caller, release).await.map_err(status::holdfast_status)?;
        if released == ReleaseResult::Gone {
            return Err(LockRefusal::StaleToken.into());
        }
        // The variable is named `fence` because the log hides fields that are called tokens.
        let fence = token;
        let (owner, waiters) = after_release(node, &name, fence);
        tracing::warn!(
            lock = escaped(&name),
            owner,
            fence,
            waiters,
            by = force.by,
            reason = force.reason,
            client,
            user,
            "a lock was released by force"
        );
        Ok(Response::new(pb::ForceReleaseResponse { header: self.responses().header() }))
    }
}

/// Releases the place with this token. Logs the release if the place belongs to another client. Returns whether
/// the place existed.
pub async fn release_and_log(
    node: &Node,
    caller: Caller,
    release: ReleaseFrom,
) -> Result<bool, Status> {
    let user = caller.user().unwrap_or_default().to_owned();
    let (name, client) = (release.release.name.clone(), release.client.clone());
    // The variable is named `fence` because the log hides fields that are called tokens.
    let fence = release.release.token;
    let released = locks::release(node, caller, release).await.map_err(status::holdfast_status)?;
    if released == ReleaseResult::OwnedByOther {
        let (owner, waiters) = after_release(node, &name, fence);
        tracing::warn!(
            lock = escaped(&name),
            owner,
            fence,
            waiters,
            client,
            user,
            "a lock was released by a client other than its holder"
        );
    }
    Ok(released != ReleaseResult::Gone)
}

/// The owner of a place that another client has just released, and the number of places that were beside it.
fn after_release(node: &Node, name: &[u8], token: i64) -> (Option<String>, usize) {
    let released = node.forced_releases(name, Some(token), 1).pop();
    (released.map(|it| escaped(it.owner.as_bytes())), node.queue_front(name, 0).length)
}

/// The state of a Watch stream between two messages.
struct WatchState {
    watch: LockWatch,
    user: Option<Principal>,
    sent_synced: bool,
    failed: bool,
    _permit: StreamPermit,
}
