//! The leases that a member creates for calls without one.
//!
//! A caller of etcd's Lock or Campaign may not know of such a lease. So the member renews it after the grant too, until the caller
//! disconnects or asks for the release. Then it is left to expire, because the holder may still be working.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::call::{Granted, RETRY_DELAY};
use super::request::ConnectionLifetime;
use holdfast_base::sync::until_true;
use holdfast_base::types::LeaseId;
use holdfast_node::{Caller, Node};

/// The key of a place, and the user that holds it. Another user's call, which the cluster refuses, must not end the renewals.
type Held = (Bytes, Option<String>);

#[derive(Default)]
pub struct ServerLeases {
    created: AtomicU64,
    /// Dropping a sender ends the renewals.
    renewed: Mutex<HashMap<Held, oneshot::Sender<()>>>,
}

impl ServerLeases {
    /// How many were created for etcd's calls since the member started.
    pub fn created(&self) -> u64 {
        self.created.load(Ordering::Relaxed)
    }

    pub(super) fn count(&self) {
        self.created.fetch_add(1, Ordering::Relaxed);
    }

    /// Renews the lease of `granted` in the background, as long as its key and the connection of its holder last.
    pub(super) fn keep(
        self: &Arc<Self>,
        node: &Arc<Node>,
        holder: &Caller,
        granted: &Granted,
        mut lifetime: ConnectionLifetime,
    ) {
        let held = (granted.key.clone(), holder.user().map(str::to_owned));
        let (sender, given_up) = oneshot::channel();
        self.renewed().insert(held.clone(), sender);
        let (leases, renewer, granted) = (self.clone(), node.clone(), granted.clone());
        node.replica.spawn(async move {
            let mut stopping = renewer.replica.stopping();
            let is_held = || {
                let record = renewer.replica.view().get(&granted.key);
                record.is_some_and(|it| it.create_revision() == granted.create_revision)
            };
            tokio::select! {
                biased;
                _ = given_up => {}
                // Nothing is ever sent on it. It closes with the connection.
                _ = lifetime.changed() => {}
                () = until_true(&mut stopping) => {}
                () = renew_while(&renewer, granted.lease, granted.lease_ttl_seconds, is_held) => {}
            }
            leases.renewed().remove(&held);
        });
    }

    /// Ends the renewals for `key`, before its release is proposed. If that fails, the lock then ends with its lease.
    pub fn give_up(&self, caller: &Caller, key: &Bytes) {
        let mut renewed = self.renewed();
        if !renewed.is_empty() {
            renewed.remove(&(key.clone(), caller.user().map(str::to_owned)));
        }
    }

    fn renewed(&self) -> MutexGuard<'_, HashMap<Held, oneshot::Sender<()>>> {
        self.renewed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Renews `lease` after each third of its TTL, and returns when it is no longer needed.
pub(super) async fn renew_while(
    node: &Node,
    lease: LeaseId,
    ttl_seconds: i64,
    is_needed: impl Fn() -> bool,
) {
    let interval = Duration::from_secs(ttl_seconds.unsigned_abs().max(1)) / 3;
    let mut pause = interval;
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, interval)).await;
        if !is_needed() {
            return;
        }
        if let Err(failure) = node.leases.lease_renew(lease).await {
            tracing::debug!(%failure, "the lease of a call was not renewed");
            pause = RETRY_DELAY;
        }
    }
}
