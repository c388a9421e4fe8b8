//! A Lock or Campaign call on the member that received it.
//!
//! The call joins the queue with one proposal, whose outcome this member receives for certain. If other
//! places are before it, it waits on the leader until they have left. If the leader changes, the call waits
//! on the new one: its key is in the replicated queue and keeps its place.
//!
//! The call runs in a task of its own, which continues when the client disconnects: only this task knows
//! what the call has created, so only this task can undo it.
//!
//! The leader does not create the key on behalf of this member. If its answer were lost, this member could
//! not find out whether a key that it finds later belongs to this call, or to an earlier one of the same
//! session which holds the lock.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Queues;
use super::rules::{ServerLeases, UnlockRule};
use super::server::{self, Place, WaitResult};
use super::shared_claims::{ClaimRef, GrantedClaim, SharedClaims, StoredClaim};
use crate::machine::{
    Command, DeleteRange, Enqueue, Join, JoinKind, JoinWithClaim, Principal, Proclaim, Rejection,
    Reply, names_lease,
};
use crate::mutant;
use crate::node::{Caller, Failure, Node, until_true};
use crate::raft::frame;
use crate::types::{KeyRange, LeaseId};

/// The TTL of a lease that the server creates for a call without one. The same as for sessions in etcd.
pub const SESSION_TTL_SECONDS: i64 = 60;

/// The interval between two renewals of such a lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(SESSION_TTL_SECONDS as u64 / 3);

/// How much of a key is shown in log lines.
const KEY_BYTES_SHOWN: usize = 256;

/// The pause between two attempts to reach a leader, unless leadership changes earlier.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A grant must reach the client within this part of the lease's TTL: one third. Otherwise it is confirmed
/// again first.
const FRESH_DIVISOR: u32 = 3;
/// The pause between two attempts to undo a call.
const UNDO_PAUSE: Duration = Duration::from_millis(200);
/// After this time the key of an undone call is left until its lease ends.
const UNDO_TIMEOUT: Duration = Duration::from_secs(60);

/// Closed when the client's connection ends.
pub type ConnectionLifetime = tokio::sync::watch::Receiver<()>;

/// The request of a client to enter a queue.
#[derive(Debug)]
pub struct Request {
    /// The client, whose permissions apply. The call is undone with those of the cluster.
    pub caller: Caller,
    pub name: Bytes,
    /// [`LeaseId::NONE`] lets the server create one.
    pub lease: LeaseId,
    pub value: Bytes,
    /// Whether an existing key gets `value`: true for campaigns, false for locks.
    pub rewrite: bool,
    /// The client's address; empty if unknown.
    pub client: String,
    /// When the call must give up, so that the caller receives the answer in time.
    pub until: Option<Instant>,
    /// If set, a lease that the server created is renewed until this is closed.
    pub keep_while: Option<ConnectionLifetime>,
    /// Set for calls of our own API.
    pub options: Option<HoldfastOptions>,
}

/// Options of our own API that etcd's does not have.
#[derive(Debug)]
pub struct HoldfastOptions {
    pub owner: String,
    /// The TTL of a lease that the server creates.
    pub ttl_seconds: i64,
    /// The name of the hold, for a client that counts its holds; otherwise empty.
    pub hold: String,
    /// Acquires the lock at once or not at all.
    pub only_if_free: bool,
    /// Also renews a lease that the client gave, while the call waits.
    pub renew: bool,
    /// Receives the place of the call if it has to wait.
    pub joined: Option<oneshot::Sender<Joined>>,
}

/// The place of a waiting call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    pub create_revision: i64,
    pub lease: LeaseId,
    pub lease_ttl_seconds: i64,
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
    /// For a lease that the server created: a moment from which it has its full TTL.
    pub renewed: Option<Instant>,
    /// The granted TTL of the lease.
    pub lease_ttl_seconds: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnterFailure {
    LeaseNotFound,
    /// The key was deleted or its lease ended while the call waited.
    Expired,
    /// The lock is not free, and the call does not wait.
    Busy,
    /// The caller's deadline is near, and the call has left the queue.
    Overdue,
    Failed(Failure),
}

