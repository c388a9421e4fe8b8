//! Describes a transaction.

use bytes::Bytes;

use super::copied;
use crate::pb::etcd::compare::{CompareTarget, TargetUnion};
use crate::pb::etcd::request_op::Request;
use crate::pb::etcd::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// Writes that take effect together, and only if all conditions are met.
///
/// ```no_run
/// # async fn example(hf: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let txn = holdfast_client::Txn::default().expect("schema", "7").put("schema", "8").delete("lockout");
/// let is_applied = hf.transact(txn).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default)]
#[must_use = "a transaction does nothing before `transact`"]
pub struct Txn {
    request: TxnRequest,
    written: Vec<Bytes>,
}

impl Txn {
    /// Requires that `key` has this value.
    pub fn expect(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Txn {
        self.require(copied(key), CompareTarget::Value, TargetUnion::Value(copied(value)))
    }

    /// Requires that `key` does not exist.
    pub fn expect_absent(self, key: impl AsRef<[u8]>) -> Txn {
        self.require(copied(key), CompareTarget::Create, TargetUnion::CreateRevision(0))
    }

    /// Sets `key` to `value`.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Txn {
        let put = PutRequest { key: copied(key), value: copied(value), ..PutRequest::default() };
        self.write(put.key.clone(), Request::RequestPut(put))
    }

    /// Deletes `key`.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Txn {
        let delete = DeleteRangeRequest { key: copied(key), ..DeleteRangeRequest::default() };
        self.write(delete.key.clone(), Request::RequestDeleteRange(delete))
    }

    fn require(mut self, key: Bytes, target: CompareTarget, value: TargetUnion) -> Txn {
        self.request.compare.push(equals(key, target, value));
        self
    }

    fn write(mut self, key: Bytes, request: Request) -> Txn {
        self.written.push(key);
        self.request.success.push(RequestOp { request: Some(request) });
        self
    }

    /// The request, and the keys that it writes.
    pub(super) fn into_parts(self) -> (TxnRequest, Vec<Bytes>) {
        let Txn { mut request, written } = self;
        if written.is_empty() {
            // This read makes even a transaction without changes linearizable.
            request.success.extend(request.compare.first().map(|it| read(it.key.clone())));
        }
        (request, written)
    }
}

pub(super) fn equals(key: Bytes, target: CompareTarget, value: TargetUnion) -> Compare {
    Compare { key, target: target.into(), target_union: Some(value), ..Compare::default() }
}

pub(super) fn read(key: Bytes) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestRange(RangeRequest { key, ..RangeRequest::default() })),
    }
}
