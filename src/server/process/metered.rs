//! Counts a connection, its unread requests and its unsent responses against the client budget.
//!
//! ```text
//! socket -> frame filter -> HTTP library -> MeteredRequest -> service -> MeteredResponse -> HTTP library
//!           counts frames in                counts them out              counts bytes until they are dropped
//! ```

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::Bytes;
use futures::task::AtomicWaker;
use http::{HeaderMap, Request, Response};
use http_body::{Body, Frame, SizeHint};
use tonic::Status;
use tonic::codegen::StdError;

use holdfast_fairness::budget::{Account, Backlog, CallMemory, Charge, Exhausted, Unsent};
use holdfast_grpc::trailers::match_etcd;
use holdfast_raft::commit_delay::LocalCall;

/// The task of a connection, and the buffers and tables of the HTTP library. TLS has further buffers.
const CONNECTION_BYTES: usize = 48 << 10;
const TLS_BYTES: usize = 32 << 10;
/// A header in a map, apart from its name and value.
const FIELD_BYTES: usize = 128;
/// The library's tables never shrink. They keep this fraction of the most that the connection was charged.
const RETAINED_DIVISOR: usize = 16;
/// A connection's charge changes in steps of this size, so small calls leave it alone.
const STEP_BYTES: usize = 16 << 10;

/// The charge for a connection itself.
pub struct ConnectionMeter {
    account: Arc<Account>,
    backlog: Arc<Backlog>,
    charge: Charge,
    base_bytes: usize,
    max_call_bytes: usize,
}

impl ConnectionMeter {
    pub fn new(account: &Arc<Account>, backlog: Arc<Backlog>, is_secure: bool) -> ConnectionMeter {
        let base_bytes = CONNECTION_BYTES + if is_secure { TLS_BYTES } else { 0 };
        account.set_connection_bytes(base_bytes);
        ConnectionMeter {
            account: account.clone(),
            backlog,
            charge: account.charge(),
            base_bytes,
            max_call_bytes: 0,
        }
    }

    /// Ready when the budget closes the connection.
    pub fn poll_closed(&self, context: &Context<'_>) -> Poll<()> {
        self.account.poll_closed(context)
    }

    /// Runs `poll`, which lets the library read and write, and charges what it has buffered afterwards.
    pub fn around<T>(&mut self, poll: impl FnOnce() -> T) -> T {
        self.backlog.before_reads(self.account.is_throttled());
        let polled = poll();
        let call_bytes = self.account.charged_bytes().saturating_sub(self.charge.bytes());
        self.max_call_bytes = self.max_call_bytes.max(call_bytes);
        let bytes = self.backlog.bytes() + self.max_call_bytes / RETAINED_DIVISOR;
        self.charge.resize(self.base_bytes + bytes / STEP_BYTES * STEP_BYTES);
        polled
    }
}

impl Drop for ConnectionMeter {
    fn drop(&mut self) {
        // In this order, or the charge would briefly count against other connections.
        self.charge.resize(0);
        self.account.set_connection_bytes(0);
    }
}

/// The memory that the head of `request` takes.
pub fn head_bytes<B>(request: &Request<B>) -> usize {
    let headers = request.headers();
    let fields = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    let path_bytes = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
    // Some services copy the metadata, and some errors repeat it.
    2 * (fields.sum::<usize>() + path_bytes) + headers.len() * FIELD_BYTES
}

/// The body of a request. Reports which frames are taken from the library, and whether more may be waiting there.
pub struct MeteredRequest<B> {
    body: B,
    /// `None` if nothing is counted, or the body has ended.
    backlog: Option<Arc<Backlog>>,
    /// Set once the body had to wait. Until then it counts as pending.
    idle: Option<(Arc<Idle>, Waker)>,
}

/// Notices that a frame arrives for a body that had none, even if the service no longer reads.
struct Idle {
    backlog: Arc<Backlog>,
    is_idle: AtomicBool,
    task: AtomicWaker,
}

impl Idle {
    fn set(&self, is_idle: bool) {
        match (self.is_idle.swap(is_idle, Ordering::AcqRel), is_idle) {
            (false, true) => self.backlog.on_body_drained(),
            (true, false) => self.backlog.on_body_pending(),
            _ => {}
        }
    }
}

impl Wake for Idle {
    fn wake(self: Arc<Idle>) {
        self.set(false);
        self.task.wake();
    }
}

/// The library may wake a body after its end, so only the last reference can end its count.
impl Drop for Idle {
    fn drop(&mut self) {
        self.set(true);
    }
}

