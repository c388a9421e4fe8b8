//! When the next connection is accepted.
//!
//! The clients of a lost member all connect at once, and a connection costs as much as several renewals. If they delayed
//! the renewals of other clients, those would give up and connect again too, and the overload would feed itself. So they
//! wait in the kernel, where they cost nothing. A member without other work still accepts at full speed.

use super::{Resource, Scheduler};
use crate::mutant;

/// After this many new connections, all other tasks run.
pub const ACCEPTS_PER_TURN: usize = 4;
/// A member that reaches its limit of processor time accepts one connection in this many turns. A renewal takes
/// many turns, and would otherwise wait for several connections in each.
const TURNS_IF_STOPPED: usize = 4;

impl Scheduler {
    /// Lets other tasks run. Returns how many connections may then be accepted.
    pub async fn turn_of_newcomers(&self) -> usize {
        let mut was_stopped = self.was_stopped();
        if mutant::is("crowd-before-renewals") {
            was_stopped = false;
        }
        for _ in 0..TURNS_IF_STOPPED {
            tokio::task::yield_now().await;
            // Further turns would only go to ordinary calls.
            if !was_stopped || self.waiting(Resource::Runtime) > 0 {
                break;
            }
        }
        if was_stopped { 1 } else { ACCEPTS_PER_TURN }
    }
}
