//! The benchmark `lease-end`: measures how late leases expire when many, with one key each, are due at once.
//!
//! All leases are renewed at once and then left alone. A lease must not end before its TTL has passed since the
//! *sending* of that renewal. The delay counts from the same time, so it includes the transport of the renewal
//! and is never too small.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tonic::Status;

use super::cases::Bench;
use super::keep_alive::{KeepAlive, open_all};
use super::keys::{put, value};
use super::leases::{UNRENEWED_TTL_SECONDS, grant_many, revoke_many};
use super::load::{Client, Measurement};
use super::tally::{Tally, Window};
use super::watch::Watch;
use super::{BenchError, preparing};
use holdfast_messages::pb::mvccpb::event::EventType;

/// Long enough to put the keys and to open the streams before the final renewal.
const TTL_SECONDS: i64 = 8;
const TTL: Duration = Duration::from_secs(TTL_SECONDS as u64);

/// How late a lease may end before the benchmark gives up.
const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(20);

pub async fn run(Bench { options, channels, meter }: &Bench) -> Result<Measurement, BenchError> {
    let others = grant_many(channels, options.others as usize, UNRENEWED_TTL_SECONDS).await?;
    let ids = grant_many(channels, options.clients as usize, TTL_SECONDS).await?;
    let streams = open_all(channels, &ids).await?;
    let key = |number: usize| Bytes::from(format!("{}/ending/{number:06}", options.prefix));
    // `0` is the character after the slash.
    let range = ['/', '0'].map(|last| Bytes::from(format!("{}/ending{last}", options.prefix)));
    let mut deletes = Watch::open(channels.for_client(0), range.into(), 0)
        .await
        .map_err(preparing("opening the watch"))?;
    let value = value(options);
    let attach = |channel, number| put(channel, key(number), &value, ids[number]);
    channels.call_each(0..ids.len(), attach).await.map_err(preparing("putting a key"))?;

    let renewed = channels.call_each(streams, |_, stream| renew(stream)).await;
    let renewed = renewed.map_err(preparing("renewing a lease"))?;
    let deadlines: HashMap<Bytes, Instant> =
        renewed.iter().enumerate().map(|(number, sent)| (key(number), *sent + TTL)).collect();

    let first = *renewed.iter().min().expect("there is at least one client") + TTL;
    let last = *renewed.iter().max().expect("there is at least one client") + TTL;
    let before = meter.read()?;
    let mut tally = Tally::new();
    let seen = tokio::time::timeout_at(
        (last + MAX_EXPIRY_DELAY).into(),
        await_deletes(&mut deletes, &deadlines, &mut tally),
    )
    .await
    .unwrap_or_else(|_| Err(Status::deadline_exceeded("a lease has not ended")));
    if let Err(status) = seen {
        tally.errors.add(&status);
    }
    let cpu = meter.read()?.since(before);
    let elapsed = tally.last.map_or(Duration::ZERO, |last| last.saturating_duration_since(first));
    let mut measurement = Measurement { tally, elapsed, cpu, extra_metrics: Default::default() };
    measurement.extra_metrics.insert("ends_within_ms", (last - first).as_secs_f64() * 1_000.0);
    measurement.tally.errors.merge(&revoke_many(channels, &others).await);
    Ok(measurement)
}

/// Renews a lease for the last time. Returns the time at which the renewal was sent.
async fn renew(mut stream: KeepAlive) -> Result<Instant, Status> {
    let sent = Instant::now();
    stream.run_operation().await?;
    Ok(sent)
}

/// Receives events until each key of `deadlines` was deleted.
async fn await_deletes(
    deletes: &mut Watch,
    deadlines: &HashMap<Bytes, Instant>,
    tally: &mut Tally,
) -> Result<(), Status> {
    let window = Window::new(Duration::ZERO, Duration::ZERO, Some(0));
    let mut waiting = deadlines.clone();
    while !waiting.is_empty() {
        let (events, now) = deletes.next().await?;
        for event in events {
            if event.r#type() != EventType::Delete {
                continue;
            }
            let key = event.kv.map(|kv| kv.key).unwrap_or_default();
            match waiting.remove(&key) {
                None => {
                    tally.errors.add(&Status::data_loss("a delete event for an unexpected key"))
                }
                Some(end) if now < end => tally.errors.add(&Status::aborted("a lease ended early")),
                Some(end) => tally.record(&window, end, now, Ok(())),
            }
        }
    }
    Ok(())
}
