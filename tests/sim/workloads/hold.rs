//! Clients of Acquire and Hold, in the same queue as those of etcd's Lock service.

use std::time::Duration;

use futures::channel::mpsc;
use holdfast_messages::pb::etcdserverpb::ResponseHeader;
use holdfast_messages::pb::holdfastpb::hold_request::{self, GiveUp, Open, Ping};
use holdfast_messages::pb::holdfastpb::hold_response::{Granted, Response as Message};
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::{
    AcquireRequest, Header, HoldRequest, HoldResponse, ReleaseRequest,
};
use holdfast_rules::{Call, Request, Response, Wait};
use rand::Rng;
use tonic::{Status, Streaming};

use super::lease::{grant, keep_alive};
use super::lock::{LONG_WAIT, NAME, fenced_put, wait_limit};
use crate::client::{Client, DEADLINES, done, now, text};

/// The interval between pings, and the time limit of each. A third of the shortest TTL.
const PING_INTERVAL: Duration = Duration::from_millis(660);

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

/// Holds the lock through Hold streams, with its own lease or one of the server, often for longer than the TTL.
pub async fn holders(mut client: Client) {
    while !client.is_stopping() {
        let ttl_seconds = client.rng.random_range(2..4);
        let lease = match client.rng.random() {
            true => grant(&mut client, ttl_seconds).await.unwrap_or(0),
            false => 0,
        };
        let (wait_ms, deadline) = draw_wait(&mut client);
        // A grant can cross a cancellation. Without a lease of its own the client could not even name that key.
        let deadline = if lease == 0 { LONG_WAIT } else { deadline };
        let open = Open { name: NAME.into(), lease, ttl_seconds, wait_ms, ..Default::default() };
        let began = now();
        let mut opened = Stream::open(&mut client, open.clone(), lease, deadline).await;
        if opened.as_ref().is_err_and(|response| has_failed(response, began, deadline)) {
            opened = Stream::open(&mut client, open, lease, deadline).await;
        }
        if let Ok(stream) = opened {
            work(&mut client, stream, lease).await;
        }
        client.pause(Duration::from_millis(400)).await;
    }
}

/// Makes fenced writes while pings confirm the hold. Resumes it on another member if the stream fails.
async fn work(client: &mut Client, mut stream: Stream, own_lease: i64) {
    let Granted { token, lease, .. } = stream.granted;
    let key = text(&stream.granted.key);
    let rounds = if client.rng.random_ratio(1, 3) { 12 } else { 1 };
    for _ in 0..rounds {
        if !stream.renew(client).await {
            client.switch_to_any();
            let open = Open { name: NAME.into(), lease, wait_ms: Some(0), ..Default::default() };
            let Ok(resumed) = Stream::open(client, open, own_lease, DEADLINES[0]).await else {
                return;
            };
            stream = resumed;
            // The lock was lost meanwhile, and this is another hold.
            if stream.granted.token != token {
                break;
            }
        }
        fenced_put(client, &key, token).await;
        client.pause(PING_INTERVAL).await;
    }
    stream.send(hold_request::Request::Release(GiveUp {}));
    let released = async {
        loop {
            if let (header, Message::Released(_)) = next(&mut stream.messages).await? {
                return Ok(done(header));
            }
        }
    };
    client.call(Request::Release { key }, released).await;
}

/// A Hold stream whose lock was granted.
struct Stream {
    requests: mpsc::UnboundedSender<HoldRequest>,
    messages: Streaming<HoldResponse>,
    granted: Granted,
    pings: u64,
}

impl Stream {
    /// Waits for the grant. `own_lease` is 0 if the server has created the lease, or will.
    async fn open(
        client: &mut Client,
        open: Open,
        own_lease: i64,
        deadline: Duration,
    ) -> Result<Stream, Response> {
        let (requests, outgoing) = mpsc::unbounded();
        let (lease, recorded) = (open.lease, recorded(own_lease, open.wait_ms));
        let (began, mut locks, mut stream) = (now(), LocksClient::new(client.channel()), None);
        let (record, member) = (client.record.clone(), Some(client.member()));
        let call = async {
            send(&requests, hold_request::Request::Open(open));
            let mut messages = locks.hold(outgoing).await?.into_inner();
            let mut pings = tokio::time::interval(PING_INTERVAL);
            pings.reset();
            let (header, granted) = loop {
                tokio::select! {
                    biased;
                    message = next(&mut messages) => match message? {
                        (header, Message::Granted(granted)) => break (header, granted),
                        (header, Message::NotGranted(_)) => return Ok((header, Response::Cancelled)),
                        _ => {}
                    },
                    _ = pings.tick() => {
                        send(&requests, hold_request::Request::Ping(Ping { id: 0 }));
                        // The run may end before this call does.
                        if lease != 0 {
                            let (request, response) = (Request::KeepAlive { lease }, Response::Unknown);
                            record.push(Call { member, request, response, began, ended: now() });
                        }
                    }
                }
            };
            let (key, token) = (text(&granted.key), Some(granted.token));
            stream = Some(Stream { requests, messages, granted, pings: 0 });
            Ok((header, Response::Granted { key, token, revision: None }))
        };
        let response = client.call_within(deadline, recorded, call).await;
        if lease != 0 {
            // The member renews the lease of a waiter.
            record_renewal(client, lease, began, now(), Response::Unknown);
        }
        stream.ok_or(response)
    }

    fn send(&self, request: hold_request::Request) {
        send(&self.requests, request);
    }

    /// Returns whether a ping was answered by Renewed.
    async fn renew(&mut self, client: &Client) -> bool {
        self.pings += 1;
        let (id, lease, began) = (self.pings, self.granted.lease, now());
        self.send(hold_request::Request::Ping(Ping { id }));
        let renewed = async {
            loop {
                match next(&mut self.messages).await.ok()? {
                    (_, Message::Renewed(renewed)) if renewed.ping_id == id => {
                        return Some(renewed.ttl_seconds);
                    }
                    _ => {}
                }
            }
        };
        let renewed = tokio::time::timeout(PING_INTERVAL, renewed).await.ok().flatten();
        let response = renewed
            .map_or(Response::Unknown, |ttl_seconds| Response::Lease { id: lease, ttl_seconds });
        record_renewal(client, lease, began, now(), response);
        renewed.is_some()
    }
}

fn record_renewal(
    client: &Client,
    lease: i64,
    began: Duration,
    ended: Duration,
    response: Response,
) {
    let (member, request) = (Some(client.member()), Request::KeepAlive { lease });
    client.record.log(&format!("{} through Hold {request:?} -> {response:?}", client.name));
    client.record.push(Call { member, request, response, began, ended });
}

fn send(requests: &mpsc::UnboundedSender<HoldRequest>, request: hold_request::Request) {
    // If the stream has ended, reading from it reports that.
    let _ = requests.unbounded_send(HoldRequest { request: Some(request) });
}

/// The next message. Lost and the end of the stream are errors.
async fn next(
    messages: &mut Streaming<HoldResponse>,
) -> Result<(Option<ResponseHeader>, Message), Status> {
    match messages.message().await?.map(|message| (message.header, message.response)) {
        Some((_, Some(Message::Lost(lost)))) => Err(Status::aborted(lost.reason)),
        Some((at, Some(message))) => Ok((header(at), message)),
        _ => Err(Status::unavailable("the stream ended")),
    }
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
