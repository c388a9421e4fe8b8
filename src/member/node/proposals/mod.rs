//! From a command to its outcome.
//!
//! 1. [`propose`] numbers the call, encodes the entry and remembers the call as open ([`calls`]).
//! 2. On the leader the entry goes to openraft, together with others that arrive at the same time ([`append`]).
//!    A follower sends it to the leader over a stream ([`forward`]).
//! 3. The entry is applied on every member. The member that received the call answers it.
//!
//! [`space`] refuses commands for which the cluster has no space. While many writes are in flight, further ones
//! wait in [`write_limit`]. On a slow network, [`window`] limits their bytes.

pub(super) mod append;
pub(super) mod calls;
pub(super) mod forward;
pub(super) mod propose;
pub(super) mod space;
mod window;
pub(super) mod write_limit;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_replication::raft::types::OnRefused;

pub(super) struct ProposalState {
    next_call: AtomicU64,
    window: Arc<window::Window>,
    outbox: append::Outbox,
    /// Called with each of this member's own proposals that openraft refused.
    on_refused: OnRefused,
    pub forwarder: forward::Forwarder,
    streams: forward::Streams,
}

impl ProposalState {
    /// `first_call` is random, so that calls are unique across restarts.
    pub fn new(first_call: u64, on_refused: OnRefused) -> ProposalState {
        ProposalState {
            next_call: AtomicU64::new(first_call),
            window: Arc::default(),
            outbox: Default::default(),
            on_refused,
            forwarder: forward::Forwarder::new(),
            streams: Default::default(),
        }
    }

    /// The number for a new call.
    pub fn next_call(&self) -> u64 {
        self.next_call.fetch_add(1, Ordering::Relaxed)
    }
}
