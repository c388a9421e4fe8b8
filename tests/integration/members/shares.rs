//! A user that has its share gets no new place, and keeps those that it has.

use serde_json::{Value, json};

use super::locks::{Hold, open};
use super::*;
use holdfast_fairness::payer::Payer;
use holdfast_messages::pb::etcdserverpb::LeaseGrantRequest;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::holdfastpb::hold_request::Open;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;

async fn post(member: &Running, verb: &str, body: &Value) -> Value {
    let (path, headers) = (format!("/v1/locks/{verb}"), "Content-Type: application/json\r\n");
    gateway::begin(member, &path, headers, body).await.rest().await
}

#[tokio::test]
#[ignore = "real clock"]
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

#[tokio::test]
#[ignore = "real clock"]
async fn a_hold_with_its_own_lease_is_new_work_unless_it_has_a_place() {
    const LEASE: i64 = 7;
    let members = cluster(1, &[]).await;
    let member = &members[0];
    let grant = LeaseGrantRequest { id: LEASE, ttl: 600 };
    LeaseClient::new(member.connect().await).lease_grant(grant).await.unwrap();
    let hold = async |name| {
        let mut client = LocksClient::new(member.connect().await);
        Hold::open(&mut client, Open { lease: LEASE, ..open(name, "owner") }).await
    };
    let mut first = hold("held").await;
    let token = first.granted().await.token;

    member.node().memory_guard.client_budget().set_max_connections(2);
    let refusal = hold("other").await.responses.message().await.unwrap_err();
    assert!(refusal.message().contains("has its share"), "{refusal}");
    assert_eq!(hold("held").await.granted().await.token, token);
}
