//! The benchmarks `watch`, with many watchers of one key and one writer, and `watch-prefix`, with many writers and one watcher
//! per connection.
//!
//! In the end each watcher must have received as many events as writes were acknowledged. A missing event is an error. In
//! `watch-prefix` a value also has its client and the number of the write. A client runs one write at a time, so a repeated or
//! reordered event is an error at once.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{self, StreamExt};
use rand::rngs::SmallRng;
use tonic::{Status, Streaming};

use super::cases::Bench;
use super::connection::Connection;
use super::fan_out::{FanOut, Feed, Receiver, stamped, stamps};
use super::keys::{KeySpace, seeded_rng};
use super::load::{Client, Measurement};
use super::tally::Tally;
use super::{BenchError, preparing};
use holdfast_base::sync::locked;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::{
    PutRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use holdfast_messages::pb::mvccpb::Event;

const RATE: &str = "writes_per_second";
const MISSING: (&str, fn(u64) -> u64) = ("events not delivered", |lag| lag);

/// An active watch.
pub struct Watch(Streaming<WatchResponse>);

impl Watch {
    /// Watches one key if `range_end` is empty, and from the next revision if `start_revision` is zero.
    pub async fn open(
        channel: Connection,
        (key, range_end): (Bytes, Bytes),
        start_revision: i64,
    ) -> Result<Watch, Status> {
        let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // The end of the request stream would end the watch.
        let requests = stream::iter([request]).chain(stream::pending());
        let mut responses = WatchClient::new(channel).watch(requests).await?.into_inner();
        match responses.message().await? {
            Some(response) if response.created && !response.canceled => Ok(Watch(responses)),
            _ => Err(Status::unavailable("the watch was not created")),
        }
    }

    /// The events of the next response, and when it arrived.
    pub async fn next(&mut self) -> Result<(Vec<Event>, Instant), Status> {
        match self.0.message().await? {
            Some(response) if response.canceled => Err(Status::cancelled(response.cancel_reason)),
            Some(response) => Ok((response.events, Instant::now())),
            None => Err(Status::unavailable("the server ended the watch")),
        }
    }

    /// Counts each event whose value `check` accepts, from the time of sending that it returns.
    async fn receive(
        mut self,
        receiver: Arc<Receiver>,
        mut check: impl FnMut(&Feed, &[u8], Instant) -> Result<u64, Status>,
    ) -> Result<(), Status> {
        let Receiver { feed, tally, received } = &*receiver;
        loop {
            let (events, now) = self.next().await?;
            let mut tally = locked(tally);
            for event in events {
                match check(feed, &event.kv.unwrap_or_default().value, now) {
                    Ok(sent_ns) => {
                        tally.record(&feed.window, feed.instant(sent_ns), now, Ok(()));
                        received.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(status) => tally.errors.add(&status),
                }
            }
        }
    }
}

async fn open_all(
    bench: &Bench,
    count: usize,
    range: (Bytes, Bytes),
) -> Result<Vec<Watch>, BenchError> {
    let open = |number| Watch::open(bench.channels.for_client(number), range.clone(), 0);
    try_join_all((0..count).map(open)).await.map_err(preparing("opening a watch"))
}

struct Writer {
    kv: KvClient<Connection>,
    value_bytes: usize,
    feed: Arc<Feed>,
}

impl Writer {
    fn new(FanOut { bench, feed, .. }: &FanOut, number: usize) -> Writer {
        let kv = KvClient::new(bench.channels.for_client(number));
        Writer { kv, value_bytes: bench.options.value_size, feed: feed.clone() }
    }

    async fn put(&mut self, key: Bytes, words: &[u64]) -> Result<(), Status> {
        let value = stamped(words, self.value_bytes);
        self.kv.put(PutRequest { key, value, ..PutRequest::default() }).await?;
        self.feed.written.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

struct KeyWriter(Writer, Bytes);

impl Client for KeyWriter {
    async fn run_operation(&mut self) -> Result<(), Status> {
        let KeyWriter(writer, key) = self;
        writer.put(key.clone(), &[writer.feed.elapsed_ns()]).await
    }
}

pub async fn one_key(bench: &Bench) -> Result<Measurement, BenchError> {
    let watchers = bench.options.clients as usize;
    let key = Bytes::from(format!("{}/watched", bench.options.prefix));
    let watches = open_all(bench, watchers, (key.clone(), Bytes::new())).await?;
    let mut fan_out = FanOut::new(bench);
    for watch in watches {
        fan_out.spawn(|it| watch.receive(it, |_, value, _| stamps(value).map(|[sent_ns]| sent_ns)));
    }
    let writer = KeyWriter(Writer::new(&fan_out, watchers), key);
    fan_out.measure(vec![writer], RATE, MISSING).await
}

/// For each client, when each of its writes was answered, in nanoseconds since the start. Zero if a write was
/// not answered.
type AckTimes = Arc<[Mutex<Vec<u64>>]>;

struct PrefixWriter {
    writer: Writer,
    keys: KeySpace,
    random: SmallRng,
    client: usize,
    written: usize,
    ack_times: AckTimes,
}

impl Client for PrefixWriter {
    async fn run_operation(&mut self) -> Result<(), Status> {
        self.written += 1;
        let words = [self.writer.feed.elapsed_ns(), self.client as u64, self.written as u64];
        self.writer.put(self.keys.random(&mut self.random), &words).await?;
        let mut ack_times = locked(&self.ack_times[self.client]);
        ack_times.resize(self.written - 1, 0);
        ack_times.push(self.writer.feed.elapsed_ns());
        Ok(())
    }
}

pub async fn prefix(bench: &Bench) -> Result<Measurement, BenchError> {
    let clients = bench.options.clients as usize;
    let keys = KeySpace::named(&bench.options, "prefix");
    let watches = open_all(bench, bench.channels.len(), (keys.key(0), keys.end())).await?;
    let ack_times: AckTimes = (0..clients).map(|_| Mutex::default()).collect();
    // How long each event arrived after the answer to its write. Zero if it arrived earlier.
    let lags = Arc::new(Mutex::new(Tally::new()));
    let mut fan_out = FanOut::new(bench);
    for watch in watches {
        let (mut newest, ack_times, lags) = (vec![0; clients], ack_times.clone(), lags.clone());
        let check = move |feed: &Feed, value: &[u8], now: Instant| {
            let [sent_ns, client, number] = stamps(value)?;
            let foreign = || Status::data_loss("an event from a client outside this run");
            let newest = newest.get_mut(client as usize).ok_or_else(foreign)?;
            if number <= *newest {
                return Err(Status::data_loss("a duplicate or out-of-order event"));
            }
            *newest = number;
            let answered_at = match locked(&ack_times[client as usize]).get(number as usize - 1) {
                None | Some(0) => now,
                Some(&at) => feed.instant(at).min(now),
            };
            locked(&lags).record(&feed.window, answered_at, now, Ok(()));
            Ok(sent_ns)
        };
        fan_out.spawn(|receiver| watch.receive(receiver, check));
    }
    let writers = Vec::from_iter((0..clients).map(|client| PrefixWriter {
        writer: Writer::new(&fan_out, client),
        keys: keys.clone(),
        random: seeded_rng(client),
        client,
        written: 0,
        ack_times: ack_times.clone(),
    }));
    let mut measurement = fan_out.measure(writers, RATE, MISSING).await?;
    for (name, quantile) in [("lag_after_answer_p50_ms", 0.5), ("lag_after_answer_p99_ms", 0.99)] {
        measurement.extra_metrics.insert(name, locked(&lags).latency_ms(quantile));
    }
    Ok(measurement)
}
