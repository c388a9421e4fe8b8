//! Whatever its clients do, a member with 512 MiB stays alive, serves locks, and raises no alarm. One that is
//! filled starts again.
//!
//! Each test prints the member's peak. Those with very many calls or much data run only in `.ci/run search`.

mod member;
mod stalled;

use std::io::Write;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_e2e::Cluster;
use holdfast_e2e::check::{Code, eventually, within};
use holdfast_e2e::memory::MIB;
use holdfast_e2e::pb::holdfast::v1::{SessionRequest, session_request};
use holdfast_e2e::raw::{LeaseKeepAliveRequest, LockRequest, grpc_frame};
use holdfast_e2e::wire::{
    self, DeleteRangeRequest, Op, PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WireClient,
};
use prost::Message;

use self::member::{LONG_TIMEOUT, Member, VALUE_BYTES, values};
use self::stalled::Calls;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn framed(message: &impl Message) -> Bytes {
    grpc_frame(&message.encode_to_vec())
}

fn calls(connections: usize, each: usize, path: &'static str, body: Bytes) -> Calls {
    Calls { connections, each, path, body, ..Calls::default() }
}

fn streams(connections: usize, each: usize, path: &'static str, body: Bytes) -> Calls {
    Calls { stays_open: true, ..calls(connections, each, path, body) }
}

