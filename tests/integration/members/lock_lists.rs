//! Lists of locks that take several steps while the locks change, or that exceed one response.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::request_op::Request as Op;
use holdfast_messages::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use holdfast_messages::pb::holdfastpb::elections_client::ElectionsClient;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::{CandidatesRequest, GetRequest, ListRequest};

const LEASE: i64 = 7;
const LOCKS: usize = 900;
const WRITERS: usize = 8;

fn key(lock: usize) -> Bytes {
    format!("l{lock:04}/{LEASE:x}").into()
}

fn lock(number: usize) -> Op {
    Op::RequestPut(PutRequest { key: key(number), lease: LEASE, ..Default::default() })
}

fn unlock(number: usize) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest { key: key(number), ..Default::default() })
}

async fn write(channel: &Channel, ops: impl IntoIterator<Item = Op>) {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    KvClient::new(channel.clone()).txn(TxnRequest { success, ..Default::default() }).await.unwrap();
}

/// Lists all locks, compares them with the keys at the revision of the list, and returns that revision.
async fn check_list(channel: &Channel) -> i64 {
    let list = ListRequest { limit: 1_000, ..Default::default() };
    let page = LocksClient::new(channel.clone()).list(list).await.unwrap().into_inner();
    let revision = page.header.unwrap().revision;
    let range =
        RangeRequest { key: "l".into(), range_end: "m".into(), revision, ..Default::default() };
    let stored = KvClient::new(channel.clone()).range(range).await.unwrap().into_inner().kvs;
    assert_eq!((page.locks.len(), stored.len()), (LOCKS, LOCKS), "revision {revision}");
    for (lock, stored) in page.locks.into_iter().zip(stored) {
        let holder = lock.holder.unwrap();
        assert_eq!((holder.key, holder.token), (stored.key, stored.create_revision));
    }
    revision
}

#[tokio::test]
async fn a_long_list_shows_the_locks_of_one_revision() {
    let cluster = cluster(1, &["--max-txn-ops=1000"]).await;
    latest(&cluster[0]).await;
    let channel = &cluster[0].connect().await;
    let grant = LeaseGrantRequest { ttl: 600, id: LEASE };
    LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap();
    write(channel, (0..LOCKS).map(lock)).await;

    // Each writer moves a lock between the two ends of the list. A torn list has it twice or not at all.
    let is_done = &AtomicBool::new(false);
    let writers = (0..WRITERS).map(|writer| async move {
        let (mut from, mut to) = (writer, LOCKS + writer);
        while !is_done.load(Ordering::Relaxed) {
            write(channel, [unlock(from), lock(to)]).await;
            (from, to) = (to, from);
        }
    });
    let readers = async {
        let mut revisions = std::collections::BTreeSet::new();
        while revisions.len() < 20 {
            let (first, second) = tokio::join!(check_list(channel), check_list(channel));
            revisions.extend([first, second]);
        }
        is_done.store(true, Ordering::Relaxed);
    };
    within("the lists", futures::future::join(futures::future::join_all(writers), readers)).await;
}

/// Puts the place of `lease` into the queue `name`.
async fn enqueue(channel: &Channel, name: &str, lease: i64, value: &str) {
    let (key, value) = (format!("{name}/{lease:x}").into(), value.to_owned().into());
    write(channel, [Op::RequestPut(PutRequest { key, value, lease, ..Default::default() })]).await;
}

#[tokio::test]
async fn a_list_of_elections_finds_them_among_many_locks() {
    let cluster = cluster(1, &["--max-txn-ops=1000"]).await;
    latest(&cluster[0]).await;
    let channel = &cluster[0].connect().await;
    let grant = LeaseGrantRequest { ttl: 600, id: LEASE };
    LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap();
    write(channel, (0..LOCKS).map(lock)).await;
    let names = ["a", "l0450x", "z"];
    for name in names {
        enqueue(channel, name, LEASE, "host").await;
    }
    let list = ListRequest { only_elections: true, ..Default::default() };
    let page = LocksClient::new(channel.clone()).list(list).await.unwrap().into_inner();
    assert_eq!(Vec::from_iter(page.locks.into_iter().map(|lock| lock.name)), names);
    assert!(page.next.is_empty());
}

#[tokio::test]
async fn long_names_and_values_are_listed_within_the_default_limit_of_a_client() {
    let cluster = cluster(1, &[]).await;
    latest(&cluster[0]).await;
    let channel = &cluster[0].connect().await;
    let long = |letter: &str| letter.repeat(700_000);
    let names = [long("a"), long("b"), long("c"), long("d"), "election".to_owned()];
    for id in 1..=7 {
        let grant = LeaseGrantRequest { ttl: 600, id };
        LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap();
        enqueue(channel, &names[0], id, "").await;
        enqueue(channel, "election", id, &long("v")).await;
    }
    for name in &names[1..4] {
        enqueue(channel, name, 1, "").await;
    }

    let mut locks = LocksClient::new(channel.clone());
    let (mut listed, mut request) = (Vec::new(), ListRequest::default());
    loop {
        let page = locks.list(request).await.unwrap().into_inner();
        listed.extend(page.locks.into_iter().map(|lock| lock.name));
        if page.next.is_empty() {
            break;
        }
        request = ListRequest { after: page.next, ..Default::default() };
    }
    assert!(listed == names, "{} locks are listed", listed.len());

    let got = locks.get(GetRequest { name: long("a").into() }).await.unwrap().into_inner();
    let lock = got.lock.unwrap();
    assert_eq!((lock.holder.unwrap().lease, lock.waiters.len(), lock.waiting), (1, 2, 6));
    let request = CandidatesRequest { name: "election".into() };
    let found = ElectionsClient::new(channel.clone()).candidates(request).await.unwrap();
    assert_eq!((found.get_ref().waiting.len(), found.get_ref().count), (4, 6));
}
