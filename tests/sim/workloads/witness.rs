//! The witness: a watch of all keys from the first revision, which moves between members.

use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request};
use holdfast_messages::pb::mvccpb::event::EventType;
use holdfast_messages::pb::mvccpb::{Event, KeyValue};
use holdfast_rules::Change;
use rand::RngExt;
use tonic::transport::Channel;

use crate::client::{Client, text};

/// A member that sends nothing for this long may be partitioned.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Runs until the history reaches the final revision.
pub async fn witness(mut client: Client) {
    loop {
        client.switch_to_any();
        let (member, record) = (client.member(), client.record.clone());
        let from = record.witnessed.borrow().revision() + 1;
        let max_responses = client.rng.random_range(1..40);
        record.log(&format!("{} watches m{member} from {from}", client.name));
        let mut received = 0;
        let ended = watch(client.channel(), everything(from), IDLE_TIMEOUT, |events| {
            let mut witnessed = record.witnessed.borrow_mut();
            for change in events.into_iter().map(change_from_event) {
                if change.revision < from || change.revision < witnessed.revision() {
                    record.violation(format!("the watch on m{member} went back: {change:?}"));
                }
                record.observe_revision(change.revision);
                witnessed.changes.push(change);
            }
            received += 1;
            let last = record.last_revision.get();
            received < max_responses && last.is_none_or(|last| witnessed.revision() < last)
        });
        if let Err(reason) = ended.await {
            record.log(&format!("{}: {reason}", client.name));
            if reason.contains("compacted") {
                record.violation(format!("the watch on m{member} from {from}: {reason}"));
                return;
            }
        }
        let last = record.last_revision.get();
        if last.is_some_and(|last| record.witnessed.borrow().revision() >= last) {
            return;
        }
        client.pause(Duration::from_millis(50)).await;
    }
}

/// One member's changes from revision `from` to `last`.
pub async fn history_of(channel: Channel, from: i64, last: i64) -> Result<Vec<Change>, String> {
    let mut history = Vec::new();
    watch(channel, everything(from), IDLE_TIMEOUT, |events| {
        history.extend(events.into_iter().map(change_from_event));
        history.last().is_none_or(|change: &Change| change.revision < last)
    })
    .await?;
    Ok(history)
}

fn everything(from: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        start_revision: from,
        ..WatchCreateRequest::default()
    }
}

/// Passes whole revisions to `on_events` until it returns false.
pub async fn watch(
    channel: Channel,
    create: WatchCreateRequest,
    idle_timeout: Duration,
    mut on_events: impl FnMut(Vec<Event>) -> bool,
) -> Result<(), String> {
    let create =
        WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let requests = futures::StreamExt::chain(stream::iter([create]), stream::pending());
    let mut client = WatchClient::new(channel);
    let responses = tokio::time::timeout(idle_timeout, client.watch(requests)).await;
    let responses = responses.map_err(|_| "silence")?;
    let mut responses = responses.map_err(|status| status.message().to_owned())?.into_inner();
    loop {
        let response = tokio::time::timeout(idle_timeout, responses.message()).await;
        let response = response.map_err(|_| "silence")?;
        let response = response.map_err(|status| status.message().to_owned())?.ok_or("it ended")?;
        if response.canceled {
            let compacted = response.compact_revision;
            return Err(match compacted {
                0 => response.cancel_reason,
                at => format!("compacted at {at}"),
            });
        }
        if !response.events.is_empty() && !on_events(response.events) {
            return Ok(());
        }
    }
}

pub fn change_from_event(event: Event) -> Change {
    let deleted = event.r#type() == EventType::Delete;
    change(event.kv.unwrap_or_default(), deleted)
}

pub fn change(kv: KeyValue, deleted: bool) -> Change {
    Change {
        revision: kv.mod_revision,
        key: text(&kv.key),
        value: text(&kv.value),
        deleted,
        create_revision: kv.create_revision,
        version: kv.version,
        lease: kv.lease,
    }
}
