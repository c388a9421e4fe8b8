//! A lock that is held through `Locks/Hold`, without pings: its TTL must outlast the wait and the hold.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::pb::holdfast::v1::hold_request::{GiveUp, Open, Request};
use crate::pb::holdfast::v1::hold_response::Response;
use crate::pb::holdfast::v1::{HoldRequest, HoldResponse};
use crate::raw;

/// Open and GiveUp.
const REQUESTS: usize = 2;

#[derive(Debug)]
pub struct HoldStream {
    pub key: String,
    pub token: i64,
    pub lease: i64,
    requests: mpsc::Sender<HoldRequest>,
    messages: Streaming<HoldResponse>,
}

impl HoldStream {
    /// Waits for the lock `name`, on a lease that the server creates.
    pub async fn granted(
        channel: &impl raw::Connection,
        name: &str,
        ttl_seconds: i64,
    ) -> Result<HoldStream, Status> {
        let (requests, outgoing) = mpsc::channel(REQUESTS);
        let open = Open { name: name.into(), ttl_seconds, ..Open::default() };
        requests.try_send(HoldRequest { request: Some(Request::Open(open)) }).expect("room");
        let outgoing = ReceiverStream::new(outgoing);
        let mut messages = raw::streaming(channel, "/holdfast.v1.Locks/Hold", outgoing).await?;
        loop {
            if let Response::Granted(granted) = next(&mut messages).await? {
                let key = String::from_utf8_lossy(&granted.key).into_owned();
                let (token, lease) = (granted.token, granted.lease);
                return Ok(HoldStream { key, token, lease, requests, messages });
            }
        }
    }

    /// Gives the lock up, and waits for the answer.
    pub async fn release(mut self) -> Result<(), Status> {
        let release = HoldRequest { request: Some(Request::Release(GiveUp {})) };
        self.requests.try_send(release).map_err(|_| Status::unavailable("the stream ended"))?;
        while !matches!(next(&mut self.messages).await?, Response::Released(_)) {}
        Ok(())
    }
}

/// The next message. Lost and the end of the stream are errors.
async fn next(messages: &mut Streaming<HoldResponse>) -> Result<Response, Status> {
    match messages.message().await?.and_then(|message| message.response) {
        Some(Response::Lost(lost)) => Err(Status::aborted(lost.reason)),
        Some(message) => Ok(message),
        None => Err(Status::unavailable("the stream ended")),
    }
}
