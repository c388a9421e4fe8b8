//! A session with one request and no stream: its caller acquires, renews and releases by separate calls, at any member.
//!
//! The ids of the lease and the request are hashes of the caller's secret. So the cluster stores nothing else, a listing
//! does not reveal the secret, and a repeated call finds its place.
//!
//! A repeated call attaches with a higher epoch, after which the earlier call can no longer close the session. A call
//! that finds the lock granted never closes it, because the earlier call may have reported that grant.

use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use super::locks::NotGranted;
use crate::machine::{
    AuthRejection, Command, Enter, HeldPlace, Rejection, ReleaseRequest, Reply, RequestStanding,
    RequestState, Right, SessionAction, SessionCommand, SessionRejection, Want,
};
use crate::node::{Caller, Failure, Node, until_true};
use crate::types::LeaseId;

/// A waiter reads its state this often, because an installed snapshot sends no notification.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a member tries to remove an abandoned place during an outage. Afterwards it ends with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(300);
const CLOSE_PAUSE: Duration = Duration::from_millis(200);

/// The session of one caller.
#[derive(Clone)]
pub struct Polled {
    node: Arc<Node>,
    caller: Caller,
    lease: LeaseId,
    id: u64,
}

pub struct Wish {
    pub want: Want,
    pub owner: String,
    pub client: String,
    pub ttl_seconds: i64,
    pub wait: Duration,
    /// How long the place stays after a call that was not granted.
    pub keep: Duration,
}

pub struct Grant {
    pub token: i64,
    pub place: HeldPlace,
    pub ttl_seconds: i64,
    /// The lease lasts for its TTL from this time at least.
    pub renewed_at: Instant,
    pub asked: Option<ReleaseRequest>,
}

pub type Acquired = Result<Grant, Box<NotGranted>>;

impl Polled {
    pub fn new(node: Arc<Node>, caller: Caller, secret: u128) -> Polled {
        let hash = Sha256::digest(secret.to_be_bytes());
        let number = |at: usize| {
            (u64::from_be_bytes(hash[at..at + 8].try_into().expect("8 bytes")) >> 1).max(1)
        };
        Polled { node, caller, lease: LeaseId(number(0).cast_signed()), id: number(8) }
    }

    /// Takes the lock or waits for it. Its task keeps `permit`, and removes the place even if this future is dropped.
    pub async fn acquire(
        self,
        wish: Wish,
        permit: impl Send + 'static,
    ) -> Result<Acquired, Failure> {
        let (answer, answered) = oneshot::channel();
        self.node.clone().spawn(async move {
            self.serve(&wish, answer).await;
            drop(permit);
        });
        answered.await.unwrap_or(Err(Failure::Stopping))
    }

    async fn serve(&self, wish: &Wish, mut answer: oneshot::Sender<Result<Acquired, Failure>>) {
        let deadline = Instant::now() + wish.wait;
        let (was_granted, (epoch, opened)) = (self.granted().is_some(), self.open(wish).await);
        if let Err(failure) = opened {
            let is_unknown = !matches!(failure, Failure::Rejected(_));
            _ = answer.send(Err(failure));
            // If this call has taken the session over after all, the earlier one no longer removes its place.
            if is_unknown && !was_granted && self.catch_up().await && self.granted().is_none() {
                self.close_after(wish.keep, epoch).await;
            }
            return;
        }
        let may_close = self.granted().is_none();
        let mut stopping = self.node.stopping();
        let acquired = tokio::select! {
            biased;
            () = until_true(&mut stopping) => Err(Failure::Stopping),
            () = answer.closed() => Err(Failure::Unknown),
            acquired = self.wait(wish, epoch, deadline) => acquired,
        };
        let is_granted = matches!(acquired, Ok(Ok(_)));
        // Before the answer, so that the caller's next try does not find this place ahead of it.
        let is_closed = may_close
            && wish.keep.is_zero()
            && matches!(acquired, Ok(Err(_)))
            && self.propose(epoch, SessionAction::Close).await.is_ok();
        let is_delivered = answer.send(acquired).is_ok();
        if may_close && !is_closed && !(is_granted && is_delivered) {
            self.close_after(wish.keep, epoch).await;
        }
    }