/// Undoes a grant that the client did not receive. Dropping this leaves the grant unchanged.
pub struct GrantUndo {
    node: Arc<Node>,
    /// The lease, if the server created it and the client can only know it from the grant.
    session: Option<LeaseId>,
    claim: oneshot::Receiver<GrantedClaim>,
}

impl GrantUndo {
    /// Removes the client from the queue, unless another of its calls depends on the same place. Does not
    /// wait for that.
    pub fn start(self) {
        let node = self.node.clone();
        let undoing = async move {
            match self.session {
                Some(id) => propose_undo(&self.node, Command::LeaseRevoke { id }).await,
                // Without a claim, the call's task is still running, and undoes the grant itself.
                None => {
                    if let Ok(claim) = self.claim.await {
                        withdraw(&self.node, claim.end()).await;
                    }
                }
            }
        };
        if !mutant::is("late-grant-stays") {
            node.background().spawn(undoing);
        }
    }
}

/// A grant comes with a channel for its acknowledgement.
type AnswerSender =
    oneshot::Sender<Result<(Granted, GrantUndo, oneshot::Sender<()>), EnterFailure>>;

/// Joins a queue, and returns when the call's key is the first. If the caller drops this future before it
/// has returned, the call is undone. After that, use the [`GrantUndo`].
pub async fn enter(
    queues: &Queues,
    request: Request,
) -> Result<(Granted, GrantUndo), EnterFailure> {
    let (answer, receiver) = oneshot::channel();
    let Queues { node, server_leases, claims, .. } = queues.clone();
    let (session, share) = (None, None);
    let task = Task { node, server_leases, claims, session, session_shown: false, share };
    let node = &queues.node;
    node.background().spawn(task.run(request, answer));
    let stopped = |_| Err(EnterFailure::Failed(Failure::Stopping));
    let (granted, undo, taken) = receiver.await.unwrap_or_else(stopped)?;
    // The task waits for this, unless the member has stopped.
    let _ = taken.send(());
    Ok((granted, undo))
}

struct Task {
    node: Arc<Node>,
    server_leases: Arc<ServerLeases>,
    /// The lease, if this call created it.
    session: Option<LeaseId>,
    /// Whether the client may have received that lease before the grant.
    session_shown: bool,
    claims: Arc<SharedClaims>,
    /// The claim on the key of this call.
    share: Option<ClaimRef>,
}

impl Task {
    async fn run(mut self, request: Request, mut answer: AnswerSender) {
        let keep_while = request.keep_while.clone();
        let entered = self.enter(request, &mut answer).await;
        let overdue = match entered {
            Some(Ok(granted)) => {
                let held = granted.clone();
                let (taken, is_taken) = oneshot::channel();
                let (claims, claim) = oneshot::channel();
                let session = self.session.filter(|_| !self.session_shown);
                let undo = GrantUndo { node: self.node.clone(), session, claim };
                // The caller may be dropped before it has read the answer.
                if answer.send(Ok((granted, undo, taken))).is_ok() && is_taken.await.is_ok() {
                    return self.keep(held, keep_while, claims).await;
                }
                None
            }
            // The answer is sent after the call has left the queue. If that takes too long, the caller's
            // own deadline ends its wait.
            Some(Err(EnterFailure::Overdue)) => Some(answer),
            Some(Err(failure)) => {
                // Send the answer first: the caller need not wait until the call is undone.
                let _ = answer.send(Err(failure));
                None
            }
            None => None,
        };
        if !mutant::is("cancelled-waiter-stays") {
            self.undo().await;
        }
        if let Some(answer) = overdue {
            let _ = answer.send(Err(EnterFailure::Overdue));
        }
    }