impl<B> MeteredRequest<B> {
    pub fn new(body: B, backlog: Option<Arc<Backlog>>) -> MeteredRequest<B> {
        if let Some(backlog) = &backlog {
            backlog.on_body_pending();
        }
        MeteredRequest { body, backlog, idle: None }
    }

    fn end(&mut self) {
        if let (Some(backlog), None) = (self.backlog.take(), self.idle.take()) {
            backlog.on_body_drained();
        }
    }
}

impl<B> Drop for MeteredRequest<B> {
    fn drop(&mut self) {
        self.end();
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for MeteredRequest<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let mut body = Pin::new(&mut this.body);
        let Some(backlog) = &this.backlog else { return body.poll_frame(context) };
        // Most requests have arrived with their head, and need no waker of their own.
        let direct =
            if this.idle.is_none() { body.as_mut().poll_frame(context) } else { Poll::Pending };
        let frame = match direct {
            Poll::Ready(frame) => frame,
            Poll::Pending => {
                let (idle, waker) = this.idle.get_or_insert_with(|| {
                    let (backlog, is_idle) = (backlog.clone(), AtomicBool::new(false));
                    let idle = Arc::new(Idle { backlog, is_idle, task: AtomicWaker::new() });
                    (idle.clone(), idle.into())
                });
                idle.task.register(context.waker());
                // Set first, because another thread may wake the body during the poll.
                idle.set(true);
                let frame = ready!(body.poll_frame(&mut Context::from_waker(waker)));
                idle.set(false);
                frame
            }
        };
        match frame.as_ref().map(|frame| frame.as_ref().map(Frame::data_ref)) {
            Some(Ok(Some(data))) if data.is_empty() => {}
            Some(Ok(Some(_))) => backlog.on_frame_taken(),
            // No service reads trailers, and tonic would keep them.
            Some(Ok(None)) | None => {
                this.end();
                return Poll::Ready(None);
            }
            Some(Err(_)) => this.end(),
        }
        Poll::Ready(frame)
    }

    holdfast_base::delegate_to_body!();
}

/// The body of a response. Its frames count until the library drops them.
pub struct MeteredResponse<B> {
    /// `None` after a refusal.
    body: Option<B>,
    memory: CallMemory,
    unsent: Unsent,
    is_grpc: bool,
    _local_call: Option<LocalCall>,
}

impl<B> MeteredResponse<B> {
    /// Wraps the body of `response`. Every response passes here, so this also gives its status etcd's form.
    pub(crate) fn wrap(
        mut response: Response<Option<B>>,
        memory: CallMemory,
        is_grpc: bool,
        _local_call: Option<LocalCall>,
    ) -> Response<MeteredResponse<B>> {
        match_etcd(response.headers_mut());
        let unsent = Unsent::default();
        response.map(|body| MeteredResponse { body, memory, unsent, is_grpc, _local_call })
    }

    /// Ends the response. A frame of gRPC has whole messages, so a status can follow the previous one.
    fn refuse(&mut self, reason: Exhausted) -> Result<Frame<Bytes>, StdError> {
        self.body = None;
        let (status, mut trailers) = (Status::from(reason), HeaderMap::new());
        if !self.is_grpc {
            return Err(status.into());
        }
        status.add_header(&mut trailers)?;
        match_etcd(&mut trailers);
        Ok(Frame::trailers(trailers))
    }
}

impl<B> Drop for MeteredResponse<B> {
    fn drop(&mut self) {
        self.memory.end();
    }
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin> Body for MeteredResponse<B> {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let this = self.get_mut();
        if let Some(piece) = this.unsent.next() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        let Some(body) = &mut this.body else { return Poll::Ready(None) };
        if let Err(reason) = ready!(this.memory.poll_ready(context)) {
            // A reset and not a refusal, because the call may be a write that was applied.
            this.body = None;
            return Poll::Ready(Some(Err(Status::from(reason).into())));
        }
        let Some(frame) = ready!(Pin::new(body).poll_frame(context)) else {
            return Poll::Ready(None);
        };
        Poll::Ready(Some(match frame.map_err(Into::into)?.into_data() {
            Err(mut frame) => {
                if let Some(trailers) = frame.trailers_mut() {
                    match_etcd(trailers);
                }
                Ok(frame)
            }
            Ok(data) => match this.memory.send(data) {
                Ok((first, rest)) => {
                    this.unsent = rest;
                    Ok(Frame::data(first))
                }
                Err(reason) => this.refuse(reason),
            },
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.bytes() == 0 && self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.as_ref().and_then(|body| body.size_hint().exact());
        exact.map_or_else(SizeHint::new, |it| SizeHint::with_exact(it + self.unsent.bytes() as u64))
    }
}
