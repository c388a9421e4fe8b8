//! Checks the messages of a session's client, and builds those of the leader.

use std::collections::BTreeSet;

use tonic::Status;

use crate::inspect::convert::{count, whole_ms, wire_cause, wire_former_place, wire_place};
use crate::service::{annotation, check_size, checked_name, checked_text, checked_ttl};
use crate::session::leader::messages::{
    Begin, Blocking, FromClient, Obstacle, Order, OrderKind, ToClient,
};
use holdfast_base::types::{LeaseId, Timestamp};
use holdfast_grpc::status::{self, LockRefusal};
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::session_request::{self, Request};
use holdfast_messages::pb::holdfastpb::session_response::{self as wire, Response, refused};
use holdfast_messages::reason;
use holdfast_node::{DEFAULT_SESSION_TTL_SECONDS, Node};
use holdfast_state_machine::{
    AnyPlace, Blockage, Enter, HeldPlace, MAX_SESSION_PLACES, Relax, RequestKind, Want,
};

/// The most names in one request. A fenced write can name as many.
const MAX_NAMES: usize = 16;

/// Raises the TTL of an Open to `seconds`. A negative one stays, so that it is refused.
pub(super) fn raise_ttl(message: &mut pb::SessionRequest, seconds: i64) {
    if let Some(Request::Open(open)) = &mut message.request
        && open.ttl_seconds >= 0
    {
        open.ttl_seconds = open.ttl_seconds.max(seconds);
    }
}

pub(super) fn begin(first: Option<pb::SessionRequest>, is_resumed: bool) -> Result<Begin, Status> {
    match first.and_then(|first| first.request) {
        Some(Request::Open(session_request::Open { owner, ttl_seconds })) => Ok(Begin::Open {
            owner: checked_text("owner", owner)?,
            ttl_seconds: checked_ttl(if ttl_seconds == 0 {
                DEFAULT_SESSION_TTL_SECONDS
            } else {
                ttl_seconds
            })?,
        }),
        Some(Request::Attach(session_request::Attach { lease, epoch, mut granted })) => {
            // The others are reported one by one.
            granted.truncate(MAX_SESSION_PLACES);
            granted.sort_unstable();
            let lease = LeaseId(lease);
            Ok(if is_resumed {
                Begin::Resume { lease, epoch, granted }
            } else {
                Begin::Attach { lease, epoch, granted }
            })
        }
        _ => Err(LockRefusal::Session("the first message must be open or attach").into()),
    }
}

/// `None` for a message of a later release.
///
/// # Errors
///
/// A second Open or Attach.
pub(super) fn from_client(
    node: &Node,
    message: pb::SessionRequest,
) -> Result<Option<FromClient>, Status> {
    let size = check_size(node, &message);
    let is_explained = matches!(&message.request, Some(Request::Enter(enter)) if enter.explain);
    let (id, kind, order) = match message.request {
        None => return Ok(None),
        Some(Request::Open(_) | Request::Attach(_)) => {
            return Err(LockRefusal::Session("only the first message may be open or attach").into());
        }
        Some(Request::Ping(ping)) => return Ok(Some(FromClient::Ping(ping.id))),
        Some(Request::Close(_)) => return Ok(Some(FromClient::Close)),
        Some(Request::Explain(message)) => return Ok(Some(FromClient::Explain(message.id))),
        Some(Request::Enter(message)) => (message.id, OrderKind::Enter, enter(node, message)),
        Some(Request::Leave(session_request::Leave { id, exit_code: Some(code) })) => {
            return Ok(Some(FromClient::Exit { id, code: code.try_into().unwrap_or(u8::MAX) }));
        }
        Some(Request::Leave(message)) => {
            (message.id, OrderKind::Leave, Ok(Order::Leave { id: message.id }))
        }
        Some(Request::Relax(message)) => (message.id, OrderKind::Relax, relax(message)),
    };
    Ok(Some(match size.and(order) {
        Ok(Order::Enter(enter)) if is_explained => FromClient::ExplainedEnter(enter),
        Ok(order) => FromClient::Order(order),
        Err(status) => FromClient::Invalid { id, kind, text: status.message().to_owned() },
    }))
}

fn check_weight(weight: u32, limit: u32) -> Result<(), Status> {
    if (1..=limit).contains(&weight) {
        Ok(())
    } else {
        Err(LockRefusal::Weight { weight, limit }.into())
    }
}

