//! The leader's side: waits for a Lock or Campaign call until its key is first in its queue.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use holdfast_base::mutant;
use holdfast_base::sync::until_true;
use holdfast_node::{BecameFirst, Node, PlaceState};

/// A key's place in its queue, from the outcome of the entry that created or found it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedKey {
    pub key: Bytes,
    pub create_revision: i64,
    /// The index of an entry after which the key exists. A member must have applied it before it looks for
    /// the key.
    pub index: u64,
}

/// How a wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaitResult {
    Granted {
        /// A revision at which the key is the first of its queue: the one at which it became the first, if
        /// the leader has observed that.
        revision: i64,
        /// The index of an entry after which this is true.
        index: u64,
    },
    /// The key was deleted, or its lease ended.
    Gone,
    /// This member is not the leader. The caller should ask the current one.
    NotLeader,
}

/// Waits until `place` is first in its queue. Read-only, so it is safe to retry, even on several members.
pub async fn wait(node: &Node, place: &QueuedKey) -> WaitResult {
    let role = node.replica.role();
    if role.leading.is_none() || node.replica.wait_applied_with_timeout(place.index).await.is_err()
    {
        return WaitResult::NotLeader;
    }
    // Subscribe before reading the state, so that no change is missed in between.
    let mut waiter = node.waiters().listen(place.key.clone());
    let mut roles = node.replica.watch_role();
    let mut stopping = node.replica.stopping();
    loop {
        // Treat a notification only as a hint to read the state: the channel keeps just the latest one, which may
        // concern a later key with the same name.
        let became_first = waiter.key_status.borrow_and_update().became_first;
        if let Some(result) = wait_result(node, place, became_first) {
            return result;
        }
        tokio::select! {
            biased;
            changed = waiter.key_status.changed() => if changed.is_err() { return WaitResult::NotLeader },
            _ = roles.wait_for(|now| now.term != role.term || now.leading.is_none()) => {
                return WaitResult::NotLeader;
            }
            () = until_true(&mut stopping) => return WaitResult::NotLeader,
        }
    }
}

/// The result of the wait in the current state; `None` while other places are before `place`.
fn wait_result(
    node: &Node,
    place: &QueuedKey,
    became_first: Option<BecameFirst>,
) -> Option<WaitResult> {
    let (state, revision, index) = node.place_state(&place.key, place.create_revision);
    let mut is_granted = match state {
        PlaceState::Waiting => return None,
        PlaceState::First { has_lease } => has_lease,
        PlaceState::Deleted | PlaceState::Dequeued => false,
    };
    if mutant::is("grant-without-lease") {
        is_granted |= matches!(state, PlaceState::First { .. });
    }
    if mutant::is("grant-of-a-lost-key") {
        is_granted |= matches!(state, PlaceState::Deleted);
    }
    let since = became_first.filter(|it| it.create_revision == place.create_revision);
    let revision = since.map_or(revision, |it| it.revision);
    Some(if is_granted { WaitResult::Granted { revision, index } } else { WaitResult::Gone })
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_raft::frame;

    #[test]
    fn damaged_messages_are_refused_or_decoded() {
        let key = Bytes::from_static(b"jobs/7");
        frame::fuzz_decode(&[QueuedKey { key, create_revision: 5, index: 9 }]);
        frame::fuzz_decode(&[WaitResult::Granted { revision: 5, index: 9 }, WaitResult::Gone]);
    }
}
