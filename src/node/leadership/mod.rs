//! The leader of the cluster, and changes of leadership.
//!
//! - [`tracking`]: the leader that this member follows;
//! - [`report`]: the log lines about leaders, the quorum, and a leader that commits nothing;
//! - [`wall_clock`]: the time of day;
//! - [`reluctance`]: which members would rather not lead;
//! - [`backlog`], [`candidates`]: whether this member is behind, and which others are caught up;
//! - [`rank`], [`succession`]: which member should lead, and the hand-over to it;
//! - [`heartbeats`], [`resignation`]: the leader's heartbeats, and what it does if no quorum answers them;
//! - [`failover`]: an election as soon as the leader's process has died;
//! - [`transfer`]: moves leadership on request, or when this member cannot lead any more.

mod backlog;
mod candidates;
pub(super) mod failover;
mod heartbeats;
pub(super) mod rank;
pub(super) mod reluctance;
mod report;
mod resignation;
mod succession;
mod tracking;
pub(super) mod transfer;
pub(super) mod wall_clock;

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};

use self::backlog::Backlog;
use self::succession::RankHistory;
use crate::membership::contacts::{Contacts, Pinger};
use holdfast_raft::confirmations::Confirmations;
use holdfast_raft::failover::FastFailover;
use holdfast_raft::replica::Replica;

/// Tracks the leader, and begins, keeps and ends this member's leadership.
pub struct Leadership {
    replica: Arc<Replica>,
    pinger: Arc<Pinger>,
    contacts: Arc<Contacts>,
    confirmations: Arc<Confirmations>,
    pub failover: Arc<FastFailover>,
    /// Locked while the membership is changed or a transfer begins, so that there is one at a time.
    change_lock: tokio::sync::Mutex<()>,
    /// Whether this member leads, but its entries have been waiting for long and none is committed.
    commits_nothing: tokio::sync::watch::Sender<bool>,
    /// The last term in which this member has begun a transfer, which ends its heartbeats.
    transferred_term: AtomicU64,
    /// Whether this member is about to stop.
    is_leaving: AtomicBool,
    backlog: Mutex<Backlog>,
    ranks: Mutex<RankHistory>,
    rank_changed: tokio::sync::Notify,
}

impl Leadership {
    pub fn new(
        pinger: Arc<Pinger>,
        confirmations: Arc<Confirmations>,
        failover: Arc<FastFailover>,
    ) -> Leadership {
        Leadership {
            replica: pinger.replica.clone(),
            contacts: pinger.contacts.clone(),
            pinger,
            confirmations,
            failover,
            change_lock: Default::default(),
            commits_nothing: Default::default(),
            transferred_term: Default::default(),
            is_leaving: Default::default(),
            backlog: Default::default(),
            ranks: Default::default(),
            rank_changed: Default::default(),
        }
    }
}
