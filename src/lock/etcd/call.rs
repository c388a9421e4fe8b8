//! A Lock or Campaign call on the member that received it.
//!
//! The call joins the queue with one proposal, whose outcome this member is guaranteed to receive. If other keys
//! are ahead of it, it waits on the leader until they are gone. If the leader changes, the call waits on the new
//! one: its key is in the replicated queue and keeps its place.
//!
//! The call runs in its own task, which outlives a client disconnect: only that task has a record of what the call
//! created, so only it can undo the call.
//!
//! The leader does not create the key on behalf of this member. If its response were lost, this member could
//! not find out whether a key that it finds later belongs to this call, or to an earlier one of the same
//! session which holds the lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::leader::{self, QueuedKey, WaitResult};
use super::request::{IfTaken, Request};
use super::rules::UnlockRule;
use super::server_leases::{SERVER_LEASE_TTL_SECONDS, ServerLeases, keep_alive};
use super::shared_claims::{ClaimRef, GrantedClaim, SharedClaims, StoredClaim};
use crate::QueueServices;
use crate::session::leader::loss::loss_from_release;
use holdfast_base::mutant;
use holdfast_base::sync::until_true;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_mvcc::DeleteRange;
use holdfast_node::{Caller, Node};
use holdfast_raft::frame;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    Command, EndingCall, Fenced, JoinWithClaim, KvWrite, Principal, Proclaim, Rejection, Reply,
    SessionRejection, WriteFrom, has_rw_mutex_before, queue_name,
};

/// The shortest pause between two attempts to reach a leader, unless leadership changes earlier.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A grant is fresh for `ttl / FRESH_DIVISOR`. An older grant is confirmed again before it is sent.
const FRESH_DIVISOR: u32 = 3;
/// The pause between two attempts to undo a call.
const UNDO_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long to retry an undo. After that, the key stays until its lease ends.
const UNDO_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member that stops keeps the places of etcd's calls, for their repetition at another member. It waits 3 s for its
/// tasks.
const REPETITION_WAIT: Duration = Duration::from_secs(2);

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
    Failed(Failure),
}

/// Undoes a grant that the client did not receive. Dropping this leaves the grant unchanged.
pub struct GrantUndo {
    node: Arc<Node>,
    /// The lease, if the server created it.
    session: Option<LeaseId>,
    claim: oneshot::Receiver<GrantedClaim>,
}

