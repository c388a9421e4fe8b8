//! What `watch`, `watch-prefix` and `observe` share: writers run in a closed loop, and an operation is the delivery of
//! a write to one receiver. Each value begins with the time of sending, which gives the latency.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use tokio::task::JoinSet;
use tonic::Status;

use super::BenchError;
use super::cases::Bench;
use super::load::{Client, Measurement, closed_loop};
use super::tally::{Tally, Window};
use holdfast_base::sync::locked;

/// How long the receivers may take to receive the last writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const CATCH_UP_POLL: Duration = Duration::from_millis(10);

/// What the writers and the receivers of a run have in common.
pub struct Feed {
    origin: Instant,
    pub window: Arc<Window>,
    /// How far the acknowledged writes have come, in the unit of [`Receiver::received`].
    pub written: AtomicU64,
}

impl Feed {
    pub fn elapsed_ns(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    pub fn instant(&self, elapsed_ns: u64) -> Instant {
        self.origin + Duration::from_nanos(elapsed_ns)
    }
}

/// A value that begins with `words`, and has at least `size_bytes`.
pub fn stamped(words: &[u64], size_bytes: usize) -> Bytes {
    let mut value = BytesMut::with_capacity(size_bytes.max(size_of_val(words)));
    value.extend(words.iter().flat_map(|word| word.to_be_bytes()));
    value.resize(size_bytes.max(value.len()), 0);
    value.freeze()
}

/// The words with which a [`stamped`] value begins.
pub fn stamps<const N: usize>(value: &[u8]) -> Result<[u64; N], Status> {
    let words = value.as_chunks().0.first_chunk();
    let words = words.ok_or_else(|| Status::data_loss("an event that was not written"))?;
    Ok(words.map(u64::from_be_bytes))
}

pub struct Receiver {
    pub feed: Arc<Feed>,
    /// Several tallies avoid contention between threads.
    pub tally: Arc<Mutex<Tally>>,
    /// How far it has come.
    pub received: AtomicU64,
}

pub struct FanOut<'a> {
    pub bench: &'a Bench,
    pub feed: Arc<Feed>,
    tallies: Vec<Arc<Mutex<Tally>>>,
    receivers: Vec<Arc<Receiver>>,
    running: JoinSet<()>,
}

impl FanOut<'_> {
    /// Begins the warm-up.
    pub fn new(bench: &Bench) -> FanOut<'_> {
        let plan = bench.options.plan();
        let (origin, window) = (Instant::now(), Arc::new(plan.window()));
        let feed = Arc::new(Feed { origin, window, written: AtomicU64::new(0) });
        let (receivers, running) = Default::default();
        FanOut { bench, feed, tallies: plan.tallies(), receivers, running }
    }

    /// Starts a receiver, which returns only if its stream fails.
    pub fn spawn<F>(&mut self, receive: impl FnOnce(Arc<Receiver>) -> F)
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let tally = self.tallies[self.receivers.len() % self.tallies.len()].clone();
        let (feed, received) = (self.feed.clone(), AtomicU64::new(0));
        let receiver = Arc::new(Receiver { feed, tally: tally.clone(), received });
        self.receivers.push(receiver.clone());
        let receiving = receive(receiver);
        self.running.spawn(async move {
            if let Err(status) = receiving.await {
                locked(&tally).errors.add(&status);
            }
        });
    }

    /// Runs `writers`, and reports their rate under the name `rate`. If a receiver is behind in the end, `missed` turns its lag
    /// into a number of errors of the kind `missing`.
    pub async fn measure(
        self,
        writers: Vec<impl Client>,
        rate: &'static str,
        (missing, missed): (&str, fn(u64) -> u64),
    ) -> Result<Measurement, BenchError> {
        let (plan, window) = (self.bench.options.plan(), self.feed.window.clone());
        let mut measurement = closed_loop(writers, &plan, window, &self.bench.meter).await?;
        let received = self.receivers.iter().map(|receiver| &receiver.received);
        let behind = catch_up(received, self.feed.written.load(Ordering::Relaxed), missed).await;
        drop(self.running);

        let writes = std::mem::replace(&mut measurement.tally, Tally::sum(&self.tallies));
        measurement.tally.errors.merge(&writes.errors);
        if behind > 0 {
            measurement.tally.errors.add_kind(missing.to_owned(), behind);
        }
        let seconds = measurement.elapsed.as_secs_f64().max(f64::EPSILON);
        measurement.extra_metrics.insert(rate, writes.operations as f64 / seconds);
        Ok(measurement)
    }
}

/// Waits until all have received what was `written`. Returns what they have `missed` after [`CATCH_UP_TIMEOUT`].
async fn catch_up<'a>(
    received: impl Iterator<Item = &'a AtomicU64> + Clone,
    written: u64,
    missed: fn(u64) -> u64,
) -> u64 {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        // A write without an answer may have succeeded, so a receiver may be ahead.
        let lags = received.clone().map(|it| written.saturating_sub(it.load(Ordering::Relaxed)));
        let behind = lags.map(missed).sum();
        if behind == 0 || Instant::now() >= deadline {
            return behind;
        }
        tokio::time::sleep(CATCH_UP_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn events_beyond_the_acknowledged_writes_hide_no_missing_ones() {
        let received = [AtomicU64::new(12), AtomicU64::new(10)];
        assert_eq!(catch_up(received.iter(), 10, |lag| lag).await, 0);
    }

    #[test]
    fn a_value_has_its_stamps_whatever_its_size() {
        for size_bytes in [0, 16, 100] {
            let value = stamped(&[7, u64::MAX], size_bytes);
            assert_eq!((value.len(), stamps(&value).unwrap()), (size_bytes.max(16), [7, u64::MAX]));
        }
        assert!(stamps::<3>(&stamped(&[7, 8], 23)).is_err());
    }
}
