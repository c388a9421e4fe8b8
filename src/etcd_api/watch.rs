//! etcd's Watch service: implements its stream protocol on top of [`holdfast_watch`].
//!
//! A call is one [`Session`]: a stream of responses that, when polled, processes the next request or the next
//! delivery. It reads nothing while the client does not take responses. So a client that never reads occupies
//! one response and a limited queue.

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use crate::convert::owned_range;
use crate::packed_events::PackedEvents;
use crate::send_times::{ResponseKind, SendTimes};
use holdfast_base::types::KeyRange;
use holdfast_fairness::budget::{CallMemory, Charge, SMALL_BYTES};
use holdfast_grpc::callers;
use holdfast_grpc::connection::call_memory;
use holdfast_grpc::heartbeat::Heartbeat;
use holdfast_grpc::poll_on_wake::PollOnWake;
use holdfast_grpc::revocation::StreamRights;
use holdfast_grpc::status;
use holdfast_grpc::stopping::Stopping;
use holdfast_messages::codec::SeparateFrames;
use holdfast_messages::pb::etcdserverpb::watch_create_request::FilterType;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::watch_server::Watch;
use holdfast_messages::pb::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use holdfast_mvcc::{Event, Store};
use holdfast_node::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_watch::{CreateError, Delivery, Hub, WatchSpec, WatchStream, event_bytes};

/// Pending events are split into responses of this size, because several gRPC libraries reject messages above 4 MiB
/// by default. A single revision may exceed it.
const RESPONSE_BYTES: usize = 1 << 20;

/// The events of a response exist one by one, and in its frame.
const COPIES: usize = 2;

/// How many events are encoded without yielding to other tasks. Only large revisions contain more.
const EVENTS_PER_YIELD: usize = 4_096;

/// The size limit of a fragment is `--max-request-bytes` plus this, like the limit of a message.
const FRAGMENT_EXTRA_BYTES: usize = 512 << 10;

/// The `watch_id` of a response that belongs to no watch: a rejected creation, or progress of the whole stream.
const NO_WATCH: i64 = -1;

/// Checks whether the caller with this metadata may watch this range. The error contains the reason.
pub type Authorize = dyn Fn(&MetadataMap, &KeyRange) -> Result<(), Status> + Send + Sync;

/// The gRPC service. Clones share their state.
#[derive(Clone)]
pub struct WatchService {
    pub hub: Hub,
    pub store: Store,
    /// Creates the header of a response at a revision.
    pub header: Arc<dyn Fn(i64) -> ResponseHeader + Send + Sync>,
    /// Called once for each watch, at its creation.
    pub authorize: Arc<Authorize>,
    /// With a node, a stream first waits for its token, and a watch is cancelled when its user loses the right to it.
    pub node: Option<Arc<Node>>,
    /// Becomes true when the member begins to stop. Streams then end, and clients resume them on other members.
    pub stopping: watch::Receiver<bool>,
    pub max_request_bytes: usize,
    pub packed_events: Arc<PackedEvents>,
    /// The interval of progress notifications for idle watches with `progress_notify`.
    pub progress_interval: Duration,
    pub send_times: Arc<SendTimes>,
}

/// The responses of one call.
pub type Responses = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = Responses;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Responses>, Status> {
        // The caller is authenticated when it creates a watch.
        let rights = self.node.clone().map(|node| StreamRights::new(node, &Caller::default()));
        let heartbeat = Heartbeat::of(&request);
        let (metadata, extensions, requests) = request.into_parts();
        if let Some(node) = &self.node {
            callers::wait_for_token(node, &metadata).await;
        }
        let responses = self.serve_packed(metadata, requests, call_memory(&extensions), rights);
        let mut response = Response::new(heartbeat.add_to(responses));
        // The first watch has the id 0. With more watches, one write can cause thousands of small responses.
        let has_further_watch = |response: &WatchResponse| response.watch_id > 0;
        response.extensions_mut().insert(SeparateFrames { until: has_further_watch });
        Ok(response)
    }
}

