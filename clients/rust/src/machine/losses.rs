//! The holds that this client has given up by its own clock, and whose places have left. The cluster takes them for
//! released until they are reported.

use std::collections::VecDeque;

use crate::error::{Cause, Loss};
use crate::pb::holdfast::session_response::Granted;
use crate::pb::holdfast::{LostHold, ReportLossesRequest, lost_hold};

/// As many as a session has places. Further ones are not reported.
const MAX_WAITING: usize = 10_000;
/// The member's limit for one call.
const MAX_HOLDS: usize = 256;
/// A call takes no further name beyond this size, so that it delays no renewal.
const MAX_BYTES: usize = 64 << 10;

/// What to report of a hold that has ended with `loss`. Nothing, if that was orderly or the cluster's decision.
pub(super) fn given_up(grant: &Granted, loss: &Loss) -> Vec<LostHold> {
    let cause = match loss.cause {
        Cause::Unconfirmed => lost_hold::Cause::Unconfirmed,
        Cause::Stalled => lost_hold::Cause::Watchdog,
        _ => return Vec::new(),
    };
    let names = grant.places.iter().map(|place| place.name.clone());
    names.map(|name| LostHold { name, token: grant.token, cause: cause.into() }).collect()
}

#[derive(Debug, Default)]
pub(crate) struct Unreported(VecDeque<LostHold>);

impl Unreported {
    pub(super) fn add(&mut self, holds: Vec<LostHold>) {
        self.0.extend(holds);
        self.0.truncate(MAX_WAITING);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the oldest holds, as many as fit into one call.
    pub fn next_request(&mut self) -> Option<ReportLossesRequest> {
        let (mut holds, mut size_bytes) = (Vec::new(), 0);
        while holds.len() < MAX_HOLDS
            && size_bytes < MAX_BYTES
            && let Some(hold) = self.0.pop_front()
        {
            size_bytes += hold.name.len();
            holds.push(hold);
        }
        (!holds.is_empty()).then_some(ReportLossesRequest { holds })
    }
}
