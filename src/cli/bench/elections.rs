//! The benchmarks `proclaim` and `observe`: a leader's proclamations, and how soon observers receive them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use tonic::{Status, Streaming};

use super::cases::Bench;
use super::connection::Connection;
use super::fan_out::{FanOut, Feed, Receiver, stamped, stamps};
use super::keys::value;
use super::leases::Leases;
use super::load::{Client, Measurement};
use super::queues::name;
use super::{BenchError, preparing};
use holdfast_base::sync::locked;
use holdfast_messages::pb::v3electionpb::election_client::ElectionClient;
use holdfast_messages::pb::v3electionpb::{
    CampaignRequest, LeaderRequest, LeaderResponse, ProclaimRequest,
};

struct Leader {
    elections: ElectionClient<Connection>,
    request: ProclaimRequest,
}

impl Leader {
    /// Makes the holder of `lease` the leader of an election without other candidates. It will proclaim `value`.
    async fn elect(
        channel: Connection,
        name: Bytes,
        lease: i64,
        value: &Bytes,
    ) -> Result<Leader, BenchError> {
        let mut elections = ElectionClient::new(channel);
        let request = CampaignRequest { name, lease, value: stamped(&[0], 0) };
        let response = elections.campaign(request).await.map_err(preparing("campaigning"))?;
        let request =
            ProclaimRequest { leader: response.into_inner().leader, value: value.clone() };
        Ok(Leader { elections, request })
    }
}

impl Client for Leader {
    async fn run_operation(&mut self) -> Result<(), Status> {
        self.elections.proclaim(self.request.clone()).await.map(drop)
    }
}

pub async fn proclaim(bench: &Bench) -> Result<Measurement, BenchError> {
    let Bench { options, channels, .. } = bench;
    let leases = Leases::grant(channels, bench.clients().len()).await?;
    let (value, mut leaders) = (value(options), Vec::new());
    for number in bench.clients() {
        // One election per client, whatever `--names` says, because a second candidate would wait.
        let name = format!("{}/proclaim/{number:06}", options.prefix).into();
        leaders.push(
            Leader::elect(channels.for_client(number), name, leases.for_client(number), &value)
                .await?,
        );
    }
    let mut measurement = bench.drive(leaders).await?;
    measurement.tally.errors.merge(&leases.revoke(channels).await);
    Ok(measurement)
}

/// Proclaims values that begin with their send time.
struct Proclaimer {
    leader: Leader,
    value_bytes: usize,
    feed: Arc<Feed>,
}

impl Client for Proclaimer {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let sent_ns = self.feed.elapsed_ns();
        self.leader.request.value = stamped(&[sent_ns], self.value_bytes);
        self.leader.run_operation().await?;
        self.feed.written.store(sent_ns, Ordering::Relaxed);
        Ok(())
    }
}

async fn receive(
    mut responses: Streaming<LeaderResponse>,
    receiver: Arc<Receiver>,
) -> Result<(), Status> {
    let Receiver { feed, tally, received } = &*receiver;
    while let Some(response) = responses.message().await? {
        let now = Instant::now();
        let [sent_ns] = stamps(&response.kv.unwrap_or_default().value).unwrap_or_default();
        if sent_ns < received.swap(sent_ns, Ordering::Relaxed) {
            locked(tally).errors.add(&Status::data_loss("an older proclamation after a newer one"));
        } else if sent_ns > 0 {
            locked(tally).record(&feed.window, feed.instant(sent_ns), now, Ok(()));
        }
    }
    Err(Status::unavailable("the server ended the stream"))
}

/// Measures the observers of one leader. An observer may skip proclamations, but must receive the last one.
pub async fn observe(bench: &Bench) -> Result<Measurement, BenchError> {
    let Bench { options, channels, .. } = bench;
    let observers = options.clients as usize;
    let leases = Leases::grant(channels, 1).await?;
    let (name, channel) = (name(options, "observed", 0), channels.for_client(observers));
    let leader = Leader::elect(channel, name.clone(), leases.for_client(0), &Bytes::new()).await?;
    let mut fan_out = FanOut::new(bench);
    for number in 0..observers {
        let mut elections = ElectionClient::new(channels.for_client(number));
        let responses = elections.observe(LeaderRequest { name: name.clone() }).await;
        let responses = responses.map_err(preparing("observing"))?.into_inner();
        fan_out.spawn(|receiver| receive(responses, receiver));
    }
    let proclaimer =
        Proclaimer { leader, value_bytes: options.value_size, feed: fan_out.feed.clone() };
    let missed = |lag| u64::from(lag > 0);
    let measured = fan_out.measure(
        vec![proclaimer],
        "proclaims_per_second",
        ("last value not received", missed),
    );
    let mut measurement = measured.await?;
    measurement.tally.errors.merge(&leases.revoke(channels).await);
    Ok(measurement)
}
