//! Finds what the waiting requests of a session wait for.

use crate::inspect::convert::{count, fitting, wire_place};
use crate::inspect::locks::NotGranted;
use holdfast_base::types::LeaseId;
use holdfast_messages::pb::holdfastpb::session_response::Busy;
use holdfast_node::Node;
use holdfast_state_machine::{Principal, RequestStanding, Right};

/// The obstacles of those `ids` that wait, in the state of this member.
pub(super) fn of(node: &Node, lease: LeaseId, ids: &[u64]) -> Vec<Busy> {
    fitting(ids.iter().filter_map(|id| obstacle(node, lease, *id)), 0)
}

fn obstacle(node: &Node, lease: LeaseId, id: u64) -> Option<Busy> {
    let state =
        node.request_state(lease, id).filter(|it| it.standing == RequestStanding::Waiting)?;
    let token = Some(state.token);
    let is_lacking = |name: &[u8]| node.queue_position(name, token).own.is_some_and(|it| !it.holds);
    let name = node.request_names(lease, id).into_iter().find(|name| is_lacking(name))?;
    let NotGranted { holder, ahead, now } = NotGranted::read_local(node, &name, token);
    let holder = holder.filter(|_| may_read(node, lease, &name));
    let holder = holder.map(|holder| wire_place(node, &holder, 0, now));
    Some(Busy { id, name, holder, position: count(ahead) })
}

/// The session's user may have lost the right since its request has entered.
fn may_read(node: &Node, lease: LeaseId, name: &[u8]) -> bool {
    let auth_revision = node.logins.auth().revision();
    let user = node.logins.session_user(lease).map(|name| Principal::User { name, auth_revision });
    let caller = node.logins.present_rights(user.as_ref());
    caller.is_ok_and(|it| it.access().is_ok_and(|access| access.queue(Right::Read, name).is_ok()))
}
