//! The benchmarks `lock`, `campaign` and `session-lock`: join a queue, reach its front, and leave.
//!
//! If several clients share a name, they also measure the *hand-over*: the time from one holder sending Unlock or
//! Resign to the next holder receiving its grant. During that time no client holds the lock, however many wait.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use hdrhistogram::Histogram;
use tonic::Status;

use super::cases::Bench;
use super::connection::Connection;
use super::keys::value;
use super::leases::Leases;
use super::load::{Client, Measurement};
use super::tally::Tally;
use super::{BenchError, Case, Options};
use holdfast_base::sync::locked;
use holdfast_messages::pb::v3electionpb::election_client::ElectionClient;
use holdfast_messages::pb::v3electionpb::{CampaignRequest, ResignRequest};
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, UnlockRequest};

/// The lock or election of client number `number`.
pub fn name(options: &Options, kind: &str, number: usize) -> Bytes {
    format!("{}/{kind}/{:06}", options.prefix, number % names(options)).into()
}

fn names(options: &Options) -> usize {
    options.names.unwrap_or(options.clients).min(options.clients) as usize
}

/// When each lock or election was last released, and the durations of all hand-overs.
struct HandOvers {
    opens_at: Instant,
    released_at: Vec<Mutex<Option<Instant>>>,
    took: Mutex<Histogram<u64>>,
}

impl HandOvers {
    /// Returns `None` if no client waits for another.
    fn new(options: &Options) -> Option<Arc<HandOvers>> {
        let names = names(options);
        (names < options.clients as usize).then(|| {
            Arc::new(HandOvers {
                opens_at: Instant::now() + options.warmup,
                released_at: (0..names).map(|_| Mutex::default()).collect(),
                took: Mutex::new(Tally::new().latencies),
            })
        })
    }

    /// Records that client `number` is about to send Unlock or Resign.
    fn record_release(&self, number: usize) {
        *locked(&self.released_at[number % self.released_at.len()]) = Some(Instant::now());
    }

    /// Records that client `number` has become the holder, which completes a hand-over.
    fn record_acquire(&self, number: usize) {
        let released_at = locked(&self.released_at[number % self.released_at.len()]).take();
        if let Some(released_at) = released_at.filter(|released_at| *released_at >= self.opens_at) {
            let took = u64::try_from(released_at.elapsed().as_micros()).unwrap_or(u64::MAX);
            locked(&self.took).saturating_record(took);
        }
    }

    fn add_metrics(&self, measurement: &mut Measurement) {
        let took = locked(&self.took);
        let ms = |quantile| took.value_at_quantile(quantile) as f64 / 1_000.0;
        measurement.extra_metrics.insert("hand_over_p50_ms", ms(0.5));
        measurement.extra_metrics.insert("hand_over_p99_ms", ms(0.99));
    }
}

/// How a client takes its turn.
pub enum Turn {
    Lock(LockClient<Connection>, LockRequest),
    Campaign(ElectionClient<Connection>, CampaignRequest),
    Session(holdfast_client::Client, Bytes),
}

struct Contender {
    number: usize,
    turn: Turn,
    granted_at: Option<Instant>,
    hand_overs: Option<Arc<HandOvers>>,
}

impl Client for Contender {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let hand_over = || {
            if let Some(hand_overs) = &self.hand_overs {
                hand_overs.record_acquire(self.number);
                hand_overs.record_release(self.number);
            }
        };
        match &mut self.turn {
            Turn::Lock(locks, request) => {
                let key = locks.lock(request.clone()).await?.into_inner().key;
                self.granted_at = Some(Instant::now());
                hand_over();
                locks.unlock(UnlockRequest { key }).await?;
            }
            Turn::Campaign(elections, request) => {
                let leader = elections.campaign(request.clone()).await?.into_inner().leader;
                hand_over();
                elections.resign(ResignRequest { leader }).await?;
            }
            Turn::Session(session, name) => {
                let held = session.lock(name).acquire().await;
                let _held = held.map_err(|error| Status::unavailable(error.to_string()))?;
                hand_over();
            }
        }
        Ok(())
    }

    fn granted_at(&self) -> Option<Instant> {
        self.granted_at
    }
}

/// Measures clients that each take their `turn` again and again.
pub async fn contend(
    bench: &Bench,
    turn: impl Fn(usize) -> Turn,
) -> Result<Measurement, BenchError> {
    let hand_overs = HandOvers::new(&bench.options);
    let contenders = bench.clients().map(|number| Contender {
        number,
        turn: turn(number),
        granted_at: None,
        hand_overs: hand_overs.clone(),
    });
    let mut measurement = bench.drive(contenders).await?;
    if let Some(hand_overs) = hand_overs {
        hand_overs.add_metrics(&mut measurement);
    }
    Ok(measurement)
}

pub async fn run(
    bench @ Bench { options, channels, .. }: &Bench,
) -> Result<Measurement, BenchError> {
    let (leases, value) = (Leases::grant(channels, bench.clients().len()).await?, value(options));
    let turn = |number| {
        let (channel, lease) = (channels.for_client(number), leases.for_client(number));
        if options.case == Case::Lock {
            let request = LockRequest { name: name(options, "lock", number), lease };
            return Turn::Lock(LockClient::new(channel), request);
        }
        let (name, value) = (name(options, "election", number), value.clone());
        Turn::Campaign(ElectionClient::new(channel), CampaignRequest { name, lease, value })
    };
    let mut measurement = contend(bench, turn).await?;
    measurement.tally.errors.merge(&leases.revoke(channels).await);
    Ok(measurement)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_hand_over_is_measured_between_consecutive_holders_of_a_lock() {
        let hand_overs = HandOvers {
            opens_at: Instant::now(),
            released_at: (0..2).map(|_| Mutex::default()).collect(),
            took: Mutex::new(Tally::new().latencies),
        };
        hand_overs.record_acquire(0);
        assert_eq!(locked(&hand_overs.took).len(), 0, "the first holder has no predecessor");
        *locked(&hand_overs.released_at[0]) = Some(Instant::now());
        hand_overs.record_acquire(1);
        assert_eq!(locked(&hand_overs.took).len(), 0, "it is another name");
        hand_overs.record_acquire(2);
        assert_eq!(locked(&hand_overs.took).len(), 1);
        *locked(&hand_overs.released_at[0]) =
            hand_overs.opens_at.checked_sub(Duration::from_secs(1));
        hand_overs.record_acquire(0);
        assert_eq!(locked(&hand_overs.took).len(), 1, "that was before the window");
    }
}
