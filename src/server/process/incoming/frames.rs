//! Follows the HTTP/2 frames between a connection and the library, for what the library does not offer.
//!
//! ```text
//! connection -> [ preface | frame head | payload | frame head | payload ... ] -> HTTP/2 library
//!                                        ^ of HEADERS: the value of `:authority` is replaced in place
//! ```
//!
//! - It replaces an [`authority`](super::authority) that the library would refuse. Only a header block is ever held back, until it is
//!   whole ([`held`]). Its HEADERS frame keeps its length.
//! - It measures the round-trip time: from the first read until the client acknowledges the server's SETTINGS, the
//!   first frame that the library sends.
//! - It reports which calls the client cancels and which responses were sent, so that a grant can be undone if its
//!   client did not wait for it ([`GrantTracker`]).
//! - It reports what the library buffers ([`Backlog`]). The library reads as long as it can before it starts any call,
//!   so the filter interrupts it after [`HEADER_BYTES_PER_TURN`], and the client budget can count those calls.
//!
//! A connection that does not even show its protocol ends with an error.

mod held;

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use self::held::{End, HeldBlock};
use super::authority::Table;
use super::written::OutboundParser;
use holdfast_fairness::budget::Backlog;
use holdfast_grpc::connection::{RoundTrip, Tracked};
use holdfast_grpc::grant_tracker::GrantTracker;

/// How long a new connection may take to send the preface, or the first bytes of HTTP/1. The HTTP library would
/// wait for ever, and silent connections would use up the limit of connections.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// The HTTP/2 client connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(super) const HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
const ACK: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// The RST_STREAM error code of a call that the client cancels, also at its deadline.
const CANCEL: u32 = 8;

/// The largest payload that is buffered: HTTP/2's default maximum frame size, which the server does not raise. The
/// library closes a connection that sends a larger frame.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;

/// How many bytes of header frames are read at a time. A header of one byte can take [`HEADER_EXPANSION`] bytes.
const HEADER_BYTES_PER_TURN: usize = 16 << 10;
const HEADER_EXPANSION: usize = 128;
/// How many bytes of any kind are read at a time while the client budget is nearly used up.
const THROTTLED_BYTES: usize = 1 << 10;
/// The most that the library's read buffer for HTTP/1 takes. It grows with the requests and does not shrink.
const MAX_HTTP1_BUFFER_BYTES: usize = 512 << 10;
/// A read of HTTP/1 has at most this size, so that only a long head makes that buffer large.
const MAX_HTTP1_READ_BYTES: usize = 32 << 10;

/// Wraps a stream so that every HTTP/2 request read from it has a valid `:authority` or none. Writes pass
/// unchanged.
pub struct FrameFilter<S> {
    stream: S,
    frames: InboundParser,
    outbound: OutboundParser,
    grant_tracker: GrantTracker,
    held: Option<HeldBlock>,
    /// Filtered bytes that the library has not read yet.
    output: Bytes,
    /// Set if a read had to wait for the preface.
    preface_deadline: Option<Pin<Box<Sleep>>>,
    /// The time of the first read.
    first_read_at: Option<Instant>,
    round_trip: RoundTrip,
    backlog: Arc<Backlog>,
    /// For HTTP/1: what was read since the last write, and the maximum of that.
    request_bytes: usize,
    max_request_bytes: usize,
}

impl<S> FrameFilter<S> {
    pub fn new(stream: S) -> FrameFilter<S> {
        FrameFilter {
            stream,
            frames: InboundParser::default(),
            outbound: OutboundParser::default(),
            grant_tracker: GrantTracker::default(),
            held: None,
            output: Bytes::new(),
            preface_deadline: None,
            first_read_at: None,
            round_trip: RoundTrip::default(),
            backlog: Arc::default(),
            request_bytes: 0,
            max_request_bytes: 0,
        }
    }

    /// Shares with the connection's calls what this filter finds out.
    pub fn tracked(self, peer: Option<SocketAddr>) -> Tracked<Self> {
        let shared = (self.round_trip.clone(), self.grant_tracker.clone(), self.backlog.clone());
        let mut tracked = Tracked::from_peer(self, peer);
        (tracked.connection.round_trip, tracked.connection.grant_tracker, tracked.backlog) = shared;
        tracked
    }

