//! Reads and writes of keys that the cluster performs only while a lock is held.

use prost::Message;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

use crate::calls::Effect;
use crate::error::Error;
use crate::fallback;
use crate::held::Grant;
use crate::pb::etcd::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RequestOp,
    TxnRequest, TxnResponse, request_op, response_op,
};
use crate::pb::holdfast::Reason;

/// Fenced calls. The cluster checks the token of each name in the same step as it reads or writes, so a holder that
/// was paused or replaced changes nothing.
///
/// They fail with [`Error::Lost`] if the client knows of a loss, and with [`Error::Stale`] if only the cluster does.
/// After [`Error::Unavailable`] a write may still take effect while the lock is held, so it is not repeated.
///
/// ```no_run
/// # async fn example(hf: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let held = hf.lock("journal").acquire().await?;
/// let mut lines = held.get("data/journal").await?.unwrap_or_default();
/// lines.extend(b"one more\n");
/// held.put("data/journal", lines).await?;
/// # Ok(()) }
/// ```
impl Grant {
    /// The value of `key`, or `None` if it does not exist.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        // A Range alone takes no fence.
        let range = RangeRequest { key: key.as_ref().to_vec().into(), ..RangeRequest::default() };
        let success = vec![RequestOp { request: Some(request_op::Request::RequestRange(range)) }];
        let request = TxnRequest { success, ..TxnRequest::default() };
        let mut answer: TxnResponse =
            self.fenced("/etcdserverpb.KV/Txn", Effect::Reads, request).await?;
        match answer.responses.pop().and_then(|operation| operation.response) {
            Some(response_op::Response::ResponseRange(mut range)) => {
                Ok(range.kvs.pop().map(|pair| pair.value.into()))
            }
            _ => Err(Error::Unavailable("a member has answered a read without a result".into())),
        }
    }

    /// Sets `key` to `value`, and returns the revision of that write.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64, Error> {
        let (key, value) = (key.as_ref().to_vec().into(), value.as_ref().to_vec().into());
        let request = PutRequest { key, value, ..PutRequest::default() };
        let answer: PutResponse =
            self.fenced("/etcdserverpb.KV/Put", Effect::Writes, request).await?;
        Ok(answer.header.unwrap_or_default().revision)
    }

    /// Deletes `key`, and returns whether it existed.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        let key = key.as_ref().to_vec().into();
        let request = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        let answer: DeleteRangeResponse =
            self.fenced("/etcdserverpb.KV/DeleteRange", Effect::Writes, request).await?;
        Ok(answer.deleted > 0)
    }

    async fn fenced<Q, A>(&self, path: &'static str, effect: Effect, request: Q) -> Result<A, Error>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        self.check()?;
        let is_probed = fallback::probe_fences(&self.view.session).await?;
        let (places, mut fences) = (self.places(), MetadataMap::new());
        for place in &places {
            let header =
                if place.limit == 1 { "holdfast-fence-bin" } else { "holdfast-fence-shared-bin" };
            let fence = [&place.name, format!("={}", self.token()).as_bytes()].concat();
            fences.append_bin(header, BinaryMetadataValue::from_bytes(&fence));
        }
        let answer = self.view.session.call(path, effect, request, fences).await?;
        let checked = answer.metadata().get("holdfast-fence-checked");
        if !is_probed && checked.is_none_or(|checked| *checked != places.len().to_string()) {
            let text = "the call took effect without its fence: only Holdfast checks fences";
            return Err(Error::refusal(Reason::ClusterVersion, text));
        }
        Ok(answer.into_inner())
    }
}
