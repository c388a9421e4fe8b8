//! What a job depends on: how long its lock is certainly held.
//!
//! The time starts at the *sending* of the last confirmed renewal. So a confirmed hold ends before the lease does,
//! whatever happens to the members or the network.

use std::time::Duration;

use tokio::sync::watch;

use crate::cli::boot_time::BootTime;
use crate::cli::notice;

/// How long this process holds its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldState {
    /// The lease lasts at least until `since + ttl`.
    pub since: BootTime,
    pub ttl: Duration,
    /// Why the place is lost. After that the state no longer changes.
    pub loss: Option<String>,
    /// Whether the leadership is being transferred. The place is kept until the job has stopped.
    pub yields: bool,
}

impl HoldState {
    /// The reason for a loss by the clock.
    pub const UNCONFIRMED: &str = "its lease was not confirmed in time";

    /// Whether there is no more reason to keep the place, once the job has ended.
    pub fn is_over(&self) -> bool {
        self.loss.is_some() || self.yields
    }

    /// Informs the user that the lock is lost, or was not confirmed in time.
    pub fn print_loss(&self) {
        let reason = self.loss.as_deref().unwrap_or(HoldState::UNCONFIRMED);
        notice::print(format_args!("the lock is lost: {reason}"));
    }
}

/// Waits until the time that `deadline` derives from the latest state.
pub async fn wait_until(
    mut state: watch::Receiver<HoldState>,
    deadline: impl Fn(&HoldState) -> BootTime,
) {
    loop {
        let time = deadline(&state.borrow_and_update());
        tokio::select! {
            biased;
            Ok(()) = state.changed() => {}
            () = time.reached() => return,
        }
    }
}
