//! etcd's Watch service: implements its stream protocol on top of [`crate::watch`].
//!
//! A call is one [`Session`]: a stream of responses that, when polled, processes the next request or the next
//! delivery. It reads nothing while the client does not take responses. So a client that never reads occupies
//! one response and a limited queue.

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt, TryStreamExt};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use crate::api::etcd::packed_events::PackedEvents;
use crate::api::grpc::poll_on_wake::PollOnWake;
use crate::api::grpc::status;
use crate::api::grpc::stopping::Stopping;
use crate::api::metrics::send_times::{ResponseKind, SendTimes};
use crate::machine::{Event, Store};
use crate::node::Failure;
use crate::pb::etcdserverpb::watch_create_request::FilterType;
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::etcdserverpb::watch_server::Watch;
use crate::pb::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::types::KeyRange;
use crate::watch::{CreateError, Delivery, Hub, WatchSpec, WatchStream};

/// Pending events are split into responses of this size, because several gRPC libraries reject messages above 4 MiB
/// by default. A single revision may exceed it.
const RESPONSE_BYTES: usize = 1 << 20;

/// How many events are encoded without yielding to other tasks. Only large revisions contain more.
const EVENTS_PER_YIELD: usize = 4_096;

/// The size limit of a fragment is `--max-request-bytes` plus this, like the limit of a message.
const FRAGMENT_EXTRA_BYTES: usize = 512 << 10;

/// The `watch_id` of a response that belongs to no watch: a rejected creation, or progress of the whole stream.
const NO_WATCH: i64 = -1;

/// Checks whether the caller with this metadata may watch this range. The error contains the reason.
pub type Authorize = dyn Fn(&MetadataMap, &KeyRange) -> Result<(), Status> + Send + Sync;

/// Waits until this member has applied the token in this metadata, or a timeout has passed.
pub type WaitForToken = dyn Fn(&MetadataMap) -> BoxFuture<'static, ()> + Send + Sync;

/// The gRPC service. Clones share their state.
#[derive(Clone)]
pub struct WatchService {
    pub hub: Hub,
    pub store: Store,
    /// Creates the header of a response at a revision.
    pub header: Arc<dyn Fn(i64) -> ResponseHeader + Send + Sync>,
    /// Called once for each watch, at its creation.
    pub authorize: Arc<Authorize>,
    /// Called once at the beginning of a stream.
    pub wait_for_token: Arc<WaitForToken>,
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
        let (metadata, _, requests) = request.into_parts();
        (self.wait_for_token)(&metadata).await;
        Ok(Response::new(self.serve_packed(metadata, requests)))
    }
}

impl WatchService {
    /// Serves one call over any transport. The responses continue after `requests` has ended, until the caller
    /// drops them, a request is invalid, or the member stops.
    pub fn serve<S>(&self, metadata: MetadataMap, requests: S) -> Responses
    where
        S: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
    {
        Box::pin(self.serve_packed(metadata, requests).map_ok(WatchResponse::unpacked))
    }

