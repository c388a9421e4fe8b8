//! Gives the history of locks the losses that a holder reports.

use holdfast_node::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, GivenUpHold};

/// Records released `holds` of `caller` as lost. This member must have applied their release.
pub async fn report(
    node: &Node,
    caller: Caller,
    mut holds: Vec<GivenUpHold>,
) -> Result<(), Failure> {
    // A repeated report, or one of holds that have expired, costs no entry.
    holds.retain(|hold| node.is_recorded_as_released(hold, caller.user().unwrap_or_default()));
    if !holds.is_empty() {
        node.logins.propose_for(caller, Command::ReportLosses(holds)).await?;
    }
    Ok(())
}
