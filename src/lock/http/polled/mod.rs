//! A session with one request and no stream: its caller acquires, renews and releases by separate calls, at any member.
//!
//! The ids of the lease and the request are hashes of the caller's secret. So the cluster stores nothing else, a listing
//! does not reveal the secret, and a repeated call finds its place.
//!
//! Each call of acquire is an *attempt* with an epoch of its own. It removes its place with a Close in that epoch, which
//! the state machine refuses once a later attempt has attached. Two rules keep such a clean-up from ending a hold:
//!
//! 1. An attempt owns its epoch only after it has received the success of its own Open or Attach. The stored epoch is
//!    no proof of that.
//! 2. An attempt that finds the lock granted never closes the session, because an earlier one may have reported that
//!    grant. The exception is a verdict of [`once`], which shows that none has.
//!
//! [`opening`] gets an attempt its epoch. [`renewal`] extends any number of holds together.

mod once;
mod opening;
mod renewal;

use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub use self::once::Run;
use self::opening::Opened;
pub use self::renewal::{Pacing, Renewed, renew};
use crate::inspect::locks::NotGranted;
use crate::jobs::record::Verdict;
use crate::session::leader::ABSENT_AFTER;
use crate::session::leader::loss::loss_from_release;
use holdfast_base::mutant;
use holdfast_base::sync::until_true;
use holdfast_base::types::LeaseId;
use holdfast_common::once::{Plan, Record};
use holdfast_node::{Caller, Credentials, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    AuthRejection, Command, Enter, ForcedRelease, GiveUpCause, GivenUpHold, HeldPlace, Rejection,
    ReleaseRequest, Reply, RequestKind, RequestStanding, RequestState, SessionAction,
    SessionCommand, SessionRejection, Want, queue_name,
};

/// A waiter reads its state this often, because an installed snapshot sends no notification.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a member tries to remove an abandoned place during an outage. Afterwards it ends with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(300);
const CLOSE_PAUSE: Duration = Duration::from_millis(200);
/// The epochs of streams are below this.
const FIRST_EPOCH: u64 = 1 << 63;
/// A grant needs no renewal if less than this part of the TTL has passed since the last one.
const FRESH_PART_OF_TTL: u32 = 20;

/// Whether a session with this epoch has no stream. Streams count their epochs from 1.
pub(crate) fn is_polled_epoch(epoch: u64) -> bool {
    epoch >= FIRST_EPOCH
}

/// The ids of the lease and of the request that belong to `secret`.
pub fn ids(secret: u128) -> (LeaseId, u64) {
    let hash = Sha256::digest(secret.to_be_bytes());
    (LeaseId(id_from(&hash).cast_signed()), id_from(&hash[8..]))
}

/// A positive number of 63 bits from the beginning of `hash`.
fn id_from(hash: &[u8]) -> u64 {
    (u64::from_be_bytes(hash[..8].try_into().expect("8 bytes")) >> 1).max(1)
}

/// A caller, and the token with which it was authenticated.
#[derive(Clone)]
pub struct Login {
    pub caller: Caller,
    pub token: Option<String>,
}

/// The session of one caller.
#[derive(Clone)]
pub struct Polled {
    node: Arc<Node>,
    caller: Caller,
    login_token: Option<String>,
    lease: LeaseId,
    id: u64,
}

/// A hold, as its caller names it. It may have ended.
pub struct Hold {
    pub session: Polled,
    pub token: i64,
    pub run: Option<Run>,
}

pub struct Wish {
    pub want: Want,
    pub owner: String,
    pub label: String,
    pub client: String,
    pub ttl_seconds: i64,
    pub wait: Duration,
    /// How long the place stays after a call that was not granted.
    pub keep: Duration,
    /// Whether the call ends when its place, which is kept, is asked to leave the queue.
    pub is_candidate: bool,
    pub once: Option<Plan>,
}

pub struct Grant {
    pub token: i64,
    pub place: HeldPlace,
    pub ttl_seconds: i64,
    /// The lease lasts for its TTL from this time at least.
    pub renewed_at: Instant,
    pub asked: Option<ReleaseRequest>,
}

