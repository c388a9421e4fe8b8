//! From a command to its outcome.
//!
//! 1. The [`router`] numbers the call, encodes the entry and remembers the call as open ([`calls`]).
//! 2. On the leader the entry goes to openraft, and a follower sends it to the leader over a stream
//!    ([`append`], [`forward`]). Either first reads the other calls that have arrived, so that they share an entry ([`arrivals`]).
//! 3. The entry is applied on every member. The member that received the call answers it.
//!
//! `node/propose.rs` first refuses commands for which the cluster has no space. While many writes are in flight, further ones wait in
//! [`write_limit`]. On a slow network, [`window`] limits their bytes.
//!
//! The first entry of a cluster names its [`incarnation`].

mod append;
mod arrivals;
pub mod auth_table;
pub mod calls;
pub mod forward;
mod incarnation;
mod router;
mod window;
pub mod write_limit;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use self::calls::Calls;
use self::write_limit::WriteLimit;
use crate::proposals::auth_table::AuthTable;
use crate::read_index::Reader;
use holdfast_base::thread_safe;
use holdfast_raft::failover::FastFailover;
use holdfast_raft::replica::Replica;
use holdfast_raft::types::OnRefused;

thread_safe!(
    /// Puts commands into the log, through the leader, and returns their outcomes.
    pub struct Router {
        replica: Arc<Replica>,
        reader: Arc<Reader>,
        write_limit: Arc<WriteLimit>,
        pub auth: Arc<AuthTable>,
        failover: Arc<FastFailover>,
        pub calls: Arc<Calls>,
        next_call: AtomicU64,
        outbox: append::Outbox,
        /// Called with each of this member's own proposals that openraft refused.
        on_refused: OnRefused,
        /// Wakes the router, because openraft has refused a proposal that may be repeated.
        refused: Arc<Notify>,
        /// Wakes the router, because a proposal could not be sent.
        unsent: Notify,
        pub forwarder: forward::Forwarder,
        streams: forward::Streams,
        incarnation_proposal: incarnation::IncarnationProposal,
    }
);

impl Router {
    /// `first_call` is random, so that calls are unique across restarts.
    pub fn new(
        replica: Arc<Replica>,
        reader: Arc<Reader>,
        write_limit: Arc<WriteLimit>,
        auth: Arc<AuthTable>,
        failover: Arc<FastFailover>,
        calls: Arc<Calls>,
        first_call: u64,
    ) -> Router {
        let refused = Arc::new(Notify::new());
        let (open_calls, wake) = (calls.clone(), refused.clone());
        let on_refused: OnRefused = Arc::new(move |call, term| {
            open_calls.mark_unsent(call, calls::Sent { term, stream: 0 });
            wake.notify_one();
        });
        Router {
            replica,
            reader,
            write_limit,
            auth,
            failover,
            calls,
            next_call: AtomicU64::new(first_call),
            outbox: Default::default(),
            on_refused,
            refused,
            unsent: Notify::new(),
            forwarder: Default::default(),
            streams: Default::default(),
            incarnation_proposal: Default::default(),
        }
    }

    /// The number for a new call.
    pub fn next_call(&self) -> u64 {
        self.next_call.fetch_add(1, Ordering::Relaxed)
    }
}