impl WatchService {
    /// Serves one call over any transport. The responses continue after `requests` has ended, until the caller
    /// drops them, a request is invalid, or the member stops.
    pub fn serve<S>(&self, metadata: MetadataMap, requests: S) -> Responses
    where
        S: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
    {
        Box::pin(
            self.serve_packed(metadata, requests, CallMemory::default(), None)
                .map_ok(WatchResponse::unpacked),
        )
    }

    /// As [`WatchService::serve`], but with encoded events in the responses, for protobuf.
    fn serve_packed<S>(
        &self,
        metadata: MetadataMap,
        requests: S,
        memory: CallMemory,
        rights: Option<StreamRights>,
    ) -> Responses
    where
        S: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
    {
        let mut watches = self.hub.stream(self.progress_interval);
        watches.charge_to(memory.charge());
        // Boxed, because it is moved with every response.
        let session = Box::new(Session {
            metadata,
            rights,
            requests: Some(PollOnWake::new(requests)),
            watches,
            memory,
            unsent: None,
            stopping: Stopping::new(self.stopping.clone()),
            service: self.clone(),
            fragmented: BTreeSet::new(),
            responses: VecDeque::new(),
            sending: None,
        });
        let responses = futures::stream::unfold(Some(session), |session| async move {
            let mut session = session?;
            match session.next().await {
                Ok(response) => Some((Ok(response), Some(session))),
                Err(status) => Some((Err(status), None)),
            }
        });
        Box::pin(PollOnWake::new(Box::pin(responses)))
    }
}

struct Session<S> {
    service: WatchService,
    metadata: MetadataMap,
    rights: Option<StreamRights>,
    stopping: Stopping,
    /// `None` after the client has half-closed the stream.
    requests: Option<PollOnWake<S>>,
    watches: WatchStream,
    /// Watches that accept large revisions in fragments.
    fragmented: BTreeSet<i64>,
    /// Unsent responses to the current request or delivery.
    responses: VecDeque<WatchResponse>,
    unsent: Option<UnsentEvents>,
    memory: CallMemory,
    /// The response that the connection is sending, and since when.
    sending: Option<(ResponseKind, Instant)>,
}

