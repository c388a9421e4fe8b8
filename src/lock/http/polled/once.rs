//! The steps of [`crate::jobs::record`] for a caller that polls, whose start is recorded with its grant.
//!
//! Invariant: once a start may be in the log, only the caller or the end of the lease removes its place.

use std::time::Duration;

use super::{Acquired, Grant, Hold, Polled};
use crate::jobs::record::{Recorded, Turn, Verdict};
use holdfast_common::once::Plan;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::SessionAction;

/// An attempt at an id.
#[derive(Debug, Clone, PartialEq)]
pub struct Run {
    /// Its number of attempts does not matter any more.
    pub plan: Plan,
    pub attempt: u32,
}

/// How long the place stays after [`Polled::begin`], if it would otherwise stay for `keep`. `None` is until its end.
pub(super) fn keep_after(
    begun: &Result<Acquired, Failure>,
    keep: Option<Duration>,
) -> Option<Duration> {
    match begun {
        Ok(Acquired::Settled(Verdict::Finished)) => None,
        Ok(Acquired::Settled(_)) => Some(Duration::ZERO),
        Err(Failure::Rejected(_) | Failure::DiskFull) => keep,
        // A repetition of the call must find the place that the start belongs to.
        Ok(_) | Err(_) => None,
    }
}

impl Polled {
    pub(super) fn turn<'a>(&'a self, plan: &'a Plan, token: i64) -> Turn<'a> {
        Turn { node: &self.node, caller: &self.caller, plan, lease: self.lease, token }
    }

    /// Checks the rights to the record, and spares the queue to a caller without a place if its id has succeeded.
    pub(super) async fn find_success(&self, plan: &Plan) -> Result<Option<Verdict>, Failure> {
        let turn = self.turn(plan, 0);
        turn.check_rights()?;
        self.node.reader.read_barrier().await?;
        Ok(turn.find_success().filter(|_| !self.exists()).map(Verdict::Done))
    }

    /// Records a start for `grant`, which is confirmed, unless it has one or `plan` allows none.
    pub(super) async fn begin(
        &self,
        plan: &Plan,
        grant: Grant,
        epoch: u64,
    ) -> Result<Acquired, Failure> {
        let start = match self.turn(plan, grant.token).begin(&[]).await? {
            Ok(start) => start,
            Err(verdict) => return Ok(Acquired::Settled(verdict)),
        };
        // A later attempt of this call that has not seen the start may remove the place.
        self.check_epoch(epoch)?;
        let run = Run { plan: plan.clone(), attempt: start.attempt };
        Ok(Acquired::Started(grant, Box::new((run, start.crashed))))
    }

    /// As [`Turn::take_back`], before a release.
    pub(super) async fn take_back(&self, plan: &Plan, token: i64) -> Result<(), Failure> {
        match self.turn(plan, token).take_back().await {
            // A refusal must not keep the lock from the next caller.
            Err(Failure::Rejected(_) | Failure::DiskFull) => Ok(()),
            taken => taken,
        }
    }
}

impl Hold {
    /// As [`Turn::finish`]. Then the lock is released, unless it `keeps_lock`.
    pub async fn finish(
        &self,
        run: &Run,
        failure: Option<String>,
        keeps_lock: bool,
    ) -> Result<Recorded, Failure> {
        let turn = self.session.turn(&run.plan, self.token);
        turn.check_rights()?;
        self.session.node.reader.read_barrier().await?;
        self.session.check_user()?;
        let release = (!keeps_lock).then_some(SessionAction::Close);
        let recorded = turn.finish(run.attempt, failure, release).await?;
        if matches!(recorded, Recorded::Yes) && !keeps_lock {
            self.release_here().await?;
        }
        Ok(recorded)
    }
}
