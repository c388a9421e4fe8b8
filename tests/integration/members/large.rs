//! Large answers, and other calls at the same time.

use std::sync::mpsc;

use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, StreamExt};
use tokio::sync::oneshot;

use super::*;
use holdfast_base::blocking::blocking;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::request_op::Request;
use holdfast_messages::pb::etcdserverpb::response_op::Response;
use holdfast_messages::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use holdfast_messages::pb::mvccpb::KeyValue;

const KEYS: usize = 3_000;
const GONE_KEYS: usize = 8_000;
const LARGE_BYTES: usize = 600_000;

fn put(key: String, value_bytes: usize) -> PutRequest {
    PutRequest { key: key.into(), value: vec![7; value_bytes].into(), ..Default::default() }
}

fn txn(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    let operation = |request| RequestOp { request: Some(request) };
    TxnRequest { success: operations.into_iter().map(operation).collect(), ..Default::default() }
}

fn range(key: &'static str, end: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() }
}

/// The pairs in the last answer of a transaction.
fn last(answer: TxnResponse) -> Vec<KeyValue> {
    match answer.responses.into_iter().next_back().and_then(|answer| answer.response) {
        Some(Response::ResponseRange(range)) => range.kvs,
        Some(Response::ResponseDeleteRange(deleted)) => deleted.prev_kvs,
        other => panic!("{other:?}"),
    }
}

/// All pairs of a streamed range.
async fn streamed(mut client: KvClient<Channel>, range: RangeRequest) -> Vec<KeyValue> {
    let parts = client.range_stream(range).await.unwrap().into_inner();
    let parts = parts.map(|part| part.unwrap().range_response.unwrap().kvs);
    parts.collect::<Vec<_>>().await.concat()
}

/// Calls with large answers: many small pairs, a few large ones, and a few among many keys that were deleted
/// at revision `gone`.
fn large_calls(client: &KvClient<Channel>, gone: i64) -> Vec<BoxFuture<'static, Vec<KeyValue>>> {
    let (mut a, mut b, mut c, mut d) =
        (client.clone(), client.clone(), client.clone(), client.clone());
    let first = RangeRequest { limit: 1, revision: gone - 1, ..range("gone/", "gone0") };
    vec![
        async move { a.range(range("many/", "many0")).await.unwrap().into_inner().kvs }.boxed(),
        async move { b.range(range("large/", "large0")).await.unwrap().into_inner().kvs }.boxed(),
        async move {
            let read = txn([Request::RequestRange(range("many/", "many0"))]);
            last(c.txn(read).await.unwrap().into_inner())
        }
        .boxed(),
        async move {
            let put = Request::RequestPut(put("beside".into(), 1));
            let written = txn([put, Request::RequestRange(range("large/", "large0"))]);
            last(d.txn(written).await.unwrap().into_inner())
        }
        .boxed(),
        // Only at a distant revision does a scan visit all deleted keys.
        streamed(client.clone(), RangeRequest { revision: 2, ..range("gone/", "gone0") }).boxed(),
        streamed(client.clone(), first).boxed(),
    ]
}

/// The runtime has one thread for blocking work, and that thread is busy. Calls that do not need it must be
/// answered.
#[test]
fn small_answers_do_not_wait_for_large_ones() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let cluster = cluster(1, &[]).await;
        let channel = cluster[0].connect().await;
        let mut client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        for (name, keys) in [("many", KEYS), ("gone", GONE_KEYS)] {
            for first in (0..keys).step_by(100) {
                let puts = (first..first + 100).map(|n| put(format!("{name}/{n:06}"), 10));
                client.txn(txn(puts.map(Request::RequestPut))).await.unwrap();
            }
        }
        let delete = |key: &'static str, end: &'static str, prev_kv| DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv,
        };
        let gone = client.delete_range(delete("gone/", "gone0", false)).await.unwrap().into_inner();
        let gone = gone.header.unwrap().revision;
        for n in 0..2 {
            client.put(put(format!("large/{n}"), LARGE_BYTES)).await.unwrap();
        }

        let (started, is_busy) = oneshot::channel();
        let (release, released) = mpsc::channel::<()>();
        let busy = tokio::spawn(blocking(false, move || {
            started.send(()).expect("the test waits for it");
            released.recv().map_err(std::io::Error::other)
        }));
        within("a busy thread", is_busy).await.unwrap();
        let large: Vec<_> = large_calls(&client, gone).into_iter().map(tokio::spawn).collect();
        let others = async {
            for n in 0..100 {
                client.put(put(format!("small/{n}"), 10)).await.unwrap();
                let read = client.range(range("many/000000", "many/001000")).await.unwrap();
                assert_eq!(read.into_inner().kvs.len(), 1_000);
            }
        };
        within("other answers", others).await;
        let made = large.iter().map(|call| call.is_finished()).collect::<Vec<_>>();
        assert_eq!(made, [false; 6], "large answers were encoded on the runtime");

        release.send(()).unwrap();
        within("the thread", busy).await.unwrap().unwrap();
        let answers = within("the large answers", join_all(large)).await;
        let answers: Vec<Vec<KeyValue>> = answers.into_iter().map(Result::unwrap).collect();
        for many in [&answers[0], &answers[2]] {
            let keys = many.iter().map(|pair| pair.key.clone());
            assert!(keys.eq((0..KEYS).map(|n| format!("many/{n:06}"))));
        }
        for large in [&answers[1], &answers[3]] {
            assert_eq!(large.iter().map(|kv| kv.value.len()).collect::<Vec<_>>(), [LARGE_BYTES; 2]);
        }
        assert!(answers[4].is_empty());
        assert_eq!(answers[5].iter().map(|kv| &kv.key[..]).collect::<Vec<_>>(), [b"gone/000000"]);
        let deleted =
            client.delete_range(delete("many/", "many0", true)).await.unwrap().into_inner();
        assert_eq!((deleted.deleted, deleted.prev_kvs), (KEYS as i64, answers[0].clone()));
    });
}
