//! The benchmark `keep-alive`: each client keeps one lease alive over its own stream.
//!
//! Apart from the number of connections, the load is that of as many separate programs with a lease each.
//! Unlike real programs, a client sends the next renewal as soon as it has the answer, so the result is the
//! maximum rate of renewals.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::cases::Bench;
use super::connection::Connection;
use super::leases::{UNRENEWED_TTL_SECONDS, grant_many, revoke_many};
use super::load::{Client, Measurement};
use super::{BenchError, preparing};
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};

/// A stream that keeps one lease alive.
struct KeepAlive {
    id: i64,
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

impl KeepAlive {
    /// Opens the stream with a first renewal, and waits for the answer.
    async fn open(channel: Connection, id: i64) -> Result<KeepAlive, Status> {
        let (requests, outgoing) = mpsc::channel(1);
        let gone = |_| Status::unavailable("the stream of requests is gone");
        requests.send(LeaseKeepAliveRequest { id }).await.map_err(gone)?;
        let responses =
            LeaseClient::new(channel).lease_keep_alive(ReceiverStream::new(outgoing)).await?;
        let mut opened = KeepAlive { id, requests, responses: responses.into_inner() };
        opened.receive_response().await?;
        Ok(opened)
    }

    async fn receive_response(&mut self) -> Result<(), Status> {
        match self.responses.message().await? {
            Some(response) if response.id == self.id && response.ttl > 0 => Ok(()),
            Some(response) if response.id == self.id => Err(Status::not_found("the lease ended")),
            Some(_) => Err(Status::internal("a response for another lease")),
            None => Err(Status::unavailable("the server ended the stream")),
        }
    }
}

impl Client for KeepAlive {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let gone = |_| Status::unavailable("the stream has ended");
        self.requests.send(LeaseKeepAliveRequest { id: self.id }).await.map_err(gone)?;
        self.receive_response().await
    }
}

pub async fn run(bench @ Bench { channels, .. }: &Bench) -> Result<Measurement, BenchError> {
    let ids = grant_many(channels, bench.clients().len(), UNRENEWED_TTL_SECONDS).await?;
    let streams = channels.call_each(ids.iter().copied(), KeepAlive::open).await;
    let mut measurement = bench.drive(streams.map_err(preparing("keeping a lease alive"))?).await?;
    measurement.tally.errors.merge(&revoke_many(channels, &ids).await);
    Ok(measurement)
}
