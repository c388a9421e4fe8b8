//! The clients that show whether a member serves, and whether it admits that it has no leader.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures::{StreamExt, stream};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use holdfast_rules::Request;
use tonic::metadata::MetadataValue;

use super::put_request;
use crate::client::{Client, DEADLINES, done, now};

/// A member serves steadily if it acknowledges writes for this time, without a failure and in one term.
pub const STEADY_TIME: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(600);

/// Writes through `member` until it or another member has served steadily. The last of those writes changes `key`.
pub async fn write_until_steady(
    mut client: Client,
    member: usize,
    key: String,
    has_served: Rc<Cell<bool>>,
) {
    let (mut steady_term, mut since) = (None, now());
    client.switch_to(member);
    while !has_served.get() {
        let is_last = steady_term.is_some() && now() >= since + STEADY_TIME;
        let term = put(&mut client, if is_last { &key } else { "steady" }).await;
        if term.is_none() || term != steady_term {
            (steady_term, since) = (term, now());
            client.switch_to(member);
        } else if is_last {
            has_served.set(true);
        }
        client.pause(PAUSE).await;
    }
}

/// Returns the term in which the write was acknowledged, if it was.
async fn put(client: &mut Client, key: &str) -> Option<u64> {
    let value = client.unique_value();
    let request = put_request(key, &value, 0);
    let (mut kv, mut term) = (KvClient::new(client.channel()), None);
    let call = async {
        let header = kv.put(request).await?.into_inner().header;
        term = header.map(|header| header.raft_term);
        Ok(done(header))
    };
    let recorded = Request::Put { key: key.to_owned(), value, lease: 0 };
    client.call_within(DEADLINES[1], recorded, call).await;
    term
}

/// Watches `key` with a stream that requires a leader. `member` is in `silent` from the creation of the watch until
/// its first event or its end.
pub async fn watch_with_leader(
    mut client: Client,
    member: usize,
    key: String,
    silent: Rc<RefCell<BTreeSet<usize>>>,
) {
    client.switch_to(member);
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut responses = loop {
        let requests = stream::iter([create.clone()]).chain(stream::pending());
        let mut request = tonic::Request::new(requests);
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        match WatchClient::new(client.channel()).watch(request).await {
            Ok(responses) => break responses.into_inner(),
            // A tie-breaker may just be handing over.
            Err(_) => client.pause(PAUSE).await,
        }
    };
    while let Ok(Some(response)) = responses.message().await
        && response.events.is_empty()
    {
        silent.borrow_mut().insert(member);
    }
    client.record.log(&format!("{} has an event or has ended", client.name));
    silent.borrow_mut().remove(&member);
}
