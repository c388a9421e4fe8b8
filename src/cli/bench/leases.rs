//! The benchmark `lease-cycle`, and the leases of other benchmarks, which it grants, keeps alive and revokes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use tokio::task::JoinSet;
use tokio_stream::wrappers::IntervalStream;
use tonic::Status;

use super::cases::Bench;
use super::channels::Channels;
use super::connection::Connection;
use super::keys::{put, value};
use super::load::{Client, Measurement};
use super::tally::Errors;
use super::{BenchError, preparing};
use holdfast_base::sync::locked;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
};

const TTL_SECONDS: i64 = 60;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// Longer than a benchmark, so that no lease expires during it.
pub const UNRENEWED_TTL_SECONDS: i64 = 600;
/// Keys attached to each lease in `lease-cycle`.
const KEYS_PER_LEASE: u32 = 10;

struct Cycle {
    channel: Connection,
    /// The keys that it attaches before it revokes the lease.
    keys: Vec<Bytes>,
    value: Bytes,
}

impl Client for Cycle {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let lease = grant(self.channel.clone(), UNRENEWED_TTL_SECONDS).await?;
        for key in &self.keys {
            put(self.channel.clone(), key.clone(), &self.value, lease).await?;
        }
        revoke(self.channel.clone(), lease).await
    }
}

pub async fn run(
    bench @ Bench { options, channels, .. }: &Bench,
) -> Result<Measurement, BenchError> {
    let value = value(options);
    let client = |number| {
        let key = |n| format!("{}/cycle/{number:06}/{n:02}", options.prefix).into();
        let keys = (0..KEYS_PER_LEASE).map(key).collect();
        Cycle { channel: channels.for_client(number), keys, value: value.clone() }
    };
    bench.drive(bench.clients().map(client)).await
}

/// The leases of a run. Dropping them stops the renewals, and the leases expire.
pub struct Leases {
    ids: Vec<i64>,
    errors: Arc<Mutex<Errors>>,
    // Dropping this aborts the tasks.
    _keep_alives: JoinSet<()>,
}

impl Leases {
    /// Grants `count` leases and keeps them alive, with one stream per connection.
    pub async fn grant(channels: &Channels, count: usize) -> Result<Leases, BenchError> {
        let ids = grant_many(channels, count, TTL_SECONDS).await?;
        let errors = Arc::new(Mutex::new(Errors::default()));
        let mut keep_alives = JoinSet::new();
        for connection in 0..channels.len() {
            let ids: Vec<_> =
                ids.iter().copied().skip(connection).step_by(channels.len()).collect();
            let (channel, errors) = (channels.for_client(connection), Arc::clone(&errors));
            keep_alives.spawn(async move {
                if let Err(status) = keep_alive(channel, ids).await {
                    locked(&errors).add_kind(format!("keep-alive: {}", status.message()), 1);
                }
            });
        }
        Ok(Leases { ids, errors, _keep_alives: keep_alives })
    }

    /// The lease of client number `client`.
    pub fn for_client(&self, client: usize) -> i64 {
        self.ids[client]
    }

    /// Revokes all leases, which also deletes keys that failed operations have left behind.
    ///
    /// Returns the errors of the revocations and the renewals.
    pub async fn revoke(self, channels: &Channels) -> Errors {
        let mut errors = locked(&self.errors).clone();
        errors.merge(&revoke_many(channels, &self.ids).await);
        errors
    }
}

/// Grants `count` leases, a few at a time, distributed over all connections.
pub async fn grant_many(
    channels: &Channels,
    count: usize,
    ttl_seconds: i64,
) -> Result<Vec<i64>, BenchError> {
    let granted = channels.call_each(0..count, |channel, _| grant(channel, ttl_seconds));
    granted.await.map_err(preparing("granting a lease"))
}

/// Revokes leases, a few at a time, until the first error. Returns the errors.
pub async fn revoke_many(channels: &Channels, ids: &[i64]) -> Errors {
    let revoked = channels.call_each(ids.iter().copied(), revoke).await;
    let mut errors = Errors::default();
    if let Err(status) = revoked {
        errors.add_kind(format!("revoking a lease: {}", status.message()), 1);
    }
    errors
}

async fn grant(channel: Connection, ttl: i64) -> Result<i64, Status> {
    let request = LeaseGrantRequest { ttl, id: 0 };
    Ok(LeaseClient::new(channel).lease_grant(request).await?.into_inner().id)
}

async fn revoke(channel: Connection, id: i64) -> Result<(), Status> {
    LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await.map(drop)
}

/// Renews the leases. Returns only if that fails.
async fn keep_alive(channel: Connection, ids: Vec<i64>) -> Result<(), Status> {
    // The leases are new. Renewing them all at once would load the start of the measurement.
    let first = tokio::time::Instant::now() + KEEP_ALIVE_INTERVAL;
    let ticks = IntervalStream::new(tokio::time::interval_at(first, KEEP_ALIVE_INTERVAL));
    let requests =
        ticks.flat_map(move |_| stream::iter(ids.clone())).map(|id| LeaseKeepAliveRequest { id });
    let mut responses = LeaseClient::new(channel).lease_keep_alive(requests).await?.into_inner();
    while let Some(response) = responses.message().await? {
        if response.ttl <= 0 {
            return Err(Status::not_found("a lease expired"));
        }
    }
    Err(Status::unavailable("the server ended the stream"))
}
