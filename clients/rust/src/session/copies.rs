//! Sends one Attach on several calls, because a proxy that chooses a member for each may choose one that hangs.
//!
//! The copies have one epoch, so the cluster applies at most one, and refuses the others.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{StreamExt, stream};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::error::Error;
use crate::fallback::{Requests, Responses, receive};
use crate::link::Connection;
use crate::pb::holdfast::{Reason, SessionRequest};

/// More copies would not fit into the time for the answer.
const MAX_COPIES: usize = 8;
/// The pause between two copies is the TTL divided by this, but at least what a healthy member needs on a busy machine.
const PAUSES_PER_TTL: u32 = 50;
const MIN_PAUSE: Duration = Duration::from_millis(100);

/// A Session call whose answer has headers.
pub(super) struct Accepted {
    hand_over: oneshot::Sender<Requests>,
    responses: Responses,
}

impl Accepted {
    pub async fn open(
        connection: &Connection,
        metadata: MetadataMap,
        first: Option<SessionRequest>,
    ) -> Result<Accepted, Status> {
        let (hand_over, rest) = oneshot::channel();
        let rest = stream::once(rest).flat_map(|it| stream::iter(it).flat_map(receive));
        let responses = connection.session(metadata, stream::iter(first).chain(rest)).await?;
        Ok(Accepted { hand_over, responses })
    }

    pub fn continue_with(self, requests: Requests) -> Responses {
        // If the call has failed, its responses report that.
        _ = self.hand_over.send(requests);
        self.responses
    }
}

/// Sends copies of the first request until a call has headers. The one that receives a message gets the other requests.
pub(super) async fn attach(
    connection: &Connection,
    metadata: MetadataMap,
    mut requests: Requests,
    ttl: Duration,
) -> Result<Responses, Status> {
    let first = requests.recv().await;
    let is_served = AtomicBool::new(false);
    let copy = || async {
        let opened = Accepted::open(connection, metadata.clone(), first.clone()).await;
        is_served.store(true, Ordering::Relaxed);
        let mut call = opened?;
        let answer = call.responses.next().await.transpose()?;
        call.responses = stream::iter(answer.map(Ok)).chain(call.responses).boxed();
        Ok::<_, Status>(call)
    };
    let mut copies = FuturesUnordered::new();
    loop {
        if copies.len() < MAX_COPIES && !is_served.load(Ordering::Relaxed) {
            copies.push(copy());
        }
        let answered = tokio::select! {
            biased;
            Some(answered) = copies.next() => answered,
            () = sleep(MIN_PAUSE.max(ttl / PAUSES_PER_TTL)) => continue,
        };
        let is_superseded = |status| Error::from_status(status).reason() == Reason::Superseded;
        if copies.is_empty() || !answered.as_ref().is_err_and(is_superseded) {
            return Ok(answered?.continue_with(requests));
        }
    }
}
