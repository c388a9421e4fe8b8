//! A user that has its share gets no new place, and keeps those that it has.

use serde_json::{Value, json};

use super::*;
use holdfast_fairness::payer::Payer;

async fn post(member: &Running, verb: &str, body: &Value) -> Value {
    let (path, headers) = (format!("/v1/locks/{verb}"), "Content-Type: application/json\r\n");
    gateway::begin(member, &path, headers, body).await.rest().await
}

#[tokio::test]
async fn a_repeated_poll_keeps_its_place_and_finds_its_grant() {
    let members = cluster(1, &[]).await;
    let (member, budget) = (&members[0], members[0].node().memory_guard.client_budget());
    latest(member).await;
    let poll = async |id: u32| {
        let id = format!("{id:016}");
        let body = json!({"name": "job", "request_id": id, "ttl_seconds": 3_600, "keep_place_seconds": 300});
        post(member, "acquire", &body).await
    };
    let held = poll(1).await;
    assert_eq!(poll(2).await["error"], "busy");

    let _leaked = Vec::from_iter((0..10_000).map(|_| budget.begin_poll(Payer::default())));
    assert_eq!(poll(3).await["error"], "overloaded");
    assert_eq!(poll(2).await["error"], "busy");
    assert_eq!(poll(1).await["handle"], held["handle"]);
    assert_eq!(post(member, "release", &json!({"handle": held["handle"]})).await, json!({}));
    assert!(poll(2).await["handle"].is_string());
    assert_eq!(poll(1).await["error"], "overloaded", "its place has ended");
}