fn enter(node: &Node, message: session_request::Enter) -> Result<Order, Status> {
    let kind = match message.kind() {
        pb::Kind::Unspecified => None,
        pb::Kind::Lock => Some(RequestKind::Lock),
        pb::Kind::Election => Some(RequestKind::Election),
        pb::Kind::Once => Some(RequestKind::Once),
    };
    let session_request::Enter { id, wants, only_if_free, plain_keys, label, .. } = message;
    let annotation = annotation(node, kind, checked_text("label", label)?);
    if id == 0 {
        return Err(LockRefusal::Session("the id of a request must not be 0").into());
    }
    if !(1..=MAX_NAMES).contains(&wants.len()) {
        return Err(LockRefusal::Names { given: wants.len(), max: MAX_NAMES }.into());
    }
    if wants.iter().map(|want| &want.name).collect::<BTreeSet<_>>().len() < wants.len() {
        return Err(LockRefusal::Session("a request names a lock twice").into());
    }
    let want = |session_request::Want { name, weight, limit, value }| {
        check_weight(weight, limit)?;
        if plain_keys && limit > 1 {
            return Err(LockRefusal::Session("plain keys are only for a limit of 1").into());
        }
        Ok(Want { name: checked_name(name)?, weight, limit, value })
    };
    let wants = wants.into_iter().map(want).collect::<Result<_, Status>>()?;
    Ok(Order::Enter(Enter { id, wants, only_if_free, plain_keys, annotation }))
}

fn relax(
    session_request::Relax { id, name, weight, limit }: session_request::Relax,
) -> Result<Order, Status> {
    check_weight(weight, limit)?;
    Ok(Order::Relax(Relax { id, name: checked_name(name)?, weight, limit }))
}

pub(super) fn to_client(node: &Node, message: ToClient) -> pb::SessionResponse {
    let response = match message {
        ToClient::Attached { lease, epoch, ttl_seconds, granted } => {
            Response::Attached(wire::Attached { lease: lease.0, epoch, ttl_seconds, granted })
        }
        ToClient::Renewed { ping } => Response::Renewed(wire::Renewed { ping_id: ping }),
        ToClient::Queued { id, token, obstacle } => Response::Queued(wire::Queued {
            id,
            token,
            obstacle: obstacle.map(|it| busy(node, id, *it)),
        }),
        ToClient::Explained { id, obstacle } => Response::Explained(busy(node, id, *obstacle)),
        ToClient::Blocking { id, blocking } => {
            Response::Blocking(wire_blocking(node, id, *blocking))
        }
        ToClient::Granted { id, token, revision, places, obstacle } => {
            let places = places.into_iter().map(held).collect();
            Response::Granted(wire::Granted {
                id,
                token,
                revision,
                places,
                obstacle: obstacle.map(|it| busy(node, id, *it)),
            })
        }
        ToClient::Busy { id, name, queue } => {
            let holder = queue.holder.as_ref().map(|it| wire_place(node, it, 0, queue.now));
            Response::Busy(wire::Busy { id, name, holder, position: count(queue.ahead) })
        }
        ToClient::Refused { id, kind, failure } => {
            let status = status::holdfast_status(failure);
            let reason = reason::reason_of(&status).unwrap_or_default();
            refusal(id, kind, reason, status.message().to_owned())
        }
        ToClient::Invalid { id, kind, text } => refusal(id, kind, pb::Reason::BadRequest, text),
        ToClient::Relaxed(Relax { id, name, weight, limit }) => {
            Response::Relaxed(wire::Relaxed { id, name, weight, limit })
        }
        ToClient::Asked { id, by, reason } => Response::Asked(wire::Asked { id, by, reason }),
        ToClient::Lost { id, loss } => {
            let cause = wire_cause(loss.cause);
            Response::Lost(wire::Lost { id, cause, reason: loss.reason, user: loss.user })
        }
        ToClient::Left { id } => Response::Left(wire::Left { id }),
        ToClient::Closed { has_noted_exit } => Response::Closed(wire::Closed { has_noted_exit }),
    };
    pb::SessionResponse { response: Some(response) }
}

fn busy(node: &Node, id: u64, Obstacle { name, holder, ahead, now }: Obstacle) -> wire::Busy {
    wire::Busy {
        id,
        name,
        holder: holder.map(|it| any_place(node, it, now)),
        position: count(ahead),
    }
}

fn wire_blocking(
    node: &Node,
    id: u64,
    Blocking { blockage, is_readable, now }: Blocking,
) -> wire::Blocking {
    let Blockage { name, waited, waiting, gave_up, waiter } = blockage;
    let (waited_ms, waiting, gave_up) = (whole_ms(waited), count(waiting), count(gave_up));
    let waiter = is_readable.then(|| any_place(node, waiter, now));
    wire::Blocking { id, name, waited_ms, waiting, gave_up, waiter }
}

fn any_place(node: &Node, place: AnyPlace, now: Timestamp) -> pb::Place {
    match place {
        AnyPlace::Present(key, ahead) => wire_place(node, &key, ahead, now),
        AnyPlace::Past(place) => wire_former_place(place),
    }
}

fn held(place: HeldPlace) -> wire::Held {
    let name = place.name();
    let HeldPlace { key, weight, limit, slot, floor } = place;
    wire::Held { name, key, weight, limit, slot, floor }
}

fn refusal(id: u64, kind: OrderKind, reason: pb::Reason, message: String) -> Response {
    let command = match kind {
        OrderKind::Enter => refused::Command::Enter,
        OrderKind::Leave => refused::Command::Leave,
        OrderKind::Relax => refused::Command::Relax,
    };
    Response::Refused(wire::Refused { id, command: command.into(), reason: reason.into(), message })
}
