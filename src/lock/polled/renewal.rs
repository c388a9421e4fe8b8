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

/// What the renewal of one hold has found.
struct Leases {
    /// `None` if the lease of the hold has ended.
    ttl_seconds: Option<i64>,
    /// Whether the record of its run should have a lease, and has none.
    is_record_lease_gone: bool,
}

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
        let Leases { ttl_seconds, is_record_lease_gone } = leases.next().expect("it was renewed");
        let grant = ttl_seconds.and_then(|ttl| hold.session.grant(hold.token, ttl, renewed_at));
        if let Some(grant) = &grant {
            let is_asked =
                pacing == Pacing::Routine && grant.asked.as_ref().is_some_and(|it| !it.delivered);
            if is_asked || is_record_lease_gone || hold.session.login_token.is_some() {
                upkeep.push(Box::pin(hold.keep_up(is_asked, is_record_lease_gone)));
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

    /// Queues the renewals at once, so that those of all holds join one batch.
    fn queue_renewal(
        &self,
        tick: Option<Instant>,
    ) -> impl Future<Output = Result<Leases, Failure>> + use<> {
        let Hold { session, token, run } = self;
        let place = session.node.leases.lease_renew_by(session.lease, tick);
        let mut record_lease =
            run.as_ref().and_then(|run| session.lease_of_start(&run.plan, *token));
        if mutant::is("record-lease-unrenewed") {
            record_lease = None;
        }
        let record = record_lease.map(|lease| session.node.leases.lease_renew_by(lease, tick));
        async move {
            let ttl_seconds = place.await?;
            let record = OptionFuture::from(record).await.transpose()?;
            Ok(Leases { ttl_seconds, is_record_lease_gone: record == Some(None) })
        }
    }

    /// Writes what a renewed hold still lacks. A failure must not cost the lock, so the next renewal tries again.
    async fn keep_up(&self, is_asked: bool, is_record_lease_gone: bool) {
        let Hold { session, token, run } = self;
        let epoch = session.node.session_epoch(session.lease).filter(|it| is_polled_epoch(*it));
        if let Some(epoch) = epoch
            && let Err(failure) = session.remember_login(epoch).await
        {
            tracing::debug!(%failure, "a hold has not stored its new login");
        }
        if let Some(state) = session.state().filter(|_| is_asked)
            && let Err(failure) = session.acknowledge(&state).await
        {
            tracing::debug!(%failure, "the receipt of a release request was not recorded");
        }
        if let Some(run) = run.as_ref().filter(|_| is_record_lease_gone)
            && let Err(failure) = Box::pin(session.restore_start(run, *token)).await
        {
            tracing::debug!(%failure, "the record of a running attempt was not written again");
        }
    }
}
