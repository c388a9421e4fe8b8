//! Normalizes responses into a form in which two clusters must agree.
//!
//! Everything that is compared goes through [`comparable`] or [`comparable_watch`], so **this file
//! names every difference that is allowed**:
//!
//! - `cluster_id`, `member_id` and `raft_term` of a header are each cluster's own.
//! - A lease id that the server picked is named by its place among those it picked.
//! - The order of `LeaseLeases` and of the keys of `LeaseTimeToLive`: the first goes by remaining
//!   time, which differs by how long a call took, and the second is not defined in etcd.
//! - The remaining time of a lease lies below what was granted, by less than [`SLACK_SECONDS`].
//! - The header of a watch response with events: Holdfast reports the revision of its last event,
//!   etcd the current one while it sends history (docs/reference/compatibility.md). In neither may it be
//!   below an event of the response. Events may be batched in any way that [`super::watches`]
//!   allows.
//! - Holdfast removes a watch that was cancelled because its start is compacted. etcd keeps it
//!   until the client cancels it as well: its id is still in use, its cancel is answered, and the
//!   stream reports no progress. So [`super::watches`] cancels it in etcd.
//! - Pairs with equal sort keys keep key order in Holdfast. In etcd they do so among twelve at most,
//!   so [`super::generate`] makes no more.
//! - Sort options that do not exist are refused as in etcd 3.7, and [`super::generate`] makes none.
//! - Transactions that change a key twice, which etcd should refuse and does not, are not made: see
//!   [`super::duplicates`].

use holdfast_messages::pb::etcdserverpb::response_op;
use holdfast_messages::pb::{etcdserverpb as pb, mvccpb};

use super::operation::PICKED;

/// How much of its TTL a lease may have used: more than a sequence of operations takes, and less
/// than the TTL of any lease that is inspected.
const SLACK_SECONDS: i64 = 3600;

#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    Grant(pb::LeaseGrantResponse),
    Revoke(pb::LeaseRevokeResponse),
    KeepAlive(pb::LeaseKeepAliveResponse),
    TimeToLive(pb::LeaseTimeToLiveResponse),
    Leases(pb::LeaseLeasesResponse),
    Refused { code: tonic::Code, message: String },
}

impl Answer {
    pub fn header(&self) -> Option<&pb::ResponseHeader> {
        match self {
            Answer::Range(answer) => answer.header.as_ref(),
            Answer::Put(answer) => answer.header.as_ref(),
            Answer::DeleteRange(answer) => answer.header.as_ref(),
            Answer::Txn(answer) => answer.header.as_ref(),
            Answer::Compact(answer) => answer.header.as_ref(),
            Answer::Grant(answer) => answer.header.as_ref(),
            Answer::Revoke(answer) => answer.header.as_ref(),
            Answer::KeepAlive(answer) => answer.header.as_ref(),
            Answer::TimeToLive(answer) => answer.header.as_ref(),
            Answer::Leases(answer) => answer.header.as_ref(),
            Answer::Refused { .. } => None,
        }
    }
}

/// Removes what is specific to one server from `answer`. `picked`: the lease ids that it picked.
pub fn comparable(mut answer: Answer, picked: &[i64]) -> Answer {
    match &mut answer {
        Answer::Range(range) => normalize_range(range, picked),
        Answer::Put(put) => normalize_put(put, picked),
        Answer::DeleteRange(delete) => normalize_delete(delete, picked),
        Answer::Txn(txn) => normalize_txn(txn, picked),
        Answer::Compact(compact) => normalize_header(&mut compact.header),
        Answer::Grant(grant) => {
            normalize_header(&mut grant.header);
            normalize_lease(&mut grant.id, picked);
        }
        Answer::Revoke(revoke) => normalize_header(&mut revoke.header),
        Answer::KeepAlive(keep_alive) => {
            normalize_header(&mut keep_alive.header);
            normalize_lease(&mut keep_alive.id, picked);
        }
        Answer::TimeToLive(lease) => {
            normalize_header(&mut lease.header);
            normalize_lease(&mut lease.id, picked);
            lease.keys.sort_unstable();
            if (lease.granted_ttl - SLACK_SECONDS..=lease.granted_ttl).contains(&lease.ttl)
                && lease.ttl >= 0
            {
                lease.ttl = lease.granted_ttl;
            }
        }
        Answer::Leases(leases) => {
            normalize_header(&mut leases.header);
            leases.leases.iter_mut().for_each(|lease| normalize_lease(&mut lease.id, picked));
            leases.leases.sort_unstable_by_key(|lease| lease.id);
        }
        Answer::Refused { .. } => {}
    }
    answer
}