impl<S> Session<S>
where
    S: Stream<Item = Result<WatchRequest, Status>> + Unpin,
{
    /// Returns the next response. An error ends the stream.
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            self.cancel_forbidden();
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
            }
            if let Some(unsent) = self.unsent.take() {
                return self.pack_next(unsent).await;
            }
            // The connection requests the next response after it has sent the previous one.
            if let Some((kind, started_at)) = self.sending.take() {
                self.service.send_times.observe(kind, started_at.elapsed());
            }
            // Requests have priority, so that a cancellation works however many events are pending.
            tokio::select! {
                biased;
                request = next_request(&mut self.requests) => match request {
                    Some(request) => {
                        let started_at = Instant::now();
                        self.handle_request(request.map_err(status::from_stream_error)?);
                        self.sending = (!self.responses.is_empty()).then_some((ResponseKind::Control, started_at));
                        // The transport returns thousands of buffered requests without a pause.
                        tokio::task::consume_budget().await;
                    }
                    None => self.requests = None,
                },
                () = &mut self.stopping => return Err(Failure::Stopping.into()),
                () = rights_change(&mut self.rights) => {}
                delivery = self.watches.next() => self.handle_delivery(delivery),
            }
        }
    }

    fn handle_request(&mut self, request: WatchRequest) {
        match request.request_union {
            None => {}
            Some(RequestUnion::CreateRequest(request)) => {
                let response = self.create(request);
                self.responses.push_back(response);
            }
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.watches.request_progress(),
        }
    }

    fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        let fragment = request.fragment;
        let spec = spec(request);
        if let Err(status) = self.authorize(&spec.range) {
            return self.refusal(go_text(&status));
        }
        match self.watches.create(spec) {
            Ok(created) => {
                if fragment {
                    self.fragmented.insert(created.id);
                }
                WatchResponse {
                    header: self.header(created.revision),
                    watch_id: created.id,
                    created: true,
                    ..WatchResponse::default()
                }
            }
            Err(refused) => self.refusal(reason(refused).to_owned()),
        }
    }

    fn authorize(&mut self, range: &KeyRange) -> Result<(), Status> {
        if let Some(rights) = &mut self.rights {
            rights.authenticate(&self.metadata)?;
        }
        (self.service.authorize)(&self.metadata, range)
    }

    /// Cancels the watches to which the user has lost the right, with their unsent events.
    fn cancel_forbidden(&mut self) {
        let Some(rights) = &mut self.rights else { return };
        if !rights.take_change() {
            return;
        }
        let refusal = |(id, range)| Some((id, rights.check_read(range).err()?));
        let forbidden = Vec::from_iter(self.watches.ranges().filter_map(refusal));
        for (id, failure) in forbidden {
            self.watches.cancel(id);
            self.unsent.take_if(|unsent| unsent.id == id);
            let cancel_reason = go_text(&failure.into());
            let response = WatchResponse { cancel_reason, ..self.cancelled(id) };
            self.responses.push_back(response);
        }
    }

    /// As in etcd, an unknown id gets no response.
    fn cancel(&mut self, id: i64) {
        if self.watches.cancel(id) {
            let response = self.cancelled(id);
            self.responses.push_back(response);
        }
    }

    /// Forgets a watch that has ended. Returns the response that reports it.
    fn cancelled(&mut self, id: i64) -> WatchResponse {
        self.fragmented.remove(&id);
        let header = self.header(self.service.store.revision());
        WatchResponse { header, watch_id: id, canceled: true, ..WatchResponse::default() }
    }

    fn refusal(&self, cancel_reason: String) -> WatchResponse {
        WatchResponse {
            header: self.header(self.service.store.revision()),
            watch_id: NO_WATCH,
            created: true,
            canceled: true,
            cancel_reason,
            ..WatchResponse::default()
        }
    }

    fn handle_delivery(&mut self, delivery: Delivery) {
        let kind = match &delivery {
            Delivery::Events { events, .. } => ResponseKind::Events(events.len()),
            Delivery::Compacted { .. } => ResponseKind::Control,
            Delivery::Progress { .. } => ResponseKind::Progress,
        };
        self.sending = Some((kind, Instant::now()));
        match delivery {
            Delivery::Events { id, events } => {
                self.unsent =
                    Some(UnsentEvents { id, events, sent: 0, _charge: Charge::default() });
            }
            Delivery::Compacted { id, compacted } => {
                self.fragmented.remove(&id);
                self.responses.push_back(WatchResponse {
                    header: self.header(0),
                    watch_id: id,
                    canceled: true,
                    compact_revision: compacted,
                    ..WatchResponse::default()
                });
            }
            Delivery::Progress { id, revision } => self.responses.push_back(WatchResponse {
                header: self.header(revision),
                watch_id: id.unwrap_or(NO_WATCH),
                ..WatchResponse::default()
            }),
        }
    }

    /// Makes the next response of `unsent`, once there is memory for it. Its header shows the revision of its last
    /// event. If the member can never send it, the watch is cancelled.
    async fn pack_next(&mut self, mut unsent: UnsentEvents) -> Result<WatchResponse, Status> {
        let id = unsent.id;
        let fragment_bytes = match self.fragmented.contains(&id) {
            true => self.service.max_request_bytes + FRAGMENT_EXTRA_BYTES,
            false => usize::MAX,
        };
        let rest = &unsent.events[unsent.sent..];
        let (count, bytes) = next_response(rest, fragment_bytes);
        if COPIES * bytes > SMALL_BYTES {
            let kept_bytes = unsent.events.capacity() * size_of::<Event>();
            let reserved = tokio::select! {
                biased;
                // Boxed, because most responses are small.
                reserved = Box::pin(self.memory.wait_for_answer(COPIES * bytes, kept_bytes)) => reserved,
                () = &mut self.stopping => return Err(Failure::Stopping.into()),
            };
            if let Err(exhausted) = reserved {
                self.watches.cancel(id);
                let cancel_reason = Status::from(exhausted).message().to_owned();
                return Ok(WatchResponse { cancel_reason, ..self.cancelled(id) });
            }
        }
        let mut chunks = rest[..count].chunks(EVENTS_PER_YIELD);
        let mut packed = self.service.packed_events.pack(chunks.next().unwrap_or_default());
        for chunk in chunks {
            // Lets other tasks run.
            tokio::task::yield_now().await;
            packed.extend(self.service.packed_events.pack(chunk));
        }
        let revision = main_revision(&rest[count - 1]);
        let fragment = rest.get(count).is_some_and(|next| main_revision(next) == revision);
        if count < rest.len() {
            unsent.sent += count;
            let mut charge = self.memory.charge();
            charge.resize(unsent.events.capacity() * size_of::<Event>());
            self.unsent = Some(UnsentEvents { _charge: charge, ..unsent });
        }
        let header = self.header(revision);
        Ok(WatchResponse { header, watch_id: id, fragment, packed, ..WatchResponse::default() })
    }

    fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some((self.service.header)(revision))
    }
}