pub enum Acquired {
    Granted(Grant),
    /// The grant of a call with [`Wish::once`], whose caller must work, and the attempt before if that has crashed.
    Started(Grant, Box<(Run, Option<Record>)>),
    /// Such a caller must not work.
    Settled(Verdict),
    /// An operator has removed the place, for this reason.
    Removed(String),
    /// The queue, and a request to the caller to leave it.
    Busy(Box<NotGranted>, Option<ReleaseRequest>),
}

/// The way to the caller of an attempt, who gets only the first answer.
struct Answer(Option<oneshot::Sender<Result<Acquired, Failure>>>);

impl Answer {
    /// Returns whether the caller may receive it.
    fn send(&mut self, answer: Result<Acquired, Failure>) -> bool {
        self.0.take().is_some_and(|sender| sender.send(answer).is_ok())
    }

    fn is_awaited(&self) -> bool {
        self.0.as_ref().is_some_and(|sender| !sender.is_closed())
    }

    fn has_hung_up(&self) -> bool {
        self.0.as_ref().is_some_and(oneshot::Sender::is_closed)
    }

    /// Returns when the caller has hung up or has been answered.
    async fn closed(&mut self) {
        if let Some(sender) = &mut self.0 {
            sender.closed().await;
        }
    }
}

impl Polled {
    pub fn new(node: Arc<Node>, login: Login, secret: u128) -> Polled {
        let (lease, id) = ids(secret);
        Polled { node, caller: login.caller, login_token: login.token, lease, id }
    }

    /// Whether an earlier attempt has opened the session, in the state of this member.
    pub fn exists(&self) -> bool {
        self.node.session_epoch(self.lease).is_some()
    }

    /// Takes the lock or waits for it. Its task keeps `permit`, and removes the place even if this future is dropped.
    pub async fn acquire(
        self,
        wish: Wish,
        permit: impl Send + 'static,
    ) -> Result<Acquired, Failure> {
        if let Some(plan) = &wish.once
            && let Some(verdict) = self.find_success(plan).await?
        {
            return Ok(Acquired::Settled(verdict));
        }
        let (answer, answered) = oneshot::channel();
        self.node.clone().replica.spawn(async move {
            self.serve(&wish, Answer(Some(answer))).await;
            drop(permit);
        });
        answered.await.unwrap_or(Err(Failure::Stopping))
    }

    async fn serve(&self, wish: &Wish, mut answer: Answer) {
        let deadline = Instant::now() + wish.wait;
        let opened = match self.open(wish, &mut answer).await {
            Ok(opened) => opened,
            Err(failure) => {
                answer.send(Err(failure));
                return;
            }
        };
        // How long the place stays unless the caller receives a grant. With `None`, this attempt must not remove it.
        let mut keep = match opened.entered {
            // A caller that has gone before its place existed may have cancelled it in vain.
            Some(_) if !answer.is_awaited() => Some(Duration::ZERO),
            Some(_) => Some(wish.keep),
            None => self.granted().is_none().then_some(wish.keep),
        };
        let epoch = opened.epoch;
        let mut stopping = self.node.replica.stopping();
        let waited = tokio::select! {
            biased;
            () = until_true(&mut stopping) => Err(Failure::Stopping),
            () = answer.closed() => Err(Failure::Unknown),
            waited = self.wait(wish, opened, deadline) => waited,
        };
        let acquired = match (waited, &wish.once) {
            (Ok(Acquired::Granted(grant)), Some(plan)) if answer.is_awaited() => {
                let begun = Box::pin(self.begin(plan, grant, epoch)).await;
                keep = once::keep_after(&begun, keep);
                begun
            }
            (waited, _) => waited,
        };
        let is_granted = matches!(acquired, Ok(Acquired::Granted(_)));
        // Before the answer, so that the caller's next try does not find this place ahead of it.
        let is_closed = keep.is_some_and(|keep| keep.is_zero())
            && matches!(acquired, Ok(Acquired::Busy(..) | Acquired::Settled(_)))
            && self.propose(epoch, SessionAction::Close).await.is_ok();
        let has_hung_up = answer.has_hung_up();
        let is_delivered = answer.send(acquired);
        let is_finished = is_closed || is_granted && is_delivered;
        if let Some(keep) = keep.filter(|_| !is_finished) {
            self.close_after(keep, epoch, has_hung_up).await;
        }
    }

