//! A Lock or Campaign call on the member that received it: what it creates, and how that is undone.
//!
//! The call joins the queue with one proposal, whose outcome this member is guaranteed to receive. The leader does not create the
//! key on its behalf. If the leader's response were lost, this member could not tell whether a key that it finds later belongs to
//! this call, or to an earlier one with the same lease which holds the lock.
//!
//! Invariant: whatever the call has created is either handed to its client by [`Call::answer`], or removed by [`Call::undo`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::leader::QueuedKey;
use super::place::Place;
use super::shared_claims::{ClaimRef, GrantedClaim, SharedClaims, StoredClaim};
use crate::QueueServices;
use holdfast_base::mutant;
use holdfast_base::types::LeaseId;
use holdfast_fairness::budget::CallMemory;
use holdfast_node::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{ANNOTATIONS_SINCE, Command, Join, Principal, Rejection, Reply};

/// The pause between two attempts to undo a call.
const UNDO_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long to retry an undo. After that, the key stays until its lease ends.
const UNDO_TIMEOUT: Duration = Duration::from_secs(60);

/// The request of a client to enter a queue.
#[derive(Debug)]
pub struct Request {
    /// The client, whose permissions apply. An undo runs with the server's own permissions.
    pub caller: Caller,
    pub name: Bytes,
    /// [`LeaseId::NONE`] lets the server create one.
    pub lease: LeaseId,
    /// Set for a campaign, which gives its value to an existing key too.
    pub value: Option<Bytes>,
    /// The client's name and address. Each is empty if it is unknown.
    pub owner: String,
    pub client: String,
    pub label: String,
    /// When the call must give up, so that the caller receives the response in time.
    pub until: Option<Instant>,
    /// Kept until the call is undone, so that cancelled calls count against the client budget, too.
    pub memory: CallMemory,
}

impl Request {
    pub(super) fn join(&self, lease: LeaseId) -> Join {
        let (value, rewrite) = (self.value.clone().unwrap_or_default(), self.value.is_some());
        let client = Some(self.client.clone());
        Join { value, rewrite, client, ..Join::new(self.name.clone(), lease) }
    }
}

/// A key that is first in its queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Granted {
    pub key: Bytes,
    pub lease: LeaseId,
    /// The create revision of the key, which is the fencing token.
    pub create_revision: i64,
    /// The store's revision when the call joined the queue. The key is older if an earlier call created it.
    pub joined_revision: i64,
    /// A revision at which the key is the first.
    pub revision: i64,
    /// The granted TTL of the lease.
    pub lease_ttl_seconds: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnterFailure {
    LeaseNotFound,
    /// The key was deleted or its lease ended while the call waited.
    Expired,
    /// Another client has released the place of a call of our own API, for this reason.
    Removed(String),
    /// The lock is not free, and the call does not wait.
    Busy,
    /// The caller's deadline is near, and the call has left the queue.
    DeadlineNear,
    /// The caller has stopped waiting, so it never receives this.
    Cancelled,
    Failed(Failure),
}

/// Sends the result of a call. A grant includes a channel on which the caller acknowledges it.
type ResponseSender =
    oneshot::Sender<Result<(Granted, GrantUndo, oneshot::Sender<()>), EnterFailure>>;

pub(super) struct Call {
    pub node: Arc<Node>,
    pub request: Request,
    started_at: Instant,
    /// `None` once the result is sent.
    response: Option<ResponseSender>,
    /// The lease, if this call has created it.
    server_lease: Option<LeaseId>,
    claims: Arc<SharedClaims>,
    /// The claim of this call on its key, from the join until the key is handed over or withdrawn.
    claim: Option<ClaimRef>,
}

impl Call {
    /// Returns the call, and its result for the handler. Dropping that cancels the call.
    pub fn new(
        queues: &QueueServices,
        request: Request,
    ) -> (Call, impl Future<Output = Result<(Granted, GrantUndo), EnterFailure>> + use<>) {
        let (sender, receiver) = oneshot::channel();
        let call = Call {
            node: queues.node.clone(),
            request,
            started_at: Instant::now(),
            response: Some(sender),
            server_lease: None,
            claims: queues.claims.clone(),
            claim: None,
        };
        let response = async {
            let stopped = |_| Err(EnterFailure::Failed(Failure::Stopping));
            let (granted, undo, ack) = receiver.await.unwrap_or_else(stopped)?;
            // The task waits for this, unless the member has stopped.
            let _ = ack.send(());
            Ok((granted, undo))
        };
        (call, response)
    }

    pub fn has_server_lease(&self) -> bool {
        self.server_lease.is_some()
    }

    pub fn is_cancelled(&self) -> bool {
        self.response.as_ref().is_none_or(ResponseSender::is_closed)
    }

