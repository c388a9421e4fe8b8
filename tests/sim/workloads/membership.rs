//! Clients that repeatedly add, promote and remove the extra member, and clients that list the members.

use std::time::Duration;

use holdfast_messages::pb::etcdserverpb::cluster_client::ClusterClient;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::{
    self, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MoveLeaderRequest,
};
use holdfast_rules::{Member, Request, Response};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tonic::Status;

use crate::client::{Client, done};
use crate::extra_member::ExtraMember;
use crate::member;

/// A learner may take long to catch up under faults.
const PROMOTION_ATTEMPTS: usize = 40;

/// Changes the membership until the faults are over. No other client does, so only its own calls with unknown
/// outcomes can conflict.
pub async fn change_members(mut client: Client, extra: ExtraMember) {
    let url = member::peer_url(extra.number());
    while !client.record.faults_over.get() {
        client.pause(Duration::from_secs(1)).await;
        if let Some(id) = add(&mut client, &url).await {
            extra.start();
            if promote(&mut client, id).await {
                client.record.extra_is_voter.set(true);
                client.pause(Duration::from_secs(4)).await;
                if client.record.faults_over.get() {
                    return;
                }
                client.record.extra_is_voter.set(false);
            }
        }
        // A removed member may be isolated and unresponsive for long before it detects its removal.
        client.record.record_stop(extra.number());
        if !remove(&mut client, &url).await {
            client.record.record_stop(extra.number());
            return;
        }
        extra.stop();
    }
}

/// Lists the members and occasionally transfers leadership, until the faults are over.
pub async fn list_members(mut client: Client) {
    while !client.record.faults_over.get() {
        let members = list(&mut client).await;
        client.switch_to_any();
        if client.rng.random_ratio(1, 12) {
            let voters: Vec<u64> =
                members.iter().flatten().filter(|m| !m.learner).map(|m| m.id).collect();
            if let Some(to) = voters.choose(&mut client.rng).copied() {
                move_leader(&mut client, to).await;
            }
        }
        client.pause(Duration::from_millis(200)).await;
    }
}

async fn add(client: &mut Client, url: &str) -> Option<u64> {
    let request = MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner: true };
    let mut cluster = ClusterClient::new(client.channel());
    let call = async {
        let added = cluster.member_add(request).await?.into_inner();
        let member = added.member.ok_or(Status::data_loss("the response has no member"))?;
        Ok((
            added.header,
            Response::Added { id: member.id, list: members_from_proto(added.members) },
        ))
    };
    match client.call(Request::AddLearner { urls: vec![url.to_owned()], taken: false }, call).await
    {
        Response::Added { id, .. } => Some(id),
        _ => None,
    }
}

/// Retries the promotion, and returns whether it succeeded.
async fn promote(client: &mut Client, id: u64) -> bool {
    for _ in 0..PROMOTION_ATTEMPTS {
        client.pause(Duration::from_millis(400)).await;
        let mut cluster = ClusterClient::new(client.channel());
        let call = async {
            let promoted = cluster.member_promote(MemberPromoteRequest { id }).await?.into_inner();
            Ok((promoted.header, Response::Members { list: members_from_proto(promoted.members) }))
        };
        if let Response::Members { .. } = client.call(Request::PromoteMember { id }, call).await {
            return true;
        }
        if client.record.faults_over.get() {
            break;
        }
    }
    false
}

/// Retries until no member has this URL. Returns false if the faults are over first.
async fn remove(client: &mut Client, url: &str) -> bool {
    while !client.record.faults_over.get() {
        if let Some(members) = list(client).await {
            let Some(member) = members.iter().find(|member| member.urls == [url]) else {
                return true;
            };
            let id = member.id;
            let mut cluster = ClusterClient::new(client.channel());
            let call = async {
                let removed = cluster.member_remove(MemberRemoveRequest { id }).await?.into_inner();
                Ok((
                    removed.header,
                    Response::Members { list: members_from_proto(removed.members) },
                ))
            };
            client.call(Request::RemoveMember { id }, call).await;
        }
        client.pause(Duration::from_millis(200)).await;
    }
    false
}

async fn list(client: &mut Client) -> Option<Vec<Member>> {
    let mut cluster = ClusterClient::new(client.channel());
    let call = async {
        let list = cluster.member_list(MemberListRequest { linearizable: true }).await?;
        let list = list.into_inner();
        Ok((list.header, Response::Members { list: members_from_proto(list.members) }))
    };
    match client.call(Request::ListMembers { linearizable: true }, call).await {
        Response::Members { list } => Some(list),
        _ => None,
    }
}

fn members_from_proto(members: Vec<etcdserverpb::Member>) -> Vec<Member> {
    let members = members.into_iter().map(|member| Member {
        id: member.id,
        urls: member.peer_ur_ls,
        learner: member.is_learner,
        started: !member.name.is_empty(),
    });
    members.collect()
}

/// Only the leader accepts this call.
async fn move_leader(client: &mut Client, to: u64) {
    if let Some(leader) = client.record.leader.get() {
        client.switch_to(leader);
    }
    let mut maintenance = MaintenanceClient::new(client.channel());
    let call = async {
        let moved = maintenance.move_leader(MoveLeaderRequest { target_id: to }).await?;
        Ok(done(moved.into_inner().header))
    };
    client.call(Request::MoveLeader { to }, call).await;
}
