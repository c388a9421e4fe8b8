//! Leases, and queues as etcd's recipe has them: the oldest key below `NAME/` holds the lock.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::sleep;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::pb::{LeaseGrantRequest, LeaseRequest, LeaseResponse};
use super::{RETRY_PAUSE, Turn};
use crate::calls::Effect;
use crate::election::Leader;
use crate::error::Error;
use crate::held::Grant;
use crate::link::Link;
use crate::pb::etcd::compare::{CompareTarget, TargetUnion};
use crate::pb::etcd::range_request::{SortOrder, SortTarget};
use crate::pb::etcd::request_op::Request::{self, RequestPut, RequestRange};
use crate::pb::etcd::response_op::Response::ResponseRange;
use crate::pb::etcd::{
    Compare, KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::pb::holdfast::{Place, Reason};
use crate::session::Session;

const TXN: &str = "/etcdserverpb.KV/Txn";

pub async fn grant_lease(link: &Link, ttl: i64) -> Result<LeaseResponse, Status> {
    call(link, "/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { ttl }).await
}

/// Renews `leases`, and returns those that have ended.
pub async fn renew(link: &Link, leases: Vec<i64>) -> Result<Vec<i64>, Status> {
    let count = leases.len();
    let requests = stream::iter(leases).map(|id| LeaseRequest { id });
    let answers = link.streaming("/etcdserverpb.Lease/LeaseKeepAlive", requests).await?;
    let answers: Vec<LeaseResponse> = answers.take(count).try_collect().await?;
    if answers.len() < count {
        return Err(Status::unavailable("the member has not renewed all leases"));
    }
    Ok(answers.iter().filter(|answer| answer.ttl <= 0).map(|answer| answer.id).collect())
}

/// Returns whether the lease existed.
pub async fn revoke(link: &Link, id: i64) -> Result<bool, Status> {
    match call(link, "/etcdserverpb.Lease/LeaseRevoke", LeaseRequest { id }).await {
        Err(status) if status.code() == Code::NotFound => Ok(false),
        revoked => revoked.map(|()| true),
    }
}

/// Puts the key into the queue `name` unless it is there, and waits until it is the first.
pub async fn wait(
    link: &Link,
    name: &[u8],
    put: PutRequest,
    only_if_free: bool,
) -> Result<Turn, Status> {
    let own = single(put.key.clone());
    let absent = if only_if_free { oldest(name) } else { own.clone() };
    let join = if_created_at(&absent, 0, RequestPut(put));
    let failure = vec![RequestOp { request: Some(RequestRange(absent)) }];
    let token = match found(call(link, TXN, TxnRequest { failure, ..join }).await?) {
        (None, revision) => revision,
        (Some(KeyValue { key, create_revision: token, lease, .. }), _) if only_if_free => {
            let holder = Place { key, token, lease, inferred: true, ..Place::default() };
            return Ok(Turn::Busy { holder: Some(holder), position: 1 });
        }
        (Some(own), _) => own.create_revision,
    };
    let (sort_order, max_create_revision) = (SortOrder::Descend.into(), token - 1);
    let previous = RangeRequest { sort_order, max_create_revision, ..oldest(name) };
    loop {
        let look = if_created_at(&own, token, RequestRange(previous.clone()));
        let answer: TxnResponse = call(link, TXN, look).await?;
        if !answer.succeeded {
            return Ok(Turn::Lost);
        }
        match found(answer) {
            (None, revision) => return Ok(Turn::Granted { token, revision }),
            (Some(previous), revision) => changed(link, single(previous.key), revision).await?,
        }
    }
}

/// Calls `examine` with the first key in `range`, now and after each change, until it returns something.
pub async fn follow<T>(
    link: &Link,
    range: RangeRequest,
    mut examine: impl FnMut(Option<KeyValue>) -> Option<T>,
) -> Result<T, Status> {
    loop {
        let mut read: RangeResponse = call(link, "/etcdserverpb.KV/Range", range.clone()).await?;
        if let Some(result) = examine(read.kvs.pop()) {
            return Ok(result);
        }
        changed(link, range.clone(), read.header.map_or(0, |header| header.revision)).await?;
    }
}

/// Reports the leaders of an election. Returns the error that trying again does not cure.
pub async fn observe(
    session: &Session,
    name: &[u8],
    mut report: impl FnMut(Option<Leader>),
) -> Error {
    loop {
        let (link, mut links) = match session.attached().await {
            Ok(attached) => attached,
            Err(error) => return error,
        };
        let leaders = follow(&link, oldest(name), |first| {
            report(first.map(|it| Leader { token: it.create_revision, value: it.value }));
            None::<Infallible>
        });
        tokio::select! {
            biased;
            _ = links.changed() => {}
            Err(status) = leaders => match Error::from_status(&status) {
                error if error.may_pass() => sleep(RETRY_PAUSE).await,
                error => return error,
            },
        }
    }
}

/// Changes the value of a leader's key.
pub async fn proclaim(grant: &Grant, value: Bytes) -> Result<(), Error> {
    let key = grant.places().swap_remove(0).key;
    let put = PutRequest { key: key.clone(), value, ignore_lease: true, ..PutRequest::default() };
    let request = if_created_at(&single(key), grant.token(), RequestPut(put));
    let answer = grant.view.session.call(
        TXN,
        Effect::Writes,
        request,
        Some((grant.clone(), MetadataMap::new())),
    );
    let answer: TxnResponse = answer.await?.into_inner();
    answer.succeeded.then_some(()).ok_or(Error::Stale)
}

/// Refuses a fenced call before it is made, if the cluster has no sessions and ignores fences. Returns whether that
/// was tested: Holdfast rejects a malformed fence, but its earlier releases do not confirm a valid one.
pub async fn probe_fences(grant: &Grant) -> Result<bool, Error> {
    let session = &grant.view.session;
    if !session.fallback.is_played() {
        return Ok(false);
    }
    let mut fence = MetadataMap::new();
    fence.insert("holdfast-fence", "probe".parse().expect("it is text"));
    match session
        .call::<_, ()>(TXN, Effect::Reads, TxnRequest::default(), Some((grant.clone(), fence)))
        .await
    {
        Ok(_) => Err(Error::refusal(
            Reason::ClusterVersion,
            "fenced calls need Holdfast: etcd ignores fences",
        )),
        Err(Error::Invalid(_)) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Waits until a key in `range` may have changed after `revision`.
async fn changed(link: &Link, range: RangeRequest, revision: i64) -> Result<(), Status> {
    let RangeRequest { key, range_end, .. } = range;
    let create_request = Some(WatchCreateRequest { key, range_end, start_revision: revision + 1 });
    let requests = stream::iter([WatchRequest { create_request }]).chain(stream::pending());
    let mut answers = link.streaming("/etcdserverpb.Watch/Watch", requests).await?;
    while let Some(WatchResponse { canceled: false, events, .. }) = answers.try_next().await? {
        if !events.is_empty() {
            return Ok(());
        }
    }
    // The revision is compacted, or the login has expired. The caller's next read cures both.
    sleep(RETRY_PAUSE).await;
    Ok(())
}

pub async fn call<A: prost::Message + Default + 'static>(
    link: &Link,
    path: &'static str,
    request: impl prost::Message + Clone + 'static,
) -> Result<A, Status> {
    Ok(link.unary(path, request, MetadataMap::new()).await?.into_inner())
}

pub fn single(key: Bytes) -> RangeRequest {
    RangeRequest { key, ..RangeRequest::default() }
}

fn oldest(name: &[u8]) -> RangeRequest {
    RangeRequest {
        key: [name, b"/"].concat().into(),
        range_end: [name, b"0"].concat().into(),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

/// Performs `then` if the keys in `range` were created at `revision`. With 0, there must be none.
fn if_created_at(range: &RangeRequest, revision: i64, then: Request) -> TxnRequest {
    let compare = Compare {
        target: CompareTarget::Create.into(),
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    };
    let success = vec![RequestOp { request: Some(then) }];
    TxnRequest { compare: vec![compare], success, failure: Vec::new() }
}

/// The key that a transaction has read, and the revision after it.
fn found(mut answer: TxnResponse) -> (Option<KeyValue>, i64) {
    let key = match answer.responses.pop().and_then(|it| it.response) {
        Some(ResponseRange(mut range)) => range.kvs.pop(),
        _ => None,
    };
    (key, answer.header.map_or(0, |header| header.revision))
}