fn txn(operations: impl IntoIterator<Item = Op>) -> TxnRequest {
    let success = operations.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

fn put(value_bytes: usize) -> PutRequest {
    PutRequest { key: "k".into(), value: vec![0; value_bytes].into(), ..PutRequest::default() }
}

fn watch_values(start_revision: i64) -> wire::WatchRequest {
    let (key, range_end) = ("v".into(), "w".into());
    wire::create(WatchCreateRequest { key, range_end, start_revision, ..Default::default() })
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn unfinished_requests_do_not_keep_the_budget() {
    let mut member = Member::with_values(10).await;
    let whole = framed(&put(1_400_000));
    let puts = streams(4, 150, PUT, whole.slice(..whole.len() - 1)).begin(member.port());
    let stalled = member.withstands("600 unfinished puts", puts).await;
    member.serves_values(10).await;
    drop(stalled);
    let is_free = || async { (member.metric("used_bytes").await < 2 * MIB).then_some(()) };
    eventually(LONG_TIMEOUT, "the budget is returned", is_free).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn unfinished_json_requests() {
    let mut member = Member::with_values(0).await;
    let body = format!("{{\"key\":\"aw==\",\"value\":\"{}", "A".repeat(2_000_000));
    let request = stalled::post("/v3/kv/put", &body, 2);
    let puts = stalled::sockets(member.port(), 400, &request);
    member.withstands("400 unfinished JSON puts", puts).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn unfinished_metadata() {
    let mut member = Member::with_values(0).await;
    // One value of 1 MB, in HEADERS and CONTINUATION frames.
    let first = (1, b"\x00\x01x\x7f\xc1\x83\x3d".to_vec());
    let bytes = stalled::frames([first].into_iter().chain(vec![(9, vec![b'x'; 16_000]); 60]));
    let heads = stalled::sockets(member.port(), 600, &bytes);
    member.withstands("600 unfinished heads", heads).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn requests_that_grow_when_they_are_decoded() {
    let mut member = Member::with_values(0).await;
    // 700,000 empty comparisons in lists of a permitted length.
    let list = TxnRequest { compare: vec![Default::default(); 100], ..TxnRequest::default() };
    let lists = txn(vec![Op::RequestTxn(list); 100]);
    let nested = txn(vec![Op::RequestTxn(lists); 70]).encode_to_vec();
    let messages = [
        (4, TXN, nested),
        (4, TXN, b"\x0a\x00".repeat(1_000_000)),
        (400, PUT, put(1_400_000).encode_to_vec()),
    ];
    let clients = join_all(messages.map(|(count, path, message)| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
        encoder.write_all(&message).expect("it is in memory");
        let mut body = grpc_frame(&encoder.finish().expect("it is in memory")).to_vec();
        body[0] = 1;
        let metadata = vec![("grpc-encoding", "gzip".to_owned())];
        Calls { metadata, ..streams(1, count, path, body.into()) }.begin(member.port())
    }));
    member.withstands("compressed transactions and puts", clients).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn unread_ranges_do_not_keep_the_budget() {
    let mut member = Member::with_values(40).await;
    let ranges = calls(2, 20, RANGE, framed(&values(20))).begin(member.port());
    let _stalled = member.withstands("40 unread ranges of 20 MB", ranges).await;
    member.serves_values(20).await;
    assert!(member.metric("closed_connections_total").await > 0);
    member.cluster.wait_for_log(0, "reads a large message too slowly").await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn unread_json_ranges() {
    let mut member = Member::with_values(20).await;
    let request = stalled::post("/v3/kv/range", r#"{"key":"dg==","range_end":"dw=="}"#, 0);
    let ranges = stalled::sockets(member.port(), 40, &request);
    member.withstands("40 unread JSON ranges of 20 MB", ranges).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn unread_answers_of_writes() {
    let mut member = Member::with_values(20).await;
    let write = txn([Op::RequestPut(put(1)), Op::RequestRange(values(20))]);
    let writes = calls(2, 20, TXN, framed(&write)).begin(member.port());
    member.withstands("40 unread transactions of 20 MB", writes).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn unread_watches_range_streams_and_snapshots() {
    let mut member = Member::with_values(5).await;
    let port = member.port();
    let clients = join_all([
        streams(2, 100, WATCH, framed(&watch_values(1))).begin(port),
        calls(2, 200, "/etcdserverpb.KV/RangeStream", framed(&values(0))).begin(port),
        calls(1, 50, "/etcdserverpb.Maintenance/Snapshot", framed(&())).begin(port),
    ]);
    member.withstands("200 unread watches and 400 range streams", clients).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn clients_that_read_are_all_served_although_they_exceed_the_budget() {
    let mut member = Member::with_values(10).await;
    let wire = WireClient::connect(&member.cluster.endpoint(0)).await;
    // The unread events fill the window of the first connection.
    let writer = member.wire.clone();
    let clients = async {
        let mut watches = Vec::new();
        for _ in 0..600 {
            let mut watch = wire.watch(vec![watch_values(0)]).await.expect("a stream");
            assert!(watch.next().await.expect("a response").created);
            watches.push(watch);
        }
        writer.put("v", vec![0; VALUE_BYTES]).await.expect("a put");
        let events =
            watches.iter_mut().map(async |it| it.next().await.expect("an event").events.len());
        assert_eq!(join_all(events).await, [1; 600]);
        let ranges =
            (0..20).map(async |_| wire.range(values(10)).await.expect("a range").kvs.len());
        let puts = (0..60).map(async |_| wire.put("k", vec![0; VALUE_BYTES]).await.expect("a put"));
        assert_eq!(tokio::join!(join_all(ranges), join_all(puts)).0, [10; 20]);
        watches
    };
    let clients = within(LONG_TIMEOUT, "the answers", clients);
    member.serves_locks_beside("600 watchers of 1 MB, then large calls", clients).await;
    assert_eq!(member.metric("closed_connections_total").await, 0);
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn a_lone_answer_may_exceed_the_budget_but_not_the_memory() {
    let mut member = Member::with_values(100).await;
    let wire = member.wire.clone();
    let is_small = || async { (member.metric("limit_bytes").await < 120 * MIB).then_some(()) };
    eventually(LONG_TIMEOUT, "the budget follows the size of the store", is_small).await;
    let clients = async {
        assert_eq!(wire.range(values(0)).await.expect("it is served").kvs.len(), 100);
        let mut operations = vec![Op::RequestRange(values(0)); 10];
        let refused = wire.txn(txn(operations.clone())).await.map(drop).expect_err("1 GB");
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert!(refused.message().contains("ask for less at a time"), "{refused}");
        let (key, range_end) = ("v".into(), "w".into());
        operations.push(Op::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: true,
        }));
        let lost = wire.txn(txn(operations)).await.map(drop).expect_err("1 GB");
        assert!(lost.message().contains("the write was applied"), "{lost}");
        assert_eq!(wire.range(values(0)).await.expect("it is served").count, 0);
    };
    member.serves_locks_beside("lone answers of 100 MB and 1 GB", clients).await;
}

#[tokio::test]
#[ignore = "slow: writes 200 MB"]
async fn reads_raise_no_alarm_on_a_nearly_full_member() {
    let mut member = Member::with_values(200).await;
    let ranges = calls(9, 3, RANGE, framed(&values(20))).begin(member.port());
    let _stalled = member.withstands("200 MB of data and unread ranges", ranges).await;
    member.serves_values(20).await;
    member.serves_locks_beside("after them", async {}).await;
    member.check_restart().await;
}

#[tokio::test]
#[ignore = "slow: takes much CPU time"]
async fn very_many_watches() {
    let mut member = Member::with_values(0).await;
    let wire = WireClient::connect(&member.cluster.endpoint(0)).await;
    let clients = async {
        let mut streams = Vec::new();
        for stream in 0..100 {
            let key = |number| format!("{stream}/{number:0200}").into();
            let create = |number| {
                wire::create(WatchCreateRequest { key: key(number), ..Default::default() })
            };
            let mut watches =
                wire.watch((0..10_000).map(create).collect()).await.expect("a stream");
            for _ in 0..10_000 {
                let response = watches.next().await.expect("the connection stays");
                if response.canceled {
                    assert_eq!(response.cancel_reason, "etcdserver: too many requests");
                    return streams;
                }
            }
            streams.push(watches);
        }
        streams
    };
    member.withstands("up to 1,000,000 watches", clients).await;
}

#[tokio::test]
#[ignore = "slow: takes much CPU time"]
async fn very_many_calls() {
    let mut member = Member::with_values(0).await;
    let metadata = vec![("x", "x".repeat(3_000))];
    let heads = Calls { metadata, ..streams(5, 30_000, PUT, Bytes::from_static(b"\0")) };
    let heads = heads.begin(member.port());
    member.withstands("150,000 calls without a request", heads).await;
}

#[tokio::test]
#[ignore = "slow: takes much CPU time"]
async fn very_many_waiters() {
    let mut member = Member::with_values(0).await;
    let lock = framed(&LockRequest { name: "contended".into(), lease: 0 });
    let waiters = calls(5, 10_000, "/v3lockpb.Lock/Lock", lock).begin(member.port());
    member.withstands("50,000 waiters", waiters).await;
}

#[tokio::test]
#[ignore = "slow: takes much CPU time"]
async fn very_many_unread_keep_alives() {
    let mut member = Member::with_values(0).await;
    member.wire.lease_grant(600, i64::MAX).await.expect("a lease");
    let renewals = framed(&LeaseKeepAliveRequest { id: i64::MAX }).repeat(10_000).into();
    let floods = streams(20, 250, "/etcdserverpb.Lease/LeaseKeepAlive", renewals);
    let floods = floods.begin(member.port());
    member.withstands("5,000 floods of keep-alives", floods).await;
}

#[tokio::test]
#[ignore = "slow: needs 16,000 file descriptors"]
async fn very_many_connections() {
    let mut member = Member::with_values(0).await;
    let (port, preface) = (member.port(), stalled::frames([]));
    let clients = async {
        let mut sockets = Vec::new();
        for _ in 0..150 {
            sockets.push(stalled::sockets(port, 100, &preface).await);
        }
        sockets
    };
    let _idle = member.withstands("15,000 idle connections", clients).await;
    WireClient::connect(&member.cluster.endpoint(0))
        .await
        .put("k", "v")
        .await
        .expect("a new client");
}

#[tokio::test]
#[ignore = "slow: writes 2 GB"]
async fn large_writes_to_one_key() {
    let mut member = Member::with_values(0).await;
    let wire = member.wire.clone();
    let writers = join_all((0..50).map(async |_| {
        for _ in 0..40 {
            while let Err(status) = wire.put("k", vec![0; VALUE_BYTES]).await {
                assert!(status.message().contains("too many requests"), "{status}");
            }
        }
    }));
    member.serves_locks_beside("2,000 puts of 1 MB by 50 writers", writers).await;
    member.check_restart().await;
}

#[tokio::test]
#[ignore = "slow: takes much CPU time"]
async fn very_many_observers_of_a_large_election() {
    let mut member = Member::with_values(0).await;
    let (port, wire) = (member.port(), member.wire.clone());
    let name = Bytes::from(vec![b'e'; 4_000]);
    let clients = async {
        let campaign = framed(&LockRequest { name: name.to_vec(), lease: 0 });
        let candidates =
            calls(1, 300, "/v3electionpb.Election/Campaign", campaign).begin(port).await;
        let keys = wire::RangeRequest { key: name.clone(), range_end: "f".into(), ..values(1) };
        let have_joined =
            || async { (wire.range(keys.clone()).await.ok()?.count == 300).then_some(()) };
        eventually(LONG_TIMEOUT, "all candidates have joined", have_joined).await;
        let observe = framed(&LockRequest { name: name.to_vec(), lease: 0 });
        (candidates, calls(2, 300, "/v3electionpb.Election/Observe", observe).begin(port).await)
    };
    member.withstands("600 observers of 300 candidates", clients).await;
}

#[tokio::test]
#[ignore = "slow: takes much CPU time"]
async fn very_many_unread_sessions() {
    let mut member = Member::with_values(0).await;
    let message = |request| framed(&SessionRequest { request: Some(request) }).to_vec();
    let open = message(session_request::Request::Open(Default::default()));
    let ping = message(session_request::Request::Ping(session_request::Ping { id: u64::MAX }));
    let body = [open, ping.repeat(5_000)].concat().into();
    let sessions = streams(20, 250, "/holdfast.v1.Locks/Session", body).begin(member.port());
    member.withstands("5,000 unread sessions", sessions).await;
}

#[tokio::test]
#[ignore = "slow: takes much CPU time"]
async fn very_many_unread_lists_of_the_keys_of_a_lease() {
    const LEASE: i64 = 7;
    let mut member = Member::with_values(0).await;
    member.wire.lease_grant(3_600, LEASE).await.expect("a lease");
    for round in 0..200 {
        let keys = (0..100).map(|number| format!("v{round}/{number}").into());
        let puts = keys.map(|key| Op::RequestPut(PutRequest { key, lease: LEASE, ..put(8) }));
        member.wire.txn(txn(puts)).await.expect("the keys fit");
    }
    let request = framed(&wire::LeaseTimeToLiveRequest { id: LEASE, keys: true });
    let lists = calls(2, 500, "/etcdserverpb.Lease/LeaseTimeToLive", request).begin(member.port());
    member.withstands("1,000 unread lists of 20,000 keys", lists).await;
}

#[tokio::test]
#[ignore = "slow: fills the store"]
async fn a_full_store_of_keys_ends_with_its_lease() {
    const LEASE: i64 = 7;
    let member = Member::with_values(0).await;
    let wire = member.wire.clone();
    wire.lease_grant(3_600, LEASE).await.expect("a lease");
    for round in 0.. {
        let puts = (0..100).map(|number| {
            let key = format!("v{round}/{number:k<2000}").into();
            Op::RequestPut(PutRequest { key, lease: LEASE, ..put(8) })
        });
        if let Err(status) = wire.txn(txn(puts)).await {
            assert!(status.message().ends_with("database space exceeded"), "{status}");
            break;
        }
    }
    // On a slow machine, the call times out while its entry is applied.
    let revoked = wire.lease_revoke(LEASE).await;
    let is_empty = || async { (wire.range(values(1)).await.ok()?.count == 0).then_some(()) };
    eventually(LONG_TIMEOUT, &format!("the keys are gone after {revoked:?}"), is_empty).await;
    let has_room = || async { wire.put("k", "v").await.ok() };
    eventually(LONG_TIMEOUT, "the alarm clears itself", has_room).await;
    member.check_peak("the end of a lease with all keys");
    member.check_restart().await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn a_large_delete_in_a_member_with_room_costs_no_history() {
    let mut member = Member::with_values(0).await;
    let wire = member.wire.clone();
    for round in 0..640 {
        let keys = (0..125).map(|number| format!("v{round}/{number}").into());
        let puts = keys.map(|key| Op::RequestPut(PutRequest { key, ..put(8) }));
        wire.txn(txn(puts)).await.expect("the keys fit");
    }
    let revision = wire.revision().await.expect("a read");
    wire.delete("v", "w").await.expect("the delete fits");
    // The member checks its memory meanwhile.
    member.serves_locks_beside("a delete of 80,000 keys", async {}).await;
    let before = wire.range(wire::RangeRequest { revision, ..values(1) }).await;
    assert_eq!(before.expect("the history is kept").count, 80_000);
}

#[tokio::test]
#[ignore = "slow: fills the store"]
async fn large_writes_that_fill_the_store_raise_the_alarm_in_time() {
    let member = Member::with_values(0).await;
    let writers = (0..50).map(async |writer| {
        for number in 0.. {
            match member.wire.put(format!("{writer}/{number}"), vec![0; VALUE_BYTES]).await {
                Err(status) if status.message().ends_with("database space exceeded") => return,
                Err(status) => assert!(status.message().contains("too many requests"), "{status}"),
                Ok(_) => {}
            }
        }
    });
    within(LONG_TIMEOUT, "the alarm", join_all(writers)).await;
    member
        .check_peak(&format!("full after {} puts", member.wire.revision().await.expect("a read")));
    member.check_restart().await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn a_member_that_one_writer_has_filled_starts_again() {
    let member = Member::with_values(0).await;
    // Unlike zeros, it is as large on the disk.
    let value = Bytes::from_iter(std::iter::repeat_with(rand::random::<u8>).take(1_400_000));
    for number in 0.. {
        let mut value = value.to_vec();
        value.iter_mut().step_by(8).for_each(|byte| *byte ^= number as u8);
        match member.wire.put(format!("v{number:04}"), value).await {
            Err(status) if status.message().ends_with("database space exceeded") => break,
            Err(status) => assert!(status.message().contains("too many requests"), "{status}"),
            Ok(_) => {}
        }
    }
    member
        .check_peak(&format!("full after {} puts", member.wire.revision().await.expect("a read")));
    member.check_restart().await;
}

#[tokio::test]
#[ignore = "slow: writes a million keys"]
async fn one_delete_of_a_million_keys_causes_no_election() {
    let mut cluster = Cluster::start(3).await;
    cluster.extend_deadline(3 * LONG_TIMEOUT);
    let leader = cluster.leader().await;
    let wire = WireClient::connect(&cluster.endpoint(leader)).await;
    for round in 0..8_000 {
        let keys = (0..125).map(|number| format!("v{round}/{number}").into());
        let puts = keys.map(|key| Op::RequestPut(PutRequest { key, ..put(8) }));
        wire.txn(txn(puts)).await.expect("the keys fit");
    }
    let term = cluster.term(leader).await;
    // On a slow machine, the call times out while its entry is applied.
    let deleted = wire.delete("v", "w").await;
    let is_empty = || async { (wire.range(values(1)).await.ok()?.count == 0).then_some(()) };
    eventually(LONG_TIMEOUT, &format!("the keys are gone after {deleted:?}"), is_empty).await;
    assert_eq!(cluster.term(leader).await, term);
}
