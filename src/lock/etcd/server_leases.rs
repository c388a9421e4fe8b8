//! The leases that a member creates for calls without one.
//!
//! The member renews such a lease while its call waits, and a last time at the grant. From then on only the caller can renew it.
//! An open connection does not prove that a holder lives: it may belong to a proxy, or the caller may never have seen the grant.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::place::RETRY_DELAY;
use holdfast_base::types::LeaseId;
use holdfast_node::Node;

/// The TTL of such a lease, unless the caller chooses one. It is that of a session in etcd.
pub const SERVER_LEASE_TTL_SECONDS: i64 = 60;

#[derive(Default)]
pub struct ServerLeases {
    created: AtomicU64,
}

impl ServerLeases {
    /// How many were created for etcd's calls since the member started.
    pub fn created(&self) -> u64 {
        self.created.load(Ordering::Relaxed)
    }

    pub(super) fn count(&self) {
        self.created.fetch_add(1, Ordering::Relaxed);
    }
}

/// Renews `lease` after each third of its TTL, until this future is dropped.
pub(super) async fn keep_alive(node: &Node, lease: LeaseId, ttl_seconds: i64) -> Infallible {
    let interval = Duration::from_secs(ttl_seconds.unsigned_abs().max(1)) / 3;
    loop {
        tokio::time::sleep(interval).await;
        while let Err(failure) = node.leases.lease_renew(lease).await {
            tracing::debug!(%failure, "the lease of a call was not renewed");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