    /// Leaves the granted key to the caller, and sends its claim on the key to `claims`.
    async fn keep(
        mut self,
        held: Granted,
        keep_while: Option<ConnectionLifetime>,
        claims: oneshot::Sender<GrantedClaim>,
    ) {
        if let Some(share) = self.share.take() {
            let (left, claim) = share.grant(held.create_revision);
            // Fails if the caller has dropped the `GrantUndo`.
            let _ = claims.send(claim);
            withdraw(&self.node, left).await;
        }
        if let (Some(lease), Some(life)) = (self.session, keep_while) {
            renew_while_connected(&self.node, lease, &held, life).await;
        }
    }

    /// Returns `None` if the client has disconnected.
    async fn enter(
        &mut self,
        request: Request,
        answer: &mut AnswerSender,
    ) -> Option<Result<Granted, EnterFailure>> {
        let started_at = Instant::now();
        let Request { caller, name, lease, value, rewrite, client, options, until, .. } = request;
        let counts = options.is_none();
        let ttl_seconds =
            options.as_ref().map_or(SESSION_TTL_SECONDS, |options| options.ttl_seconds);
        let lease = match self.lease(&caller, lease, ttl_seconds, counts).await {
            Ok(lease) => lease,
            Err(failure) => return Some(Err(EnterFailure::Failed(failure))),
        };
        let hold = options.as_ref().map_or(String::new(), |options| options.hold.clone());
        let share = self.claims.share((name.clone(), lease, hold), || self.node.new_claim());
        let claim = share.claim();
        self.share = Some(share);
        let enqueue = Enqueue { name, lease, value, rewrite };
        let join = match &options {
            None => JoinKind::EnqueueFrom { enqueue, client },
            Some(options) => JoinKind::Join(Join {
                enqueue,
                owner: options.owner.clone(),
                client,
                session: self.session.is_some(),
                only_if_free: options.only_if_free,
            }),
        };
        let queued = self.enqueue(&caller, JoinWithClaim { claim, join }).await;
        let (place, lease_ttl_seconds, joined_revision, is_first) = match queued {
            Ok(queued) => queued,
            Err(failure) => return Some(Err(failure)),
        };
        let granted_on_join = is_first.then_some(joined_revision);
        let mut renewed = self.session;
        if let Some(options) = options.filter(|_| granted_on_join.is_none()) {
            if options.only_if_free {
                return Some(Err(EnterFailure::Busy));
            }
            renewed = renewed.or(options.renew.then_some(lease));
            if let Some(joined) = options.joined {
                self.session_shown = true;
                let create_revision = place.create_revision;
                // The receiver may have been dropped.
                let _ = joined.send(Joined { create_revision, lease, lease_ttl_seconds });
            }
        }
        let renewed = renewed.map(|lease| (lease, lease_ttl_seconds));
        let granting = async {
            let revision = match granted_on_join {
                Some(revision) => revision,
                None => self.wait(&place, renewed).await?,
            };
            let ttl = Duration::from_secs(lease_ttl_seconds.unsigned_abs());
            let certain =
                self.confirm(&place, lease, ttl, started_at, granted_on_join.is_none()).await?;
            Ok((revision, certain))
        };
        let granted = tokio::select! {
            biased;
            // First, so that no grant is sent too late.
            () = reached(until) => return Some(Err(EnterFailure::Overdue)),
            granted = granting => granted,
            () = answer.closed() => return None,
        };
        Some(granted.map(|(revision, certain)| Granted {
            key: place.key,
            lease,
            create_revision: place.create_revision,
            joined_revision,
            revision,
            renewed: self.session.map(|_| certain),
            lease_ttl_seconds,
        }))
    }