/// Normalizes a watch response that reports a creation, a cancellation or progress.
pub fn comparable_watch(mut answer: pb::WatchResponse) -> pb::WatchResponse {
    normalize_header(&mut answer.header);
    answer
}

pub fn comparable_event(mut event: mvccpb::Event, picked: &[i64]) -> mvccpb::Event {
    for pair in event.kv.iter_mut().chain(&mut event.prev_kv) {
        normalize_lease(&mut pair.lease, picked);
    }
    event
}

fn normalize_header(header: &mut Option<pb::ResponseHeader>) {
    if let Some(header) = header {
        header.cluster_id = 0;
        header.member_id = 0;
        header.raft_term = 0;
    }
}

fn normalize_lease(id: &mut i64, picked: &[i64]) {
    if let Some(nth) = (0..).zip(picked).find_map(|(nth, own)| (own == id).then_some(nth)) {
        *id = PICKED + nth;
    }
}

fn normalize_pairs<'a>(pairs: impl IntoIterator<Item = &'a mut mvccpb::KeyValue>, picked: &[i64]) {
    pairs.into_iter().for_each(|pair| normalize_lease(&mut pair.lease, picked));
}

fn normalize_range(range: &mut pb::RangeResponse, picked: &[i64]) {
    normalize_header(&mut range.header);
    normalize_pairs(&mut range.kvs, picked);
}

fn normalize_put(put: &mut pb::PutResponse, picked: &[i64]) {
    normalize_header(&mut put.header);
    normalize_pairs(&mut put.prev_kv, picked);
}

fn normalize_delete(delete: &mut pb::DeleteRangeResponse, picked: &[i64]) {
    normalize_header(&mut delete.header);
    normalize_pairs(&mut delete.prev_kvs, picked);
}

fn normalize_txn(txn: &mut pb::TxnResponse, picked: &[i64]) {
    normalize_header(&mut txn.header);
    for response in txn.responses.iter_mut().filter_map(|response| response.response.as_mut()) {
        match response {
            response_op::Response::ResponseRange(range) => normalize_range(range, picked),
            response_op::Response::ResponsePut(put) => normalize_put(put, picked),
            response_op::Response::ResponseDeleteRange(delete) => normalize_delete(delete, picked),
            response_op::Response::ResponseTxn(txn) => normalize_txn(txn, picked),
        }
    }
}

#[test]
fn normalization_keeps_all_other_differences() {
    let (key, value) = ("k".into(), "v".into());
    let kv = mvccpb::KeyValue { key, value, lease: 70, ..mvccpb::KeyValue::default() };
    let answer = |member_id, revision, lease| {
        let header = pb::ResponseHeader { member_id, revision, ..pb::ResponseHeader::default() };
        let kvs = vec![mvccpb::KeyValue { lease, ..kv.clone() }];
        Answer::Range(pb::RangeResponse { header: Some(header), kvs, more: false, count: 1 })
    };
    let first = comparable(answer(1, 5, 70), &[70]);
    assert_eq!(first, comparable(answer(2, 5, 80), &[80]));
    assert_ne!(first, comparable(answer(2, 6, 80), &[80]));
    assert_ne!(first, comparable(answer(2, 5, 70), &[80]));
}

#[test]
fn remaining_time_is_bounded() {
    let answer = |ttl| {
        let lease = pb::LeaseTimeToLiveResponse {
            ttl,
            granted_ttl: 100_000,
            ..pb::LeaseTimeToLiveResponse::default()
        };
        comparable(Answer::TimeToLive(lease), &[])
    };
    assert_eq!(answer(100_000), answer(99_000));
    assert_ne!(answer(100_000), answer(100_001));
    assert_ne!(answer(100_000), answer(50_000));
    assert_ne!(answer(100_000), answer(-1));
}