    /// As [`WatchService::serve`], but with encoded events in the responses, for protobuf.
    fn serve_packed<S>(&self, metadata: MetadataMap, requests: S) -> Responses
    where
        S: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
    {
        // Boxed, because it is moved with every response.
        let session = Box::new(Session {
            metadata,
            requests: Some(PollOnWake::new(requests)),
            watches: self.hub.stream(self.progress_interval),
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
    stopping: Stopping,
    /// `None` after the client has half-closed the stream.
    requests: Option<PollOnWake<S>>,
    watches: WatchStream,
    /// Watches that accept large revisions in fragments.
    fragmented: BTreeSet<i64>,
    /// Unsent responses to the current request or delivery.
    responses: VecDeque<WatchResponse>,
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
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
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
                    }
                    None => self.requests = None,
                },
                () = &mut self.stopping => return Err(Failure::Stopping.into()),
                delivery = self.watches.next() => self.handle_delivery(delivery).await,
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
        if let Err(status) = (self.service.authorize)(&self.metadata, &spec.range) {
            // Matches how Go formats a gRPC status, including its names for the codes.
            let reason =
                format!("rpc error: code = {:?} desc = {}", status.code(), status.message());
            return self.refusal(reason);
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

    /// As in etcd, an unknown id gets no response.
    fn cancel(&mut self, id: i64) {
        if self.watches.cancel(id) {
            self.fragmented.remove(&id);
            self.responses.push_back(WatchResponse {
                header: self.header(self.service.store.revision()),
                watch_id: id,
                canceled: true,
                ..WatchResponse::default()
            });
        }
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

    async fn handle_delivery(&mut self, delivery: Delivery) {
        let kind = match &delivery {
            Delivery::Events { events, .. } => ResponseKind::Events(events.len()),
            Delivery::Compacted { .. } => ResponseKind::Control,
            Delivery::Progress { .. } => ResponseKind::Progress,
        };
        self.sending = Some((kind, Instant::now()));
        match delivery {
            Delivery::Events { id, events } => self.queue_events(id, &events).await,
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

    /// Distributes events over responses. Each contains complete revisions, unless the watch accepts fragments.
    /// The header of a response shows the revision of its last event.
    async fn queue_events(&mut self, id: i64, events: &[Event]) {
        let fragment_bytes = self
            .fragmented
            .contains(&id)
            .then(|| self.service.max_request_bytes + FRAGMENT_EXTRA_BYTES);
        let mut packed = Vec::with_capacity(events.len());
        for chunk in events.chunks(EVENTS_PER_YIELD) {
            if !packed.is_empty() {
                // Lets other tasks run.
                tokio::task::yield_now().await;
            }
            packed.extend(self.service.packed_events.pack(chunk));
        }
        let mut packed = packed.into_iter();
        let mut response = EventBatch::default();
        let mut last_revision = 0;
        for revision in events.chunk_by(|a, b| main_revision(a) == main_revision(b)) {
            let addition: EventBatch = packed.by_ref().take(revision.len()).collect();
            if response.bytes > 0 && response.bytes + addition.bytes > RESPONSE_BYTES {
                let response = std::mem::take(&mut response);
                self.queue_packed(id, last_revision, response, fragment_bytes);
            }
            response.append(addition);
            last_revision = main_revision(&revision[0]);
        }
        self.queue_packed(id, last_revision, response, fragment_bytes);
    }

    fn queue_packed(
        &mut self,
        id: i64,
        revision: i64,
        packed: EventBatch,
        fragment_bytes: Option<usize>,
    ) {
        let header = self.header(revision);
        let mut pieces = match fragment_bytes {
            Some(limit) if packed.bytes > limit => packed.split(limit),
            _ => vec![packed.events],
        };
        let last = pieces.pop();
        let response = |packed, fragment| WatchResponse {
            header,
            watch_id: id,
            fragment,
            packed,
            ..WatchResponse::default()
        };
        self.responses.extend(pieces.into_iter().map(|events| response(events, true)));
        self.responses.extend(last.map(|events| response(events, false)));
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

/// Encoded events and their total size.
#[derive(Default)]
struct EventBatch {
    events: Vec<Bytes>,
    bytes: usize,
}

impl FromIterator<Bytes> for EventBatch {
    fn from_iter<I: IntoIterator<Item = Bytes>>(events: I) -> EventBatch {
        let events: Vec<Bytes> = events.into_iter().collect();
        let bytes = events.iter().map(Bytes::len).sum();
        EventBatch { events, bytes }
    }
}

impl EventBatch {
    fn append(&mut self, mut other: EventBatch) {
        if self.events.is_empty() {
            *self = other;
        } else {
            self.bytes += other.bytes;
            self.events.append(&mut other.events);
        }
    }

    /// Splits the events into pieces of at most `limit` bytes. A larger event gets its own piece.
    fn split(self, limit: usize) -> Vec<Vec<Bytes>> {
        let mut pieces = vec![Vec::new()];
        let mut bytes = 0;
        for event in self.events {
            if bytes > 0 && bytes + event.len() > limit {
                pieces.push(Vec::new());
                bytes = 0;
            }
            bytes += event.len();
            pieces.last_mut().expect("the list starts with one piece").push(event);
        }
        pieces
    }
}

fn spec(request: WatchCreateRequest) -> WatchSpec {
    let has = |filter: FilterType| request.filters.contains(&(filter as i32));
    let (no_put, no_delete) = (has(FilterType::Noput), has(FilterType::Nodelete));
    let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key };
    WatchSpec {
        id: (request.watch_id != 0).then_some(request.watch_id),
        range: owned_range(KeyRange::from_wire(key, request.range_end)),
        start_revision: request.start_revision,
        prev_kv: request.prev_kv,
        no_put,
        no_delete,
        progress_notify: request.progress_notify,
    }
}

/// Copies the range, because it lives as long as the watch and must not keep the connection's receive buffer in
/// memory.
fn owned_range(range: KeyRange) -> KeyRange {
    let copy = |bytes: Bytes| Bytes::copy_from_slice(&bytes);
    match range {
        KeyRange::One(key) => KeyRange::One(copy(key)),
        KeyRange::Span { start, end } => KeyRange::Span { start: copy(start), end: copy(end) },
        KeyRange::From(start) => KeyRange::From(copy(start)),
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
