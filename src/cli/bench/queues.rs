//! The benchmarks `lock` and `campaign`: join a queue, reach its front, and leave.
//!
//! If several clients share a name, they also measure the *hand-over*: the time from one holder sending Unlock or
//! Resign to the next holder receiving its grant. During that time no client holds the lock, however many wait.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use hdrhistogram::Histogram;
use tonic::Status;

use super::cases::drive;
use super::channels::Channels;
use super::connection::Connection;
use super::cpu::CpuMeter;
use super::keys::value;
use super::leases::Leases;
use super::load::{Client, Measurement};
use super::tally::Tally;
use super::{BenchError, Options};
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
pub struct HandOvers {
    opens_at: Instant,
    released_at: Vec<Mutex<Option<Instant>>>,
    took: Mutex<Histogram<u64>>,
}

impl HandOvers {
    /// Returns `None` if no client waits for another.
    pub fn new(options: &Options) -> Option<Arc<HandOvers>> {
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
    pub fn record_release(&self, number: usize) {
        *locked(&self.released_at[number % self.released_at.len()]) = Some(Instant::now());
    }

    /// Records that client `number` has become the holder, which completes a hand-over.
    pub fn record_acquire(&self, number: usize) {
        let released_at = locked(&self.released_at[number % self.released_at.len()]).take();
        if let Some(released_at) = released_at.filter(|released_at| *released_at >= self.opens_at) {
            let took = u64::try_from(released_at.elapsed().as_micros()).unwrap_or(u64::MAX);
            locked(&self.took).saturating_record(took);
        }
    }

    pub fn add_metrics(&self, measurement: &mut Measurement) {
        let took = locked(&self.took);
        let ms = |quantile| took.value_at_quantile(quantile) as f64 / 1_000.0;
        measurement.extra_metrics.insert("hand_over_p50_ms", ms(0.5));
        measurement.extra_metrics.insert("hand_over_p99_ms", ms(0.99));
    }
}

pub fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Lock {
    number: usize,
    locks: LockClient<Connection>,
    request: LockRequest,
    granted_at: Option<Instant>,
    hand_overs: Option<Arc<HandOvers>>,
}

impl Client for Lock {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let key = self.locks.lock(self.request.clone()).await?.into_inner().key;
        self.granted_at = Some(Instant::now());
        if let Some(hand_overs) = &self.hand_overs {
            hand_overs.record_acquire(self.number);
            hand_overs.record_release(self.number);
        }
        self.locks.unlock(UnlockRequest { key }).await?;
        Ok(())
    }

    fn granted_at(&self) -> Option<Instant> {
        self.granted_at
    }
}

pub async fn lock(
    options: &Options,
    channels: &Channels,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    let leases = Leases::grant(channels, options.clients as usize).await?;
    let hand_overs = HandOvers::new(options);
    let mut measurement = drive(options, meter, |number| Lock {
        number,
        locks: LockClient::new(channels.for_client(number)),
        granted_at: None,
        request: LockRequest {
            name: name(options, "lock", number),
            lease: leases.for_client(number),
        },
        hand_overs: hand_overs.clone(),
    })
    .await?;
    if let Some(hand_overs) = hand_overs {
        hand_overs.add_metrics(&mut measurement);
    }
    measurement.tally.errors.merge(&leases.revoke(channels).await);
    Ok(measurement)
}

struct Campaign {
    number: usize,
    elections: ElectionClient<Connection>,
    request: CampaignRequest,
    hand_overs: Option<Arc<HandOvers>>,
}

impl Client for Campaign {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let response = self.elections.campaign(self.request.clone()).await?.into_inner();
        if let Some(hand_overs) = &self.hand_overs {
            hand_overs.record_acquire(self.number);
            hand_overs.record_release(self.number);
        }
        self.elections.resign(ResignRequest { leader: response.leader }).await?;
        Ok(())
    }
}

pub async fn campaign(
    options: &Options,
    channels: &Channels,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    let leases = Leases::grant(channels, options.clients as usize).await?;
    let value = value(options);
    let hand_overs = HandOvers::new(options);
    let mut measurement = drive(options, meter, |number| Campaign {
        number,
        elections: ElectionClient::new(channels.for_client(number)),
        request: CampaignRequest {
            name: name(options, "election", number),
            lease: leases.for_client(number),
            value: value.clone(),
        },
        hand_overs: hand_overs.clone(),
    })
    .await?;
    if let Some(hand_overs) = hand_overs {
        hand_overs.add_metrics(&mut measurement);
    }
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
