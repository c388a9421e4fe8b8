//! The answers of `/v1/locks` in JSON.

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::handle::Handle;
use super::problem::Problem;
use crate::http::polled::{Grant, Run};
use crate::inspect::convert::wire_place;
use crate::inspect::locks::NotGranted;
use crate::jobs::record::Verdict;
use holdfast_common::once::Record;
use holdfast_node::Node;
use holdfast_state_machine::ReleaseRequest;

/// The part of a lease's time that a caller may rely on. The rest covers the drift of clocks.
const TRUSTED: f64 = 0.95;

pub fn granted(handle: &Handle, grant: &Grant, arrived_at: Instant) -> Value {
    let lasts = (grant.renewed_at - arrived_at).as_secs_f64() + grant.ttl_seconds as f64;
    // The margin is a part of the TTL alone, or a long wait would use up the whole lease.
    let valid_seconds = lasts - (1.0 - TRUSTED) * grant.ttl_seconds as f64;
    json!({
        "handle": handle.to_string(),
        "token": grant.token,
        "slot": grant.place.slot,
        "floor": grant.place.floor,
        "ttl_seconds": grant.ttl_seconds,
        "valid_seconds": (valid_seconds * 1e3).floor() / 1e3,
        "asked": asked(grant.asked.as_ref()),
    })
}

pub fn started(
    secret: u128,
    grant: &Grant,
    (run, crashed): (Run, Option<Record>),
    arrived_at: Instant,
) -> Value {
    let attempt = run.attempt;
    let mut body =
        granted(&Handle { secret, token: grant.token, run: Some(run) }, grant, arrived_at);
    body["attempt"] = attempt.into();
    body["crashed"] = crashed.map(|it| json!({"attempt": it.attempt, "owner": it.owner})).into();
    body
}

pub fn asked(request: Option<&ReleaseRequest>) -> Value {
    request.map(|it| json!({"by": it.by, "reason": it.reason})).into()
}

pub fn busy(node: &Node, queue: &NotGranted) -> Problem {
    let holder = queue.holder.as_ref().map(|holder| {
        let place = wire_place(node, holder, 0, queue.now);
        let held_seconds = place.held_ms / 1000;
        json!({"owner": place.owner, "label": place.label, "token": place.token, "held_seconds": held_seconds})
    });
    let busy = Problem::new(StatusCode::CONFLICT, "busy", "the lock was not granted in time");
    busy.with("holder", holder).with("ahead", queue.ahead)
}

pub fn settled(verdict: Verdict) -> Problem {
    let spent = |how| {
        let text = format!("this request {how}: a further attempt needs a new request_id");
        Problem::new(StatusCode::GONE, "lost", text)
    };
    match verdict {
        Verdict::Done(Record { attempt, .. }) => {
            let text = format!("the work has succeeded in attempt {attempt}");
            Problem::new(StatusCode::CONFLICT, "done", text).with("attempt", attempt)
        }
        Verdict::Exhausted(text) => Problem::new(StatusCode::CONFLICT, "exhausted", text),
        Verdict::Unreadable(text) => Problem::new(StatusCode::CONFLICT, "unreadable", text),
        Verdict::Withdrawn => spent("was given up as unused"),
        Verdict::Finished => spent("has recorded its result"),
    }
}

pub fn respond(status: StatusCode, body: &Value) -> Response {
    let text = holdfast_base::types::text::json(body) + "\n";
    (status, [(CONTENT_TYPE, "application/json")], text).into_response()
}
