//! Clients of Acquire, in the same queue as those of etcd's Lock service.

use std::time::Duration;

use holdfast_messages::pb::etcdserverpb::ResponseHeader;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::{AcquireRequest, Header, ReleaseRequest};
use holdfast_rules::{Request, Response, Wait};
use rand::RngExt;

use super::lease::{grant, keep_alive};
use super::lock::{LONG_WAIT, NAME, fenced_put, wait_limit};
use crate::client::{Client, done, now, text};

/// Takes the lock with Acquire, makes a fenced write, and releases the lock or lets its lease expire.
pub async fn acquirers(mut client: Client) {
    while !client.is_stopping() {
        let ttl_seconds = client.rng.random_range(2..6);
        let Some(lease) = grant(&mut client, ttl_seconds).await else { continue };
        let (wait_ms, deadline) = draw_wait(&mut client);
        let began = now();
        let mut acquired = acquire(&mut client, lease, wait_ms, deadline).await;
        if has_failed(&acquired, began, deadline) {
            acquired = acquire(&mut client, lease, wait_ms, deadline).await;
        }
        if let Response::Granted { key, token: Some(token), .. } = acquired {
            keep_alive(&mut client, lease).await;
            fenced_put(&mut client, &key, token).await;
            if client.rng.random_ratio(7, 8) {
                let mut locks = LocksClient::new(client.channel());
                let request =
                    ReleaseRequest { name: NAME.into(), token, lease, hold: String::new() };
                let call =
                    async { Ok(done(header(locks.release(request).await?.get_ref().header))) };
                client.call(Request::Release { key }, call).await;
            }
        }
        client.pause(Duration::from_millis(400)).await;
    }
}

async fn acquire(
    client: &mut Client,
    lease: i64,
    wait_ms: Option<i64>,
    deadline: Duration,
) -> Response {
    let mut locks = LocksClient::new(client.channel());
    let request = AcquireRequest { name: NAME.into(), lease, wait_ms, ..Default::default() };
    let call = async {
        let response = locks.acquire(request).await?.into_inner();
        let (key, token) = (text(&response.key), Some(response.token));
        let revision = response.header.map(|header| header.revision);
        let granted = response.granted.then_some(Response::Granted { key, token, revision });
        Ok((header(response.header), granted.unwrap_or(Response::Cancelled)))
    };
    client.call_within(deadline, recorded(lease, wait_ms), call).await
}

/// The `wait_ms` of a call, and the deadline at which its client cancels it.
fn draw_wait(client: &mut Client) -> (Option<i64>, Duration) {
    match client.rng.random_range(0..6) {
        0 => (Some(0), LONG_WAIT),
        1 => (Some(client.rng.random_range(1..700)), LONG_WAIT),
        _ => (None, wait_limit(client)),
    }
}

fn recorded(own_lease: i64, wait_ms: Option<i64>) -> Request {
    let key = (own_lease != 0).then(|| format!("{NAME}/{own_lease:x}"));
    let wait = if wait_ms == Some(0) { Wait::Never } else { Wait::OnServer };
    Request::Acquire { name: NAME.to_owned(), key, value: None, wait }
}

/// Whether a call that began at `began` has ended with an error, and not by its deadline. It is then repeated, because a
/// member without a leader ends a waiting call but keeps its place.
fn has_failed(response: &Response, began: Duration, deadline: Duration) -> bool {
    *response == Response::Unknown && now() < began + deadline
}

fn header(header: Option<Header>) -> Option<ResponseHeader> {
    let Header { cluster_id, member_id, revision, term } = header?;
    Some(ResponseHeader { cluster_id, member_id, revision, raft_term: term })
}
