//! Finds who keeps a request of a session waiting, and whom it keeps waiting, in the state of this member.

use std::time::Duration;

use bytes::Bytes;

use crate::inspect::locks::NotGranted;
use holdfast_base::types::{LeaseId, Timestamp};
use holdfast_node::Node;
use holdfast_state_machine::{AnyPlace, Blockage, Principal, RequestStanding, Right};

/// A holder is notified when its hold and the waits of others have both lasted this long.
const LONG_WAIT: Duration = Duration::from_secs(10);

/// What keeps a request from the lock `name`, or has kept it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub name: Bytes,
    /// `None` also if the session's user may not read the lock.
    pub holder: Option<AnyPlace>,
    /// The number of places before the request.
    pub ahead: usize,
    pub now: Timestamp,
}

/// The waiters of a hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocking {
    pub blockage: Blockage,
    /// Whether the session's user may see the waiter.
    pub is_readable: bool,
    pub now: Timestamp,
}

/// The obstacle of a request that waits.
pub(super) fn present(node: &Node, lease: LeaseId, id: u64) -> Option<Box<Obstacle>> {
    let state =
        node.request_state(lease, id).filter(|it| it.standing == RequestStanding::Waiting)?;
    let token = Some(state.token);
    let is_lacking = |name: &[u8]| node.queue_position(name, token).own.is_some_and(|it| !it.holds);
    let name = node.request_names(lease, id).into_iter().find(|name| is_lacking(name))?;
    let NotGranted { holder, ahead, now } = NotGranted::read_local(node, &name, token);
    let holder = holder.filter(|_| may_read(node, lease, &name)).map(|it| AnyPlace::Present(it, 0));
    Some(Box::new(Obstacle { name, holder, ahead, now }))
}

/// The former holder that has kept a granted request waiting longest.
pub(super) fn longest(node: &Node, lease: LeaseId, id: u64) -> Option<Box<Obstacle>> {
    let (name, holder) = node.replica.machine().longest_obstacle(lease, id)?;
    let holder = may_read(node, lease, &name).then_some(AnyPlace::Past(holder));
    Some(Box::new(Obstacle { name, holder, ahead: 0, now: node.cluster_time() }))
}

/// The waiters of a granted request, if it has kept them waiting for long.
pub(super) fn caused(node: &Node, lease: LeaseId, id: u64) -> Option<Box<Blocking>> {
    let now = node.cluster_time();
    let blockage = node.replica.machine().blockage(lease, id, now, LONG_WAIT)?;
    let is_readable = may_read(node, lease, &blockage.name);
    Some(Box::new(Blocking { blockage, is_readable, now }))
}

/// The session's user may have lost the right since its request has entered.
fn may_read(node: &Node, lease: LeaseId, name: &[u8]) -> bool {
    let auth_revision = node.logins.auth().revision();
    let user = node.logins.session_user(lease).map(|name| Principal::User { name, auth_revision });
    let caller = node.logins.present_rights(user.as_ref());
    caller.is_ok_and(|it| it.access().is_ok_and(|access| access.queue(Right::Read, name).is_ok()))
}
