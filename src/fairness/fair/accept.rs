//! When the next connection is accepted.
//!
//! The clients of a lost member all connect at once, and a connection costs as much as several renewals. If they delayed
//! the renewals of other clients, those would give up and connect again too, and the overload would feed itself. So they
//! wait in the kernel, where they cost nothing. A member without other work still accepts at full speed.

use super::units::Nanos;
use super::{Resource, Scheduler};
use holdfast_base::mutant;
use holdfast_base::sync::locked;

/// After this many new connections, all other tasks run. So a reconnect storm adds only a few to each step of a renewal.
pub const ACCEPTS_PER_TURN: usize = 4;
/// A member that reaches its limit of processor time accepts one connection in this many turns. A renewal takes
/// many turns, and would otherwise wait for several connections in each.
const TURNS_IF_THROTTLED: usize = 4;
/// A member counts as throttled for this long after a thread was stopped. That spans many periods of a container's limit,
/// which are 100 ms by default.
const THROTTLED_FOR: Nanos = Nanos::from_secs(2);

impl Scheduler {
    /// The kernel has kept a thread of the runtime from running.
    pub(super) fn note_throttling(&self) {
        *locked(&self.throttled_until) = Some(self.now() + THROTTLED_FOR);
    }

    /// Lets other tasks run. Returns how many connections may then be accepted.
    pub async fn turn_of_newcomers(&self) -> usize {
        let mut is_throttled =
            locked(&self.throttled_until).is_some_and(|until| self.now() <= until);
        if mutant::is("crowd-before-renewals") {
            is_throttled = false;
        }
        for _ in 0..TURNS_IF_THROTTLED {
            tokio::task::yield_now().await;
            // Further turns would only go to ordinary calls.
            if !is_throttled || self.waiting(Resource::Runtime) > 0 {
                break;
            }
        }
        if is_throttled { 1 } else { ACCEPTS_PER_TURN }
    }
}
