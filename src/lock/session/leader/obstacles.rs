//! Finds who keeps a request of a session waiting, and whom it keeps waiting, in the state of this member.

use std::time::Duration;

use crate::inspect::convert::{count, whole_ms, wire_former_place, wire_place};
use crate::inspect::locks::NotGranted;
use holdfast_base::types::LeaseId;
use holdfast_messages::pb::holdfastpb::session_response::{Blocking, Busy};
use holdfast_node::Node;
use holdfast_state_machine::{Blockage, Principal, RequestStanding, Right, Waiter};

/// A holder is notified when its hold and the waits of others have both lasted this long.
const LONG_WAIT: Duration = Duration::from_secs(10);

/// The obstacle of a request that waits.
pub(super) fn present(node: &Node, lease: LeaseId, id: u64) -> Option<Box<Busy>> {
    let state =
        node.request_state(lease, id).filter(|it| it.standing == RequestStanding::Waiting)?;
    let token = Some(state.token);
    let is_lacking = |name: &[u8]| node.queue_position(name, token).own.is_some_and(|it| !it.holds);
    let name = node.request_names(lease, id).into_iter().find(|name| is_lacking(name))?;
    let NotGranted { holder, ahead, now } = NotGranted::read_local(node, &name, token);
    let holder = holder.filter(|_| may_read(node, lease, &name));
    let holder = holder.map(|holder| wire_place(node, &holder, 0, now));
    Some(Box::new(Busy { id, name, holder, position: count(ahead) }))
}

/// The former holder that has kept a granted request waiting longest.
pub(super) fn longest(node: &Node, lease: LeaseId, id: u64) -> Option<Box<Busy>> {
    let (name, holder) = node.replica.machine().longest_obstacle(lease, id)?;
    let holder = may_read(node, lease, &name).then(|| wire_former_place(holder));
    Some(Box::new(Busy { id, name, holder, position: 0 }))
}

/// The waiters of a granted request, if it has kept them waiting for long.
pub(super) fn caused(node: &Node, lease: LeaseId, id: u64) -> Option<Box<Blocking>> {
    let now = node.cluster_time();
    let Blockage { name, waited, waiting, gave_up, waiter } =
        node.replica.machine().blockage(lease, id, now, LONG_WAIT)?;
    let waiter = may_read(node, lease, &name).then(|| match waiter {
        Waiter::Present(key, ahead) => wire_place(node, &key, ahead, now),
        Waiter::Past(place) => wire_former_place(place),
    });
    let (waited_ms, waiting, gave_up) = (whole_ms(waited), count(waiting), count(gave_up));
    Some(Box::new(Blocking { id, name, waited_ms, waiting, gave_up, waiter }))
}

/// The session's user may have lost the right since its request has entered.
fn may_read(node: &Node, lease: LeaseId, name: &[u8]) -> bool {
    let auth_revision = node.logins.auth().revision();
    let user = node.logins.session_user(lease).map(|name| Principal::User { name, auth_revision });
    let caller = node.logins.present_rights(user.as_ref());
    caller.is_ok_and(|it| it.access().is_ok_and(|access| access.queue(Right::Read, name).is_ok()))
}