    /// Opens the session, or takes it over from an earlier call. Returns the epoch.
    async fn open(&self, wish: &Wish) -> (u64, Result<Reply, Failure>) {
        let ttl_seconds = wish.ttl_seconds.max(self.node.limits().min_lease_ttl_seconds);
        let (owner, client) = (wish.owner.clone(), wish.client.clone());
        // Random, so that no command for an earlier session with this secret applies to this one.
        let first = self.node.new_claim() >> 1;
        match self.propose(first, SessionAction::Open { ttl_seconds, owner, client }).await {
            Err(refused @ Failure::Rejected(_)) => {
                let Some(epoch) = self.node.session_epoch(self.lease) else {
                    return (first, Err(refused));
                };
                if let Err(denied) = self.node.check_lease(&self.caller, Right::Write, self.lease) {
                    return (first, Err(denied));
                }
                let (epoch, client) = (epoch.saturating_add(1), wish.client.clone());
                (epoch, self.propose(epoch, SessionAction::Attach { client }).await)
            }
            opened => (first, opened),
        }
    }

    /// Waits out an outage if the session has a place. Returns whether this member is up to date.
    async fn catch_up(&self) -> bool {
        let began = Instant::now();
        while self.state().is_some() && began.elapsed() < CLOSE_TIMEOUT {
            match self.node.read_barrier().await {
                Ok(()) => return true,
                Err(Failure::Stopping) => break,
                Err(_) => sleep(CLOSE_PAUSE).await,
            }
        }
        false
    }

    async fn wait(&self, wish: &Wish, epoch: u64, deadline: Instant) -> Result<Acquired, Failure> {
        let (node, changes) = (&self.node, self.node.changed_requests(self.lease));
        let busy = |token| Ok(Err(Box::new(NotGranted::read_local(node, &wish.want.name, token))));
        if self.state().is_none() {
            let (wants, only_if_free) =
                (vec![wish.want.clone()], (wish.wait + wish.keep).is_zero());
            let enter = Enter { id: self.id, wants, only_if_free, plain_keys: false };
            if let Reply::Busy = self.propose(epoch, SessionAction::Enter(enter)).await? {
                return busy(None);
            }
        }
        let interval = Duration::from_secs(wish.ttl_seconds.unsigned_abs()) / 3;
        let (mut renew_at, mut leaderless) = (Instant::now() + interval, node.watch_leaderless());
        loop {
            let is_over = Instant::now() >= deadline;
            if is_over || Instant::now() >= renew_at {
                renew_at = Instant::now() + interval;
                self.renew_lease().await?;
            }
            let state = self.state().ok_or(Rejection::from(SessionRejection::Ended))?;
            if state.standing != RequestStanding::Waiting {
                let grant = self.confirm(state.token).await?;
                self.check_epoch(epoch)?;
                return Ok(Ok(grant.ok_or(Rejection::from(SessionRejection::Ended))?));
            }
            self.check_epoch(epoch)?;
            if is_over {
                return busy(Some(state.token));
            }
            tokio::select! {
                biased;
                () = until_true(&mut leaderless) => return Err(Failure::NoLeader),
                () = changes.any() => {}
                () = changes.session_changed() => {}
                () = sleep_until(deadline.min(renew_at).min(Instant::now() + POLL_INTERVAL)) => {}
            }
        }
    }

    /// Ends the session after `delay`, unless a later call has taken it over.
    async fn close_after(&self, delay: Duration, epoch: u64) {
        let (due, mut stopping) = (Instant::now() + delay, self.node.stopping());
        let changes = self.node.changed_requests(self.lease);
        while self.check_epoch(epoch).is_ok() {
            tokio::select! {
                biased;
                () = changes.session_changed() => continue,
                () = sleep_until(due) => {}
                () = until_true(&mut stopping) => {}
            }
            match self.propose(epoch, SessionAction::Close).await {
                Ok(_) | Err(Failure::Rejected(Rejection::Session(_)) | Failure::Stopping) => return,
                // The login has ended meanwhile. This needs none, and keeps a waiter from being granted.
                Err(Failure::InvalidToken | Failure::Rejected(Rejection::Auth(_))) => {
                    let detach = self.command(epoch, SessionAction::Detach);
                    if let Ok(_) | Err(Failure::Rejected(_)) = self.node.propose(None, detach).await
                    {
                        return;
                    }
                }
                Err(_) => {}
            }
            if due.elapsed() >= CLOSE_TIMEOUT {
                return;
            }
            sleep(CLOSE_PAUSE).await;
        }
    }

