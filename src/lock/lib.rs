//! Locks and elections: waiting calls, and how they continue when the leader changes.
//!
//! The queue itself is replicated state (`state_machine/locks/`): keys below its name, ordered by create
//! revision. A Lock or Campaign call joins the queue with one command. It is granted by the entry that
//! makes its key the first. When the leader applies that entry, its waiters (`node/waiters.rs`) are
//! notified, and only this call wakes.
//!
//! - [`request`]: the kinds of call;
//! - [`call`]: the call on the member that received it. It joins the queue, waits on the leader, asks the
//!   next leader when leadership changes, and cleans up when the client disconnects;
//! - [`leader`]: the wait on the leader;
//! - [`peer_service`]: the connection between the two;
//! - [`shared_claims`]: which calls of this member depend on the same key;
//! - [`locks`]: the operations of our own Locks API;
//! - [`hold`]: a lease, a lock and its notifications in one stream;
//! - [`session`]: all locks of a client in one stream, which the leader serves;
//! - [`polled`]: a session with one request and no stream, for callers over plain HTTP;
//! - [`endings`]: the addresses and causes for the history of locks;
//! - [`returning`]: which calls are exempt from their user's share;
//! - [`rules`]: the operator's settings for etcd's services, and the leases that the server creates for them;
//! - [`election`]: reads and observes the leader of an election.

pub mod call;
pub mod etcd_service;
pub mod hold;
pub mod http;
pub mod leader;
pub mod locks;
pub mod peer_service;
pub mod polled;
pub mod request;
pub mod returning;
pub mod rules;
pub mod services;
pub mod session;
mod shared_claims;

use std::sync::Arc;

use holdfast_node::Node;
use rules::{Rules, ServerLeases};
use shared_claims::SharedClaims;

/// The shared state of the services for locks and elections. Clones share everything.
#[derive(Clone)]
pub struct QueueServices {
    pub node: Arc<Node>,
    pub rules: Rules,
    pub server_leases: Arc<ServerLeases>,
    claims: Arc<SharedClaims>,
}

impl QueueServices {
    pub fn new(node: Arc<Node>, rules: Rules) -> QueueServices {
        QueueServices { node, rules, server_leases: Arc::default(), claims: Arc::default() }
    }
}