    async fn wait(
        &self,
        wish: &Wish,
        opened: Opened,
        deadline: Instant,
    ) -> Result<Acquired, Failure> {
        let Opened { epoch, renewed_at, mut entered } = opened;
        let mut renewed_at = Some(renewed_at);
        let (node, changes) = (&self.node, self.node.changed_requests(self.lease));
        let busy = |token, asked| {
            let queue = NotGranted::read_local(node, &wish.want.name, token);
            Ok(Acquired::Busy(Box::new(queue), asked))
        };
        // A candidate queues again after its removal, as in every leader loop. Otherwise its service could lose a standby.
        let is_final = !wish.is_candidate;
        if entered.is_none() && self.state().is_none() {
            let enter = self.enter(wish);
            if is_final && let Some(forced) = self.earlier_removal(&enter) {
                return Ok(removed(&forced));
            }
            entered = Some(self.propose(epoch, SessionAction::Enter(enter)).await);
        }
        if let Some(Reply::Busy) = entered.transpose()? {
            return busy(None, None);
        }
        self.remember_login(epoch).await?;
        let interval = Duration::from_secs(wish.ttl_seconds.unsigned_abs()) / 3;
        let (mut renew_at, mut leaderless) =
            (Instant::now() + interval, node.replica.watch_leaderless());
        let token = self.state().map(|state| state.token);
        let gone = |token: Option<i64>| {
            let forced = token.and_then(|it| node.forced_release_of(it));
            let forced = forced.filter(|it| is_final && is_by_force(it));
            forced.map(|it| removed(&it)).ok_or(Rejection::from(SessionRejection::Ended).into())
        };
        loop {
            let is_over = Instant::now() >= deadline;
            if is_over || Instant::now() >= renew_at {
                let now = Instant::now();
                renew_at = now + interval;
                // A try that is granted at once has no time to wait, and needs no renewal.
                if self.granted().is_none() {
                    renewed_at = self.renew_lease().await?.map(|_| now);
                }
            }
            let Some(state) = self.state() else { return gone(token) };
            if state.standing != RequestStanding::Waiting {
                let grant = self.confirm(state.token, renewed_at).await?;
                self.check_epoch(epoch)?;
                return grant.map_or_else(|| gone(token), |it| Ok(Acquired::Granted(it)));
            }
            self.check_epoch(epoch)?;
            let is_asked =
                wish.is_candidate && !wish.keep.is_zero() && self.acknowledge(&state).await?;
            if is_over || is_asked {
                return busy(Some(state.token), state.asked.map(|(_, it)| it));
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

    fn enter(&self, wish: &Wish) -> Enter {
        let only_if_free = (wish.wait + wish.keep).is_zero();
        let kind = match wish.once {
            Some(_) => RequestKind::Once,
            None if wish.is_candidate => RequestKind::Election,
            None => RequestKind::Lock,
        };
        let annotation = crate::service::annotation(&self.node, Some(kind), wish.label.clone());
        Enter { only_if_free, annotation, ..Enter::new(self.id, vec![wish.want.clone()]) }
    }

    /// The forced removal of the place that an earlier attempt has made, as between two polls.
    fn earlier_removal(&self, enter: &Enter) -> Option<ForcedRelease> {
        let name = &enter.wants[0].name;
        let is_own = |forced: &ForcedRelease| {
            if let Some(request) = forced.request {
                return request == (self.lease, self.id);
            }
            // Before cluster version 7 only the history has the key, until it is compacted.
            let key = enter.key(self.lease, name);
            self.node.replica.view().has_created(forced.token, |it| it.key() == key)
        };
        let forced = self.node.forced_releases(name, None, usize::MAX);
        forced.into_iter().filter(is_by_force).find(is_own)
    }

    /// Ends the session after `keep`, unless a later attempt has taken it over. If this member stops earlier, the place
    /// stays for the caller's next poll, or until its lease ends.
    ///
    /// A caller that has hung up may have died, so its grant stays only as long as that of a closed stream. No work runs under it,
    /// because only a later attempt could report it.
    ///
    /// No poll can succeed without a leader, so these times begin again after an outage.
    async fn close_after(&self, keep: Duration, epoch: u64, has_hung_up: bool) {
        let mut since = Instant::now();
        let mut has_leader = self.node.replica.has_leader();
        let mut stopping = self.node.replica.stopping();
        let changes = self.node.changed_requests(self.lease);
        while self.check_epoch(epoch).is_ok() && !keep.is_zero() {
            let is_led = *has_leader.borrow_and_update();
            let blocks_others = has_hung_up && self.granted().is_some();
            let due = since + if blocks_others { keep.min(ABSENT_AFTER) } else { keep };
            tokio::select! {
                biased;
                () = changes.session_changed() => {}
                () = changes.any() => drop(changes.take()),
                Ok(()) = has_leader.changed() => if !is_led {
                    since = Instant::now();
                },
                () = sleep_until(due), if is_led => break,
                () = until_true(&mut stopping) => return,
            }
        }
        if timeout(CLOSE_TIMEOUT, Box::pin(self.close(epoch))).await.is_err() {
            tracing::warn!("a queue key could not be removed and stays until its lease ends");
        }
    }

    /// Tries until `epoch` is over. Its proposals are untimed, because only those work while this member stops.
    async fn close(&self, epoch: u64) {
        while self.check_epoch(epoch).is_ok() {
            let close = self.command(epoch, SessionAction::Close);
            let mut closed = self.node.logins.propose_untimed_for(&self.caller, close).await;
            if let Err(Failure::InvalidToken | Failure::Rejected(Rejection::Auth(_))) = closed {
                // The login has ended meanwhile. This needs none, and keeps a waiter from being granted.
                let detach = self.command(epoch, SessionAction::DETACH);
                closed = self.node.proposer.propose_untimed(None, detach).await;
            }
            match closed {
                Ok(_) | Err(Failure::Rejected(Rejection::Session(_)) | Failure::Stopping) => return,
                Err(_) => sleep(CLOSE_PAUSE).await,
            }
        }
    }

    /// Removes the place, whether it waits or holds, if there is one. With the plan of an `unused` call of `once`, it
    /// first takes back the start of that place.
    pub async fn cancel(&self, unused: Option<&Plan>) -> Result<(), Failure> {
        self.node.reader.read_barrier().await?;
        let Some(epoch) = self.node.session_epoch(self.lease) else { return Ok(()) };
        if let Some((plan, state)) = unused.zip(self.state()) {
            Box::pin(self.take_back(plan, state.token)).await?;
        }
        self.close_once(epoch).await.map(drop)
    }

    /// Returns whether the session had lasted until now.
    async fn close_once(&self, epoch: u64) -> Result<bool, Failure> {
        match self.propose(epoch, SessionAction::Close).await {
            Err(Failure::Rejected(Rejection::Session(SessionRejection::Ended))) => Ok(false),
            closed => closed.map(|_| true),
        }
    }

    /// Records that the caller receives the request to release in `state`. Returns whether that request is new.
    async fn acknowledge(&self, state: &RequestState) -> Result<bool, Failure> {
        let Some((key, _)) = state.asked.as_ref().filter(|(_, it)| !it.delivered) else {
            return Ok(false);
        };
        let command = Command::AckReleaseRequest { key: key.clone(), create_revision: state.token };
        Box::pin(self.node.proposer.propose(None, command)).await?;
        Ok(true)
    }

    /// Lets the caller's token renew and release at any member, even after it has expired there.
    async fn remember_login(&self, epoch: u64) -> Result<(), Failure> {
        if let Some(action) = self.new_login() {
            self.propose(epoch, action).await?;
        }
        Ok(())
    }

    fn new_login(&self) -> Option<SessionAction> {
        if mutant::is("hold-forgets-token") {
            return None;
        }
        let credentials = Credentials { token: self.login_token.as_deref(), certified: None };
        self.node.logins.new_login(credentials.into(), self.lease)
    }

    /// Refuses another user than that of the session.
    fn check_user(&self) -> Result<(), Failure> {
        let owner = self.node.logins.session_user(self.lease).filter(|user| !user.is_empty());
        if owner.zip(self.caller.user()).is_some_and(|(owner, user)| owner != user) {
            return Err(Rejection::from(AuthRejection::PermissionDenied).into());
        }
        Ok(())
    }

    fn holds_here(&self, token: i64) -> Result<bool, Failure> {
        self.check_user()?;
        // A restore keeps places until their leases end, but no session.
        let has_session = self.node.session_epoch(self.lease).is_some();
        Ok(has_session && self.granted().is_some_and(|(state, _)| state.token == token))
    }

    /// Returns the grant if the place still holds. First it renews the lease, unless this attempt has just done so.
    async fn confirm(
        &self,
        token: i64,
        renewed_at: Option<Instant>,
    ) -> Result<Option<Grant>, Failure> {
        if let Some((renewed_at, ttl_seconds)) =
            renewed_at.zip(self.node.granted_ttl_seconds(self.lease))
            && renewed_at.elapsed()
                < Duration::from_secs(ttl_seconds.unsigned_abs()) / FRESH_PART_OF_TTL
        {
            return Ok(self.grant(token, ttl_seconds, renewed_at));
        }
        let renewed_at = Instant::now();
        let Some(ttl_seconds) = self.renew_lease().await? else { return Ok(None) };
        Ok(self.grant(token, ttl_seconds, renewed_at))
    }

    /// The grant after a renewal, if the place with this token holds in the state of this member.
    fn grant(&self, token: i64, ttl_seconds: i64, renewed_at: Instant) -> Option<Grant> {
        let (state, place) = self.granted().filter(|(state, _)| state.token == token)?;
        Some(Grant { token, place, ttl_seconds, renewed_at, asked: state.asked.map(|(_, it)| it) })
    }

    /// On return, this member has applied everything before the renewal.
    async fn renew_lease(&self) -> Result<Option<i64>, Failure> {
        let ttl_seconds = self.node.leases.lease_renew(self.lease).await?;
        self.node.reader.read_barrier().await.map(|()| ttl_seconds)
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
        let proposed =
            self.node.logins.propose_for(self.caller.clone(), self.command(epoch, action));
        Ok(Box::pin(proposed).await?.reply)
    }
}

/// False for an ordinary release by another client.
fn is_by_force(forced: &ForcedRelease) -> bool {
    forced.releaser.as_ref().is_none_or(|it| it.by_force)
}

fn removed(forced: &ForcedRelease) -> Acquired {
    Acquired::Removed(loss_from_release(forced).reason)
}

impl Hold {
    /// Ends the hold. Returns whether it had lasted until now.
    pub async fn release(&self) -> Result<bool, Failure> {
        self.session.node.reader.read_barrier().await?;
        self.release_here().await
    }

    /// As [`Hold::release`], and first takes back the start of `run`, whose work will never begin.
    pub async fn release_unused(&self, run: &Run) -> Result<bool, Failure> {
        self.session.node.reader.read_barrier().await?;
        if self.session.holds_here(self.token)? {
            self.session.take_back(&run.plan, self.token).await?;
        }
        self.release_here().await
    }

    /// As [`Hold::release`], and then records that the caller had given the hold up.
    pub async fn release_lost(&self, cause: GiveUpCause) -> Result<bool, Failure> {
        let node = &self.session.node;
        node.reader.read_barrier().await?;
        let hold = Hold { session: self.session.clone(), token: self.token, run: self.run.clone() };
        let (answer, released) = oneshot::channel();
        // The caller may hang up, and a repetition of its call would no longer find the name.
        node.replica.spawn(hold.release_and_report(cause, answer));
        released.await.unwrap_or(Err(Failure::Stopping))
    }

    async fn release_and_report(
        self,
        cause: GiveUpCause,
        answer: oneshot::Sender<Result<bool, Failure>>,
    ) {
        let key = self.session.granted().map(|(_, place)| place.key);
        let released = self.release_here().await;
        let has_lasted = matches!(released, Ok(true));
        // Fails if the caller has hung up.
        let _ = answer.send(released);
        let Some(name) = key.as_deref().and_then(queue_name).filter(|_| has_lasted) else { return };
        let hold = GivenUpHold { name: name.to_vec().into(), token: self.token, cause };
        let Polled { node, caller, .. } = self.session;
        if let Err(failure) = crate::session::endings::report(&node, caller, vec![hold]).await {
            tracing::debug!(%failure, "a reported loss stays recorded as a release");
        }
    }

    /// As [`Hold::release`], for a member that is up to date.
    async fn release_here(&self) -> Result<bool, Failure> {
        let Hold { session, token, .. } = self;
        // Before the token is checked, so that this cannot be the epoch of a later hold.
        let epoch = session.node.session_epoch(session.lease);
        let (Some(epoch), true) = (epoch, session.holds_here(*token)?) else { return Ok(false) };
        session.close_once(epoch).await
    }
}
