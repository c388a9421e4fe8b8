//! Gets memory for each request before tonic receives it: for its bytes, and for what they become when decoded.
//!
//! ```text
//! small and whole -------------------------------------------------------------------> tonic
//! prefix -> reserve for the length -> assemble -> inflate, count, reserve the rest --> tonic
//! ```
//!
//! A request that waits for memory is not read, so flow control stops its client. Malformed requests are passed on,
//! because tonic has the errors for them.

use std::io::Read;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use flate2::read::GzDecoder;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use http_body::{Body, Frame};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

use super::status::Refusal;
use holdfast_fairness::budget::{CallKind, CallMemory, Exhausted, SMALL_BYTES};
use holdfast_messages::pb::schema::{Kind, Message, Method};

/// The size of a message's prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// A message up to this size cannot become large by decoding.
const MAX_UNCOUNTED_BYTES: usize = 512;
/// A request exists as received, and as an entry of the log.
const COPIES: usize = 2;
/// A decoded item of a list, and its checked form.
const ITEM_BYTES: usize = 256;
/// A list that is not empty has room for several items.
const LIST_BYTES: usize = 512;
/// A number of one byte in a packed list, once it is decoded.
const NUMBER_BYTES: usize = 8;
/// The decoder refuses messages that are nested deeper.
const MAX_DEPTH: usize = 100;
/// A transaction that needs more than this is not decoded if one of its lists is too long.
const MAX_REFUSED_BYTES: usize = 1 << 20;

const TXN: &str = "/etcdserverpb.KV/Txn";

/// The limits that a request must keep.
#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    /// No service accepts a larger message.
    pub max_message_bytes: usize,
    pub max_txn_ops: usize,
}

/// How the method at `path` is treated when memory is short.
pub fn call_kind(path: &str, is_stream: bool) -> CallKind {
    if path.starts_with("/etcdserverpb.KV/") {
        return CallKind { is_lasting: is_stream, ..CallKind::default() };
    }
    let method = path.rsplit_once('/').map_or(path, |(_, method)| method);
    let waits = matches!(method, "Lock" | "Campaign" | "Acquire");
    let is_never_refused = matches!(
        method,
        "Unlock" | "Resign" | "Release" | "LeaseRevoke" | "ReportCrash" | "LeaseKeepAlive" | "Send"
    );
    let is_session = matches!(method, "Session" | "Listen");
    let uses_locks = waits || is_never_refused || is_session || method == "LeaseGrant";
    let is_lasting = is_stream || waits;
    // Session decides when its first message shows whether a holder returns.
    let may_return = is_session || method == "LeaseKeepAlive";
    // A backup has its own limit, and must be possible even if an administrator's clients leak.
    let is_exempt = may_return || method == "Snapshot";
    CallKind {
        is_lasting,
        is_never_refused,
        uses_locks,
        // The keep-alive stream that follows a grant cannot be refused.
        is_new_work: is_lasting && !is_exempt || method == "LeaseGrant",
        is_lock_stream: is_session || is_stream && path.starts_with("/holdfast.v1.Locks/"),
        is_holding: matches!(method, "LeaseKeepAlive"),
    }
}

/// A request body that delivers whole messages, each after its memory is reserved.
pub struct ReservedRequest<B> {
    body: B,
    memory: CallMemory,
    path: Option<PathAndQuery>,
    limits: RequestLimits,
    is_stream: bool,
    /// The part of the last frame that was not examined.
    rest: Bytes,
    /// The beginning of a message, with its prefix.
    partial: BytesMut,
    /// The size of that message with its prefix, once its memory was requested.
    expected_bytes: Option<usize>,
    reserving: Option<BoxFuture<'static, Result<(), Exhausted>>>,
    /// A whole message that waits for `reserving`.
    whole: Option<Bytes>,
    /// The inflated size of the last message, if it has a share.
    delivered_bytes: Option<usize>,
    state: State,
}

#[derive(PartialEq, Eq)]
enum State {
    Reading,
    /// tonic is about to refuse the call.
    Malformed,
    Ended,
}

