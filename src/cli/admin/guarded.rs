//! `del` without `--force`: deletes a range at one revision, unless it has locks or records of jobs.
//!
//! The cluster checks that. On etcd, the command does, and then deletes only if the range is unchanged.

use holdfast_common::once::job_of;

use super::scan::{Scan, may_be_place};
use super::spare::{is_spared, operation};
use super::{Caller, Error, Result};
use crate::cli::client::Cause;
use holdfast_messages::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::request_op::Request;
use holdfast_messages::pb::etcdserverpb::response_op::Response;
use holdfast_messages::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse,
};

/// How often the command checks a range that others write to.
const MAX_CHECKS: usize = 5;

pub(super) async fn delete(
    caller: &mut Caller,
    request: DeleteRangeRequest,
    fences: &[(&'static str, String)],
) -> Result<DeleteRangeResponse> {
    let DeleteRangeRequest { key, range_end, .. } = &request;
    if range_end.is_empty() && !may_be_place(key) && job_of(key).is_none() {
        return caller.write("KV/DeleteRange", request, fences).await;
    }
    match caller.write("/holdfast.v1.Keys/DeleteRange", request.clone(), fences).await {
        Err(error) if error.is(Cause::NotOnlyData) => Err(refusal()),
        Err(error) if error.is(Cause::Unimplemented) => {
            delete_if_unchanged(caller, request, fences).await
        }
        answer => answer,
    }
}

/// Fails if the range has a lock or a record now.
pub(super) async fn check(caller: &mut Caller, request: &DeleteRangeRequest) -> Result {
    let mut scan = Scan::open(caller, (request.key.clone(), request.range_end.clone())).await?;
    while let Some(page) = scan.page(caller).await.map_err(unchecked)? {
        if page.iter().any(is_spared) {
            return Err(refusal());
        }
    }
    Ok(())
}

async fn delete_if_unchanged(
    caller: &mut Caller,
    request: DeleteRangeRequest,
    fences: &[(&'static str, String)],
) -> Result<DeleteRangeResponse> {
    for _ in 0..MAX_CHECKS {
        let probe =
            RangeRequest { key: request.key.clone(), count_only: true, ..Default::default() };
        let before: RangeResponse = caller.read("KV/Range", probe).await.map_err(unchecked)?;
        check(caller, &request).await?;
        let unchanged = Compare {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            target: CompareTarget::Mod.into(),
            result: CompareResult::Less.into(),
            target_union: Some(TargetUnion::ModRevision(
                before.header.unwrap_or_default().revision + 1,
            )),
        };
        let success = vec![operation(Request::RequestDeleteRange(request.clone()))];
        let txn = TxnRequest { compare: vec![unchanged], success, failure: Vec::new() };
        let TxnResponse { header, mut responses, .. } = caller.write("KV/Txn", txn, fences).await?;
        if let Some(Response::ResponseDeleteRange(answer)) =
            responses.pop().and_then(|it| it.response)
        {
            return Ok(DeleteRangeResponse { header, ..answer });
        }
    }
    Err("nothing was deleted, because the range changes faster than it can be checked for locks: \
         use --in-pages, or --force"
        .into())
}

fn refusal() -> Error {
    "nothing was deleted, because the range has holders or waiters of locks, or records of --once: \
     --dry-run names them, --spare-locks keeps them, and --force deletes them too"
        .into()
}

fn unchecked(error: Error) -> Error {
    if !error.is(Cause::Denied) {
        return error;
    }
    format!("{error}: checking for locks requires read permission; --force deletes without it")
        .into()
}
