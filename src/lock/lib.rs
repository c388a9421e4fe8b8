//! The Lock service, and Holdfast's own ways to take a lock.
//!
//! A lock is a queue of keys below its name, in the order of their creation. The first key holds the lock, and its create revision is
//! the *fencing token*. Each key is attached to its client's lease, so a client that dies leaves the queue when that expires. The
//! queue is replicated state (`state_machine/locks/`), and this crate has the calls that wait in it:
//!
//! ```text
//! any member                               leader
//! Lock --> call: proposes to join  ------> log: the key is appended to the queue
//!          asks to be told its turn -----> leader: waits until the key is the first
//!          checks the grant, answers <---- the entry that removes the key before it
//! ```
//!
//! Only that one call wakes. If the leader changes, the call asks the next one, and keeps its place. A lock cannot stop a holder that
//! is paused beyond its lease: only the token can.
//!
//! All ways to a lock share these queues:
//!
//! | module | serves |
//! | --- | --- |
//! | [`etcd`] | etcd's Lock and Unlock, and our own Acquire. **Start here.** Campaign in `election/` uses the same steps. |
//! | [`session`] | the stream Session, for all locks of a process, and its form for HTTP |
//! | [`http`] | `/v1/locks`, for scripts that take one lock over HTTP |
//! | [`jobs`] | the records of jobs that run once, for sessions and HTTP |
//! | [`inspect`] | listings, watches and the history |
//! | [`service`] | the Locks service of `holdfast.v1`, which passes its calls to the modules above, and to [`release`] |

pub mod etcd;
pub mod http;
pub mod inspect;
pub mod jobs;
pub mod release;
pub mod service;
pub mod session;
mod status;

use std::sync::Arc;

use etcd::rules::UnlockRule;
use etcd::server_leases::ServerLeases;
use etcd::shared_claims::SharedClaims;
use holdfast_node::Node;

/// The shared state of the services for locks and elections. Clones share everything.
#[derive(Clone)]
pub struct QueueServices {
    pub node: Arc<Node>,
    unlock_rule: UnlockRule,
    pub server_leases: Arc<ServerLeases>,
    claims: Arc<SharedClaims>,
}

impl QueueServices {
    pub fn new(node: Arc<Node>, unlock_rule: UnlockRule) -> QueueServices {
        QueueServices { node, unlock_rule, server_leases: Arc::default(), claims: Arc::default() }
    }
}
