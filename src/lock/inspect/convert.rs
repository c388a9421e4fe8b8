//! Converts lock states into messages.

use std::time::Duration;

use prost::Message;

use crate::inspect::locks::{LockList, LockState};
use crate::inspect::watch::{HolderChanges, Update};
use crate::session::leader::loss::Cause;
use holdfast_base::types::Timestamp;
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_node::Caller;
use holdfast_node::Node;
use holdfast_state_machine::Right;
use holdfast_state_machine::{ForcedRelease, PastPlace, QueueKey, ReleaseRequest, RequestKind};

/// Lists end at this size, so that a response stays below the 4 MiB that gRPC clients accept by default. The rest
/// is for the header and the framing of a thousand items.
pub const MAX_LISTED_BYTES: usize = (4 << 20) - (16 << 10);

/// A longer value of a place is left out, and so is a longer name that it waits for.
const MAX_SHOWN_BYTES: usize = 1_024;

/// The header of a response at `revision`.
pub fn header(node: &Node, revision: i64) -> Option<pb::Header> {
    let header = node.header();
    Some(pb::Header {
        cluster_id: header.cluster_id.0,
        member_id: header.member_id.0,
        revision,
        term: header.raft_term,
    })
}

pub fn count(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// The first of `items` that fit into a response beside `used_bytes`. Later ones are not built.
pub fn fitting<M: Message>(items: impl Iterator<Item = M>, mut used_bytes: usize) -> Vec<M> {
    let fits = |item: &M| {
        used_bytes += item.encoded_len();
        used_bytes <= MAX_LISTED_BYTES
    };
    items.take_while(fits).collect()
}

pub fn whole_ms(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// The header of a response at the present revision.
pub fn current_header(node: &Node) -> Option<pb::Header> {
    header(node, node.header().revision)
}

/// As many locks of `list` as fit into a response, and at least one.
pub fn wire_list(node: &Node, list: LockList, reader: &Caller) -> pb::ListResponse {
    let (mut locks, mut used_bytes) = (Vec::<pb::Lock>::new(), 0);
    let mut next = list.next;
    for lock in list.locks.iter().map(|state| wire_lock(node, state, reader)) {
        // The name may be repeated in `next`.
        if !locks.is_empty() && used_bytes + lock.encoded_len() + lock.name.len() > MAX_LISTED_BYTES
        {
            break;
        }
        used_bytes += lock.encoded_len();
        locks.push(lock);
    }
    // `next` can be the name of a later queue that is no lock, and of any length.
    let is_next_too_long = next.as_ref().is_some_and(|it| used_bytes + it.len() > MAX_LISTED_BYTES);
    if let Some(last) = locks.last().filter(|_| locks.len() < list.locks.len() || is_next_too_long)
    {
        next = Some(last.name.clone());
    }
    let header = header(node, list.revision);
    pb::ListResponse { header, locks, next: next.unwrap_or_default() }
}

/// A lock with its first holder, and as many other places as fit into a response. Each of their keys repeats the name.
pub fn wire_lock(node: &Node, state: &LockState, reader: &Caller) -> pb::Lock {
    let (turns, turns_weight) = state.turns;
    let detached = state.queue.iter().take(turns).filter(|key| !key.holds);
    let holding = turns - detached.clone().count();
    let detached_weight: u64 =
        detached.map(|key| key.share().map_or(1, |it| u64::from(it.weight))).sum();
    let is_shown = |name: &&bytes::Bytes| {
        name.len() <= MAX_SHOWN_BYTES
            && reader.access().is_ok_and(|access| access.queue(Right::Read, name).is_ok())
    };
    let place = |(ahead, key): (usize, &QueueKey)| {
        let place = wire_place(node, key, ahead, state.now);
        let waits_for = key.missing_names.iter().find(is_shown).cloned().or(place.waits_for);
        pb::Place { waits_for, ..place }
    };
    let places = state.queue.iter().enumerate();
    let mut lock = pb::Lock {
        name: state.name.clone(),
        holder: places.clone().find(|(_, key)| key.holds).map(place),
        waiting: count(state.length - holding),
        forced: state.forced.iter().map(|forced| wire_forced(forced, state.now)).collect(),
        holding: count(holding),
        held_weight: i64::try_from(turns_weight - detached_weight).unwrap_or(i64::MAX),
        ..pb::Lock::default()
    };
    // A list may repeat the name in `next`.
    let holders = places.clone().filter(|(_, key)| key.holds && !key.is_exclusive());
    lock.holders = fitting(holders.map(place), lock.encoded_len() + lock.name.len());
    let waiters = places.filter(|(_, key)| !key.holds);
    lock.waiters = fitting(waiters.map(place), lock.encoded_len() + lock.name.len());
    lock
}

pub fn wire_update(node: &Node, update: Update, reader: &Caller) -> pb::WatchResponse {
    let mut response = pb::WatchResponse { header: current_header(node), ..Default::default() };
    match update {
        Update::Lock(state) => response.lock = Some(wire_lock(node, &state, reader)),
        Update::Holders(HolderChanges { joined, left, now }) => {
            response.joined =
                joined.iter().map(|(key, ahead)| wire_place(node, key, *ahead, now)).collect();
            response.left =
                left.into_iter().map(|key| pb::Place { key, ..Default::default() }).collect();
        }
    }
    response
}

/// A key in the queue with `ahead` others before it.
pub fn wire_place(node: &Node, key: &QueueKey, ahead: usize, now: Timestamp) -> pb::Place {
    let info = key.info.as_ref();
    let registration = info.and_then(|info| info.registration.as_ref());
    let info = info.filter(|_| !registration.is_some_and(|it| it.is_retroactive));
    let joined_at = info.map(|info| info.joined_at);
    let granted_at = info.and_then(|info| info.granted_at);
    let waited = joined_at.map(|joined| granted_at.unwrap_or(now).since(joined));
    let held = granted_at.map(|granted| now.since(granted));
    let wall_ms = i64::try_from(node.clock().wall_ms()).unwrap_or(i64::MAX);
    let share = key.share();
    let value = Some(key.record.value()).filter(|it| it.len() <= MAX_SHOWN_BYTES);
    pb::Place {
        position: count(ahead),
        key: bytes::Bytes::copy_from_slice(key.record.key()),
        token: key.record.create_revision(),
        lease: key.record.lease().0,
        live: key.attached,
        inferred: info.is_none(),
        owner: info.map(|info| info.owner.clone()).unwrap_or_default(),
        client: info.map(|info| info.client.clone()).unwrap_or_default(),
        ttl_seconds: key.lease.map_or(0, |(ttl_seconds, _)| ttl_seconds),
        left_ms: key.lease.map_or(0, |(_, deadline)| whole_ms(deadline.since(now))),
        waited_ms: waited.map_or(0, whole_ms),
        held_ms: held.map_or(0, whole_ms),
        held_since_unix_ms: held.map_or(0, |held| wall_ms.saturating_sub(whole_ms(held))),
        asked: info
            .and_then(|info| info.release_request.as_ref())
            .map(|asked| wire_release_request(asked, now)),
        user: registration.map(|it| it.user.clone()).unwrap_or_default(),
        weight: share.map_or(1, |share| share.weight),
        limit: share.map_or(1, |share| share.limit),
        slot: share.map_or(key.holds.then_some(0), |share| share.slot),
        value: bytes::Bytes::copy_from_slice(value.unwrap_or_default()),
        value_omitted: Some(value.is_none()),
        label: info.map(|info| info.annotation.label.clone()).unwrap_or_default(),
        kind: wire_kind(key.kind()).into(),
        waits_for: (!key.missing_names.is_empty()).then(bytes::Bytes::new),
    }
}

/// A place of the history, as far as it has the fields of a present one.
pub(crate) fn wire_former_place(place: PastPlace) -> pb::Place {
    let wait_end = place.granted_at.unwrap_or(place.ended_at);
    pb::Place {
        token: place.token,
        owner: place.owner,
        client: place.client,
        user: place.user,
        label: place.label,
        weight: place.weight,
        limit: place.limit,
        waited_ms: whole_ms(wait_end.since(place.joined_at)),
        held_ms: whole_ms(place.ended_at.since(wait_end)),
        ..pb::Place::default()
    }
}

pub fn wire_kind(kind: RequestKind) -> pb::Kind {
    match kind {
        RequestKind::Lock => pb::Kind::Lock,
        RequestKind::Election => pb::Kind::Election,
        RequestKind::Once => pb::Kind::Once,
    }
}

pub(crate) fn wire_cause(cause: Cause) -> i32 {
    use pb::session_response::lost::Cause as Wire;
    i32::from(match cause {
        Cause::LeaseEnded => Wire::LeaseEnded,
        Cause::Released => Wire::Released,
        Cause::Forced => Wire::Forced,
        Cause::KeyDeleted => Wire::KeyDeleted,
        Cause::Detached => Wire::Detached,
    })
}

fn wire_release_request(asked: &ReleaseRequest, now: Timestamp) -> pb::ReleaseWish {
    pb::ReleaseWish {
        by: asked.by.clone(),
        reason: asked.reason.clone(),
        age_ms: whole_ms(now.since(asked.at)),
        told: asked.delivered,
    }
}

fn wire_forced(forced: &ForcedRelease, now: Timestamp) -> pb::Forced {
    let releaser = forced.releaser.as_ref();
    pb::Forced {
        token: forced.token,
        owner: forced.owner.clone(),
        client: forced.client.clone(),
        by: forced.by.clone(),
        reason: forced.reason.clone(),
        age_ms: whole_ms(now.since(forced.at)),
        user: releaser.map(|it| it.user.clone()).unwrap_or_default(),
        by_client: releaser.map(|it| it.client.clone()).unwrap_or_default(),
        released: releaser.is_some_and(|it| !it.by_force),
        label: forced.label.clone(),
    }
}
