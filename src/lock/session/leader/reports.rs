//! What a stream has sent about each request, and which message is due next.
//!
//! Messages follow from the present state of a request, not from its changes. So a slow client receives only the
//! latest state, and a new stream needs nothing from the old one.

use bytes::Bytes;
use foldhash::HashMap;

use super::loss::{Cause, loss_from_release};
use super::messages::ToClient;
use super::obstacles;
use holdfast_base::mutant;
use holdfast_base::types::LeaseId;
use holdfast_node::Node;
use holdfast_state_machine::{Command, RequestStanding, RequestState, RequestSummary};

/// The table shrinks when it has room for this many times its requests, unless it is small.
const SHRINK_FACTOR: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sent {
    Nothing,
    Queued,
    Granted,
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Asked {
    Never,
    /// The entry that records the delivery is in flight.
    Recording,
    Delivered,
}

struct Request {
    token: i64,
    sent: Sent,
    asked: Asked,
    /// The checksum of the request to release that was sent last. The record of its delivery may mark a later one.
    wish: u32,
    /// Whether its Queued and Granted name its obstacle.
    is_explained: bool,
    has_sent_blocking: bool,
}

impl Request {
    fn new(token: i64, sent: Sent, is_explained: bool) -> Request {
        Request {
            token,
            sent,
            asked: Asked::Never,
            wish: 0,
            is_explained,
            has_sent_blocking: false,
        }
    }
}

/// The requests that have places, as far as the stream has reported them.
pub(super) struct Reports(HashMap<u64, Request>);

impl Reports {
    /// Begins to report on the requests of a session. `is_granted`: whether the client has that report already.
    pub fn resume(
        requests: &[RequestSummary],
        is_granted: impl Fn(&RequestSummary) -> bool,
    ) -> Self {
        let report = |request: &RequestSummary| {
            let sent = if is_granted(request) { Sent::Granted } else { Sent::Nothing };
            (request.id, Request::new(request.token, sent, false))
        };
        Reports(requests.iter().map(report).collect())
    }

    pub fn contains(&self, id: u64) -> bool {
        self.0.contains_key(&id)
    }

    /// Begins to report on a request.
    pub fn add(&mut self, id: u64, token: i64, is_explained: bool) {
        self.0.insert(id, Request::new(token, Sent::Nothing, is_explained));
    }

    /// Whether the request is granted, and has had no Blocking.
    pub fn may_be_blocking(&self, id: u64) -> bool {
        self.0.get(&id).is_some_and(|it| it.sent == Sent::Granted && !it.has_sent_blocking)
    }

    pub fn blocking_sent(&mut self, id: u64) {
        self.0.entry(id).and_modify(|request| request.has_sent_blocking = true);
    }

    pub fn remove(&mut self, id: u64) {
        self.0.remove(&id);
        if self.0.capacity() > SHRINK_FACTOR * self.0.len().max(SHRINK_FACTOR) {
            self.0.shrink_to(2 * self.0.len());
        }
    }

    /// Whether a request waits, or has not been read yet.
    pub fn has_waiter(&self) -> bool {
        self.0.values().any(|request| matches!(request.sent, Sent::Nothing | Sent::Queued))
    }

    /// The requests whose grant this stream has certainly not reported. No earlier one has either, because a grant is final.
    pub fn queued(&self) -> Vec<u64> {
        if mutant::is("received-grant-freed") {
            return self.0.keys().copied().collect();
        }
        let mut ids =
            Vec::from_iter(self.0.iter().filter(|it| it.1.sent == Sent::Queued).map(|it| *it.0));
        ids.sort_unstable();
        ids
    }

    /// The message about the standing of request `id` in `state`, if that is news. `None` as state: it has no places.
    pub fn standing(
        &mut self,
        node: &Node,
        (lease, id): (LeaseId, u64),
        state: Option<&RequestState>,
        has_expired: bool,
    ) -> Option<ToClient> {
        let request = self.0.get_mut(&id)?;
        let Request { token, sent, is_explained, .. } = *request;
        let lost = |cause: Cause, reason| {
            let forced = node.forced_release_of(token);
            let loss =
                forced.map_or_else(|| cause.with_reason(reason), |it| loss_from_release(&it));
            (Sent::Lost, ToClient::Lost { id, loss })
        };
        let news = match (sent, state.map(|state| &state.standing)) {
            (Sent::Lost, _)
            | (Sent::Queued | Sent::Granted, Some(RequestStanding::Waiting))
            | (Sent::Granted, Some(RequestStanding::Granted { .. })) => None,
            (_, None) if has_expired => {
                Some(lost(Cause::LeaseEnded, "the lease was not renewed in time"))
            }
            (_, None | Some(RequestStanding::Incomplete)) => {
                Some(lost(Cause::KeyDeleted, "the key was deleted"))
            }
            (_, Some(RequestStanding::Detached)) => {
                Some(lost(Cause::Detached, "the key was taken from its lease"))
            }
            (_, Some(RequestStanding::Waiting)) => {
                let obstacle = is_explained.then(|| obstacles::present(node, lease, id)).flatten();
                Some((Sent::Queued, ToClient::Queued { id, token, obstacle }))
            }
            (_, Some(RequestStanding::Granted { revision, places })) => {
                let (revision, places) = (*revision, places.clone());
                let obstacle = is_explained.then(|| obstacles::longest(node, lease, id)).flatten();
                Some((Sent::Granted, ToClient::Granted { id, token, revision, places, obstacle }))
            }
        };
        request.sent = news.as_ref().map_or(sent, |(sent, _)| *sent);
        if state.is_none() {
            self.remove(id);
        }
        news.map(|(_, message)| message)
    }

    /// The message about a request to release, if that is news, and the command that records its delivery. Each stream
    /// repeats the latest one, because the previous stream may have lost it.
    pub fn asked(&mut self, id: u64, state: &RequestState) -> Option<(ToClient, Command)> {
        let request = self.0.get_mut(&id).filter(|request| request.sent != Sent::Lost)?;
        let (key, wish) = state.asked.as_ref()?;
        let checksum =
            crc32fast::hash(format!("{:?}", (&wish.by, &wish.reason, wish.at)).as_bytes());
        let was_sent = wish.delivered && request.wish == checksum;
        if request.asked == Asked::Recording || request.asked == Asked::Delivered && was_sent {
            return None;
        }
        (request.asked, request.wish) = (Asked::Recording, checksum);
        let message = ToClient::Asked { id, by: wish.by.clone(), reason: wish.reason.clone() };
        Some((
            message,
            Command::AckReleaseRequest { key: Bytes::clone(key), create_revision: state.token },
        ))
    }

    pub fn delivery_recorded(&mut self, id: u64) {
        if let Some(request) = self.0.get_mut(&id) {
            request.asked = Asked::Delivered;
        }
    }
}
