//! Leases with one key each, which are renewed for a while and then expire, or are renewed just before expiry.

use std::time::Duration;

use futures::stream;
use holdfast_harness::data;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use holdfast_rules::{Request, Response};
use rand::RngExt;
use tonic::Status;

use super::kv::put;
use crate::client::{Client, DEADLINES, now};

const LATE_RENEWAL_TTL_SECONDS: i64 = 2;
/// The maximum commit latency without faults.
const LATE_RENEWAL_MARGIN: Duration = Duration::from_millis(60);

/// The TTL of the leases that are renewed through one member.
const TTL_SECONDS: i64 = 4;

/// Keeps a lease alive through `member`, with three renewals per TTL.
pub async fn renew_on_time(mut client: Client, member: usize) {
    client.switch_to(member);
    let Some(id) = grant(&mut client, TTL_SECONDS).await else { return };
    attach(&mut client, id).await;
    while !client.is_stopping() {
        tokio::time::sleep(Duration::from_secs(TTL_SECONDS.unsigned_abs()) / 3).await;
        client.switch_to(member);
        keep_alive(&mut client, id).await;
    }
}

/// Renews each lease once through `member`. Its expiry then shows whether the answer was true.
pub async fn renew_once(mut client: Client, member: usize) {
    while !client.is_stopping() {
        client.switch_to(member);
        if let Some(id) = grant(&mut client, TTL_SECONDS).await {
            attach(&mut client, id).await;
            keep_alive_within(&mut client, id, DEADLINES[1]).await;
        }
        client.pause(Duration::from_millis(300)).await;
    }
}

pub async fn leases(mut client: Client) {
    while !client.is_stopping() {
        let ttl_seconds = client.rng.random_range(2..5);
        if let Some(id) = grant(&mut client, ttl_seconds).await {
            attach(&mut client, id).await;
            for _ in 0..client.rng.random_range(0..6) {
                client.pause(Duration::from_secs(1)).await;
                keep_alive(&mut client, id).await;
            }
        }
        client.pause(Duration::from_secs(2)).await;
    }
}

/// Repeatedly renews just before expiry. The renewal is often in the log but not yet applied when the leader
/// proposes the expiry, and only one of the two may take effect.
pub async fn renew_late(mut client: Client) {
    while !client.is_stopping() {
        let mut renewed = now();
        if let Some(id) = grant(&mut client, LATE_RENEWAL_TTL_SECONDS).await {
            attach(&mut client, id).await;
            let mut alive = true;
            while alive && !client.is_stopping() {
                let expires_at =
                    renewed + Duration::from_secs(LATE_RENEWAL_TTL_SECONDS.unsigned_abs());
                let early = LATE_RENEWAL_MARGIN.mul_f64(client.rng.random());
                tokio::time::sleep(expires_at.saturating_sub(now() + early)).await;
                renewed = now();
                alive = keep_alive(&mut client, id).await;
            }
        }
        client.pause(LATE_RENEWAL_MARGIN).await;
    }
}

pub async fn grant(client: &mut Client, ttl_seconds: i64) -> Option<i64> {
    let mut leases = LeaseClient::new(client.channel());
    let call = async {
        let granted = leases.lease_grant(LeaseGrantRequest { ttl: ttl_seconds, id: 0 }).await?;
        let granted = granted.into_inner();
        Ok((granted.header, Response::Lease { id: granted.id, ttl_seconds: granted.ttl }))
    };
    match client.call(Request::Grant { ttl_seconds }, call).await {
        Response::Lease { id, .. } => Some(id),
        _ => None,
    }
}

async fn attach(client: &mut Client, lease: i64) {
    put(client, format!("lease/{}", data::name(lease)), lease).await;
}

/// Renews once on a new stream, and returns whether the lease exists.
pub async fn keep_alive(client: &mut Client, lease: i64) -> bool {
    let deadline = client.draw_deadline();
    keep_alive_within(client, lease, deadline).await
}

async fn keep_alive_within(client: &mut Client, lease: i64, deadline: Duration) -> bool {
    let mut leases = LeaseClient::new(client.channel());
    let call = async {
        // Keep the stream open until the response arrives.
        let requests = stream::iter([LeaseKeepAliveRequest { id: lease }]);
        let requests = futures::StreamExt::chain(requests, stream::pending());
        let mut messages = leases.lease_keep_alive(requests).await?.into_inner();
        let message = messages.message().await?.ok_or(Status::unavailable("the stream ended"))?;
        let response = match message.ttl {
            ttl_seconds @ 1.. => Response::Lease { id: message.id, ttl_seconds },
            _ => Response::LeaseNotFound,
        };
        Ok((message.header, response))
    };
    let response = client.call_within(deadline, Request::KeepAlive { lease }, call).await;
    matches!(response, Response::Lease { .. })
}