/// Returns the next request. Never completes after the client has half-closed the stream.
async fn next_request<S>(requests: &mut Option<S>) -> Option<Result<WatchRequest, Status>>
where
    S: Stream<Item = Result<WatchRequest, Status>> + Unpin,
{
    match requests {
        Some(requests) => requests.next().await,
        None => std::future::pending().await,
    }
}

/// Returns when a right may have been lost.
async fn rights_change(rights: &mut Option<StreamRights>) {
    match rights {
        Some(rights) => std::future::poll_fn(|context| rights.poll_change(context)).await,
        None => std::future::pending().await,
    }
}

/// Matches how Go formats a gRPC status, including its names for the codes.
fn go_text(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

/// A delivery of events that is being sent.
struct UnsentEvents {
    id: i64,
    events: Vec<Event>,
    /// How many are in responses already. Fewer than all.
    sent: usize,
    _charge: Charge,
}

/// How many of `events` the next response has, and an upper bound of its size. It has complete revisions, unless
/// the first one exceeds `fragment_bytes`.
fn next_response(events: &[Event], fragment_bytes: usize) -> (usize, usize) {
    let (mut bytes, mut complete) = (0, None);
    for (count, event) in events.iter().enumerate() {
        if count > 0 && main_revision(event) != main_revision(&events[count - 1]) {
            complete = Some((count, bytes));
        }
        let with_event = bytes + event_bytes(event);
        match complete {
            Some(complete) if with_event > RESPONSE_BYTES.min(fragment_bytes) => return complete,
            None if count > 0 && with_event > fragment_bytes => return (count, bytes),
            _ => bytes = with_event,
        }
    }
    (events.len(), bytes)
}

fn spec(request: WatchCreateRequest) -> WatchSpec {
    let has = |filter: FilterType| request.filters.contains(&(filter as i32));
    let (no_put, no_delete) = (has(FilterType::Noput), has(FilterType::Nodelete));
    let key = if request.key.is_empty() { &[0] } else { &request.key[..] };
    WatchSpec {
        id: (request.watch_id != 0).then_some(request.watch_id),
        range: owned_range(key, &request.range_end),
        start_revision: request.start_revision,
        prev_kv: request.prev_kv,
        no_put,
        no_delete,
        progress_notify: request.progress_notify,
    }
}

/// The error texts of etcd.
fn reason(error: CreateError) -> &'static str {
    match error {
        CreateError::NegativeStart => "etcdserver: mvcc: required revision has been compacted",
        CreateError::EmptyRange => "mvcc: watcher range is empty",
        CreateError::DuplicateId => "mvcc: duplicate watch ID provided on the WatchStream",
        CreateError::TooMany => "etcdserver: too many requests",
    }
}

fn main_revision(event: &Event) -> i64 {
    event.record.mod_revision().main
}

#[cfg(test)]
mod tests;
