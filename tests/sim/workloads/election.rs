//! Candidates and observers of one election.

use std::time::Duration;

use bytes::Bytes;
use holdfast_messages::pb::etcdserverpb::RangeRequest;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::v3electionpb::election_client::ElectionClient;
use holdfast_messages::pb::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
};
use holdfast_rules::{Call, Request, Response, Wait};
use rand::RngExt;
use tonic::Status;

use super::lease::{grant, keep_alive};
use super::lock::{LONG_WAIT, wait_limit};
use crate::client::{Client, Reply, done, now, reply, text};

const NAME: &str = "elections/prod.eu-west-1/scheduler";
const BRIEF_TTL_SECONDS: i64 = 2;
/// The maximum time before the client switches to another member.
const STREAM_LIFETIME: Duration = Duration::from_secs(4);

pub async fn candidates(mut client: Client) {
    while !client.is_stopping() {
        let ttl_seconds = client.rng.random_range(2..6);
        let Some(lease) = grant(&mut client, ttl_seconds).await else { continue };
        let wait_limit = wait_limit(&mut client);
        let Some(leader) = campaign(&mut client, NAME, lease, wait_limit).await else { continue };
        for _ in 0..client.rng.random_range(0..4) {
            proclaim(&mut client, &leader).await;
            client.pause(Duration::from_millis(300)).await;
        }
        if client.rng.random_ratio(1, 3) {
            keep_alive(&mut client, lease).await;
        }
        // Otherwise the key stays until its lease expires.
        if client.rng.random_ratio(3, 4) {
            resign(&mut client, leader).await;
        }
        client.pause(Duration::from_millis(400)).await;
    }
}

/// Wins an uncontested election and resigns. Returns whether both succeeded.
pub async fn win_free_election(client: &mut Client) -> bool {
    let name = format!("elections/free{}", client.member());
    let Some(lease) = grant(client, BRIEF_TTL_SECONDS).await else { return false };
    let Some(leader) = campaign(client, &name, lease, LONG_WAIT).await else { return false };
    resign(client, leader).await
}

/// Alternates between Leader and Observe, on random members.
pub async fn observers(mut client: Client) {
    while !client.is_stopping() {
        leader(&mut client).await;
        let until = STREAM_LIFETIME.mul_f64(client.rng.random());
        // After any error, continue on another member.
        if let Ok(Err(status)) = tokio::time::timeout(until, observe(&mut client)).await {
            client.record.log(&format!("{}: {}", client.name, status.message()));
        }
        client.switch_to_any();
        client.pause(Duration::from_millis(100)).await;
    }
}

/// The header of a Campaign response predates the wait, so the winner reads its key to get a revision.
async fn campaign(
    client: &mut Client,
    name: &str,
    lease: i64,
    wait_limit: Duration,
) -> Option<LeaderKey> {
    let value = client.unique_value();
    let channel = client.channel();
    let request = CampaignRequest {
        name: Bytes::from(name.to_owned()),
        lease,
        value: Bytes::from(value.clone()),
    };
    let mut elected = None;
    let call = async {
        let response = ElectionClient::new(channel.clone()).campaign(request).await?.into_inner();
        let leader = response.leader.ok_or(Status::data_loss("elected without a key"))?;
        let range = RangeRequest { key: leader.key.clone(), ..RangeRequest::default() };
        let found = KvClient::new(channel).range(range).await?.into_inner();
        let exists = found.kvs.first().is_some_and(|kv| kv.create_revision == leader.rev);
        let key = text(&leader.key);
        let token = Some(leader.rev);
        elected = Some(leader);
        // Its lease may have ended meanwhile.
        Ok(reply(found.header, |revision| match exists {
            true => Response::Granted { key, token, revision: Some(revision) },
            false => Response::Refused { revision },
        }))
    };
    let recorded = Request::Acquire {
        name: name.to_owned(),
        key: Some(format!("{name}/{lease:x}")),
        value: Some(value),
        wait: Wait::OnServer,
    };
    client.call_within(wait_limit, recorded, call).await;
    elected
}

async fn proclaim(client: &mut Client, leader: &LeaderKey) {
    let value = client.unique_value();
    let owner = text(&leader.key);
    let request =
        ProclaimRequest { leader: Some(leader.clone()), value: Bytes::from(value.clone()) };
    let mut elections = ElectionClient::new(client.channel());
    let call = async { Ok(done(elections.proclaim(request).await?.into_inner().header)) };
    let recorded = Request::Proclaim { key: owner, value, token: leader.rev };
    client.call(recorded, call).await;
}

async fn resign(client: &mut Client, leader: LeaderKey) -> bool {
    let key = text(&leader.key);
    let request = ResignRequest { leader: Some(leader) };
    let mut elections = ElectionClient::new(client.channel());
    let call = async { Ok(done(elections.resign(request).await?.into_inner().header)) };
    matches!(client.call(Request::Release { key }, call).await, Response::Done { .. })
}

async fn leader(client: &mut Client) {
    let request = LeaderRequest { name: Bytes::from_static(NAME.as_bytes()) };
    let mut elections = ElectionClient::new(client.channel());
    let call = async { leader_reply(elections.leader(request).await?.into_inner()) };
    client.call(Request::Leader { name: NAME.to_owned() }, call).await;
}

/// A run has only one observer.
async fn observe(client: &mut Client) -> Result<(), Status> {
    let (began, member) = (now(), client.member());
    let request = LeaderRequest { name: Bytes::from_static(NAME.as_bytes()) };
    let messages = ElectionClient::new(client.channel()).observe(request).await?;
    let mut messages = messages.into_inner();
    while let Some(message) = messages.message().await? {
        let (_, response) = leader_reply(message)?;
        client.record.log(&format!("{} m{member} observes {response:?}", client.name));
        let request = Request::Observe { name: NAME.to_owned(), observer: 0, may_repeat: true };
        client.record.push(Call { member: Some(member), request, response, began, ended: now() });
    }
    Ok(())
}

fn leader_reply(leader: LeaderResponse) -> Result<Reply, Status> {
    let kv = leader.kv.ok_or(Status::data_loss("a leader without a key"))?;
    Ok(reply(leader.header, |revision| Response::Leader {
        revision,
        key: text(&kv.key),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        value: text(&kv.value),
    }))
}
