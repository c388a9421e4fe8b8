//! A client operation, with placeholders for numbers that are known only when it runs.
//!
//! Operations are generated from a seed alone, before anything runs, so they cannot name the
//! store's revision. Instead they encode "two before the current one" as a number far above any
//! that a test reaches, and [`Operation::resolve`] substitutes the real one. That also preserves an
//! operation's meaning when the shrinker removes earlier ones.

use holdfast_messages::pb::etcdserverpb as pb;
use holdfast_messages::pb::etcdserverpb::compare::TargetUnion;
use holdfast_messages::pb::etcdserverpb::request_op;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;

/// `CURRENT + n` means the store's revision plus `n`.
pub const CURRENT: i64 = 1 << 40;

/// `COMPACTED + n` means the last compacted revision plus `n`.
pub const COMPACTED: i64 = 1 << 41;

/// `PICKED + n` means the id that a server picked for the n-th lease granted without one.
pub const PICKED: i64 = 1 << 42;

/// How far from its base a number may be.
const MAX_OFFSET: i64 = 1 << 30;

#[derive(Debug, Clone, PartialEq)]
pub struct Operation {
    /// Which member of Holdfast is asked, modulo their number.
    pub member: usize,
    pub request: Request,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Request {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    /// On the one stream that stays open.
    KeepAlive(pb::LeaseKeepAliveRequest),
    TimeToLive(pb::LeaseTimeToLiveRequest),
    Leases,
    /// On a stream that is opened when it is not open.
    Watch {
        stream: usize,
        request: pb::WatchRequest,
    },
    CloseStream {
        stream: usize,
    },
}

/// The current revisions of the stores.
#[derive(Debug, Clone, Copy)]
pub struct Revisions {
    pub current: i64,
    /// 0 before the first compaction.
    pub compacted: i64,
}

impl Operation {
    /// This operation with its revision placeholders resolved.
    pub fn resolve(&self, now: Revisions) -> Operation {
        let mut resolved = self.clone();
        resolved.request.visit(
            &mut |revision| {
                for (base, is) in [(CURRENT, now.current), (COMPACTED, now.compacted)] {
                    if let Some(offset) = offset(*revision, base) {
                        *revision = is + offset;
                        return;
                    }
                }
            },
            &mut |_| {},
        );
        resolved
    }
}

impl Request {
    /// This request with the lease ids that one of the servers picked.
    pub fn with_leases(&self, picked: &[i64]) -> Request {
        let mut own = self.clone();
        own.visit(&mut |_| {}, &mut |lease| {
            let nth = offset(*lease, PICKED).and_then(|nth| usize::try_from(nth).ok());
            if let Some(id) = nth.and_then(|nth| picked.get(nth)) {
                *lease = *id;
            }
        });
        own
    }

    /// Visits every revision and every lease id.
    fn visit(&mut self, revision: &mut dyn FnMut(&mut i64), lease: &mut dyn FnMut(&mut i64)) {
        match self {
            Request::Range(range) => visit_range(range, revision),
            Request::Put(put) => lease(&mut put.lease),
            Request::DeleteRange(_) | Request::Leases | Request::CloseStream { .. } => {}
            Request::Txn(txn) => visit_txn(txn, revision, lease),
            Request::Compact(compact) => revision(&mut compact.revision),
            Request::Grant(grant) => lease(&mut grant.id),
            Request::Revoke(revoke) => lease(&mut revoke.id),
            Request::KeepAlive(keep_alive) => lease(&mut keep_alive.id),
            Request::TimeToLive(time_to_live) => lease(&mut time_to_live.id),
            Request::Watch { request, .. } => {
                if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
                    revision(&mut create.start_revision);
                }
            }
        }
    }
}

fn visit_range(range: &mut pb::RangeRequest, revision: &mut dyn FnMut(&mut i64)) {
    revision(&mut range.revision);
    revision(&mut range.min_mod_revision);
    revision(&mut range.max_mod_revision);
    revision(&mut range.min_create_revision);
    revision(&mut range.max_create_revision);
}

fn visit_txn(
    txn: &mut pb::TxnRequest,
    revision: &mut dyn FnMut(&mut i64),
    lease: &mut dyn FnMut(&mut i64),
) {
    for compare in &mut txn.compare {
        match &mut compare.target_union {
            Some(TargetUnion::CreateRevision(number) | TargetUnion::ModRevision(number)) => {
                revision(number);
            }
            Some(TargetUnion::Lease(id)) => lease(id),
            Some(TargetUnion::Version(_) | TargetUnion::Value(_)) | None => {}
        }
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(request_op::Request::RequestRange(range)) => visit_range(range, revision),
            Some(request_op::Request::RequestPut(put)) => lease(&mut put.lease),
            Some(request_op::Request::RequestTxn(txn)) => visit_txn(txn, revision, lease),
            Some(request_op::Request::RequestDeleteRange(_)) | None => {}
        }
    }
}

fn offset(number: i64, base: i64) -> Option<i64> {
    let offset = number.checked_sub(base)?;
    (-MAX_OFFSET..MAX_OFFSET).contains(&offset).then_some(offset)
}

#[test]
fn placeholders_are_resolved() {
    let range = pb::RangeRequest {
        revision: CURRENT - 2,
        min_mod_revision: COMPACTED + 1,
        max_mod_revision: 7,
        max_create_revision: i64::MIN,
        ..pb::RangeRequest::default()
    };
    let op = Operation { member: 0, request: Request::Range(range) };
    let Request::Range(resolved) = op.resolve(Revisions { current: 10, compacted: 4 }).request
    else {
        panic!("a range stays a range");
    };
    let numbers = (resolved.revision, resolved.min_mod_revision, resolved.max_mod_revision);
    assert_eq!(numbers, (8, 5, 7));
    assert_eq!(resolved.max_create_revision, i64::MIN);
    let put = Request::Put(pb::PutRequest { lease: PICKED + 1, ..pb::PutRequest::default() });
    let Request::Put(own) = put.with_leases(&[77, 88]) else { panic!("a put stays a put") };
    assert_eq!(own.lease, 88);
}
