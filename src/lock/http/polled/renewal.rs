//! Extends the holds of one caller together.
//!
//! ```text
//! check each place and its user -> renew all leases in one entry -> read barrier -> check each place again
//! ```
//!
//! The first check keeps an old or foreign handle from extending a lease. The second makes each grant linearizable.

use futures::future::{OptionFuture, join_all, try_join_all};
use tokio::time::Instant;

use super::{Grant, Hold, is_polled_epoch};
use crate::jobs::record::Turn;
use holdfast_base::mutant;
use holdfast_node::{Cadence, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::Right;

/// When a renewal is proposed.
#[derive(Clone, Copy, PartialEq)]
pub enum Pacing {
    /// For a caller that may renew its holds one after the other.
    AtOnce,
    /// For a client that renews all its holds. As for a session, the renewal may wait for a common tick, and it
    /// confirms the receipt of requests to release.
    Routine,
}

/// The grant, `None` if the hold has ended, or why the caller may not renew it.
pub type Renewed = Result<Option<Grant>, Failure>;

/// Answers for each of `holds`, in their order. Call this after a read barrier.
///
/// # Errors
///
/// If the outcome is unknown. Any of the holds may have been renewed.
pub async fn renew(node: &Node, holds: &[Hold], pacing: Pacing) -> Result<Vec<Renewed>, Failure> {
    let checks = Vec::from_iter(holds.iter().map(Hold::may_renew));
    if !checks.contains(&Ok(true)) {
        return Ok(checks.into_iter().map(|check| check.map(|_| None)).collect());
    }
    let tick = match pacing {
        Pacing::AtOnce => None,
        Pacing::Routine => node.leases.renewal_tick(&mut Cadence::default()),
    };
    let renewed_at = Instant::now();
    let renewable = holds.iter().zip(&checks).filter(|(_, check)| **check == Ok(true));
    let renewals = Vec::from_iter(renewable.map(|(hold, _)| hold.queue_renewal(tick)));
    let mut leases = try_join_all(renewals).await?.into_iter();
    node.reader.read_barrier().await?;

    let mut answers = Vec::with_capacity(holds.len());
    let mut upkeep = Vec::new();
    for (hold, check) in holds.iter().zip(checks) {
        if check != Ok(true) {
            answers.push(check.map(|_| None));
            continue;
        }
        let ttl_seconds = leases.next().expect("it was renewed");
        let grant = ttl_seconds.and_then(|ttl| hold.session.grant(hold.token, ttl, renewed_at));
        if let Some(grant) = &grant {
            let is_asked =
                pacing == Pacing::Routine && grant.asked.as_ref().is_some_and(|it| !it.delivered);
            let has_expired = hold.turn().is_some_and(|turn| turn.has_expired());
            if is_asked || has_expired || hold.session.login_token.is_some() {
                upkeep.push(Box::pin(hold.keep_up(is_asked)));
            }
        }
        answers.push(Ok(grant));
    }
    join_all(upkeep).await;
    Ok(answers)
}

impl Hold {
    /// Returns false if the hold has ended.
    fn may_renew(&self) -> Result<bool, Failure> {
        let session = &self.session;
        if !session.holds_here(self.token)? {
            return Ok(false);
        }
        session.node.logins.check_lease(&session.caller, Right::Write, session.lease)?;
        Ok(true)
    }

    fn turn(&self) -> Option<Turn<'_>> {
        self.run.as_ref().map(|run| self.session.turn(&run.plan, self.token))
    }

    /// Queues the renewals at once, so that those of all holds join one batch. Returns the TTL, unless the lease has ended.
    fn queue_renewal(
        &self,
        tick: Option<Instant>,
    ) -> impl Future<Output = Result<Option<i64>, Failure>> + use<> {
        let session = &self.session;
        let place = session.node.leases.lease_renew_by(session.lease, tick);
        let mut record_lease = self.turn().and_then(|turn| turn.lease_of_start());
        if mutant::is("record-lease-unrenewed") {
            record_lease = None;
        }
        let record = record_lease.map(|lease| session.node.leases.lease_renew_by(lease, tick));
        async move {
            let ttl_seconds = place.await?;
            OptionFuture::from(record).await.transpose()?;
            Ok(ttl_seconds)
        }
    }

    /// Writes what a renewed hold still lacks. A failure must not cost the lock, so the next renewal tries again.
    async fn keep_up(&self, is_asked: bool) {
        let Hold { session, token, run } = self;
        let epoch = session.node.session_epoch(session.lease).filter(|it| is_polled_epoch(*it));
        if let Some(epoch) = epoch
            && let Err(failure) = session.remember_login(epoch).await
        {
            tracing::debug!(%failure, "a hold has not stored its new auth token");
        }
        if let Some(state) = session.state().filter(|_| is_asked)
            && let Err(failure) = session.acknowledge(&state).await
        {
            tracing::debug!(%failure, "the receipt of a release request was not recorded");
        }
        if let Some(run) = run
            && let Err(failure) =
                Box::pin(session.turn(&run.plan, *token).restore_start(run.attempt)).await
        {
            tracing::debug!(%failure, "the record of a running attempt was not written again");
        }
    }
}