    /// Reports a read of `bytes`, after they were filtered.
    fn report_read(&mut self, bytes: usize) {
        if let ParseState::Passthrough = self.frames.next {
            self.request_bytes += bytes;
            self.max_request_bytes = self.max_request_bytes.max(self.request_bytes);
            return self.backlog.set_head_bytes(self.max_request_bytes.min(MAX_HTTP1_BUFFER_BYTES));
        }
        let held_bytes = self.held.as_ref().map_or(0, HeldBlock::bytes);
        self.backlog.set_head_bytes(held_bytes + self.output.len());
        let mut frames = std::mem::take(&mut self.frames.data_frames);
        let mut bytes = bytes;
        let counts_all = self.held.is_some() || self.backlog.is_throttled();
        self.frames.header_bytes += self.output.len() + if counts_all { bytes } else { 0 };
        if self.frames.is_in_trailers {
            // They wait in the library like unread data.
            let expanded_bytes = (bytes + self.output.len()) * HEADER_EXPANSION;
            (bytes, frames) = (expanded_bytes, frames + expanded_bytes.div_ceil(MAX_PAYLOAD_BYTES));
            self.frames.is_in_trailers = self.held.is_some();
        }
        self.backlog.on_read(bytes, frames);
        self.backlog.on_calls(std::mem::take(&mut self.frames.call_frames));
    }

    /// Records whether a write has found the socket full.
    fn report_write<T>(&mut self, written: Poll<T>) -> Poll<T> {
        self.request_bytes = 0;
        if written.is_pending() {
            self.backlog.set_blocked(true);
        }
        written
    }

    /// Returns how many of the bytes that have `arrived` can be delivered in place. The others are held, or wait in
    /// `output`.
    fn filter(&mut self, arrived: &mut [u8]) -> usize {
        let passed = if self.held.is_none() { self.parse(arrived) } else { 0 };
        let (mut at, mut output) = (passed, Vec::new());
        while let Some(mut held) = self.held.take() {
            let mut rest = &arrived[at..];
            let Some(end) = held.take(&mut rest) else {
                self.held = Some(held);
                break;
            };
            at = arrived.len() - rest.len();
            held.finish(&end, &mut self.frames.table, &mut output);
            if let End::Invalid = end {
                self.frames.next = ParseState::Passthrough;
            }
            let parsed = self.parse(&mut arrived[at..]);
            output.extend_from_slice(&arrived[at..][..parsed]);
            at += parsed;
        }
        self.output = output.into();
        passed
    }

    /// Parses `bytes` up to a block that must be held. Returns how far.
    fn parse(&mut self, bytes: &mut [u8]) -> usize {
        let Some((parsed, held)) = self.frames.process(bytes) else { return bytes.len() };
        self.held = Some(held);
        parsed
    }

    fn poll_preface_deadline(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !matches!(self.frames.next, ParseState::Preface(_)) {
            self.preface_deadline = None;
            return Poll::Pending;
        }
        let deadline =
            self.preface_deadline.get_or_insert_with(|| Box::pin(sleep(PREFACE_TIMEOUT)));
        deadline.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }

