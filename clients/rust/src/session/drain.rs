//! The time before a close in which running jobs may finish.
//!
//! ```text
//! open --- drain: waits and standbys end ---> only jobs run --- the last has returned, or the time is over ---> close
//! ```
//!
//! The machine has no state for this. It renews as usual, and the session turns new requests away.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::Session;
use crate::machine::Event;
use crate::state::{SharedState, State};
use crate::work::Role;

impl Session {
    /// Ends all requests but running jobs and their own requests. Closes the session when the jobs whose role
    /// `is_awaited` have returned, or after `limit`.
    pub fn drain(self: &Arc<Self>, limit: Duration, is_awaited: fn(Role) -> bool) {
        let mut core = self.core();
        self.is_draining.send_replace(true);
        let ending = core.requests.iter().filter(|(_, state)| !outlasts_drain(&state.borrow()));
        for ticket in Vec::from_iter(ending.map(|(ticket, _)| *ticket)) {
            self.step(&mut core, Event::Dismiss(ticket));
        }
        drop(core);
        let session = self.clone();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = session.closing() => {}
                _ = timeout(limit, session.jobs_returned(is_awaited)) => session.close(),
            }
        });
    }

    pub fn is_draining(&self) -> bool {
        *self.is_draining.borrow()
    }

    /// Waits until a drain has begun.
    pub async fn draining(&self) {
        _ = self.is_draining.subscribe().wait_for(|it| *it).await;
    }

    async fn jobs_returned(&self, is_awaited: fn(Role) -> bool) {
        // A job may make further requests meanwhile.
        while let jobs @ [_, ..] = &self.running_jobs(is_awaited)[..] {
            for job in jobs {
                job.wait_for(|state| (!is_running_job(state)).then_some(())).await;
            }
        }
    }

    pub fn running_jobs(&self, is_awaited: fn(Role) -> bool) -> Vec<SharedState> {
        let (core, counts) = (self.core(), |it: &State| is_running_job(it) && is_awaited(it.role));
        core.requests.values().filter(|state| counts(&state.borrow())).cloned().collect()
    }
}

/// Whether a request is a job that has its locks, or one that such a job has made.
pub(super) fn outlasts_drain(state: &State) -> bool {
    state.role != Role::Standby && state.outcome.as_ref().map_or(state.is_nested, Result::is_ok)
}

/// The task that records a result of `once` has a guard, so that counts as part of the job.
fn is_running_job(state: &State) -> bool {
    outlasts_drain(state) && !state.is_dropped
}
