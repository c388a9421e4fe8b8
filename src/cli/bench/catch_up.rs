//! The benchmark `catch-up`: one watcher that starts in the past.
//!
//! The history has one put per key of the key space, each with its own revision. A later run reuses it.

use std::time::Duration;

use tonic::Status;

use super::cases::Bench;
use super::connection::Connection;
use super::keys::{KeySpace, put, value};
use super::load::Measurement;
use super::tally::{Tally, Window};
use super::watch::Watch;
use super::{BenchError, preparing};
use holdfast_messages::pb::etcdserverpb::RangeRequest;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::range_request::{SortOrder, SortTarget};

/// The watch is given up after this time without an event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn run(Bench { options, channels, meter }: &Bench) -> Result<Measurement, BenchError> {
    let keys = KeySpace::named(options, "history");
    let failed = preparing("writing the history");
    if keys.count_existing(channels).await.map_err(failed)? != keys.count {
        let value = value(options);
        let write = |channel, number| put(channel, keys.key(number), &value, 0);
        channels.call_each(0..keys.count, write).await.map_err(failed)?;
    }
    let start_revision = first_revision(channels.for_client(0), &keys).await.map_err(failed)?;

    let mut tally = Tally::new();
    let before = meter.read()?;
    let window = Window::new(Duration::ZERO, Duration::ZERO, Some(0));
    if let Err(status) =
        read(channels.for_client(0), &keys, start_revision, &window, &mut tally).await
    {
        tally.errors.add(&status);
    }
    let cpu = meter.read()?.since(before);
    let elapsed = tally.last.map_or(Duration::ZERO, |last| last - window.opens_at);
    Ok(Measurement { tally, elapsed, cpu, extra_metrics: Default::default() })
}

async fn first_revision(channel: Connection, keys: &KeySpace) -> Result<i64, Status> {
    let request = RangeRequest {
        key: keys.key(0),
        range_end: keys.end(),
        limit: 1,
        keys_only: true,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    };
    let response = KvClient::new(channel).range(request).await?.into_inner();
    let first = response.kvs.first().map(|kv| kv.create_revision);
    first.ok_or_else(|| Status::not_found("the history is gone"))
}

/// Reads an event for each key. Each must have a later revision than the previous one.
async fn read(
    channel: Connection,
    keys: &KeySpace,
    start_revision: i64,
    window: &Window,
    tally: &mut Tally,
) -> Result<(), Status> {
    let mut watch = Watch::open(channel, (keys.key(0), keys.end()), start_revision).await?;
    let mut last_revision = 0;
    while tally.operations < keys.count.into() {
        let (events, now) = tokio::time::timeout(EVENT_TIMEOUT, watch.next())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for an event"))??;
        for event in events {
            let revision = event.kv.map_or(0, |kv| kv.mod_revision);
            if revision <= last_revision {
                return Err(Status::data_loss("an event arrived out of order"));
            }
            last_revision = revision;
            tally.record(window, window.opens_at, now, Ok(()));
        }
    }
    Ok(())
}
