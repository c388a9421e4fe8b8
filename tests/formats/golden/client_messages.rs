//! The messages that the Python and Go clients encode and decode by hand, as the server's code writes them.
//!
//! The tests of those clients read `client_messages.txt` and repeat the values below. Responses also have the
//! fields that clients skip.

use holdfast_messages::pb::holdfastpb::{
    self as pb, observe_response, session_request as request, session_response as response,
};
use holdfast_messages::pb::{etcdserverpb as etcd, mvccpb};
use prost::Message;

use crate::bytes;
use holdfast_base::golden::{Lines, compare};

/// Negative, so that it takes ten bytes.
const LEASE: i64 = -2;
/// Above 32 bits.
const TOKEN: i64 = 1 << 40;
const ID: u64 = 300;

fn line(name: &str, message: impl Message) -> (String, Vec<u8>) {
    (name.to_owned(), message.encode_to_vec())
}

fn session_requests() -> Lines {
    use request::Request::{Attach, Close, Enter, Leave, Open, Ping, Relax};
    let wants = vec![
        request::Want { name: bytes("a"), weight: 1, limit: u32::MAX, value: bytes("v") },
        request::Want { name: bytes("b"), weight: 2, limit: 3, value: bytes("") },
    ];
    let enter = |only_if_free| request::Enter {
        id: ID,
        wants: wants.clone(),
        only_if_free,
        ..request::Enter::default()
    };
    [
        ("open", Open(request::Open { owner: "zoë".into(), ttl_seconds: 10 })),
        ("attach", Attach(request::Attach { lease: LEASE, epoch: 2, granted: Vec::new() })),
        ("ping", Ping(request::Ping { id: 7 })),
        ("enter", Enter(enter(false))),
        ("enter_try", Enter(enter(true))),
        ("leave", Leave(request::Leave { id: ID, exit_code: None })),
        ("relax", Relax(request::Relax { id: ID, name: bytes("a"), weight: 1, limit: u32::MAX })),
        ("close", Close(request::Close {})),
    ]
    .map(|(name, request)| line(name, pb::SessionRequest { request: Some(request) }))
    .into()
}

fn place(value: &str) -> pb::Place {
    pb::Place {
        key: bytes("a/1.2"),
        token: TOKEN,
        lease: LEASE,
        live: true,
        owner: "zoë".into(),
        weight: 1,
        limit: u32::MAX,
        slot: Some(0),
        value: bytes(value),
        ..pb::Place::default()
    }
}

fn session_responses() -> Lines {
    use response::Response::{
        Asked, Attached, Busy, Closed, Granted, KeepSpare, Left, Lost, Move, Queued, Refused,
        Relaxed, Renewed, Stay,
    };
    let held = |name, key, weight, limit, slot, floor| response::Held {
        name: bytes(name),
        key: bytes(key),
        weight,
        limit,
        slot,
        floor,
    };
    let places = vec![held("a", "a/1.2", 1, u32::MAX, 0, TOKEN), held("b", "b/1.2", 2, 3, 1, 5)];
    let busy = response::Busy { id: ID, name: bytes("a"), holder: Some(place("")), position: 4 };
    let refused = response::Refused {
        id: ID,
        command: response::refused::Command::Enter.into(),
        reason: pb::Reason::PermissionDenied.into(),
        message: "denied".into(),
    };
    let lost = response::Lost {
        id: ID,
        cause: response::lost::Cause::Forced.into(),
        reason: "stuck".into(),
        user: "root".into(),
    };
    [
        (
            "attached",
            Attached(response::Attached {
                lease: LEASE,
                epoch: 2,
                ttl_seconds: 10,
                granted: Vec::new(),
            }),
        ),
        ("renewed", Renewed(response::Renewed { ping_id: 7 })),
        ("queued", Queued(response::Queued { id: ID, token: TOKEN, obstacle: None })),
        (
            "granted",
            Granted(response::Granted {
                id: ID,
                token: TOKEN,
                revision: TOKEN + 1,
                places,
                obstacle: None,
            }),
        ),
        ("busy", Busy(busy)),
        ("refused", Refused(refused)),
        (
            "relaxed",
            Relaxed(response::Relaxed { id: ID, name: bytes("a"), weight: 1, limit: u32::MAX }),
        ),
        ("asked", Asked(response::Asked { id: ID, by: "ops".into(), reason: "deploy".into() })),
        ("lost", Lost(lost)),
        ("left", Left(response::Left { id: ID })),
        ("closed", Closed(response::Closed::default())),
        ("move", Move(response::Move { stopping: true })),
        ("keep_spare", KeepSpare(response::KeepSpare { spread_ms: 4_000 })),
        ("stay", Stay(response::Stay { needed: true })),
    ]
    .map(|(name, response)| line(name, pb::SessionResponse { response: Some(response) }))
    .into()
}