    /// Makes sure that a grant is valid before the client receives it. This member, the leader or the
    /// connection between them may have stalled since, and the next waiter may have the lock by now.
    /// Returns a moment from which the grant is certain.
    ///
    /// This member's own state is sufficient if the whole call took less than a third of the TTL. The grant
    /// came after the entry by which the call joined, so it is younger than the call; and a client that
    /// renews its lease every third of the TTL, as it must, had two thirds left at that time. Otherwise the
    /// state must be newer than the call, which takes a read barrier. For a call that waited with a lease
    /// that the server created, the lease is renewed in any case, because its TTL starts with the grant;
    /// this also confirms the grant.
    ///
    /// The clock may stop while the whole machine is suspended, and then nothing is noticed. As when the
    /// client itself is stopped, only fencing helps then.
    async fn confirm(
        &self,
        place: &Place,
        lease: LeaseId,
        ttl: Duration,
        started_at: Instant,
        waited: bool,
    ) -> Result<Instant, EnterFailure> {
        let has_new_lease = self.session.is_some();
        let is_fresh = |since: Instant| since.elapsed() < ttl / FRESH_DIVISOR;
        if mutant::is("grant-unconfirmed") {
            return Ok(started_at);
        }
        if is_fresh(started_at) && !(has_new_lease && waited) {
            // A call that did not wait was first after the entry that this member has just applied.
            let exists = !waited || self.is_attached_here(place, lease);
            return if exists { Ok(started_at) } else { Err(EnterFailure::Expired) };
        }
        loop {
            let since = Instant::now();
            let exists = match has_new_lease {
                true => self.node.lease_renew(lease).await.map(|ttl_seconds| ttl_seconds.is_some()),
                false => self.node.read_barrier().await.map(|()| true),
            };
            match exists {
                Ok(true) if self.is_attached_here(place, lease) => {
                    if is_fresh(since) {
                        return Ok(since);
                    }
                }
                Ok(_) => return Err(EnterFailure::Expired),
                Err(Failure::Stopping) => return Err(EnterFailure::Failed(Failure::Stopping)),
                Err(failure) => {
                    tracing::debug!(%failure, "a grant is not confirmed yet");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Whether the key of `place` exists on this member and is attached to `lease`. A key that is first
    /// stays the first as long as it exists.
    fn is_attached_here(&self, place: &Place, lease: LeaseId) -> bool {
        let record = self.node.view().get(&place.key);
        match record.filter(|record| record.create_revision() == place.create_revision) {
            Some(record) => record.lease() == lease || mutant::is("grant-without-lease"),
            None => mutant::is("grant-of-a-lost-key"),
        }
    }

    /// Returns the client's lease, or creates a new one.
    async fn lease(
        &mut self,
        caller: &Caller,
        given: LeaseId,
        ttl_seconds: i64,
        counts: bool,
    ) -> Result<LeaseId, Failure> {
        if !given.is_none() {
            return Ok(given);
        }
        loop {
            let id = self.node.new_lease_id();
            let ttl_seconds = ttl_seconds.max(self.node.limits().min_lease_ttl_seconds);
            let grant = Command::LeaseGrant { id, ttl_seconds };
            match self.node.propose_for(caller.clone(), grant).await {
                Ok(_) => {
                    self.session = Some(id);
                    if counts {
                        self.server_leases.count(self.node.clock().as_ref());
                    }
                    return Ok(id);
                }
                Err(Failure::Rejected(Rejection::LeaseExists(_))) => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Joins the queue. Returns the place, the TTL of the lease, the revision at which the call joined, and
    /// whether the place is the first at that revision.
    ///
    /// Waits as long as it takes, even if the client has disconnected: only the answer shows what was
    /// created.
    async fn enqueue(
        &mut self,
        caller: &Caller,
        claimed: JoinWithClaim,
    ) -> Result<(Place, i64, i64, bool), EnterFailure> {
        let claim = claimed.claim.clone();
        let command = Command::JoinWithClaim(claimed);
        loop {
            let applied = match self.node.propose_untimed_for(caller, command.clone()).await {
                Ok(applied) => applied,
                Err(Failure::Rejected(Rejection::LeaseNotFound(_))) => {
                    return Err(EnterFailure::LeaseNotFound);
                }
                // The key is in the queue, but not attached to this lease, so it cannot hold the lock.
                Err(Failure::Rejected(Rejection::Detached(_))) => {
                    return Err(EnterFailure::Expired);
                }
                // The entry is covered by a snapshot, so its outcome is unknown. Repeated with the same
                // claim, the call has at most one. If the first attempt created the key, this is not known
                // any more, and the key stays until its lease ends.
                Err(Failure::Unknown) => continue,
                Err(failure) => return Err(EnterFailure::Failed(failure)),
            };
            let queued = match applied.reply {
                Reply::Enqueued(queued) => queued,
                Reply::Busy => return Err(EnterFailure::Busy),
                other => unreachable!("an enqueue was answered with {other:?}"),
            };
            let place = Place {
                key: queued.key,
                create_revision: queued.create_revision,
                index: self.node.applied_index(),
            };
            if let Some(share) = &self.share {
                let (key, create_revision) = (place.key.clone(), place.create_revision);
                let claim = claim.on_key(queued.created);
                share.note(StoredClaim { key, create_revision, claim });
            }
            return Ok((place, queued.lease_ttl_seconds, applied.revision, queued.first));
        }
    }

    /// Waits on the leader until `place` is the first, and renews a lease meanwhile. Returns a revision at
    /// which it is the first.
    async fn wait(
        &self,
        place: &Place,
        renewed: Option<(LeaseId, i64)>,
    ) -> Result<i64, EnterFailure> {
        let renewing = async {
            match renewed {
                Some((lease, ttl_seconds)) => {
                    let is_new = self.session.is_some();
                    renew_while_waiting(&self.node, lease, ttl_seconds, is_new).await
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            result = self.wait_on_leaders(place) => result,
            never = renewing => never,
        }
    }

    async fn wait_on_leaders(&self, place: &Place) -> Result<i64, EnterFailure> {
        let mut roles = self.node.watch_role();
        let mut stopping = self.node.stopping();
        loop {
            let role = *roles.borrow_and_update();
            let result = tokio::select! {
                result = self.ask_leader(place) => result,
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
                    // So that the client sees the grant in reads on this member.
                    let applied = self.node.applied_up_to_entry(index).await;
                    return applied.map(|()| revision).map_err(EnterFailure::Failed);
                }
                WaitResult::Gone => return Err(EnterFailure::Expired),
                WaitResult::NotLeader => {}
            }
            tokio::select! {
                _ = roles.changed() => {}
                () = tokio::time::sleep(RETRY_PAUSE) => {}
            }
        }
    }

    async fn ask_leader(&self, place: &Place) -> WaitResult {
        let Some(leader) = self.node.role().leader else { return WaitResult::NotLeader };
        if leader == self.node.identity().member_id {
            return server::wait(&self.node, place).await;
        }
        let answer = async {
            let mut client = self.node.links_to(leader)?.queue();
            let answer = client.wait(frame::encode(place).ok()?).await.ok()?;
            frame::decode(answer.get_ref()).ok()
        };
        answer.await.unwrap_or(WaitResult::NotLeader)
    }

    /// Undoes the call. A lease that it has created is revoked, which deletes the key. Otherwise only its
    /// claim on the key is withdrawn, because another call with the same lease may depend on the key. This
    /// also applies to a created lease that the client may have received: it ends with the key if no other
    /// key is attached to it.
    ///
    /// While the member stops, a key with the client's own lease stays: the client asks another member and
    /// keeps its place.
    async fn undo(&mut self) {
        let stops = *self.node.stopping().borrow() && !mutant::is("stopping-member-leaves");
        let left = self.share.take().map(ClaimRef::end).unwrap_or_default();
        match self.session.filter(|_| !self.session_shown) {
            Some(id) => propose_undo(&self.node, Command::LeaseRevoke { id }).await,
            None if stops && self.session.is_none() => {}
            None => withdraw(&self.node, left).await,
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
            match node.propose_untimed(by, command.clone()).await {
                Ok(_) | Err(Failure::Rejected(_) | Failure::Stopping) => return,
                Err(failure) => tracing::debug!(%failure, "queue key not yet removed"),
            }
            tokio::time::sleep(UNDO_PAUSE).await;
        }
    };
    if tokio::time::timeout(UNDO_TIMEOUT, attempts).await.is_err() {
        tracing::warn!("a queue key could not be removed and stays until its lease ends");
    }
}

/// Waits until `deadline`; forever without one.
pub(super) async fn reached(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Renews the lease of a waiting call, so that it has its TTL at the time of the grant. A lease that is not
/// new may have little time left, and is renewed at once.
async fn renew_while_waiting<T>(node: &Node, lease: LeaseId, ttl_seconds: i64, is_new: bool) -> T {
    let interval = Duration::from_secs(ttl_seconds.unsigned_abs().max(1)) / 3;
    let mut pause = if is_new { interval } else { Duration::ZERO };
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, interval)).await;
        if let Err(failure) = node.lease_renew(lease).await {
            tracing::debug!(%failure, "lease of a waiting call not renewed");
            pause = RETRY_PAUSE;
        }
    }
}

/// Renews the lease of a granted call as long as its connection and its key exist. After that the lease is
/// left to expire, because the holder may still be at work.
async fn renew_while_connected(
    node: &Node,
    lease: LeaseId,
    held: &Granted,
    mut life: ConnectionLifetime,
) {
    let mut stopping = node.stopping();
    loop {
        tokio::select! {
            // Nothing is ever sent on it. It closes with the connection.
            _ = life.changed() => return,
            () = until_true(&mut stopping) => return,
            () = tokio::time::sleep(RENEW_INTERVAL) => {}
        }
        let record = node.view().get(&held.key);
        if record.is_none_or(|record| record.create_revision() != held.create_revision) {
            return;
        }
        match node.lease_renew(lease).await {
            Ok(Some(_)) => {}
            Ok(None) => return,
            Err(failure) => tracing::debug!(%failure, "lease of a connection not renewed"),
        }
    }
}

/// Releases a lock.
///
/// Returns whether a key was deleted. With [`UnlockRule::Strict`], only the key of a place in a queue is
/// deleted.
pub async fn unlock(queues: &Queues, caller: Caller, key: Bytes) -> Result<bool, Failure> {
    let node = &queues.node;
    let command = match queues.rules.unlock {
        UnlockRule::Strict => Command::Unlock { key: key.clone() },
        UnlockRule::Etcd => {
            let range = KeyRange::One(key.clone());
            Command::DeleteRange(DeleteRange { range, prev_kv: false })
        }
    };
    let released = match node.propose_for(caller, command).await?.reply {
        Reply::Left(left) => left,
        Reply::DeleteRange(reply) => reply.deleted > 0,
        other => unreachable!("an unlock was answered with {other:?}"),
    };
    if !released && is_detached(node, &key) {
        // The answer is OK, as for a key that does not exist.
        let shown = &key[..key.len().min(KEY_BYTES_SHOWN)];
        tracing::warn!(
            key = %shown.escape_ascii(),
            "an Unlock freed nothing: an application has put the lock's key again without its lease, \
             which blocks all waiters; delete the key to release the lock"
        );
    }
    Ok(released)
}

/// Whether `key` is in a queue but not attached to its lease.
fn is_detached(node: &Node, key: &[u8]) -> bool {
    let record = node.view().get(key);
    record.is_some_and(|record| node.is_place(&record) && !names_lease(key, record.lease()))
}

/// Changes the value of a leader's key. Returns whether the key leads, and the revision.
pub async fn proclaim(
    node: &Node,
    caller: Caller,
    proclaim: Proclaim,
) -> Result<(bool, i64), Failure> {
    let applied = node.propose_for(caller, Command::Proclaim(proclaim)).await?;
    match applied.reply {
        Reply::Proclaimed(leads) => Ok((leads, applied.revision)),
        other => unreachable!("a proclamation was answered with {other:?}"),
    }
}
