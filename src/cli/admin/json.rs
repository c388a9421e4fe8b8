//! etcd's messages in the JSON of etcdctl: in the order of their fields, with numbers as numbers, and without empty fields.

use serde::Serialize;

use super::print::base64;
use holdfast_messages::pb::etcdserverpb::{Member as WireMember, ResponseHeader};
use holdfast_messages::pb::mvccpb::{Event as WireEvent, KeyValue};

/// Declares a message whose empty fields are left out.
macro_rules! message {
    ($name:ident { $($(#[$rename:meta])* $field:ident: $type:ty),+ $(,)? }) => {
        #[derive(Default, PartialEq, Serialize)]
        pub(super) struct $name {
            $($(#[$rename])* #[serde(skip_serializing_if = "is_empty")] pub $field: $type),+
        }
    };
}

fn is_empty<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

message!(Header { cluster_id: u64, member_id: u64, revision: i64, raft_term: u64 });
message!(Pair {
    key: String,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    value: String,
    lease: i64
});
message!(Put { header: Header, prev_kv: Option<Pair> });
message!(Range { header: Header, kvs: Vec<Pair>, more: bool, count: i64 });
message!(Delete { header: Header, deleted: i64, prev_kvs: Vec<Pair> });
message!(Event { r#type: i32, kv: Option<Pair>, prev_kv: Option<Pair> });
message!(Members { header: Header, members: Vec<Member> });
message!(Member {
    #[serde(rename = "ID")]
    id: u64,
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    client_urls: Vec<String>,
    #[serde(rename = "isLearner")]
    is_learner: bool,
});

/// A type of etcd's library for Go, which has all its fields.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Watch {
    pub header: Header,
    pub events: Vec<Event>,
    pub compact_revision: i64,
    pub canceled: bool,
    pub created: bool,
}

pub(super) fn header(header: Option<ResponseHeader>) -> Header {
    let ResponseHeader { cluster_id, member_id, revision, raft_term } = header.unwrap_or_default();
    Header { cluster_id, member_id, revision, raft_term }
}

pub(super) fn pair(pair: &KeyValue) -> Pair {
    let KeyValue { create_revision, mod_revision, version, lease, .. } = *pair;
    Pair {
        key: base64(&pair.key),
        create_revision,
        mod_revision,
        version,
        value: base64(&pair.value),
        lease,
    }
}

pub(super) fn event(event: &WireEvent) -> Event {
    Event {
        r#type: event.r#type,
        kv: event.kv.as_ref().map(pair),
        prev_kv: event.prev_kv.as_ref().map(pair),
    }
}

pub(super) fn member(member: &WireMember) -> Member {
    let WireMember { id, name, peer_ur_ls, client_ur_ls, is_learner } = member.clone();
    Member { id, name, peer_urls: peer_ur_ls, client_urls: client_ur_ls, is_learner }
}
