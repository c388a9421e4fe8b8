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
//! | a client calls | served by | and by |
//! | --- | --- | --- |
//! | etcd's Lock and Unlock | [`etcd_service`] | [`call`] |
//! | Acquire, Release and the listings of `holdfast.v1` | [`services`] | [`locks`], [`call`] |
//! | the stream Session, for all locks of a process | [`services::session`] | [`session`], on the leader |
//! | `/v1/locks`, over plain HTTP | [`http`] | [`polled`] |
//!
//! | module | |
//! | --- | --- |
//! | [`request`] | the kinds of call |
//! | [`leader`], [`peer_service`] | the wait on the leader, and how a follower asks for it |
//! | [`shared_claims`] | which calls of this member depend on the same key |
//! | [`once`] | the record of a job that runs once, for sessions and HTTP |
//! | [`endings`] | the losses that holders report |
//! | [`returning`] | which calls are exempt from their user's share |
//! | [`server_leases`] | the leases of calls that bring none |
//! | [`rules`] | the operator's setting for Unlock |

pub mod call;
mod endings;
pub mod etcd_service;
pub mod http;
pub mod leader;
pub mod locks;
pub mod once;
pub mod peer_service;
pub mod polled;
pub mod request;
pub mod returning;
pub mod rules;
pub mod server_leases;
pub mod services;
pub mod session;
mod shared_claims;
pub mod watch;

use std::sync::Arc;

use holdfast_node::Node;
use rules::UnlockRule;
use server_leases::ServerLeases;
use shared_claims::SharedClaims;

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
