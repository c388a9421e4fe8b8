//! A client that leads several elections, renews them together, and uses the JSON routes with its password.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_harness::data;
use http::StatusCode;
use rand::RngExt;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Held, RENEWAL_INTERVAL, THIN_PREFIX, acquire, call, renew};
use crate::client::{Client, now};
use crate::workloads::poll::{Answer, send};

const ELECTIONS: usize = 12;
const MAX_HOLDS: usize = 4;
/// How many ended holds each renewal names.
const MAX_ENDED: usize = 3;
/// As that of the pollers, it is longer than a member's timeout for a call.
const TTL_SECONDS: u64 = 15;
const JSON_PATIENCE: Duration = Duration::from_secs(1);

pub async fn thin_candidates(mut client: Client) {
    let (mut holds, mut ended) = (Vec::<Held>::new(), Vec::new());
    while !client.is_stopping() {
        let name =
            format!("{THIN_PREFIX}election-{}", data::name(client.rng.random_range(0..ELECTIONS)));
        if holds.len() < MAX_HOLDS && holds.iter().all(|held| held.name != name) {
            holds.extend(campaign(&mut client, &name).await);
        }
        renew(&mut client, &mut holds, &ended[ended.len().saturating_sub(MAX_ENDED)..]).await;
        for expired in holds.extract_if(.., |held| held.valid_until <= now()) {
            expired.end(&client, false);
        }
        if holds.len() > 2 && client.rng.random_ratio(1, 2) {
            let held = holds.remove(0);
            write(&mut client, &held, false).await;
            if give_up(&mut client, &held).await {
                write(&mut client, &held, true).await;
                ended.push(held.handle);
            }
        }
        client.pause(RENEWAL_INTERVAL).await;
    }
    holds.iter().for_each(|held| held.end(&client, false));
}

async fn campaign(client: &mut Client, name: &str) -> Option<Held> {
    let value = client.unique_value();
    let request = json!({"name": name, "ttl_seconds": TTL_SECONDS, "value": value});
    let held = Held::new(name, &acquire(client, request, 2).await?);
    let question = json!({"name": STANDARD.encode(name)});
    let answer = call_json(client, "/holdfast.v1.Elections/Candidates", None, &question).await;
    if let Some(answer) = answer.filter(|_| now() < held.valid_until)
        && answer.body["leader"]["value"] != STANDARD.encode(&value)
    {
        client.record.violation(format!("{value} leads {name}, not {}", answer.body));
    }
    Some(held)
}

/// Returns whether the place has certainly ended.
async fn give_up(client: &mut Client, held: &Held) -> bool {
    held.end(client, true);
    if client.rng.random_ratio(1, 2) {
        return call(client, "release", &json!({"handle": held.handle})).await.is_some();
    }
    // This leaves the session and its lease, so only the check of the place can report the loss.
    let request = json!({"name": STANDARD.encode(&held.name), "token": held.token, "reason": "-"});
    call_json(client, "/holdfast.v1.Locks/ForceRelease", None, &request).await.is_some()
}

async fn write(client: &mut Client, held: &Held, has_ended: bool) {
    let fence = format!("{}={}", held.name, held.token);
    let key = STANDARD.encode(format!("{THIN_PREFIX}written"));
    let request = json!({"key": key, "value": STANDARD.encode(&fence)});
    let Some(answer) = call_json(client, "/v3/kv/put", Some(&fence), &request).await else {
        return;
    };
    let is_applied = answer.status == StatusCode::OK;
    let is_wrong = if is_applied { has_ended } else { !has_ended && now() < held.valid_until };
    if is_wrong {
        client.record.violation(format!("a write with {fence} is answered with {}", answer.body));
    }
    client.record.thin.borrow_mut().fenced_writes += usize::from(is_applied);
}

/// Returns a success or the refusal of a stale token, and `None` if the outcome is unknown.
async fn call_json(
    client: &mut Client,
    path: &str,
    fence: Option<&str>,
    body: &Value,
) -> Option<Answer> {
    let answer = timeout(JSON_PATIENCE, send(client, path, fence, body)).await.ok()?.ok()?;
    let answered = format!("{} {path} {body} -> {} {}", client.name, answer.status, answer.body);
    client.record.log(&answered);
    let is_stale = answer.body["message"].as_str().is_some_and(|text| text.contains("stale"));
    if answer.status == StatusCode::OK || is_stale {
        return Some(answer);
    }
    if answer.status.is_client_error() && answer.status != StatusCode::TOO_MANY_REQUESTS {
        client.record.violation(format!("a correct request is refused: {answered}"));
    }
    None
}
