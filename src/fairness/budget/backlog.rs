//! An estimate of what the HTTP library buffers for one connection, which the library does not report.
//!
//! The frame filter counts the DATA frames that arrive, and request bodies count those that they take. The
//! difference is unread. It is too high after the library has discarded frames of an ended call, so it is reset
//! whenever no open body can have an unread frame.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

/// An unread frame keeps the whole buffer into which it was read.
const READ_BUFFER_BYTES: usize = 16 << 10;
/// The library's own record of a frame.
pub(super) const FRAME_BYTES: usize = 256;
/// What a connection buffers below the library while its socket is full.
const BLOCKED_BYTES: usize = 64 << 10;
/// A connection stops reading when one step of its task has begun or cancelled this many calls. Each takes about 25 µs, and
/// several times that in fresh memory. So a thousand would keep a member with a tenth of a core from its heartbeats.
const CALLS_PER_STEP: usize = 128;
/// Few enough that the calls of a step are refused before their memory adds up.
const THROTTLED_CALLS_PER_STEP: usize = 16;

#[derive(Debug, Default)]
pub struct Backlog {
    unread_frames: AtomicUsize,
    /// The most that were ever unread, because the library's tables never shrink.
    max_unread_frames: AtomicUsize,
    /// What was read from the socket since there last was no unread frame.
    read_bytes: AtomicUsize,
    /// The request bodies that may have unread frames.
    pending_bodies: AtomicUsize,
    /// Request heads that are not complete, or the buffer of HTTP/1.
    head_bytes: AtomicUsize,
    is_blocked: AtomicBool,
    /// The calls that have ended while the socket was full. The library keeps them until it has sent their status.
    ended_bytes: AtomicUsize,
    is_throttled: AtomicBool,
    /// The calls that were begun or cancelled since [`Backlog::before_reads`], and their limit. That is zero for a
    /// connection whose steps are not reported.
    step_calls: AtomicUsize,
    max_step_calls: AtomicUsize,
}

impl Backlog {
    pub fn on_read(&self, bytes: usize, frames: usize) {
        self.read_bytes.fetch_add(bytes, Relaxed);
        if frames > 0 {
            self.unread_frames.fetch_add(frames, Relaxed);
        }
    }

    pub fn on_frame_taken(&self) {
        // Streams without a frame filter report no arrivals.
        _ = self.unread_frames.try_update(Relaxed, Relaxed, |frames| frames.checked_sub(1));
    }

    /// A request body may have unread frames from now on.
    pub fn on_body_pending(&self) {
        self.pending_bodies.fetch_add(1, Relaxed);
    }

    /// A request body has no unread frames, or is dropped.
    pub fn on_body_drained(&self) {
        self.pending_bodies.fetch_sub(1, Relaxed);
    }

    pub fn set_head_bytes(&self, bytes: usize) {
        self.head_bytes.store(bytes, Relaxed);
    }

    /// Records whether the socket is full.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.is_blocked.store(is_blocked, Relaxed);
        if !is_blocked {
            self.ended_bytes.store(0, Relaxed);
        }
    }

    pub(super) fn on_call_ended(&self, bytes: usize) {
        if self.is_blocked.load(Relaxed) {
            self.ended_bytes.fetch_add(bytes, Relaxed);
        }
    }

    /// Whether the connection must read in small steps, because memory is short.
    pub fn is_throttled(&self) -> bool {
        self.is_throttled.load(Relaxed)
    }

    /// Counts calls that the client has begun or cancelled.
    pub fn on_calls(&self, calls: usize) {
        self.step_calls.fetch_add(calls, Relaxed);
    }

    /// Whether further reads must wait for the next step. One pending read does not end a step, because the library reads
    /// again after each call that it has started.
    pub fn is_step_full(&self) -> bool {
        let max_calls = self.max_step_calls.load(Relaxed);
        max_calls > 0 && self.step_calls.load(Relaxed) >= max_calls
    }

    /// Begins a step of the connection's task. All calls that were read so far must have a body by now.
    pub fn before_reads(&self, is_throttled: bool) {
        self.is_throttled.store(is_throttled, Relaxed);
        let max_calls = if is_throttled { THROTTLED_CALLS_PER_STEP } else { CALLS_PER_STEP };
        self.max_step_calls.store(max_calls, Relaxed);
        self.step_calls.store(0, Relaxed);
        if self.pending_bodies.load(Relaxed) == 0 {
            self.unread_frames.store(0, Relaxed);
        }
        if self.unread_frames.load(Relaxed) == 0 {
            self.read_bytes.store(0, Relaxed);
        }
    }

    /// The estimate. Only the connection's task calls this.
    pub fn bytes(&self) -> usize {
        let frames = self.unread_frames.load(Relaxed);
        let max_frames = frames.max(self.max_unread_frames.load(Relaxed));
        self.max_unread_frames.store(max_frames, Relaxed);
        let unread_bytes = self.read_bytes.load(Relaxed).min(frames * READ_BUFFER_BYTES);
        let blocked_bytes = if self.is_blocked.load(Relaxed) { BLOCKED_BYTES } else { 0 };
        let other_bytes = self.head_bytes.load(Relaxed) + self.ended_bytes.load(Relaxed);
        unread_bytes + max_frames * FRAME_BYTES + blocked_bytes + other_bytes
    }
}
