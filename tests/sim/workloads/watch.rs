//! Watchers of a key range, which repeatedly resume on another member.

use std::time::Duration;

use bytes::Bytes;
use holdfast_messages::pb::etcdserverpb::WatchCreateRequest;
use holdfast_messages::pb::etcdserverpb::watch_create_request::FilterType;
use holdfast_rules::watches::{Event, WatchSpec};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::witness::{change, change_from_event, watch};
use crate::client::{Client, now};
use crate::record::WatchStream;

/// The maximum time before the client switches to another member.
const STREAM_LIFETIME: Duration = Duration::from_secs(4);

/// Pairs of key and range end, as in the API.
const RANGES: [(&str, &str); 4] =
    [("kv/", "kv0"), ("kv/1", ""), ("kv/2", "\0"), ("locks/", "locks0")];

/// Runs until the final revision is set.
pub async fn watchers(mut client: Client) {
    let (key, end) = *RANGES.choose(&mut client.rng).expect("not empty");
    let (puts, deletes) =
        [(true, true), (true, false), (false, true)][client.rng.random_range(0..3)];
    let spec = WatchSpec {
        key: key.to_owned(),
        range_end: end.to_owned(),
        no_put: !puts,
        no_delete: !deletes,
        prev_kv: client.rng.random(),
    };
    let record = client.record.clone();
    let mut from = 1;
    while record.last_revision.get().is_none() {
        client.switch_to_any();
        let lifetime = STREAM_LIFETIME.mul_f64(client.rng.random());
        record.log(&format!("{} watches m{} from {from}", client.name, client.member()));
        let index = record.watch_streams.borrow().len();
        let began = now();
        let stream = WatchStream {
            spec: spec.clone(),
            from,
            responses: Vec::new(),
            began,
            ended: Duration::MAX,
        };
        record.watch_streams.borrow_mut().push(stream);
        let watched = watch(client.channel(), request(&spec, from), lifetime, |events| {
            let events = events.into_iter().map(|mut event| Event {
                prev_kv: event.prev_kv.take().map(|pair| change(pair, false)),
                change: change_from_event(event),
            });
            let events: Vec<Event> = events.collect();
            from = events.last().map_or(from, |last| last.change.revision + 1);
            record.watch_streams.borrow_mut()[index].responses.push(events);
            true
        });
        // After any error, continue on another member.
        if let Ok(Err(reason)) = tokio::time::timeout(lifetime, watched).await {
            record.log(&format!("{}: {reason}", client.name));
            if reason.contains("compacted") {
                // Only witnessed revisions are compacted.
                from = record.witnessed.borrow().revision();
            }
        }
        record.watch_streams.borrow_mut()[index].ended = now();
        client.pause(Duration::from_millis(50)).await;
    }
}

fn request(spec: &WatchSpec, from: i64) -> WatchCreateRequest {
    let no_puts = spec.no_put.then_some(FilterType::Noput);
    let no_deletes = spec.no_delete.then_some(FilterType::Nodelete);
    WatchCreateRequest {
        key: Bytes::from(spec.key.clone()),
        range_end: Bytes::from(spec.range_end.clone()),
        start_revision: from,
        filters: no_puts.into_iter().chain(no_deletes).map(i32::from).collect(),
        prev_kv: spec.prev_kv,
        ..WatchCreateRequest::default()
    }
}
