//! Callers of `once`, whose work succeeds, fails, crashes or never begins. [`holdfast_rules::runs`] checks the records.

use std::slice;
use std::time::Duration;

use holdfast_harness::data;
use holdfast_rules::runs::{Job, State, Work};
use http::StatusCode;
use rand::RngExt;
use serde_json::json;
use tokio::time::sleep;

use super::{
    Held, PAUSE, RENEWAL_INTERVAL, THIN_PREFIX, acquire, call_until_answered, renew, withdraw,
};
use crate::client::{Client, now};
use crate::workloads::poll::Answer;

/// The attempts and the retention in seconds of each job.
pub const JOBS: [(u32, Option<u64>); 4] = [(1, None), (3, None), (2, Some(2)), (3, Some(3))];
/// Short, so that a run has many crashes and their successors.
const TTL_SECONDS: u64 = 4;
const USUAL_WORK: Duration = Duration::from_secs(2);
/// It outlasts the lease of its start, which has the retention and two TTLs.
const LONG_WORK: Duration = Duration::from_secs(13);
/// A process that is frozen this long offers its result without the lock.
const FREEZE: Duration = Duration::from_secs(TTL_SECONDS + 2);
const MAX_POLLS: usize = 12;

/// Calls the ids of the job with this number in turn, each until it is done or exhausted.
pub async fn job_callers(mut client: Client, number: usize) {
    let (name, (attempts, retention_seconds)) =
        (format!("{THIN_PREFIX}job-{}", data::name(number)), JOBS[number]);
    let retention = retention_seconds.map(Duration::from_secs);
    let record = client.record.clone();
    record.thin.borrow_mut().runs.jobs.push(Job { name: name.clone(), attempts, retention });
    let mut id = 0;
    while !client.is_stopping() {
        let key = format!("{name}.once/{id}");
        let owner = client.unique_owner();
        let request = json!({
            "name": name,
            "owner": owner,
            "ttl_seconds": TTL_SECONDS,
            "once": id.to_string(),
            "attempts": attempts,
            "retention_seconds": retention_seconds,
        });
        let polls = client.rng.random_range(1..=MAX_POLLS);
        // After the stop, the witness may miss what an answer reports.
        let answer = acquire(&mut client, request, polls).await;
        let Some(answer) = answer.filter(|_| !client.is_stopping()) else { continue };
        match answer.body["error"].as_str() {
            None if client.rng.random_ratio(1, 4) => {
                let held = Held::new(&name, &answer);
                held.end(&client, true);
                let request = json!({"handle": held.handle});
                withdraw(&mut client, "release", request, owner, held.valid_until).await;
            }
            None => work(&mut client, &name, key, &answer, retention.is_some()).await,
            Some("done") => record.thin.borrow_mut().runs.done.push(key),
            Some("exhausted") => record.thin.borrow_mut().runs.exhausted.push(key),
            Some(_) => record.violation(format!("{key} is refused with {}", answer.body)),
        }
        id += usize::from(answer.status != StatusCode::OK);
        client.pause(PAUSE).await;
    }
}

async fn work(client: &mut Client, name: &str, key: String, grant: &Answer, has_retention: bool) {
    let mut held = Held::new(name, grant);
    let length = match has_retention && client.rng.random_ratio(1, 4) {
        true => LONG_WORK,
        false => USUAL_WORK.mul_f64(client.rng.random()),
    };
    keep(client, &mut held, length).await;
    let offered = match client.rng.random_range(0..5) {
        0 => None,
        1 | 2 => Some(State::Failed),
        _ => Some(State::Succeeded),
    };
    let (token, ended) = (held.token, held.valid_until.min(now()));
    let attempt = grant.body["attempt"].as_u64().expect("a start has its attempt") as u32;
    let index = {
        let works = &mut client.record.thin.borrow_mut().runs.works;
        works.push(Work { key, token, attempt, ended, offered, is_confirmed: false });
        works.len() - 1
    };
    let Some(state) = offered else { return held.end(client, false) };

    if client.rng.random_ratio(1, 5) {
        sleep(FREEZE).await;
    }
    let keeps_lock = client.rng.random_ratio(1, 3);
    if !keeps_lock {
        held.end(client, true);
    }
    // It is offered even after the validity, because the fence must refuse it if the lock is gone.
    let result = if state == State::Failed { "failed" } else { "succeeded" };
    let request = json!({"handle": held.handle, "result": result, "keep_lock": keeps_lock});
    let is_confirmed = call_until_answered(client, "release", &request).await.status.is_success();
    if !is_confirmed && keeps_lock && now() < held.valid_until {
        client.record.violation(format!("a holder cannot record its result: {request}"));
    }
    client.record.thin.borrow_mut().runs.works[index].is_confirmed =
        is_confirmed && !client.is_stopping();
    if keeps_lock {
        keep(client, &mut held, USUAL_WORK).await;
        held.end(client, true);
        call_until_answered(client, "release", &json!({"handle": held.handle})).await;
    }
}

/// Renews `held` for `length`, or until it is no longer valid.
async fn keep(client: &mut Client, held: &mut Held, length: Duration) {
    let until = now() + length;
    while now() < until.min(held.valid_until) && !client.is_stopping() {
        client.pause(RENEWAL_INTERVAL).await;
        renew(client, slice::from_mut(held), &[]).await;
    }
}
