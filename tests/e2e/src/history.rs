//! Reads the history of a cluster, and converts client messages into the types of [`holdfast_rules`].

use std::time::Duration;

use etcd_client::{Client, EventType, KeyValue, LeaderResponse, WatchOptions, WatchResponse};
use holdfast_rules::watches::{Event, WatchSpec};
use holdfast_rules::{Change, Pair, Response};

use crate::check::within;
use crate::wire;
use crate::wire::watch_create_request::FilterType;

/// All changes under `prefix` from revision 1 up to `last`, according to this client's member.
///
/// # Panics
///
/// If the watch does not reach `last` within a minute.
pub async fn witness(client: &mut Client, prefix: &str, last: i64) -> Vec<Change> {
    let options = WatchOptions::new().with_prefix().with_start_revision(1);
    let mut stream = client.watch(prefix, Some(options)).await.expect("a watch");
    let mut history: Vec<Change> = Vec::new();
    within(Duration::from_secs(60), "the watch from revision 1 catches up", async {
        while history.last().is_none_or(|change| change.revision < last) {
            let response = stream
                .message()
                .await
                .expect("the watch continues")
                .expect("the stream stays open");
            history.extend(changes(&response));
        }
    })
    .await;
    history
}

/// The changes in a response.
///
/// # Panics
///
/// If it cancels the watch.
pub fn changes(response: &WatchResponse) -> impl Iterator<Item = Change> {
    assert!(!response.canceled(), "watch cancelled: {}", response.cancel_reason());
    response.events().iter().map(|event| {
        let kv = event.kv().expect("an event has a pair");
        Change {
            revision: kv.mod_revision(),
            key: text(kv.key()),
            value: text(kv.value()),
            deleted: event.event_type() == EventType::Delete,
            create_revision: kv.create_revision(),
            version: kv.version(),
            lease: kv.lease(),
        }
    })
}

pub fn events(events: &[wire::Event]) -> Vec<Event> {
    let change = |kv: &wire::KeyValue, deleted| Change {
        revision: kv.mod_revision,
        key: text(&kv.key),
        value: text(&kv.value),
        deleted,
        create_revision: kv.create_revision,
        version: kv.version,
        lease: kv.lease,
    };
    let event = |event: &wire::Event| Event {
        change: change(event.pair(), event.r#type() == wire::EventType::Delete),
        prev_kv: event.prev_kv.as_ref().map(|kv| change(kv, false)),
    };
    events.iter().map(event).collect()
}

pub fn pair(kv: &KeyValue) -> Pair {
    Pair { key: text(kv.key()), mod_revision: kv.mod_revision(), value: text(kv.value()) }
}

/// Converts a response of Leader or Observe.
pub fn leader(response: &LeaderResponse) -> Option<Response> {
    let kv = response.kv()?;
    Some(Response::Leader {
        revision: response.header()?.revision(),
        key: text(kv.key()),
        create_revision: kv.create_revision(),
        mod_revision: kv.mod_revision(),
        value: text(kv.value()),
    })
}

/// The request that creates a watch of `spec`.
pub fn watch_request(
    spec: &WatchSpec,
    watch_id: i64,
    start_revision: i64,
    fragment: bool,
) -> wire::WatchRequest {
    let filters = [
        spec.no_put.then_some(FilterType::Noput as i32),
        spec.no_delete.then_some(FilterType::Nodelete as i32),
    ];
    wire::create(wire::WatchCreateRequest {
        key: spec.key.clone().into(),
        range_end: spec.range_end.clone().into(),
        start_revision,
        filters: filters.into_iter().flatten().collect(),
        prev_kv: spec.prev_kv,
        watch_id,
        fragment,
        progress_notify: false,
    })
}

/// All keys and values of the workloads are text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
