//! Gives the history of locks what only a call has: the address of its client, and the losses that a holder reports.

use crate::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, ENDINGS_SINCE, Ending, EndingCall, GivenUpHold};

/// The command for `call` from the address `client`. Earlier cluster versions omit the address.
pub fn command(node: &Node, call: EndingCall, client: String) -> Command {
    match node.replica.supports(ENDINGS_SINCE) {
        true => Command::Ending(Ending::Call { client, call }),
        false => call.without_client(),
    }
}

/// Records released `holds` of `caller` as lost. This member must have applied their release.
pub async fn report(
    node: &Node,
    caller: Caller,
    mut holds: Vec<GivenUpHold>,
) -> Result<(), Failure> {
    if !node.replica.supports(ENDINGS_SINCE) {
        return Ok(());
    }
    // A repeated report, or one of holds that have expired, costs no entry.
    holds.retain(|hold| node.is_recorded_as_released(hold, caller.user().unwrap_or_default()));
    if !holds.is_empty() {
        node.logins.propose_for(caller, Command::Ending(Ending::GivenUp(holds))).await?;
    }
    Ok(())
}
