//! Thin clients of `/v1/locks`: [`candidates`] that renew their holds together, and callers of [`jobs`] with `once`. Also holders
//! with a session over [`channels`].
//!
//! Beside the faults of the cluster, any answer may be lost, and a copy of any request may arrive seconds later at
//! another member.

mod candidates;
mod channels;
mod jobs;
mod library;

use std::time::Duration;

use holdfast_rules::polls::Hold;
use holdfast_rules::runs::{Runs, Withdrawal};
use rand::RngExt;
use serde_json::{Value, json};

use super::poll::{Answer, post};
use crate::client::{Client, now};

pub use candidates::thin_candidates;
pub use channels::channel_holders;
pub use jobs::{JOBS, job_callers};
pub use library::library_caller;

/// The beginning of all their names and keys.
pub const THIN_PREFIX: &str = "polled/thin/";
const LONGEST_COPY_DELAY: Duration = Duration::from_secs(6);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const WAIT_SECONDS: u64 = 1;
const KEEP_SECONDS: u64 = 3;
const PAUSE: Duration = Duration::from_millis(200);
/// The part of a TTL on which a caller may rely.
const TRUSTED: f64 = 0.95;

/// What the thin clients of a run have done.
#[derive(Debug, Default)]
pub struct Thin {
    pub runs: Runs,
    /// Renewals that extended several holds, and that named ended ones too.
    pub mixed_renewals: usize,
    pub fenced_writes: usize,
    pub lost_answers: usize,
    pub late_copies: usize,
    pub channel_grants: usize,
}

/// A lock on which a client relies.
struct Held {
    name: String,
    handle: Value,
    token: i64,
    began: Duration,
    valid_until: Duration,
}

impl Held {
    fn new(name: &str, grant: &Answer) -> Held {
        Held {
            name: name.to_owned(),
            handle: grant.body["handle"].clone(),
            token: grant.body["token"].as_i64().expect("a grant has a token"),
            began: now(),
            valid_until: grant.valid_until(),
        }
    }

    /// Records the hold. One that is not released lasts for all of its validity.
    fn end(&self, client: &Client, releases: bool) {
        let ended = if releases { self.valid_until.min(now()) } else { self.valid_until };
        let hold = Hold { name: self.name.clone(), token: self.token, began: self.began, ended };
        client.record.polls.borrow_mut().holds.push(hold);
    }
}

/// Returns `None` if the outcome is unknown. The client has then chosen a member for the repetition.
async fn call(client: &mut Client, verb: &'static str, body: &Value) -> Option<Answer> {
    let wait = Duration::from_secs(body["wait_seconds"].as_u64().unwrap_or_default());
    if client.rng.random_ratio(1, 6) {
        let (mut twin, body) = (client.twin(), body.clone());
        tokio::task::spawn_local(async move {
            twin.pause(LONGEST_COPY_DELAY).await;
            twin.record.thin.borrow_mut().late_copies += 1;
            let patience = wait + twin.draw_deadline();
            post(&mut twin, verb, &body, patience).await;
        });
    }
    let patience = match client.rng.random_ratio(1, 20) {
        // It hangs up between the commands of the request.
        true => PAUSE.mul_f64(client.rng.random()),
        false if verb == "renew" => RENEWAL_INTERVAL,
        false => wait + client.draw_deadline(),
    };
    let answer = post(client, verb, body, patience).await?;
    if client.rng.random_ratio(1, 6) {
        client.record.log(&format!("{}: that answer is lost", client.name));
        client.record.thin.borrow_mut().lost_answers += 1;
        client.switch_to_any();
        return None;
    }
    Some(answer)
}

async fn call_until_answered(client: &mut Client, verb: &'static str, body: &Value) -> Answer {
    loop {
        if let Some(answer) = call(client, verb, body).await {
            return answer;
        }
        client.pause(PAUSE).await;
    }
}

/// Polls with the terms in `request` until an answer is not `busy`. Cancels the request after so many `polls`.
async fn acquire(client: &mut Client, mut request: Value, polls: usize) -> Option<Answer> {
    request["request_id"] = json!(format!("{:_<16}", client.unique_id()));
    request["wait_seconds"] = json!(WAIT_SECONDS);
    request["keep_place_seconds"] = json!(KEEP_SECONDS);
    let ttl = Duration::from_secs(request["ttl_seconds"].as_u64().expect("it has a TTL"));
    let mut valid_until = now() + ttl.mul_f64(TRUSTED);
    for _ in 0..polls {
        match call(client, "acquire", &request).await {
            Some(answer) if answer.body["error"] != "busy" => return Some(answer),
            Some(answer) if now() < valid_until => valid_until = answer.sent + ttl.mul_f64(TRUSTED),
            // A later answer may be for a new place. The earlier one may have expired with a start.
            Some(_) | None => {}
        }
        if client.is_stopping() {
            break;
        }
        client.pause(PAUSE).await;
    }
    if request["once"].is_null() {
        call_until_answered(client, "cancel", &request).await;
    } else {
        let owner = request["owner"].as_str().expect("it has an owner").to_owned();
        withdraw(client, "cancel", request, owner, valid_until).await;
    }
    None
}

/// Gives up a call of `once` before its work. Its place lasts at least until `valid_until`.
async fn withdraw(
    client: &mut Client,
    verb: &'static str,
    mut request: Value,
    owner: String,
    valid_until: Duration,
) {
    request["unused"] = json!(true);
    let at = now();
    call_until_answered(client, verb, &request).await;
    if now() < valid_until && !client.is_stopping() {
        client.record.thin.borrow_mut().runs.withdrawals.push(Withdrawal { owner, at });
    }
}

/// Renews `holds` in one request, together with the handles of holds that have certainly `ended`.
async fn renew(client: &mut Client, holds: &mut [Held], ended: &[Value]) {
    let handles = Vec::from_iter(ended.iter().chain(holds.iter().map(|held| &held.handle)));
    let (count, request) = (handles.len(), json!({"handles": handles}));
    let Some(answer) = call(client, "renew", &request).await else { return };
    let violation = |text| client.record.violation(format!("{text}: {request} -> {}", answer.body));
    let Some(entries) = answer.body["holds"].as_array().filter(|it| it.len() == count) else {
        return violation("a renewal lacks an answer");
    };
    let (of_ended, of_held) = entries.split_at(ended.len());
    if of_ended.iter().any(|entry| entry["error"] != "lost") {
        violation("an ended hold is not reported as lost");
    }
    for (held, entry) in holds.iter_mut().zip(of_held) {
        match entry["valid_seconds"].as_f64() {
            _ if entry["handle"] != held.handle => violation("an answer is for another hold"),
            Some(seconds) => {
                let until = answer.sent + Duration::from_secs_f64(seconds);
                held.valid_until = held.valid_until.max(until);
            }
            None if now() < held.valid_until => violation("a valid hold is not renewed"),
            None => {}
        }
    }
    let renewed = of_held.iter().filter(|entry| entry["error"].is_null()).count();
    client.record.thin.borrow_mut().mixed_renewals += usize::from(renewed > 1 && !ended.is_empty());
}
