//! How an attempt gets its epoch: it opens the session, or takes it over from an earlier attempt.
//!
//! A new session is opened, entered and given its login in one series, so a free lock takes one commit. If the Open of a series
//! is rejected, so is the rest, because no stored session has its epoch.

use tokio::time::{Instant, timeout};

use super::{Answer, CLOSE_TIMEOUT, FIRST_EPOCH, Polled, Wish};
use holdfast_base::mutant;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Rejection, Reply, Right, SessionAction, SessionRejection};

/// How often an attempt tries to open or attach, if the session ends between these two steps.
const MAX_OPENS: usize = 3;
/// The random part of an epoch, which leaves 45 bits for the log index.
const EPOCH_RANDOM_BITS: u32 = 18;

/// The session of an attempt.
pub(super) struct Opened {
    /// The attempt owns it.
    pub epoch: u64,
    /// The lease lasts for its TTL from this time at least.
    pub renewed_at: Instant,
    /// The result of its Enter, if that came with the Open.
    pub entered: Option<Result<Reply, Failure>>,
}

impl Polled {
    pub(super) async fn open(&self, wish: &Wish, answer: &mut Answer) -> Result<Opened, Failure> {
        let ttl_seconds = wish.ttl_seconds.max(self.node.limits().min_lease_ttl_seconds);
        let (owner, client) = (wish.owner.clone(), wish.client.clone());
        let open = SessionAction::Open { ttl_seconds, owner, client };
        let ended = Failure::Rejected(SessionRejection::Ended.into());
        for tries in 0..MAX_OPENS {
            // Also if the session is known to exist: the entry makes this attempt's epoch higher than that of a delayed one.
            let refusal = match self.open_new(wish, open.clone(), tries == 0, answer).await {
                Err(Failure::Rejected(refusal)) => refusal,
                opened => return opened,
            };
            // A caller that has hung up may have repeated its request, and must not be superseded by this one.
            if !answer.is_awaited() {
                break;
            }
            match self.node.session_epoch(self.lease) {
                Some(stored) => match self.attach(wish, stored, answer).await {
                    Err(failure) if failure == ended && answer.is_awaited() => {}
                    attached => return attached,
                },
                None if matches!(refusal, Rejection::LeaseExists(_)) => {}
                // Unlike a single command, a series is not repeated after a change of users or roles.
                None if tries == 0 && matches!(refusal, Rejection::Auth(_)) => {}
                None => return Err(refusal.into()),
            }
        }
        Err(ended)
    }

    /// Opens a session, and also enters if it `may_enter` and the cluster takes that as a series.
    async fn open_new(
        &self,
        wish: &Wish,
        open: SessionAction,
        may_enter: bool,
        answer: &mut Answer,
    ) -> Result<Opened, Failure> {
        let (epoch, renewed_at, enter) = (self.new_epoch(), Instant::now(), self.enter(wish));
        let may_enter = may_enter
            && !*self.node.replica.stopping().borrow()
            && !self.exists()
            && self.earlier_removal(&enter).is_none();
        let actions =
            [open.clone(), SessionAction::Enter(enter)].into_iter().chain(self.new_login());
        let commands = Vec::from_iter(actions.map(|action| self.command(epoch, action)));
        if !(may_enter && self.node.proposer.accepts_series(&commands)) {
            self.propose(epoch, open).await?;
            return Ok(Opened { epoch, renewed_at, entered: None });
        }
        let series =
            self.node.proposer.propose_series_untimed(self.caller.principal().cloned(), &commands);
        let mut results = outlasting(self, answer, series).await?.into_iter();
        results.next().expect("each command has a result")?;
        let entered = results.next().map(|result| result.map(|applied| applied.reply));
        Ok(Opened { epoch, renewed_at, entered })
    }

    /// Takes over the session, whose epoch is `stored`, and renews its lease.
    async fn attach(
        &self,
        wish: &Wish,
        stored: u64,
        answer: &mut Answer,
    ) -> Result<Opened, Failure> {
        self.node.logins.check_lease(&self.caller, Right::Write, self.lease)?;
        let mut epoch = self.new_epoch().max(stored.saturating_add(1));
        if mutant::is("lost-attach-owns-epoch") {
            epoch = stored + 1;
        }
        let attach = self.command(epoch, SessionAction::Attach { client: wish.client.clone() });
        let opened = Opened { epoch, renewed_at: Instant::now(), entered: None };
        let attaching = self.node.logins.propose_untimed_for(&self.caller, attach);
        let attached = outlasting(self, answer, attaching).await;
        if mutant::is("lost-attach-owns-epoch") && !answer.is_awaited() {
            return Ok(opened);
        }
        attached.map(|_| opened)
    }

    /// Epochs grow with the log, also from one session of a secret to the next. So the state machine refuses a delayed
    /// Attach once the caller has repeated its request.
    fn new_epoch(&self) -> u64 {
        let random = self.node.new_claim() >> (u64::BITS - EPOCH_RANDOM_BITS);
        FIRST_EPOCH | self.node.replica.applied_index() << EPOCH_RANDOM_BITS | random
    }
}

/// The outcome of `proposal`, which changes who must remove the place. During an outage this answers the caller in time, and
/// continues to wait: if the proposal succeeds after all, this attempt has to clean up.
async fn outlasting<T>(
    polled: &Polled,
    answer: &mut Answer,
    proposal: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut proposal = Box::pin(proposal);
    tokio::select! {
        biased;
        outcome = &mut proposal => return outcome,
        () = polled.node.replica.call_timeout() => answer.send(Err(Failure::TimedOut)),
    };
    timeout(CLOSE_TIMEOUT, proposal).await.map_err(|_| Failure::TimedOut)?
}