impl<B: Body<Data = Bytes, Error = Status> + Unpin> ReservedRequest<B> {
    pub fn new(
        body: B,
        memory: CallMemory,
        path: Option<PathAndQuery>,
        limits: RequestLimits,
        is_stream: bool,
    ) -> ReservedRequest<B> {
        let (rest, partial, expected_bytes, reserving, whole, delivered_bytes) = Default::default();
        let state = State::Reading;
        ReservedRequest {
            body,
            memory,
            path,
            limits,
            is_stream,
            rest,
            partial,
            expected_bytes,
            reserving,
            whole,
            delivered_bytes,
            state,
        }
    }

    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Some(reserving) = &mut self.reserving {
                let reserved = ready!(reserving.poll_unpin(context));
                self.reserving = None;
                reserved?;
            }
            if let Some(message) = self.whole.take() {
                return Poll::Ready(Some(Ok(message)));
            }
            if let Some(bytes) = self.delivered_bytes.take_if(|_| self.is_stream) {
                self.memory.on_processed(bytes);
                self.memory.on_delivered(1, bytes, true);
            }
            if self.expected_bytes == Some(self.partial.len()) {
                self.finish_message()?;
            } else if !self.rest.is_empty() {
                if let Some(data) = self.examine_rest() {
                    return Poll::Ready(Some(Ok(data)));
                }
            } else if self.state == State::Ended {
                return Poll::Ready(None);
            } else if let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)) {
                self.rest = frame?.into_data().unwrap_or_default();
            } else {
                (self.state, self.expected_bytes) = (State::Ended, None);
                self.whole = (!self.partial.is_empty()).then(|| self.take_partial());
            }
        }
    }

    /// Consumes some of `rest`. Returns what can be delivered at once.
    fn examine_rest(&mut self) -> Option<Bytes> {
        if self.state == State::Malformed {
            return Some(std::mem::take(&mut self.rest));
        }
        if let Some(expected_bytes) = self.expected_bytes {
            self.partial.reserve(expected_bytes - self.partial.len());
            let bytes = self.append_up_to(expected_bytes);
            self.memory.on_received(bytes);
            return None;
        }
        let (count, bytes) = if self.partial.is_empty() { self.plain_messages() } else { (0, 0) };
        if count > 0 {
            self.memory.on_delivered(count, bytes, self.is_stream);
            return Some(self.rest.split_to(bytes));
        }
        self.append_up_to(PREFIX_BYTES);
        let (flag, length) = prefix(&self.partial)?;
        if flag > 1 || length > self.limits.max_message_bytes {
            self.state = State::Malformed;
            return Some(self.take_partial());
        }
        self.expected_bytes = Some(PREFIX_BYTES + length);
        self.reserve(COPIES * (PREFIX_BYTES + length), length);
        None
    }

    /// The number and size of the messages at the start of `rest` that are whole and stay small.
    fn plain_messages(&self) -> (usize, usize) {
        let (mut count, mut bytes) = (0, 0);
        while let Some((0, length)) = prefix(&self.rest[bytes..])
            && bytes + PREFIX_BYTES + length <= self.rest.len().min(SMALL_BYTES)
            && (length <= MAX_UNCOUNTED_BYTES || self.path() == "/etcdserverpb.KV/Put")
        {
            (count, bytes) = (count + 1, bytes + PREFIX_BYTES + length);
        }
        (count, bytes)
    }

    /// Moves bytes from `rest` to `partial` until that has `total_bytes`. Returns how many.
    fn append_up_to(&mut self, total_bytes: usize) -> usize {
        let part = self.rest.split_to((total_bytes - self.partial.len()).min(self.rest.len()));
        self.partial.extend_from_slice(&part);
        if self.rest.is_empty() {
            // Releases the connection's buffer.
            self.rest = Bytes::new();
        }
        part.len()
    }

    fn take_partial(&mut self) -> Bytes {
        std::mem::take(&mut self.partial).freeze()
    }

    /// Requests the memory that the whole message in `partial` needs when it is decoded.
    fn finish_message(&mut self) -> Result<(), Status> {
        let framed = self.take_partial();
        let mut inflated = Vec::new();
        let mut message = &framed[PREFIX_BYTES..];
        if framed[0] == 1 {
            // The result is dropped, so that a waiting call keeps only what has arrived. tonic inflates it again,
            // and reports the errors.
            let max_bytes = self.limits.max_message_bytes as u64;
            _ = GzDecoder::new(message).take(max_bytes).read_to_end(&mut inflated);
            message = &inflated;
        }
        let mut lists = Lists::default();
        if message.len() > MAX_UNCOUNTED_BYTES
            && let Some(method) = self.path().strip_prefix('/').and_then(Method::find)
        {
            // The decoder stops at the same byte as the count.
            _ = lists.count(method.input, message, MAX_DEPTH);
        }
        let is_too_long = lists.longest > self.limits.max_txn_ops && self.path() == TXN;
        if is_too_long && lists.bytes > MAX_REFUSED_BYTES {
            return Err(Refusal::TooManyOperations.into());
        }
        let bytes = framed.len() + inflated.len();
        self.reserve(COPIES * bytes + lists.bytes, 0);
        (self.whole, self.expected_bytes, self.delivered_bytes) = (Some(framed), None, Some(bytes));
        Ok(())
    }

    fn reserve(&mut self, bytes: usize, missing_bytes: usize) {
        let memory = self.memory.clone();
        self.reserving =
            Some(async move { memory.reserve_request(bytes, missing_bytes).await }.boxed());
    }

    fn path(&self) -> &str {
        self.path.as_ref().map_or("", PathAndQuery::path)
    }
}