    /// Returns the client's lease, or creates one with this TTL.
    pub async fn lease(&mut self, ttl_seconds: i64) -> Result<LeaseId, EnterFailure> {
        if !self.request.lease.is_none() {
            return Ok(self.request.lease);
        }
        let ttl_seconds = ttl_seconds.max(self.node.limits().min_lease_ttl_seconds);
        loop {
            let id = self.node.new_lease_id();
            let grant = Command::LeaseGrant { id, ttl_seconds, is_for_lock: true };
            // Boxed, so that the task of a call with a lease stays small.
            match Box::pin(self.node.logins.propose_for(self.request.caller.clone(), grant)).await {
                Ok(_) => return Ok(*self.server_lease.insert(id)),
                Err(Failure::Rejected(Rejection::LeaseExists(_))) => {}
                Err(failure) => return Err(EnterFailure::Failed(failure)),
            }
        }
    }

    /// Creates or finds the key, and claims it. `hold` is empty, except for a reentrant Acquire, which names each of its holds.
    ///
    /// Has no timeout and continues after a client disconnect, because only the outcome shows what was created.
    pub async fn join(&mut self, join: Join, hold: String) -> Result<Place, EnterFailure> {
        let lease = self.server_lease.unwrap_or(self.request.lease);
        let shared_by = (self.request.name.clone(), lease, hold);
        let shared = self.claim.insert(self.claims.share(shared_by, || self.node.new_claim()));
        let claim = shared.claim();
        let has_labels = self.node.replica.supports(ANNOTATIONS_SINCE);
        let label =
            if has_labels { std::mem::take(&mut self.request.label) } else { String::new() };
        let command = Command::Join(Join { claim: Some(claim.clone()), label, ..join });
        let applied = loop {
            let caller = &self.request.caller;
            match self.node.logins.propose_untimed_for(caller, &command).await {
                Ok(applied) => break applied,
                Err(Failure::Rejected(Rejection::LeaseNotFound(_))) => {
                    return Err(EnterFailure::LeaseNotFound);
                }
                // The key is in the queue, but not attached to this lease, so it cannot hold the lock.
                Err(Failure::Rejected(Rejection::Detached(_))) => {
                    return Err(EnterFailure::Expired);
                }
                // A snapshot covers the entry, so its outcome is unknown. A retry uses the same claim, so it cannot
                // add a second one. But it cannot tell whether the first attempt created the key; such a key stays
                // until its lease ends.
                Err(Failure::Unknown) => {}
                Err(failure) => return Err(EnterFailure::Failed(failure)),
            }
        };
        let queued = match applied.reply {
            Reply::Enqueued(queued) => queued,
            Reply::Busy => return Err(EnterFailure::Busy),
            other => unreachable!("an enqueue was answered with {other:?}"),
        };
        let (key, create_revision) = (queued.key, queued.create_revision);
        let claim = claim.on_key(queued.created);
        shared.record(StoredClaim { key: key.clone(), create_revision, claim });
        let place = Place {
            node: self.node.clone(),
            key: QueuedKey { key, create_revision, index: self.node.replica.applied_index() },
            lease,
            lease_ttl_seconds: queued.lease_ttl_seconds,
            has_server_lease: self.has_server_lease(),
            started_at: self.started_at,
            joined_revision: applied.revision,
            joined_as_holder: queued.first,
        };
        let joined_as_holder = queued.first && !place.is_behind_rw_mutex();
        Ok(Place { joined_as_holder, ..place })
    }

    /// Runs `granting`, unless the caller cancels first or its deadline is near.
    pub async fn unless_abandoned(
        &mut self,
        granting: impl Future<Output = Result<Granted, EnterFailure>>,
    ) -> Result<Granted, EnterFailure> {
        let response = self.response.as_mut().ok_or(EnterFailure::Cancelled)?;
        let deadline = OptionFuture::from(self.request.until.map(tokio::time::sleep_until));
        tokio::select! {
            biased;
            // First, so that no grant is sent too late.
            Some(()) = deadline => Err(EnterFailure::DeadlineNear),
            granted = granting => granted,
            () = response.closed() => Err(EnterFailure::Cancelled),
        }
    }

    /// Hands the granted key over to the handler. Fails if that is dropped before it has read the response.
    pub async fn answer(&mut self, granted: Granted) -> Result<(), EnterFailure> {
        let token = granted.create_revision;
        let (ack, acknowledged) = oneshot::channel();
        let (claim_sender, claim) = oneshot::channel();
        let undo = GrantUndo { node: self.node.clone(), server_lease: self.server_lease, claim };
        let response = self.response.take().ok_or(EnterFailure::Cancelled)?;
        if response.send(Ok((granted, undo, ack))).is_err() || acknowledged.await.is_err() {
            return Err(EnterFailure::Cancelled);
        }
        if let Some(claim) = self.claim.take() {
            let (unused, claim) = claim.grant(token);
            // Fails if the handler has dropped the `GrantUndo`.
            let _ = claim_sender.send(claim);
            self.withdraw_later(unused);
        }
        Ok(())
    }

