//! The benchmark `watch-prefix`: clients write continuously, and one watcher per connection must receive all
//! events.
//!
//! Each value contains the time of sending, the client, and the number of the write. A client runs one write at
//! a time, so a watcher receives its writes in order. A repeated or reordered event is an error at once, and a
//! missing event is reported at the end.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, BytesMut};
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tonic::{Status, Streaming};

use super::channels::Channels;
use super::connection::Connection;
use super::cpu::CpuMeter;
use super::keys::{KeySpace, seeded_rng};
use super::load::{Client, Measurement, closed_loop};
use super::tally::{Tally, Window};
use super::watch::{WatchedRange, await_events, open};
use super::{BenchError, Options};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::{PutRequest, WatchResponse};
use holdfast_messages::pb::mvccpb;

/// The size of the time of sending, the client, and the number of its write.
const VALUE_HEADER_BYTES: usize = 8 + 4 + 8;

/// For each client, when each of its writes was answered, in nanoseconds since the start. Zero if a write was
/// not answered.
type AckTimes = Vec<Mutex<Vec<u64>>>;

struct Writer {
    kv: KvClient<Connection>,
    keys: KeySpace,
    random: SmallRng,
    value_bytes: usize,
    origin: Instant,
    client: usize,
    written: u64,
    ack_times: Arc<AckTimes>,
    acknowledged: Arc<AtomicU64>,
}

impl Client for Writer {
    async fn run_operation(&mut self) -> Result<(), Status> {
        self.written += 1;
        let mut value = BytesMut::with_capacity(self.value_bytes.max(VALUE_HEADER_BYTES));
        value.put_u64(elapsed_ns(self.origin));
        value.put_u32(u32::try_from(self.client).unwrap_or(u32::MAX));
        value.put_u64(self.written);
        value.resize(self.value_bytes.max(VALUE_HEADER_BYTES), 0);
        let (key, value) = (self.keys.random(&mut self.random), value.freeze());
        self.kv.put(PutRequest { key, value, ..PutRequest::default() }).await?;
        let mut ack_times = lock(&self.ack_times[self.client]);
        ack_times.resize(usize::try_from(self.written).unwrap_or(usize::MAX), 0);
        if let Some(last) = ack_times.last_mut() {
            *last = elapsed_ns(self.origin);
        }
        drop(ack_times);
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

struct Watcher {
    responses: Streaming<WatchResponse>,
    origin: Instant,
    window: Arc<Window>,
    ack_times: Arc<AckTimes>,
    /// The newest received write of each client.
    newest: Vec<u64>,
    seen: Arc<AtomicU64>,
    results: Arc<Mutex<Results>>,
}

struct Results {
    tally: Tally,
    /// How long an event arrived after the answer to its write. Zero if it arrived earlier.
    lag: Tally,
}

impl Watcher {
    async fn run(mut self) {
        loop {
            let response = match self.responses.message().await {
                Ok(Some(response)) if !response.canceled => response,
                Ok(Some(response)) => {
                    return self.record_error(&Status::cancelled(response.cancel_reason));
                }
                Ok(None) => {
                    return self.record_error(&Status::unavailable("the server ended the watch"));
                }
                Err(status) => return self.record_error(&status),
            };
            let now = Instant::now();
            for event in response.events {
                if let Err(status) = self.handle_event(event, now) {
                    self.record_error(&status);
                }
            }
        }
    }

    fn handle_event(&mut self, event: mvccpb::Event, now: Instant) -> Result<(), Status> {
        let mut header = event.kv.map(|kv| kv.value).unwrap_or_default();
        if header.len() < VALUE_HEADER_BYTES {
            return Err(Status::data_loss("an event that was not written"));
        }
        let started_at = self.origin + Duration::from_nanos(header.get_u64());
        let (client, number) = (header.get_u32() as usize, header.get_u64());
        let newest = self
            .newest
            .get_mut(client)
            .ok_or_else(|| Status::data_loss("an event from a client outside this run"))?;
        if number <= *newest {
            return Err(Status::data_loss("a duplicate or out-of-order event"));
        }
        *newest = number;
        self.seen.fetch_add(1, Ordering::Relaxed);
        let index = usize::try_from(number - 1).unwrap_or(usize::MAX);
        let acknowledged_at = match lock(&self.ack_times[client]).get(index) {
            None | Some(0) => now,
            Some(&at) => self.origin + Duration::from_nanos(at),
        };
        let mut results = lock(&self.results);
        results.tally.record(&self.window, started_at, now, Ok(()));
        results.lag.record(&self.window, acknowledged_at.min(now), now, Ok(()));
        Ok(())
    }

    fn record_error(&self, status: &Status) {
        lock(&self.results).tally.errors.add(status);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn elapsed_ns(origin: Instant) -> u64 {
    u64::try_from(origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

pub async fn run(
    options: &Options,
    channels: &Channels,
    meter: &CpuMeter,
) -> Result<Measurement, BenchError> {
    let clients = options.clients as usize;
    let keys = KeySpace::named(options, "prefix");
    let range = WatchedRange { key: keys.key(0), range_end: keys.end(), start_revision: 0 };
    let plan = options.plan();
    let (window, origin) = (Arc::new(plan.window()), Instant::now());
    let ack_times: Arc<AckTimes> = Arc::new((0..clients).map(|_| Mutex::default()).collect());
    let results = Arc::new(Mutex::new(Results { tally: Tally::new(), lag: Tally::new() }));
    let mut seen = Vec::new();
    let mut running = JoinSet::new();
    for number in 0..channels.len() {
        let responses = open(channels.for_client(number), range.clone())
            .await
            .map_err(|source| BenchError::Prepare { what: "opening a watch", source })?;
        let count = Arc::new(AtomicU64::new(0));
        seen.push(count.clone());
        let watcher = Watcher {
            responses,
            origin,
            window: window.clone(),
            ack_times: ack_times.clone(),
            newest: vec![0; clients],
            seen: count,
            results: results.clone(),
        };
        running.spawn(watcher.run());
    }

    let acknowledged = Arc::new(AtomicU64::new(0));
    let writers = (0..clients)
        .map(|client| Writer {
            kv: KvClient::new(channels.for_client(client)),
            keys: keys.clone(),
            random: seeded_rng(client),
            value_bytes: options.value_size,
            origin,
            client,
            written: 0,
            ack_times: ack_times.clone(),
            acknowledged: acknowledged.clone(),
        })
        .collect();
    let mut measurement = closed_loop(writers, &plan, window, meter).await?;
    let missing = await_events(&seen, acknowledged.load(Ordering::Relaxed)).await;
    drop(running);

    let writes = std::mem::replace(&mut measurement.tally, Tally::new());
    let results = lock(&results);
    measurement.tally.merge(&results.tally);
    measurement.tally.errors.merge(&writes.errors);
    if missing > 0 {
        measurement.tally.errors.add_kind("events not delivered".to_owned(), missing);
    }
    let seconds = measurement.elapsed.as_secs_f64().max(f64::EPSILON);
    let lag_ms = |quantile| results.lag.latencies.value_at_quantile(quantile) as f64 / 1_000.0;
    measurement.extra_metrics.insert("writes_per_second", writes.operations as f64 / seconds);
    measurement.extra_metrics.insert("lag_after_answer_p50_ms", lag_ms(0.5));
    measurement.extra_metrics.insert("lag_after_answer_p99_ms", lag_ms(0.99));
    Ok(measurement)
}
