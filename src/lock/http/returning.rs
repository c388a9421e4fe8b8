//! Lets a caller return to its place although its user has its share of the member.

use holdfast_fairness::budget::Exhausted;
use holdfast_node::Node;

/// Runs `check_share` unless the caller `has_place` in the state of this member.
///
/// # Errors
///
/// That of `check_share`, if the caller has no place after this member has tried to catch up.
pub async fn admit(
    node: &Node,
    has_place: impl Fn() -> bool,
    check_share: impl FnOnce() -> Result<(), Exhausted>,
) -> Result<(), Exhausted> {
    if has_place() {
        return Ok(());
    }
    let Err(refusal) = check_share() else { return Ok(()) };
    // Another member may have created the place a moment ago.
    _ = Box::pin(node.reader.read_barrier()).await;
    if has_place() { Ok(()) } else { Err(refusal) }
}