    fn measure(&mut self) {
        if let Some(first_read_at) = self.first_read_at
            && self.frames.is_acknowledged
            && self.round_trip.measured().is_none()
        {
            self.round_trip.record(first_read_at.elapsed());
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FrameFilter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.first_read_at.get_or_insert_with(Instant::now);
        while this.output.is_empty() {
            let is_throttled = this.backlog.is_throttled();
            let max_header_bytes = if is_throttled { 0 } else { HEADER_BYTES_PER_TURN };
            if this.frames.header_bytes > max_header_bytes || this.backlog.is_step_full() {
                this.frames.header_bytes = 0;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let before = buffer.filled().len();
            let max_bytes = match this.frames.next {
                _ if is_throttled => THROTTLED_BYTES,
                ParseState::Passthrough => MAX_HTTP1_READ_BYTES,
                _ => usize::MAX,
            };
            if read_at_most(&mut this.stream, context, buffer, max_bytes)?.is_pending() {
                this.frames.header_bytes = 0;
                return this.poll_preface_deadline(context);
            }
            let arrived = &mut buffer.filled_mut()[before..];
            let (arrived_bytes, is_end) = (arrived.len(), arrived.is_empty());
            let passed = this.filter(arrived);
            this.report_read(arrived_bytes);
            buffer.set_filled(before + passed);
            this.measure();
            for stream in this.frames.cancelled.drain(..) {
                this.grant_tracker.on_cancelled(stream, context.waker());
            }
            if passed > 0 || is_end {
                return Poll::Ready(Ok(()));
            }
        }
        let fitting = this.output.len().min(buffer.remaining());
        buffer.put_slice(&this.output[..fitting]);
        this.output.advance(fitting);
        if this.output.is_empty() {
            // Frees the buffer.
            this.output = Bytes::new();
            this.backlog.set_head_bytes(this.held.as_ref().map_or(0, HeldBlock::bytes));
        }
        Poll::Ready(Ok(()))
    }
}

fn read_at_most(
    stream: &mut (impl AsyncRead + Unpin),
    context: &mut Context<'_>,
    buffer: &mut ReadBuf<'_>,
    max_bytes: usize,
) -> Poll<io::Result<()>> {
    if buffer.remaining() <= max_bytes {
        return Pin::new(stream).poll_read(context, buffer);
    }
    let mut part = ReadBuf::new(buffer.initialize_unfilled_to(max_bytes));
    ready!(Pin::new(stream).poll_read(context, &mut part))?;
    let bytes = part.filled().len();
    buffer.advance(bytes);
    Poll::Ready(Ok(()))
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FrameFilter<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write(context, bytes);
        let count = ready!(this.report_write(written))?;
        this.outbound.process(&bytes[..count], &this.grant_tracker);
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write_vectored(context, buffers);
        let count = ready!(this.report_write(written))?;
        let mut left = count;
        for buffer in buffers {
            let part = left.min(buffer.len());
            this.outbound.process(&buffer[..part], &this.grant_tracker);
            left -= part;
        }
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// The library flushes only when it has written all of its buffer.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = Pin::new(&mut this.stream).poll_flush(context);
        ready!(this.report_write(flushed))?;
        this.backlog.set_blocked(false);
        if this.grant_tracker.has_queued_marks() {
            this.grant_tracker.on_flush();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

/// The parser's state: what the client's next byte belongs to.
#[derive(Clone, Copy)]
enum ParseState {
    /// The preface, with the number of bytes received.
    Preface(usize),
    /// A frame header, with the number of bytes received.
    Head([u8; HEAD_BYTES], usize),
    /// The payload of a frame without fields, with the number of bytes remaining.
    Payload(usize),
    /// The payload of a HEADERS frame on this stream, of this length and with these flags.
    Fields(u32, usize, u8),
    /// An RST_STREAM payload: the stream, the error code, and the number of bytes received.
    Reset(u32, [u8; 4], usize),
    /// Not HTTP/2.
    Passthrough,
}

impl Default for ParseState {
    fn default() -> ParseState {
        ParseState::Preface(0)
    }
}

const NEXT_HEAD: ParseState = ParseState::Head([0; HEAD_BYTES], 0);

/// Parses the frames that a client sends.
#[derive(Default)]
struct InboundParser {
    next: ParseState,
    table: Table,
    /// Whether the client has acknowledged the server's settings.
    is_acknowledged: bool,
    /// Streams of calls that the client has cancelled since this was last emptied.
    cancelled: Vec<u32>,
    /// The DATA frames with a payload, and the size of the header frames, since these were last reset.
    data_frames: usize,
    header_bytes: usize,
    /// The HEADERS and RST_STREAM frames since this was last reset.
    call_frames: usize,
    last_stream: u32,
    /// Whether a HEADERS frame that began no call has arrived since this was last reset.
    is_in_trailers: bool,
}

impl InboundParser {
    /// Parses the next `bytes`, and replaces invalid authorities in place.
    ///
    /// Returns `None` if all bytes can be delivered. Stops at a header block that is not whole in one frame of
    /// `bytes`, and returns its offset. The next call must pass what follows that block.
    fn process(&mut self, bytes: &mut [u8]) -> Option<(usize, HeldBlock)> {
        let mut at = 0;
        while at < bytes.len() {
            let rest = &mut bytes[at..];
            match &mut self.next {
                ParseState::Preface(arrived) => {
                    let expected = &PREFACE[*arrived..];
                    let common = expected.len().min(rest.len());
                    if rest[..common] != expected[..common] {
                        self.next = ParseState::Passthrough;
                        return None;
                    }
                    *arrived += common;
                    at += common;
                    if *arrived == PREFACE.len() {
                        self.next = NEXT_HEAD;
                    }
                }
                ParseState::Head(head, arrived) => {
                    let part = (HEAD_BYTES - *arrived).min(rest.len());
                    head[*arrived..][..part].copy_from_slice(&rest[..part]);
                    *arrived += part;
                    at += part;
                    if *arrived == HEAD_BYTES {
                        self.is_acknowledged |= head[3] == SETTINGS && head[4] & ACK != 0;
                        self.data_frames += usize::from(head[3] == DATA && head[..3] != [0; 3]);
                        self.call_frames += usize::from(matches!(head[3], HEADERS | RST_STREAM));
                        self.next = ParseState::payload_of(head);
                    }
                }
                ParseState::Payload(left) => {
                    let part = rest.len().min(*left);
                    *left -= part;
                    at += part;
                    if *left == 0 {
                        self.next = NEXT_HEAD;
                    }
                }
                ParseState::Reset(stream, code, arrived) => {
                    let part = (code.len() - *arrived).min(rest.len());
                    code[*arrived..][..part].copy_from_slice(&rest[..part]);
                    *arrived += part;
                    at += part;
                    if *arrived == code.len() {
                        if u32::from_be_bytes(*code) == CANCEL {
                            self.cancelled.push(*stream);
                        }
                        self.next = NEXT_HEAD;
                    }
                }
                &mut ParseState::Fields(stream, length, flags) => {
                    self.next = NEXT_HEAD;
                    self.header_bytes += HEAD_BYTES + length;
                    self.is_in_trailers |= stream <= self.last_stream;
                    self.last_stream = self.last_stream.max(stream);
                    let block = rest.get(..length).and_then(|payload| fields(payload, flags));
                    let Some(block) = block.filter(|_| flags & END_HEADERS != 0) else {
                        return Some((at, HeldBlock::new(stream, length, flags)));
                    };
                    self.table.process(&mut rest[block]);
                    at += length;
                }
                ParseState::Passthrough => return None,
            }
        }
        None
    }
}

impl ParseState {
    fn payload_of(head: &[u8; HEAD_BYTES]) -> ParseState {
        let [high, middle, low, kind, flags, stream @ ..] = *head;
        match u32::from_be_bytes([0, high, middle, low]) as usize {
            length if kind == HEADERS && length <= MAX_PAYLOAD_BYTES => {
                ParseState::Fields(stream_id(stream), length, flags)
            }
            0 => NEXT_HEAD,
            4 if kind == RST_STREAM => ParseState::Reset(stream_id(stream), [0; 4], 0),
            length => ParseState::Payload(length),
        }
    }
}

/// The stream id in a frame header, without the reserved bit.
pub(super) fn stream_id(bytes: [u8; 4]) -> u32 {
    u32::from_be_bytes(bytes) & (u32::MAX >> 1)
}

/// The position of the fields in the payload of a HEADERS frame; `None` if it is malformed.
fn fields(payload: &[u8], flags: u8) -> Option<Range<usize>> {
    let (mut start, mut end) = (0, payload.len());
    if flags & PADDED != 0 {
        start += 1;
        end = end.checked_sub(usize::from(*payload.first()?))?;
    }
    if flags & PRIORITY != 0 {
        start += 5;
    }
    (start <= end).then_some(start..end)
}

#[cfg(test)]
mod tests;
