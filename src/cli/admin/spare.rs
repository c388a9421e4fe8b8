//! `del --in-pages` and `del --spare-locks`: deletes the keys of a range in small transactions.
//!
//! Only keys that were read are deleted, each by its name. If locks are spared, a key must also still have the lease that it
//! had then. So a lock that is taken meanwhile is safe, even under the name of such a key.

use holdfast_common::once::job_of;

use super::scan::{Scan, lock_of};
use super::{Caller, Result};
use crate::cli::client::Cause;
use crate::cli::notice;
use holdfast_messages::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::request_op::Request;
use holdfast_messages::pb::etcdserverpb::response_op::Response;
use holdfast_messages::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use holdfast_messages::pb::mvccpb::KeyValue;

/// Fits the default of `--max-txn-ops`. It is halved while the cluster refuses a transaction as too large.
const KEYS_PER_TXN: usize = 100;

pub(super) async fn delete(
    caller: &mut Caller,
    request: &DeleteRangeRequest,
    fences: &[(&'static str, String)],
    spares_locks: bool,
) -> Result<DeleteRangeResponse> {
    let mut total = DeleteRangeResponse::default();
    match delete_pages(caller, request, fences, spares_locks, &mut total).await {
        Ok(0) => {}
        Ok(spared) => {
            notice::print(format_args!("spared holders, waiters and records of --once: {spared}"))
        }
        Err(error) if total.deleted == 0 => return Err(error),
        Err(error) => {
            return Err(format!("{error}; {} keys were deleted before that", total.deleted).into());
        }
    }
    Ok(total)
}

/// Returns the number of spared keys.
async fn delete_pages(
    caller: &mut Caller,
    request: &DeleteRangeRequest,
    fences: &[(&'static str, String)],
    spares_locks: bool,
    total: &mut DeleteRangeResponse,
) -> Result<usize> {
    // This branch is never taken. It checks the fences, and the right to the whole range, before anything is deleted.
    let failure = vec![operation(Request::RequestDeleteRange(request.clone()))];
    let check = TxnRequest { failure, ..Default::default() };
    total.header = caller.write::<TxnResponse>("KV/Txn", check, fences).await?.header;
    let began_at = total.header.unwrap_or_default().revision;

    let mut scan = Scan::open(caller, (request.key.clone(), request.range_end.clone())).await?;
    let (mut spared, mut batch_keys) = (0, KEYS_PER_TXN);
    let delete_key = if spares_locks { guarded_delete } else { plain_delete };
    while let Some(mut page) = scan.page(caller).await? {
        spared += page.extract_if(.., |pair| spares_locks && is_spared(pair)).count();
        // Otherwise a client that adds keys could keep this command running.
        page.retain(|pair| pair.create_revision <= began_at);
        let mut rest = &page[..];
        while let Some(batch) = rest.chunks(batch_keys).next() {
            let success = batch.iter().map(|pair| delete_key(pair, request.prev_kv)).collect();
            let txn = TxnRequest { success, ..Default::default() };
            match caller.write::<TxnResponse>("KV/Txn", txn, fences).await {
                Ok(answer) => {
                    total.header = answer.header;
                    add_deleted(answer, total);
                    rest = &rest[batch.len()..];
                }
                Err(error) if error.is(Cause::TooLarge) && batch.len() > 1 => {
                    batch_keys = batch.len() / 2
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(spared)
}

/// Without its record, a finished job would run again.
pub(super) fn is_spared(pair: &KeyValue) -> bool {
    job_of(&pair.key).is_some() || lock_of(&pair.key, pair.lease).is_some()
}

fn plain_delete(pair: &KeyValue, prev_kv: bool) -> RequestOp {
    let delete = DeleteRangeRequest { key: pair.key.clone(), prev_kv, ..Default::default() };
    operation(Request::RequestDeleteRange(delete))
}

fn guarded_delete(pair: &KeyValue, prev_kv: bool) -> RequestOp {
    let same_lease = Compare {
        key: pair.key.clone(),
        target: CompareTarget::Lease.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::Lease(pair.lease)),
        ..Default::default()
    };
    let success = vec![plain_delete(pair, prev_kv)];
    operation(Request::RequestTxn(TxnRequest {
        compare: vec![same_lease],
        success,
        failure: Vec::new(),
    }))
}

pub(super) fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn add_deleted(answer: TxnResponse, total: &mut DeleteRangeResponse) {
    for response in answer.responses {
        match response.response {
            Some(Response::ResponseTxn(nested)) => add_deleted(nested, total),
            Some(Response::ResponseDeleteRange(part)) => {
                total.deleted += part.deleted;
                total.prev_kvs.extend(part.prev_kvs);
            }
            _ => {}
        }
    }
}
