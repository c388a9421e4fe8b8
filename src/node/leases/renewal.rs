//! Renews leases.
//!
//! Each keep-alive is replicated as an entry. So its answer proves that the leader still led, and every later leader
//! has the renewal. All keep-alives that arrive while one such entry is in flight share the next.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::FutureExt;
use tokio::sync::{Notify, oneshot};

use crate::machine::{Command, Reply};
use crate::mutant;
use crate::node::{Failure, Node, locked};
use crate::types::LeaseId;

/// The maximum of renewals in one entry.
const RENEWALS_PER_ENTRY: usize = 10_000;

type RenewalResult = Result<Option<i64>, Failure>;

type PendingRenewals = Vec<(LeaseId, oneshot::Sender<RenewalResult>)>;

/// Keep-alives that wait for the next entry. Their number is limited by the calls that make them.
pub struct Renewals {
    /// `None` once the task that proposes them has ended.
    waiting: Mutex<Option<PendingRenewals>>,
    arrived: Notify,
}

impl Default for Renewals {
    fn default() -> Renewals {
        Renewals { waiting: Mutex::new(Some(Vec::new())), arrived: Notify::new() }
    }
}

impl Renewals {
    fn take(&self) -> PendingRenewals {
        locked(&self.waiting).as_mut().map(std::mem::take).unwrap_or_default()
    }
}

/// When dropped, ends all waiting and later renewals with [`Failure::Stopping`].
struct CloseOnDrop<'a>(&'a Renewals);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        *locked(&self.0.waiting) = None;
    }
}

/// A renewal in flight. If it is dropped, the lease may still be renewed.
pub struct Renewal(oneshot::Receiver<RenewalResult>);

impl Future for Renewal {
    type Output = RenewalResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<RenewalResult> {
        self.0.poll_unpin(context).map(|renewed| renewed.unwrap_or(Err(Failure::Stopping)))
    }
}

impl Node {
    /// Renews lease `id` for its full TTL. Returns the granted TTL in seconds, or `None` if the lease does not exist.
    ///
    /// Waits for at most one entry of other renewals and then its own, each with the server's call timeout.
    pub fn lease_renew(&self, id: LeaseId) -> Renewal {
        let (sender, renewal) = oneshot::channel();
        // If the renewal task has ended, `sender` is dropped and the renewal fails with `Failure::Stopping`.
        if let Some(waiting) = &mut *locked(&self.renewals.waiting) {
            waiting.push((id, sender));
            self.renewals.arrived.notify_one();
        }
        Renewal(renewal)
    }

    /// Proposes the waiting renewals, entry by entry. Runs as long as the member.
    pub(in crate::node) async fn run_lease_renewal(self: Arc<Self>) {
        let _closing = CloseOnDrop(&self.renewals);
        loop {
            self.renewals.arrived.notified().await;
            let mut waiting = self.renewals.take();
            while !waiting.is_empty() {
                let rest = waiting.split_off(waiting.len().min(RENEWALS_PER_ENTRY));
                self.renew_batch(waiting).await;
                waiting = rest;
            }
        }
    }

    async fn renew_batch(&self, mut waiting: PendingRenewals) {
        waiting.retain(|(_, sender)| !sender.is_closed());
        if waiting.is_empty() {
            return;
        }
        waiting.sort_unstable_by_key(|(id, _)| *id);
        if mutant::is("renewal-unproposed") {
            waiting.into_iter().for_each(|(_, sender)| _ = sender.send(Ok(Some(1))));
            return;
        }
        let mut ids: Vec<LeaseId> = waiting.iter().map(|(id, _)| *id).collect();
        ids.dedup();
        let result = self
            .with_timeout(self.propose_untimed(None, Command::LeaseRenew { ids: ids.clone() }))
            .await
            .map(|applied| match applied.reply {
                Reply::LeaseRenewed(granted) => granted,
                other => unreachable!("a renewal was answered with {other:?}"),
            });
        let mut at = 0;
        for (id, sender) in waiting {
            at += usize::from(ids[at] != id);
            // Fails if the caller has stopped waiting.
            let _ = sender.send(result.as_ref().map(|granted| granted[at]).map_err(Clone::clone));
        }
    }
}
