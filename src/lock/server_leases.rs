//! The leases that a member creates for calls without one.
//!
//! A caller of etcd's Lock or Campaign may not know of such a lease. So the member renews it after the grant too, until the caller
//! disconnects, asks for the release, or loses its right to the key. Then it is left to expire, because the holder may still be working.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::call::{Granted, RETRY_DELAY};
use holdfast_base::sync::locked;
use holdfast_base::sync::until_true;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_grpc::connection::{Connection, Lifetime};
use holdfast_node::{Caller, Node};
use holdfast_state_machine::{Principal, Right};

struct Holder {
    user: Option<String>,
    connection: Lifetime,
    /// Dropping it ends the renewals.
    _renewing: oneshot::Sender<()>,
}

#[derive(Default)]
pub struct ServerLeases {
    created: AtomicU64,
    /// By the keys of their places.
    renewed: Mutex<HashMap<Bytes, Holder>>,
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
        connection: Lifetime,
    ) {
        let user = holder.user().map(str::to_owned);
        let (_renewing, given_up) = oneshot::channel();
        let holder = Holder { user: user.clone(), connection: connection.clone(), _renewing };
        locked(&self.renewed).insert(granted.key.clone(), holder);
        let (leases, renewer, granted) = (self.clone(), node.clone(), granted.clone());
        node.replica.spawn(async move {
            let mut stopping = renewer.replica.stopping();
            let is_held = || {
                let record = renewer.replica.view().get(&granted.key);
                record.is_some_and(|it| it.create_revision() == granted.create_revision)
                    && may_write(&renewer, user.as_deref(), &granted.key)
            };
            tokio::select! {
                biased;
                _ = given_up => {}
                () = connection.carry_lock() => {}
                () = until_true(&mut stopping) => {}
                () = renew_while(&renewer, granted.lease, granted.lease_ttl_seconds, is_held) => {}
            }
            locked(&leases.renewed).remove(&granted.key);
        });
    }

    /// Authenticates a call that releases `key`, by `login`. If it comes from the holder's connection or user, the renewals end, so that
    /// the lock ends with its lease even if the login or the release fails.
    pub async fn give_up<E>(
        &self,
        key: &[u8],
        connection: &Connection,
        login: impl Future<Output = Result<Caller, E>>,
    ) -> Result<Caller, E> {
        self.end_renewals(key, |holder| connection.lifetime.as_ref() == Some(&holder.connection));
        let caller = login.await?;
        self.end_renewals(key, |holder| holder.user.as_deref() == caller.user());
        Ok(caller)
    }

    fn end_renewals(&self, key: &[u8], is_caller: impl Fn(&Holder) -> bool) {
        let mut renewed = locked(&self.renewed);
        if renewed.get(key).is_some_and(is_caller) {
            renewed.remove(key);
        }
    }
}

/// Whether `user` has that right now, whatever has become of its login.
fn may_write(node: &Node, user: Option<&str>, key: &Bytes) -> bool {
    let machine = node.replica.machine();
    let auth = machine.auth();
    let user =
        user.map(|name| Principal::User { name: name.to_owned(), auth_revision: auth.revision() });
    let key = KeyRange::One(key.clone());
    auth.access(user.as_ref()).is_ok_and(|access| access.range(Right::Write, &key).is_ok())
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
