//! Callers of `/v1/locks`. They poll or wait with a `request_id`, hang up, and repeat a failed request at another member.

use std::error::Error;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_harness::data;
use holdfast_rules::polls::Hold;
use http::StatusCode;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use rand::RngExt;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tower::ServiceExt;

use super::login::{PASSWORD, USER};
use crate::client::{Client, now};

/// The beginning of the names of their locks.
pub const PREFIX: &str = "polled/";
/// Shorter than the default, so that leases expire within a run, but longer than a member's timeout for a call.
const TTL_SECONDS: u64 = 15;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
const LONGEST_KEEP_SECONDS: u64 = 5;
/// Long enough for the clean-up of a kept place to fall into the hold.
const LONGEST_WORK: Duration = Duration::from_secs(8);
const LONG_WAIT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(100);
const EAGER_PAUSE: Duration = Duration::from_millis(10);
/// The wait of an ordinary poll.
pub const POLL_WAIT: Duration = Duration::from_secs(1);

/// What the callers of a run have done, and what the scenario asks of them.
#[derive(Debug, Default)]
pub struct Polls {
    pub holds: Vec<Hold>,
    /// Polls that were answered with 409 and kept their place.
    pub kept: usize,
    /// Requests that were repeated after an unknown outcome.
    pub repeated: usize,
    /// Shortly before a fault, callers poll this member without waiting, so that the fault strikes between the commands
    /// of a poll. A run would take much longer if they always did.
    pub target: Option<usize>,
    /// Holders work at least until then, so that the callers behind them still wait when a fault ends.
    pub busy_until: Duration,
}

pub(super) struct Answer {
    pub status: StatusCode,
    pub body: Value,
    /// When the request was sent.
    pub sent: Duration,
}

impl Answer {
    pub fn valid_until(&self) -> Duration {
        let seconds = self.body["valid_seconds"].as_f64().expect("a grant has its validity");
        self.sent + Duration::from_secs_f64(seconds)
    }
}

/// Takes the lock with this number again and again.
pub async fn pollers(mut client: Client, lock: usize) {
    let name = format!("{PREFIX}{}", data::name(lock));
    while let Some(grant) = acquire(&mut client, &name).await {
        hold(&mut client, &name, grant).await;
    }
}

/// Returns `None` when the run stops.
async fn acquire(client: &mut Client, name: &str) -> Option<Answer> {
    let keeps_place = client.rng.random_ratio(5, 6);
    let keep_seconds =
        if keeps_place { client.rng.random_range(1..=LONGEST_KEEP_SECONDS) } else { 0 };
    let mut request = json!({
        "name": name,
        "ttl_seconds": TTL_SECONDS,
        "request_id": format!("{:_<16}", client.unique_id()),
        "keep_place_seconds": keep_seconds,
    });
    let mut waits_long = !keeps_place;
    while !client.is_stopping() {
        let target = client.record.polls.borrow().target.filter(|_| !waits_long);
        if let Some(member) = target.filter(|member| *member != client.member()) {
            client.switch_to(member);
        }
        let is_eager = target.is_some();
        let wait = match (waits_long, is_eager) {
            (true, _) => LONG_WAIT,
            (false, true) => Duration::ZERO,
            (false, false) => POLL_WAIT,
        };
        request["wait_seconds"] = json!(wait.as_secs());
        let hangs_up = client.rng.random_ratio(1, 20);
        let patience = match hangs_up {
            true => (wait + PAUSE).mul_f64(client.rng.random()),
            false => wait + client.draw_deadline(),
        };
        match post(client, "acquire", &request, patience).await {
            Some(answer) if answer.status == StatusCode::OK => return Some(answer),
            Some(_) => client.record.polls.borrow_mut().kept += usize::from(keeps_place),
            None => {
                client.record.polls.borrow_mut().repeated += 1;
                // One long call is exposed to all that the failed one still does.
                if !hangs_up && client.rng.random_ratio(3, 4) {
                    waits_long = true;
                }
            }
        }
        client.pause(if is_eager { EAGER_PAUSE } else { PAUSE }).await;
    }
    None
}

/// Works and renews, and then releases the lock or lets it expire.
async fn hold(client: &mut Client, name: &str, grant: Answer) {
    let began = now();
    let finished = began + LONGEST_WORK.mul_f64(client.rng.random());
    let record = client.record.clone();
    let done = || finished.max(record.polls.borrow().busy_until);
    let handle = json!({"handle": grant.body["handle"]});
    let mut valid_until = grant.valid_until();
    while now() < done().min(valid_until) && !client.is_stopping() {
        sleep(RENEWAL_INTERVAL.min(done() - now())).await;
        let renewal = post(client, "renew", &handle, RENEWAL_INTERVAL).await;
        if let Some(renewal) = renewal.filter(|it| it.status == StatusCode::OK) {
            valid_until = valid_until.max(renewal.valid_until());
        }
    }
    let releases = client.rng.random_ratio(7, 8);
    let ended = if releases { valid_until.min(now()) } else { valid_until };
    let token = grant.body["token"].as_i64().expect("a grant has a token");
    let hold = Hold { name: name.to_owned(), token, began, ended };
    client.record.polls.borrow_mut().holds.push(hold);
    while releases && post(client, "release", &handle, RENEWAL_INTERVAL).await.is_none() {
        client.pause(PAUSE).await;
    }
}

/// Returns `None` if the request has to be repeated, and then chooses another member at random.
pub(super) async fn post(
    client: &mut Client,
    verb: &str,
    body: &Value,
    patience: Duration,
) -> Option<Answer> {
    let call = format!("{} m{} {verb} {body}", client.name, client.member());
    match timeout(patience, send(client, &format!("/v1/locks/{verb}"), None, body)).await {
        Ok(Ok(answer)) => {
            let answered = format!("{call} -> {} {}", answer.status, answer.body);
            client.record.log(&answered);
            match answer.status {
                StatusCode::OK | StatusCode::CONFLICT | StatusCode::GONE => return Some(answer),
                StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {}
                _ => client.record.violation(format!("a correct request is refused: {answered}")),
            }
        }
        Ok(Err(error)) => client.record.log(&format!("{call}: {error}")),
        Err(_) => client.record.log(&format!("{call}: hung up")),
    }
    let failed = client.member();
    while client.member() == failed {
        client.switch_to_any();
    }
    None
}

pub(super) async fn send(
    client: &mut Client,
    path: &str,
    fence: Option<&str>,
    body: &Value,
) -> Result<Answer, Box<dyn Error>> {
    let mut request = http::Request::post(path).header(CONTENT_TYPE, "application/json");
    if let Some(fence) = fence {
        request = request.header("holdfast-fence", fence);
    }
    if client.record.has_logins.get() {
        let login = STANDARD.encode(format!("{USER}:{PASSWORD}"));
        request = request.header(AUTHORIZATION, format!("Basic {login}"));
    }
    let request = request.body(tonic::body::Body::new(body.to_string()))?;
    let sent = now();
    let response = client.channel().oneshot(request).await?;
    let status = response.status();
    let bytes = to_bytes(Body::new(response.into_body()), usize::MAX).await?;
    Ok(Answer { status, body: serde_json::from_slice(&bytes)?, sent })
}