impl GrantUndo {
    /// Removes the client from the queue in the background, unless another of its calls depends on the same key.
    pub fn start(self) {
        let node = self.node.clone();
        let undoing = async move {
            match self.session {
                Some(id) => propose_undo(&self.node, Command::LeaseRevoke { id }).await,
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

/// Sends the result of a call. A grant includes a channel on which the caller acknowledges it.
type ResponseSender =
    oneshot::Sender<Result<(Granted, GrantUndo, oneshot::Sender<()>), EnterFailure>>;

/// Joins a queue, and returns when the call's key is the first. If the caller drops this future before it
/// has returned, the call is undone. After that, use the [`GrantUndo`].
///
/// A call of our own API fails with [`Failure::NoLeader`] when this member is leaderless, so that its client
/// continues on another member. A place on the client's own lease then stays.
pub async fn enter(
    queues: &QueueServices,
    request: Request,
) -> Result<(Granted, GrantUndo), EnterFailure> {
    let (response, mut receiver) = oneshot::channel();
    let QueueServices { node, server_leases, claims, .. } = queues.clone();
    let (session, share, is_sent_away) = (None, None, Arc::<AtomicBool>::default());
    let task =
        Task { node, server_leases, claims, session, share, is_sent_away: is_sent_away.clone() };
    let node = &queues.node;
    let (needs_leader, mut leaderless) = (!request.kind.is_etcd(), node.replica.watch_leaderless());
    if needs_leader && *leaderless.borrow() {
        return Err(EnterFailure::Failed(Failure::NoLeader));
    }
    node.replica.spawn(task.run(request, response));
    let stopped = |_| Err(EnterFailure::Failed(Failure::Stopping));
    let (granted, undo, ack) = tokio::select! {
        biased;
        entered = &mut receiver => entered.unwrap_or_else(stopped)?,
        () = until_true(&mut leaderless), if needs_leader => {
            is_sent_away.store(true, Ordering::Release);
            return Err(EnterFailure::Failed(Failure::NoLeader));
        }
    };
    // The task waits for this, unless the member has stopped.
    let _ = ack.send(());
    Ok((granted, undo))
}

/// The outcome of the entry that created or found the key of a call.
struct Joined {
    place: QueuedKey,
    lease_ttl_seconds: i64,
    revision: i64,
    /// Whether the place has its turn at that revision.
    has_turn: bool,
}

struct Task {
    node: Arc<Node>,
    server_leases: Arc<ServerLeases>,
    /// The lease, if this call created it.
    session: Option<LeaseId>,
    claims: Arc<SharedClaims>,
    /// The claim on the key of this call.
    share: Option<ClaimRef>,
    /// Set before the call is ended because this member is leaderless.
    is_sent_away: Arc<AtomicBool>,
}

impl Task {
    async fn run(mut self, request: Request, mut response: ResponseSender) {
        let (is_etcd, _memory) = (request.kind.is_etcd(), request.memory.clone());
        let entered = self.enter(request, &mut response).await;
        let deferred_response = match entered {
            Some(Ok(granted)) => {
                let token = granted.create_revision;
                let (ack, ack_receiver) = oneshot::channel();
                let (claims, claim) = oneshot::channel();
                let undo = GrantUndo { node: self.node.clone(), session: self.session, claim };
                // The caller may be dropped before it has read the response.
                if response.send(Ok((granted, undo, ack))).is_ok() && ack_receiver.await.is_ok() {
                    return self.hand_over(token, claims).await;
                }
                None
            }
            // The response is sent after the call has left the queue. If that takes too long, the caller's
            // own deadline ends its wait.
            Some(Err(EnterFailure::DeadlineNear)) => Some(response),
            Some(Err(failure)) => {
                // Send the response first: the caller need not wait until the call is undone.
                let _ = response.send(Err(failure));
                None
            }
            None => None,
        };
        self.undo(is_etcd).await;
        if let Some(response) = deferred_response {
            let _ = response.send(Err(EnterFailure::DeadlineNear));
        }
    }

    /// Hands the granted key over to the caller, and sends the caller's claim on it to `claims`.
    async fn hand_over(mut self, token: i64, claims: oneshot::Sender<GrantedClaim>) {
        if let Some(share) = self.share.take() {
            let (left, claim) = share.grant(token);
            // Fails if the caller has dropped the `GrantUndo`.
            let _ = claims.send(claim);
            withdraw(&self.node, left).await;
        }
    }

    /// Returns `None` if the client has disconnected.
    async fn enter(
        &mut self,
        mut request: Request,
        response: &mut ResponseSender,
    ) -> Option<Result<Granted, EnterFailure>> {
        let started_at = Instant::now();
        let lease = match self.lease(&request).await {
            Ok(lease) => lease,
            Err(failure) => return Some(Err(EnterFailure::Failed(failure))),
        };
        let shared_by = (request.name.clone(), lease, request.kind.hold().to_owned());
        let share = self.claims.share(shared_by, || self.node.new_claim());
        let join = request.join(lease, self.node.replica.cluster_version());
        let claimed = JoinWithClaim { claim: share.claim(), join };
        self.share = Some(share);
        let Joined { place, lease_ttl_seconds, revision: joined_revision, has_turn } =
            match self.enqueue(&request.caller, claimed).await {
                Ok(joined) => joined,
                Err(failure) => return Some(Err(failure)),
            };
        let is_behind_rw_mutex = self.is_behind_rw_mutex(&place);
        // Check and Watch would report its caller as the holder while the call still waits.
        if is_behind_rw_mutex && !request.kind.is_etcd() {
            let refusal = Rejection::from(SessionRejection::BesideRwMutex);
            return Some(Err(EnterFailure::Failed(refusal.into())));
        }
        // A call that has ended before its entry was applied keeps nothing: its client may be done with the lock.
        let may_keep_place = self.session.is_none() && !response.is_closed();
        if may_keep_place && request.kind.keeps_place() {
            self.keep_place(&place);
        }
        let has_turn = has_turn && !is_behind_rw_mutex;
        let granted_on_join = has_turn.then_some(joined_revision);
        match request.kind.replace_if_taken(IfTaken::Wait) {
            IfTaken::GiveUp if !has_turn => return Some(Err(EnterFailure::Busy)),
            IfTaken::Report(joined) if !has_turn => {
                // The receiver may have been dropped.
                let _ = joined.send(place.create_revision);
            }
            _ => {}
        }
        let granting = async {
            let revision = match granted_on_join {
                Some(revision) => revision,
                None => self.wait(&place, lease_ttl_seconds).await?,
            };
            let ttl = Duration::from_secs(lease_ttl_seconds.unsigned_abs());
            self.confirm(&place, lease, ttl, started_at, granted_on_join.is_none()).await?;
            Ok(revision)
        };
        let deadline = OptionFuture::from(request.until.map(tokio::time::sleep_until));
        let granted = tokio::select! {
            biased;
            // First, so that no grant is sent too late.
            Some(()) = deadline => return Some(Err(EnterFailure::DeadlineNear)),
            granted = granting => granted,
            () = response.closed() => {
                if may_keep_place && self.is_sent_away.load(Ordering::Acquire) {
                    self.keep_place(&place);
                }
                return None;
            }
        };
        if granted == Err(EnterFailure::Expired) && !request.kind.is_etcd() {
            return Some(Err(Box::pin(self.explain_end(&place)).await));
        }
        Some(granted.map(|revision| Granted {
            key: place.key,
            lease,
            create_revision: place.create_revision,
            joined_revision,
            revision,
            lease_ttl_seconds,
        }))
    }

    /// Makes the claim of this call last like that of a holder, so that no undo withdraws it.
    fn keep_place(&mut self, place: &QueuedKey) {
        let Some(share) = self.share.take() else { return };
        let (left, _) = share.grant(place.create_revision);
        if !left.is_empty() {
            let node = self.node.clone();
            self.node.replica.spawn(async move { withdraw(&node, left).await });
        }
    }

    /// Checks that a grant is still valid before it is sent. This member, the leader or the connection between them
    /// may have stalled, and the next waiter may hold the lock by now.
    ///
    /// - If the whole call took less than a third of the TTL, local state is enough. The grant happened during the
    ///   call, and a client that renews every third of the TTL, as it must, had two thirds left at that point.
    /// - Otherwise local state may be stale, so a read barrier comes first.
    /// - If the call waited with a server-created lease, that lease is always renewed, because its TTL counts from
    ///   the grant. The renewal also confirms the grant.
    ///
    /// A suspend of the whole machine may stop the clock and go undetected. As with a paused client, only fencing
    /// protects against that.
    async fn confirm(
        &self,
        place: &QueuedKey,
        lease: LeaseId,
        ttl: Duration,
        started_at: Instant,
        waited: bool,
    ) -> Result<(), EnterFailure> {
        let has_new_lease = self.session.is_some();
        let is_fresh = |since: Instant| since.elapsed() < ttl / FRESH_DIVISOR;
        if mutant::is("grant-unconfirmed") {
            return Ok(());
        }
        if is_fresh(started_at) && !(has_new_lease && waited) {
            // If the call did not wait, the entry that this member just applied already showed its key as first.
            let exists = !waited || self.is_attached_locally(place, lease);
            return if exists { Ok(()) } else { Err(EnterFailure::Expired) };
        }
        loop {
            let since = Instant::now();
            let exists = match has_new_lease {
                true => self
                    .node
                    .leases
                    .lease_renew_for(lease, &place.key)
                    .await
                    .map(|ttl| ttl.is_some()),
                false => self.node.reader.read_barrier().await.map(|()| true),
            };
            match exists {
                Ok(true) if self.is_attached_locally(place, lease) => {
                    if is_fresh(since) {
                        return Ok(());
                    }
                }
                Ok(_) => return Err(EnterFailure::Expired),
                Err(Failure::Stopping) => return Err(EnterFailure::Failed(Failure::Stopping)),
                Err(failure) => {
                    tracing::debug!(%failure, "a grant is not confirmed yet");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Whether the key of `place` exists on this member and is attached to `lease`. A key that is first
    /// stays the first as long as it exists.
    fn is_attached_locally(&self, place: &QueuedKey, lease: LeaseId) -> bool {
        let record = self.node.replica.view().get(&place.key);
        let record = record.filter(|record| record.create_revision() == place.create_revision);
        if mutant::is("grant-without-lease") && record.is_some() {
            return true;
        }
        if mutant::is("grant-of-a-lost-key") && record.is_none() {
            return true;
        }
        record.is_some_and(|record| record.lease() == lease)
    }

    /// Returns the client's lease, or creates a new one.
    async fn lease(&mut self, request: &Request) -> Result<LeaseId, Failure> {
        if !request.lease.is_none() {
            return Ok(request.lease);
        }
        let ttl_seconds =
            request.kind.terms().map_or(SERVER_LEASE_TTL_SECONDS, |terms| terms.ttl_seconds);
        loop {
            let id = self.node.new_lease_id();
            let ttl_seconds = ttl_seconds.max(self.node.limits().min_lease_ttl_seconds);
            let grant = Command::LeaseGrantForLock { id, ttl_seconds };
            match self.node.logins.propose_for(request.caller.clone(), grant).await {
                Ok(_) => {
                    self.session = Some(id);
                    if request.kind.is_etcd() {
                        self.server_leases.count();
                    }
                    return Ok(id);
                }
                Err(Failure::Rejected(Rejection::LeaseExists(_))) => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Joins the queue.
    ///
    /// Has no timeout and continues after a client disconnect, because only the outcome shows what was created.
    async fn enqueue(
        &mut self,
        caller: &Caller,
        claimed: JoinWithClaim,
    ) -> Result<Joined, EnterFailure> {
        let claim = claimed.claim.clone();
        let command = Command::JoinWithClaim(claimed);
        loop {
            let applied = match self.node.logins.propose_untimed_for(caller, command.clone()).await
            {
                Ok(applied) => applied,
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
                Err(Failure::Unknown) => continue,
                Err(failure) => return Err(EnterFailure::Failed(failure)),
            };
            let queued = match applied.reply {
                Reply::Enqueued(queued) => queued,
                Reply::Busy => return Err(EnterFailure::Busy),
                other => unreachable!("an enqueue was answered with {other:?}"),
            };
            let place = QueuedKey {
                key: queued.key,
                create_revision: queued.create_revision,
                index: self.node.replica.applied_index(),
            };
            if let Some(share) = &self.share {
                let (key, create_revision) = (place.key.clone(), place.create_revision);
                let claim = claim.on_key(queued.created);
                share.record(StoredClaim { key, create_revision, claim });
            }
            let (lease_ttl_seconds, revision) = (queued.lease_ttl_seconds, applied.revision);
            return Ok(Joined { place, lease_ttl_seconds, revision, has_turn: queued.first });
        }
    }

    /// Waits until `place` is the first, and meanwhile renews a lease that this call has created. Returns a revision at which it is
    /// the first.
    async fn wait(&self, place: &QueuedKey, ttl_seconds: i64) -> Result<i64, EnterFailure> {
        let renewing = async {
            let Some(lease) = self.session else { return std::future::pending().await };
            keep_alive(&self.node, lease, ttl_seconds).await
        };
        let waiting = async {
            let revision = self.wait_on_leaders(place).await?;
            Ok(revision.max(self.wait_for_rw_mutex(place).await?))
        };
        tokio::select! {
            result = waiting => result,
            never = renewing => match never {},
        }
    }

    /// Whether a user of etcd's `RWMutex` has come before `place`. This member has applied the entry of `place`, and so knows all of
    /// them.
    fn is_behind_rw_mutex(&self, place: &QueuedKey) -> bool {
        let name = queue_name(&place.key).unwrap_or_default();
        has_rw_mutex_before(&self.node.replica.view(), name, place.create_revision)
    }

    /// Waits for those users. Their keys are in no queue, so nothing announces their end. Returns the revision after it, or 0.
    async fn wait_for_rw_mutex(&self, place: &QueuedKey) -> Result<i64, EnterFailure> {
        if !self.is_behind_rw_mutex(place) {
            return Ok(0);
        }
        while self.is_behind_rw_mutex(place) {
            if *self.node.replica.stopping().borrow() {
                return Err(EnterFailure::Failed(Failure::Stopping));
            }
            let record = self.node.replica.view().get(&place.key);
            if record.is_none_or(|it| it.create_revision() != place.create_revision) {
                return Err(EnterFailure::Expired);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(self.node.replica.view().revision())
    }

    /// Why `place` is gone, for a caller of our own API.
    async fn explain_end(&self, place: &QueuedKey) -> EnterFailure {
        // The leader may have reported the end before this member has applied it. Without the barrier, only the reason is missing.
        _ = self.node.reader.read_barrier().await;
        let forced = self.node.forced_release_of(place.create_revision);
        forced.map_or(EnterFailure::Expired, |it| {
            EnterFailure::Removed(loss_from_release(&it).reason)
        })
    }

    async fn wait_on_leaders(&self, place: &QueuedKey) -> Result<i64, EnterFailure> {
        let mut roles = self.node.replica.watch_role();
        let mut stopping = self.node.replica.stopping();
        loop {
            let role = *roles.borrow_and_update();
            let result = tokio::select! {
                result = self.wait_on_current_leader(place) => result,
                // The previous leader may never answer.
                _ = roles.wait_for(|now| now.term != role.term || now.leader != role.leader) => {
                    continue;
                }
                () = until_true(&mut stopping) => {
                    return Err(EnterFailure::Failed(Failure::Stopping));
                }
            };
            match result {
                WaitResult::Granted { revision, index } => {
                    // Catch up first, so that the client's reads on this member reflect the grant.
                    let applied = self.node.replica.wait_applied_with_timeout(index).await;
                    return applied.map(|()| revision).map_err(EnterFailure::Failed);
                }
                WaitResult::Gone => return Err(EnterFailure::Expired),
                WaitResult::NotLeader => {}
            }
            let is_reachable = async {
                // A leader may respond and still refuse the wait.
                tokio::time::sleep(RETRY_DELAY).await;
                self.node.reader.until_leader_responds().await;
            };
            tokio::select! {
                _ = roles.changed() => {}
                () = is_reachable => {}
                () = until_true(&mut stopping) => {}
            }
        }
    }

    async fn wait_on_current_leader(&self, place: &QueuedKey) -> WaitResult {
        let Some(leader) = self.node.replica.role().leader else { return WaitResult::NotLeader };
        if leader == self.node.identity().member_id {
            return leader::wait(&self.node, place).await;
        }
        let response = async {
            let mut client = self.node.replica.links_to(leader)?.queue();
            let response = client.wait(frame::encode(place).ok()?).await.ok()?;
            frame::decode(response.get_ref()).ok()
        };
        response.await.unwrap_or(WaitResult::NotLeader)
    }

    /// Undoes the call. If it created a lease, revokes that, which deletes the key. Otherwise only withdraws its claim on the
    /// key, because another call with the same lease may depend on the key.
    ///
    /// During shutdown and out of service, a key with the client's own lease stays, so that the client can retry on
    /// another member without losing its place. Many of etcd's clients do not, and their place would later hold the lock. So a
    /// member that stops withdraws their claims after all. A repeated call has a claim of its own by then.
    async fn undo(&mut self, is_etcd: bool) {
        if mutant::is("cancelled-waiter-stays") {
            return;
        }
        let mut is_stopping = *self.node.replica.stopping().borrow();
        if mutant::is("stopping-member-leaves") {
            is_stopping = false;
        }
        let mut left = self.share.take().map(ClaimRef::end).unwrap_or_default();
        match self.session {
            Some(id) => {
                propose_undo(&self.node, Command::LeaseRevoke { id }).await;
                // A key that was put without the lease has survived that.
                left.retain(|claim| self.node.replica.view().get(&claim.key).is_some());
                withdraw(&self.node, left).await;
            }
            None if self.node.replica.is_out_of_service() => {}
            None if !is_stopping => withdraw(&self.node, left).await,
            None if is_etcd && !left.is_empty() => {
                tokio::time::sleep(REPETITION_WAIT).await;
                withdraw(&self.node, left).await;
            }
            None => {}
        }
    }
}

async fn withdraw(node: &Node, left: Vec<StoredClaim>) {
    for StoredClaim { key, create_revision, claim } in left {
        propose_undo(node, Command::Withdraw { key, create_revision, claim }).await;
    }
}

async fn propose_undo(node: &Node, command: Command) {
    let attempts = async {
        loop {
            let by = Some(Principal::Server);
            match node.proposer.propose_untimed(by, command.clone()).await {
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

/// Releases a lock. `client` is the caller's address.
///
/// Returns whether a key was deleted. With [`UnlockRule::Strict`], only the key of a place in a queue is
/// deleted.
pub async fn unlock(
    queues: &QueueServices,
    caller: Caller,
    key: Bytes,
    client: String,
) -> Result<bool, Failure> {
    let node = &queues.node;
    let command = match queues.unlock_rule {
        UnlockRule::Strict => EndingCall::Unlock { key }.by(client),
        // A plain delete would leave a lease that the server has created.
        UnlockRule::Etcd
            if node.replica.machine().place_info(&key).is_some_and(|it| it.session) =>
        {
            EndingCall::Unlock { key }.by(client)
        }
        UnlockRule::Etcd => {
            let range = KeyRange::One(key);
            let delete = DeleteRange { range, prev_kv: false };
            let write = Fenced { fences: Vec::new(), write: KvWrite::DeleteRange(delete) };
            Command::WriteFrom(WriteFrom { client, write })
        }
    };
    match node.logins.propose_for(caller, command).await?.reply {
        Reply::Left(left) => Ok(left),
        Reply::DeleteRange(reply) => Ok(reply.deleted > 0),
        other => unreachable!("an unlock was answered with {other:?}"),
    }
}

/// Changes the value of a leader's key. Returns whether the key is the leader, and the revision.
pub async fn proclaim(
    node: &Node,
    caller: Caller,
    proclaim: Proclaim,
) -> Result<(bool, i64), Failure> {
    let applied = node.logins.propose_for(caller, Command::Proclaim(proclaim)).await?;
    match applied.reply {
        Reply::Proclaimed(is_leader) => Ok((is_leader, applied.revision)),
        other => unreachable!("a proclamation was answered with {other:?}"),
    }
}
