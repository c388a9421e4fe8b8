//! The leader of the cluster, and changes of leadership.
//!
//! - [`role`], [`tracking`]: the leader that this member follows;
//! - [`report`]: the log lines about leaders, the quorum, and a leader that commits nothing;
//! - [`clock`], [`wall_clock`]: cluster time on the leader, and the time of day;
//! - [`reluctance`]: which members would rather not lead;
//! - [`heartbeats`], [`resignation`]: the leader's heartbeats, and what it does if no quorum answers them;
//! - [`failover`]: an election as soon as the leader's process has died;
//! - [`transfer`]: moves leadership on request, or when this member cannot lead any more.

mod clock;
pub(super) mod failover;
mod heartbeats;
pub(super) mod reluctance;
mod report;
mod resignation;
pub(super) mod role;
mod tracking;
pub(super) mod transfer;
mod wall_clock;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use tokio::sync::watch;

use holdfast_replication::raft::failover::FastFailover;

pub(super) struct LeadershipState {
    pub reluctance: reluctance::Reluctance,
    pub failover: Arc<FastFailover>,
    /// Whether this member has a leader that a quorum follows.
    pub has_leader: watch::Receiver<bool>,
    /// Whether this member leads, but its entries have been waiting for long and none is committed.
    pub commits_nothing: AtomicBool,
    /// The last term in which this member has begun a transfer, which ends its heartbeats.
    pub transferred_term: AtomicU64,
}