    /// Extends the hold with this token. `None` if that has ended.
    pub async fn renew(&self, token: i64) -> Result<Option<Grant>, Failure> {
        if !self.holds(token).await? {
            return Ok(None);
        }
        self.node.check_lease(&self.caller, Right::Write, self.lease)?;
        self.confirm(token).await
    }

    /// Ends the hold with this token. Returns whether it had lasted until now.
    pub async fn release(&self, token: i64) -> Result<bool, Failure> {
        self.node.read_barrier().await?;
        // Before the token is checked, so that this cannot be the epoch of a later hold.
        let epoch = self.node.session_epoch(self.lease);
        let (Some(epoch), true) = (epoch, self.holds_here(token)?) else { return Ok(false) };
        match self.propose(epoch, SessionAction::Close).await {
            Err(Failure::Rejected(Rejection::Session(SessionRejection::Ended))) => Ok(false),
            closed => closed.map(|_| true),
        }
    }

    async fn holds(&self, token: i64) -> Result<bool, Failure> {
        self.node.read_barrier().await?;
        self.holds_here(token)
    }

    fn holds_here(&self, token: i64) -> Result<bool, Failure> {
        let owner = self.node.session_user(self.lease).filter(|user| !user.is_empty());
        if owner.zip(self.caller.user()).is_some_and(|(owner, user)| owner != user) {
            return Err(Rejection::from(AuthRejection::PermissionDenied).into());
        }
        // A restore keeps places until their leases end, but no session.
        let has_session = self.node.session_epoch(self.lease).is_some();
        Ok(has_session && self.granted().is_some_and(|(state, _)| state.token == token))
    }

    /// Renews the lease, and returns the grant if the place still holds after that.
    async fn confirm(&self, token: i64) -> Result<Option<Grant>, Failure> {
        let renewed_at = Instant::now();
        let Some(ttl_seconds) = self.renew_lease().await? else { return Ok(None) };
        Ok(self.granted().filter(|(state, _)| state.token == token).map(|(state, place)| Grant {
            token,
            place,
            ttl_seconds,
            renewed_at,
            asked: state.asked.map(|(_, it)| it),
        }))
    }

    /// On return, this member has applied everything before the renewal.
    async fn renew_lease(&self) -> Result<Option<i64>, Failure> {
        let ttl_seconds = self.node.lease_renew(self.lease).await?;
        self.node.read_barrier().await.map(|()| ttl_seconds)
    }

    fn state(&self) -> Option<RequestState> {
        self.node.request_state(self.lease, self.id)
    }

    fn granted(&self) -> Option<(RequestState, HeldPlace)> {
        let state = self.state()?;
        let RequestStanding::Granted { places, .. } = &state.standing else { return None };
        let place = places.first()?.clone();
        Some((state, place))
    }

    fn check_epoch(&self, epoch: u64) -> Result<(), Rejection> {
        match self.node.session_epoch(self.lease) {
            Some(stored) if stored == epoch => Ok(()),
            Some(_) => Err(SessionRejection::Superseded.into()),
            None => Err(SessionRejection::Ended.into()),
        }
    }

    fn command(&self, epoch: u64, action: SessionAction) -> Command {
        Command::Session(SessionCommand { lease: self.lease, epoch, action })
    }

    async fn propose(&self, epoch: u64, action: SessionAction) -> Result<Reply, Failure> {
        let proposed = self.node.propose_for(self.caller.clone(), self.command(epoch, action));
        Ok(Box::pin(proposed).await?.reply)
    }
}
