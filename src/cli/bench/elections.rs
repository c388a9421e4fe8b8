//! The benchmarks `proclaim` and `observe`: a leader's proclamations, and how soon observers receive them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use tokio::task::JoinSet;
use tonic::{Status, Streaming};

use super::cases::drive;
use super::channels::Channels;
use super::connection::Connection;
use super::cpu::CpuMeter;
use super::keys::value;
use super::leases::Leases;
use super::load::{Client, Measurement, closed_loop};
use super::queues::name;
use super::tally::{Tally, Window};
use super::{BenchError, Options};
use holdfast_messages::pb::v3electionpb::election_client::ElectionClient;
use holdfast_messages::pb::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
};

const TIMESTAMP_BYTES: usize = size_of::<u64>();

/// How long the observers may take to receive the last proclamation.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const CATCH_UP_POLL: Duration = Duration::from_millis(10);

/// Makes the holder of `lease` the leader of an election without other candidates.
async fn elect(channel: Connection, name: Bytes, lease: i64) -> Result<LeaderKey, BenchError> {
    let failed = |source| BenchError::Prepare { what: "campaigning", source };
    let request = CampaignRequest { name, lease, value: Bytes::from_static(&[0; TIMESTAMP_BYTES]) };
    let response = ElectionClient::new(channel).campaign(request).await.map_err(failed)?;
    response.into_inner().leader.ok_or_else(|| failed(Status::internal("a response without a key")))
}

struct Leader {
    elections: ElectionClient<Connection>,
    request: ProclaimRequest,
}

impl Client for Leader {
    async fn run_operation(&mut self) -> Result<(), Status> {
        self.elections.proclaim(self.request.clone()).await.map(drop)
    }
}

pub async fn proclaim(
    options: &Options,
    channels: &Channels,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    let clients = options.clients as usize;
    let leases = Leases::grant(channels, clients).await?;
    let value = value(options);
    let mut leaders = Vec::with_capacity(clients);
    for number in 0..clients {
        // One election per client, whatever `--names` says, because a second candidate would wait.
        let name = format!("{}/proclaim/{number:06}", options.prefix).into();
        leaders.push(elect(channels.for_client(number), name, leases.for_client(number)).await?);
    }
    let mut measurement = drive(options, meter, |number| Leader {
        elections: ElectionClient::new(channels.for_client(number)),
        request: ProclaimRequest { leader: Some(leaders[number].clone()), value: value.clone() },
    })
    .await?;
    measurement.tally.errors.merge(&leases.revoke(channels).await);
    Ok(measurement)
}

/// Proclaims values that begin with their send time.
struct Proclaimer {
    elections: ElectionClient<Connection>,
    leader: LeaderKey,
    value_bytes: usize,
    origin: Instant,
    newest: Arc<AtomicU64>,
}

impl Client for Proclaimer {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let mut value = BytesMut::zeroed(self.value_bytes.max(TIMESTAMP_BYTES));
        let timestamp = elapsed_ns(self.origin);
        value[..TIMESTAMP_BYTES].copy_from_slice(&timestamp.to_be_bytes());
        let request = ProclaimRequest { leader: Some(self.leader.clone()), value: value.freeze() };
        self.elections.proclaim(request).await?;
        self.newest.store(timestamp, Ordering::Relaxed);
        Ok(())
    }
}

struct Observer {
    responses: Streaming<LeaderResponse>,
    origin: Instant,
    window: Arc<Window>,
    tally: Arc<Mutex<Tally>>,
    /// The newest received proclamation.
    newest: Arc<AtomicU64>,
}

impl Observer {
    async fn run(mut self) {
        loop {
            let observed = match self.responses.message().await {
                Ok(Some(response)) => response.kv.map(|kv| kv.value).unwrap_or_default(),
                Ok(None) => {
                    return self.record_error(&Status::unavailable("the server ended the stream"));
                }
                Err(status) => return self.record_error(&status),
            };
            let now = Instant::now();
            let timestamp =
                observed.first_chunk::<TIMESTAMP_BYTES>().map_or(0, |s| u64::from_be_bytes(*s));
            let before = self.newest.swap(timestamp, Ordering::Relaxed);
            let mut tally = self.tally.lock().unwrap_or_else(PoisonError::into_inner);
            if timestamp < before {
                tally.errors.add(&Status::data_loss("an older proclamation after a newer one"));
            } else if timestamp > 0 {
                let started_at = self.origin + Duration::from_nanos(timestamp);
                tally.record(&self.window, started_at, now, Ok(()));
            }
        }
    }

    fn record_error(&self, status: &Status) {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner).errors.add(status);
    }
}

/// Measures `options.clients` observers of one leader. An observer may skip proclamations, but must receive the
/// last one.
pub async fn observe(
    options: &Options,
    channels: &Channels,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    let observers = options.clients as usize;
    let leases = Leases::grant(channels, 1).await?;
    let election = name(options, "observed", 0);
    let leader =
        elect(channels.for_client(observers), election.clone(), leases.for_client(0)).await?;
    let plan = options.plan();
    let (window, origin) = (Arc::new(plan.window()), Instant::now());
    let tallies: Vec<_> = (0..plan.shards).map(|_| Arc::new(Mutex::new(Tally::new()))).collect();
    let observed: Vec<_> = (0..observers).map(|_| Arc::new(AtomicU64::new(0))).collect();
    let mut running = JoinSet::new();
    for (number, newest) in observed.iter().enumerate() {
        let request = LeaderRequest { name: election.clone() };
        let responses = ElectionClient::new(channels.for_client(number))
            .observe(request)
            .await
            .map_err(|source| BenchError::Prepare { what: "observing", source })?
            .into_inner();
        let observer = Observer {
            responses,
            origin,
            window: Arc::clone(&window),
            tally: Arc::clone(&tallies[number % tallies.len()]),
            newest: Arc::clone(newest),
        };
        running.spawn(observer.run());
    }
    let newest = Arc::new(AtomicU64::new(0));
    let proclaimer = Proclaimer {
        elections: ElectionClient::new(channels.for_client(observers)),
        leader,
        value_bytes: options.value_size,
        origin,
        newest: Arc::clone(&newest),
    };
    let mut measurement = closed_loop(vec![proclaimer], &plan, window, meter).await?;
    let behind = await_last(&observed, newest.load(Ordering::Relaxed)).await;
    drop(running);

    let proclaimed = std::mem::replace(&mut measurement.tally, Tally::new());
    for shard in &tallies {
        measurement.tally.merge(&shard.lock().unwrap_or_else(PoisonError::into_inner));
    }
    measurement.tally.errors.merge(&proclaimed.errors);
    if behind > 0 {
        measurement.tally.errors.add_kind("last value not received".to_owned(), behind);
    }
    let seconds = measurement.elapsed.as_secs_f64().max(f64::EPSILON);
    measurement
        .extra_metrics
        .insert("proclaims_per_second", proclaimed.operations as f64 / seconds);
    measurement.tally.errors.merge(&leases.revoke(channels).await);
    Ok(measurement)
}

/// Waits until every observer has received the last acknowledged proclamation. Returns how many have not after
/// [`CATCH_UP_TIMEOUT`].
async fn await_last(observed: &[Arc<AtomicU64>], last: u64) -> u64 {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let behind =
            observed.iter().filter(|observed| observed.load(Ordering::Relaxed) < last).count();
        if behind == 0 || Instant::now() >= deadline {
            return behind as u64;
        }
        tokio::time::sleep(CATCH_UP_POLL).await;
    }
}

fn elapsed_ns(origin: Instant) -> u64 {
    u64::try_from(origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
}