    /// Makes the claim of this call last like that of a holder, so that no undo withdraws it.
    pub fn keep(&mut self, place: &Place) {
        let Some(claim) = self.claim.take() else { return };
        let (unused, _) = claim.grant(place.key.create_revision);
        self.withdraw_later(unused);
    }

    fn withdraw_later(&self, claims: Vec<StoredClaim>) {
        if !claims.is_empty() {
            let node = self.node.clone();
            self.node.replica.spawn(async move { withdraw(&node, claims).await });
        }
    }

    /// Reports `failure`, and removes what the call has created.
    ///
    /// While the member stops or is out of service, a key with the client's own lease stays, so that the client can retry on another
    /// member without losing its place. With `repetition_wait`, a member that stops withdraws its claim after that time. A repeated
    /// call has a claim of its own by then.
    pub async fn undo(&mut self, failure: EnterFailure, repetition_wait: Option<Duration>) {
        // A caller that receives `DeadlineNear` may assume that its key is gone, so that is sent after the removal. Any other
        // failure is sent at once.
        let is_deferred = failure == EnterFailure::DeadlineNear;
        if let Some(response) = self.response.take_if(|_| !is_deferred) {
            let _ = response.send(Err(failure));
        }
        // Boxed, so that the task of every call stays small.
        Box::pin(self.leave_queue(repetition_wait)).await;
        if let Some(response) = self.response.take() {
            let _ = response.send(Err(EnterFailure::DeadlineNear));
        }
    }

    /// Revokes a lease that the call has created, which deletes the key. Otherwise only withdraws its claim on the key, because
    /// another call with the same lease may depend on that.
    async fn leave_queue(&mut self, repetition_wait: Option<Duration>) {
        if mutant::is("cancelled-waiter-stays") {
            return;
        }
        let mut is_stopping = *self.node.replica.stopping().borrow();
        if mutant::is("stopping-member-leaves") {
            is_stopping = false;
        }
        let mut claims = self.claim.take().map(ClaimRef::end).unwrap_or_default();
        if let Some(id) = self.server_lease {
            propose_undo(&self.node, Command::revoke(id)).await;
            // A key that was put without the lease has survived that.
            let view = self.node.replica.view();
            claims.retain(|claim| view.get(&claim.key).is_some_and(|pair| pair.lease() != id));
        } else if self.node.replica.is_out_of_service() || claims.is_empty() {
            return;
        } else if is_stopping {
            let Some(wait) = repetition_wait else { return };
            tokio::time::sleep(wait).await;
        }
        withdraw(&self.node, claims).await;
    }
}

/// Undoes a grant that the client did not receive, as when it resets the stream while the response is on its way.
/// Dropping this leaves the grant unchanged.
pub struct GrantUndo {
    node: Arc<Node>,
    /// The lease, if the server created it.
    server_lease: Option<LeaseId>,
    claim: oneshot::Receiver<GrantedClaim>,
}

impl GrantUndo {
    /// Removes the client from the queue in the background, unless another of its calls depends on the same key.
    pub fn start(self) {
        let node = self.node.clone();
        let undoing = async move {
            match self.server_lease {
                Some(id) => propose_undo(&self.node, Command::revoke(id)).await,
                // If no claim arrives, the call's task undoes the grant itself.
                None => {
                    if let Ok(claim) = self.claim.await {
                        withdraw(&self.node, claim.end()).await;
                    }
                }
            }
        };
        if mutant::is("late-grant-stays") {
            return;
        }
        node.replica.spawn(undoing);
    }
}

async fn withdraw(node: &Node, claims: Vec<StoredClaim>) {
    for StoredClaim { key, create_revision, claim } in claims {
        propose_undo(node, Command::Withdraw { key, create_revision, claim }).await;
    }
}

async fn propose_undo(node: &Node, command: Command) {
    let attempts = async {
        loop {
            let by = Some(Principal::Server);
            match node.proposer.propose_untimed(by, &command).await {
                Ok(_) | Err(Failure::Rejected(_) | Failure::Stopping) => return,
                Err(failure) => tracing::debug!(%failure, "queue key not yet removed"),
            }
            tokio::time::sleep(UNDO_RETRY_DELAY).await;
        }
    };
    if tokio::time::timeout(UNDO_TIMEOUT, attempts).await.is_err() {
        tracing::warn!("a queue key could not be removed and stays until its lease ends");
    }
}
