//! The benchmarks that grant and revoke leases.

use bytes::Bytes;
use tonic::Status;

use super::cases::drive;
use super::channels::Channels;
use super::connection::Connection;
use super::cpu::CpuMeter;
use super::keys::value;
use super::leases::{grant, revoke};
use super::load::{Client, Measurement};
use super::{BenchError, Options};
use holdfast_messages::pb::etcdserverpb::PutRequest;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;

/// Longer than a benchmark, so that no lease expires during it.
const TTL_SECONDS: i64 = 600;

/// Keys attached to each lease in `lease-cycle`.
const KEYS_PER_LEASE: u32 = 10;

struct Grant {
    channel: Connection,
}

impl Client for Grant {
    async fn run_operation(&mut self) -> Result<(), Status> {
        grant(self.channel.clone(), TTL_SECONDS).await.map(drop)
    }
}

/// Grants leases without revoking them.
pub async fn grant_only(
    options: &Options,
    channels: &Channels,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    drive(options, meter, |number| Grant { channel: channels.for_client(number) }).await
}

struct Cycle {
    channel: Connection,
    keys: Vec<Bytes>,
    value: Bytes,
}

impl Client for Cycle {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let lease = grant(self.channel.clone(), TTL_SECONDS).await?;
        let mut kv = KvClient::new(self.channel.clone());
        for key in &self.keys {
            let (key, value) = (key.clone(), self.value.clone());
            kv.put(PutRequest { key, value, lease, ..PutRequest::default() }).await?;
        }
        revoke(self.channel.clone(), lease).await
    }
}

/// Grants a lease, attaches ten keys, and revokes it.
pub async fn cycle(
    options: &Options,
    channels: &Channels,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    let value = value(options);
    drive(options, meter, |number| Cycle {
        channel: channels.for_client(number),
        keys: (0..KEYS_PER_LEASE)
            .map(|n| format!("{}/cycle/{number:06}/{n:02}", options.prefix).into())
            .collect(),
        value: value.clone(),
    })
    .await
}