impl<B: Body<Data = Bytes, Error = Status> + Unpin> Body for ReservedRequest<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let data = ready!(this.poll_data(context));
        if let Some(Err(_)) = data {
            (this.rest, this.partial, this.expected_bytes, this.whole) = Default::default();
            this.state = State::Ended;
        }
        Poll::Ready(data.map(|data| data.map(Frame::data)))
    }
}

/// The compression flag and the length of the message at the start of `bytes`.
fn prefix(bytes: &[u8]) -> Option<(u8, usize)> {
    let [flag, length @ ..] = *bytes.first_chunk::<PREFIX_BYTES>()?;
    Some((flag, u32::from_be_bytes(length) as usize))
}

/// The lists of an encoded message, at any depth.
#[derive(Default)]
struct Lists {
    /// The memory that they need when decoded.
    bytes: usize,
    /// The most items in one.
    longest: usize,
}

impl Lists {
    /// Adds the lists in `bytes`. Returns `None` at the first malformed field.
    fn count(&mut self, message: &Message, mut bytes: &[u8], depth: usize) -> Option<()> {
        // No request has more lists, or a list with a higher number.
        let mut lengths = [0; 8];
        while !bytes.is_empty() {
            let (number, wire_type) = decode_key(&mut bytes).ok()?;
            let mut value = &[][..];
            if wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                (value, bytes) = bytes.split_at_checked(length)?;
            } else {
                skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?;
            }
            let Some(field) = message.fields.iter().find(|it| it.number == number) else {
                continue;
            };
            if field.is_list {
                let length = &mut lengths[number as usize % 8];
                *length += 1;
                self.longest = self.longest.max(*length);
                self.bytes += if *length == 1 { LIST_BYTES } else { 0 };
                self.bytes += match field.kind {
                    Kind::Message(_) | Kind::String | Kind::Bytes => ITEM_BYTES,
                    _ => NUMBER_BYTES * value.len().max(1),
                };
            }
            if let Kind::Message(inner) = field.kind {
                self.count(inner, value, depth.checked_sub(1)?)?;
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Write;
    use std::sync::Arc;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use futures::stream;

    use super::*;
    use holdfast_fairness::budget::{Account, Budget};

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    /// Sends `bytes` to Txn in frames of `size`. Returns what is delivered, and the budget's use after that.
    async fn deliver(bytes: &[u8], size: usize) -> Result<(Vec<u8>, usize), Status> {
        let budget = Budget::fixed(1 << 30);
        let memory = CallMemory::begin(&Account::open(&budget, None, Arc::default()), 0);
        let frames: Vec<_> = bytes.chunks(size).map(|it| Ok::<_, Status>(it.to_vec())).collect();
        let body = tonic::body::Body::new(axum::body::Body::from_stream(stream::iter(frames)));
        let limits = RequestLimits { max_message_bytes: 100_000, max_txn_ops: 10_000 };
        let path = Some(PathAndQuery::from_static(TXN));
        let mut body = ReservedRequest::new(body, memory, path, limits, false);
        let mut delivered = Vec::new();
        while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
            delivered.extend(frame?.into_data().unwrap());
        }
        Ok((delivered, budget.used_bytes()))
    }

    #[tokio::test]
    async fn all_bytes_are_delivered_however_they_are_framed() {
        let messages =
            [framed(0, b""), framed(0, &[7; 600]), framed(1, b"no gzip"), framed(0, b"a")];
        for end in [&b""[..], b"\0\0", b"\0\0\0\0\x09abc", b"\x02\0\0\0\x01ab", b"\0\x7f\0\0\0ab"] {
            let sent = [&messages.concat(), end].concat();
            for size in (1..20).chain([610, sent.len()]) {
                assert_eq!(deliver(&sent, size).await.unwrap().0, sent, "frames of {size}");
            }
        }
    }

    #[tokio::test]
    async fn a_request_counts_with_its_inflated_and_decoded_size() {
        let compares = b"\x0a\x00".repeat(10_000);
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&compares).unwrap();
        for sent in [framed(0, &compares), framed(1, &encoder.finish().unwrap())] {
            let used_bytes = deliver(&sent, 1 << 14).await.unwrap().1;
            assert!(used_bytes > 10_000 * ITEM_BYTES, "{used_bytes}");
        }
    }

    #[tokio::test]
    async fn a_transaction_with_far_too_many_parts_is_refused_before_it_is_decoded() {
        let status = deliver(&framed(0, &b"\x0a\x00".repeat(10_001)), 1 << 14).await.unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many operations in txn request");
    }
}