fn locks_and_elections() -> Lines {
    use observe_response::Response::{Leader, Updated, Vacant};
    let header = Some(pb::Header { cluster_id: u64::MAX, member_id: 1, revision: 9, term: 2 });
    let observed = |response| pb::ObserveResponse { header, response: Some(response) };
    let leader = |value| observe_response::Leader {
        key: bytes("a/1.2"),
        value: bytes(value),
        term: TOKEN,
        lease: LEASE,
        owner: "zoë".into(),
    };
    let lock = pb::Lock {
        name: bytes("a"),
        holder: Some(place("m1")),
        waiters: vec![place("m3")],
        waiting: 1,
        holders: vec![place("m1"), place("m2")],
        holding: 2,
        held_weight: 2,
        ..pb::Lock::default()
    };
    vec![
        line("watch_request", pb::WatchRequest { name: bytes("a"), ..Default::default() }),
        line("watch_lock", pb::WatchResponse { header, lock: Some(lock), ..Default::default() }),
        line("watch_synced", pb::WatchResponse { header, synced: true, ..Default::default() }),
        line(
            "proclaim_request",
            pb::ProclaimRequest { name: bytes("a"), term: TOKEN, value: bytes("v") },
        ),
        line("observe_request", pb::ObserveRequest { name: bytes("a"), after_revision: 9 }),
        line("observe_leader", observed(Leader(leader("v")))),
        line("observe_updated", observed(Updated(leader("w")))),
        line("observe_vacant", observed(Vacant(observe_response::Vacant {}))),
    ]
}

fn keys_and_login() -> Lines {
    let header = Some(etcd::ResponseHeader { revision: 9, ..Default::default() });
    let (key, value) = (bytes("k"), bytes("v"));
    let range = etcd::RangeRequest { key: key.clone(), ..Default::default() };
    let get = etcd::RequestOp { request: Some(etcd::request_op::Request::RequestRange(range)) };
    let got = |kvs: Vec<mvccpb::KeyValue>| {
        let range = etcd::RangeResponse { header, count: kvs.len() as i64, kvs, more: false };
        let response = Some(etcd::response_op::Response::ResponseRange(range));
        etcd::TxnResponse {
            header,
            succeeded: true,
            responses: vec![etcd::ResponseOp { response }],
        }
    };
    let pair = mvccpb::KeyValue {
        key: key.clone(),
        create_revision: 3,
        mod_revision: 8,
        version: 2,
        value: value.clone(),
        lease: 0,
    };
    let login = etcd::AuthenticateRequest { name: "zoë".into(), password: "secret".into() };
    vec![
        line("get_request", etcd::TxnRequest { success: vec![get], ..Default::default() }),
        line("get_found", got(vec![pair])),
        line("get_missing", got(vec![])),
        line("put_request", etcd::PutRequest { key: key.clone(), value, ..Default::default() }),
        line("put_response", etcd::PutResponse { header, prev_kv: None }),
        line("delete_request", etcd::DeleteRangeRequest { key, ..Default::default() }),
        line("delete_response", etcd::DeleteRangeResponse { header, deleted: 1, prev_kvs: vec![] }),
        line("authenticate_request", login),
        line("authenticate_response", etcd::AuthenticateResponse { header, token: "t.1".into() }),
    ]
}

#[test]
fn the_messages_of_clients_keep_their_bytes() {
    let lines = [session_requests(), session_responses(), locks_and_elections(), keys_and_login()];
    compare("client_messages.txt", &lines.concat());
}
