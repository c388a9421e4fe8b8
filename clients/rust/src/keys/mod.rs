//! Reads and writes of keys, with or without the fence of a hold.

mod follower;
mod list;
mod publish;
mod sorted;
mod txn;
mod view;
mod watch;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

pub(crate) use self::publish::Published;
pub use self::txn::Txn;
pub use self::view::{Snapshot, View};
pub use self::watch::{Update, Watch};
use crate::calls::Effect;
use crate::client::Client;
use crate::error::Error;
use crate::held::Grant;
use crate::pb::etcd::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, TxnRequest, TxnResponse,
    response_op,
};
use crate::pb::holdfast::Reason;
use crate::session::Session;

const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
/// It refuses a range that has a place of a lock, or a record of `once`.
const GUARDED_DELETE: &str = "/holdfast.v1.Keys/DeleteRange";
/// An error names at most so many keys.
const MAX_NAMED_KEYS: usize = 8;

/// Keys. A call tries the members for [`Config::timeout`](crate::Config::timeout), and then fails with
/// [`Error::Unavailable`]. A write is repeated too, and applied at most once. If its time ends first, see
/// [`Error::is_outcome_unknown`].
impl Client {
    /// The value of `key`, or `None` if it does not exist.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        self.keys()?.get(copied(key)).await
    }

    /// Sets `key` to `value`, and returns the revision of that write.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64, Error> {
        self.keys()?.put(copied(key), copied(value)).await
    }

    /// Deletes `key`, and returns whether it existed.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.keys()?.delete(copied(key)).await
    }

    /// Deletes all keys with this prefix, which must not be empty, and returns their number.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if they include a lock or a record of [`Client::once`].
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<u64, Error> {
        self.delete_span(GUARDED_DELETE, copied(prefix)).await.map_err(|error| match error {
            Error::Refused { reason, mut message } if !error.is_alarm() => {
                message += "; `force_delete_prefix` deletes without that check";
                Error::Refused { reason, message }
            }
            other => other,
        })
    }

    /// As [`Client::delete_prefix`], without its check. Locks with this prefix are lost, and such jobs can run again.
    pub async fn force_delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<u64, Error> {
        self.delete_span(DELETE, copied(prefix)).await
    }

    async fn delete_span(&self, method: &'static str, prefix: Bytes) -> Result<u64, Error> {
        let session = self.session()?.clone();
        if prefix.is_empty() {
            return Err(Error::Invalid("the prefix must not be empty".to_owned()));
        }
        let (range, wanted) = (list::span(&prefix), prefix.clone());
        let search = async move { session.published.keys_under(&wanted) };
        let published = self.session()?.spawn_on_worker(search).join().await?;
        let request =
            DeleteRangeRequest { key: range.key, range_end: range.range_end, prev_kv: false };
        let write = self.keys()?.call::<_, DeleteRangeResponse>(method, Effect::Writes, request);
        let answer = self.keys()?.overwrite(&published, write, |_| true).await;
        Ok(answer.map_err(needing("write on the prefix", &[prefix]))?.deleted.unsigned_abs())
    }

    /// Makes all writes of `txn` at once if its conditions are met, and returns whether they were.
    pub async fn transact(&self, txn: Txn) -> Result<bool, Error> {
        self.keys()?.transact(txn).await
    }

    /// Sets `key` to `value` if it has the `expected` value, and returns whether it had.
    pub async fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        expected: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<bool, Error> {
        let txn = Txn::default().expect(key.as_ref(), expected).put(key, value);
        self.transact(txn).await
    }

    fn keys(&self) -> Result<Keys<'_>, Error> {
        Ok(Keys { session: self.session()?, holder: None })
    }
}

/// Fenced calls. The cluster checks the token of each name in the same step as it reads or writes, so a holder that
/// was paused or replaced changes nothing.
///
/// They fail with [`Error::Lost`] if the client knows of a loss, and with [`Error::Stale`] if only the cluster does. Work
/// that was told to stop can still save its state: after a transfer, a move or a close, and for the grace in an outage.
/// A write that is still unanswered when the lock is lost has an [unknown outcome](Error::is_outcome_unknown).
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
        self.keys()?.get(copied(key)).await
    }

    /// Sets `key` to `value`, and returns the revision of that write.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64, Error> {
        self.keys()?.put(copied(key), copied(value)).await
    }

    /// Deletes `key`, and returns whether it existed.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.keys()?.delete(copied(key)).await
    }

    /// Makes all writes of `txn` at once if its conditions are met, and returns whether they were.
    pub async fn transact(&self, txn: Txn) -> Result<bool, Error> {
        self.keys()?.transact(txn).await
    }

    /// Changes the value that observers see for this term. A later term starts with
    /// [`Election::value`](crate::Election::value) again.
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let (key, value) = (self.places().swap_remove(0).key, copied(value));
        let request = PutRequest { key, value, ignore_lease: true, ..PutRequest::default() };
        self.keys()?.call(PUT, Effect::Writes, request).await
    }

    fn keys(&self) -> Result<Keys<'_>, Error> {
        self.check_fence()?;
        Ok(Keys { session: &self.view.session, holder: Some(self) })
    }
}

fn copied(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// Adds the right that a call needs to its [`Error::Denied`].
fn needing(right: &str, names: &[impl AsRef<[u8]>]) -> impl FnOnce(Error) -> Error {
    move |error| {
        let Error::Denied(text) = error else { return error };
        let names =
            BTreeSet::from_iter(names.iter().map(|it| String::from_utf8_lossy(it.as_ref())));
        let shown = Vec::from_iter(names.iter().take(MAX_NAMED_KEYS).map(|it| format!("{it:?}")));
        let rest = if names.len() > shown.len() { " and others" } else { "" };
        Error::Denied(format!("{text}: the user needs {right} {}{rest}", shown.join(", ")))
    }
}

#[derive(Clone, Copy)]
struct Keys<'a> {
    session: &'a Arc<Session>,
    holder: Option<&'a Grant>,
}

impl Keys<'_> {
    async fn get(self, key: Bytes) -> Result<Option<Vec<u8>>, Error> {
        // A Range alone takes no fence.
        let request = TxnRequest { success: vec![txn::read(key.clone())], ..TxnRequest::default() };
        let answer = self.call(TXN, Effect::Repeatable, request).await;
        let mut answer: TxnResponse = answer.map_err(needing("read on the key", &[key]))?;
        match answer.responses.pop().and_then(|operation| operation.response) {
            Some(response_op::Response::ResponseRange(mut range)) => {
                Ok(range.kvs.pop().map(|pair| pair.value.into()))
            }
            _ => {
                Err(Error::Unavailable("a member has responded to a read without a result".into()))
            }
        }
    }

    async fn put(self, key: Bytes, value: Bytes) -> Result<i64, Error> {
        let request = PutRequest { key: key.clone(), value, ..PutRequest::default() };
        let write = self.call(PUT, Effect::Writes, request);
        let keys = [key];
        let answer = self.overwrite(&keys, write, |_| true).await;
        let answer: PutResponse = answer.map_err(needing("write on the key", &keys))?;
        Ok(answer.header.unwrap_or_default().revision)
    }

    async fn delete(self, key: Bytes) -> Result<bool, Error> {
        let request = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        let write = self.call(DELETE, Effect::Writes, request);
        let keys = [key];
        let answer = self.overwrite(&keys, write, |_| true).await;
        let answer: DeleteRangeResponse = answer.map_err(needing("write on the key", &keys))?;
        Ok(answer.deleted > 0)
    }

    async fn transact(self, txn: Txn) -> Result<bool, Error> {
        let (request, keys) = txn.into_parts();
        let touched =
            Vec::from_iter(request.compare.iter().map(|it| &it.key).chain(&keys).cloned());
        let effect = if keys.is_empty() { Effect::Repeatable } else { Effect::Writes };
        let write = self.call::<_, TxnResponse>(TXN, effect, request);
        let answer = self.overwrite(&keys, write, |it| it.succeeded).await;
        Ok(answer.map_err(needing("readwrite on the keys", &touched))?.succeeded)
    }

    async fn call<Q, A>(self, path: &'static str, effect: Effect, request: Q) -> Result<A, Error>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let Some(grant) = self.holder else {
            return Ok(self.session.call(path, effect, request, None).await?.into_inner());
        };
        let (places, mut fences) = (grant.places(), MetadataMap::new());
        for place in &places {
            let header =
                if place.limit == 1 { "holdfast-fence-bin" } else { "holdfast-fence-shared-bin" };
            let fence = [&place.name, format!("={}", grant.token()).as_bytes()].concat();
            fences.append_bin(header, BinaryMetadataValue::from_bytes(&fence));
        }
        let answer =
            self.session.call(path, effect, request, Some((grant.clone(), fences))).await?;
        let checked = answer.metadata().get("holdfast-fence-checked");
        if checked.is_none_or(|checked| *checked != places.len().to_string()) {
            let text = "the call took effect without its fence: only Holdfast checks fences";
            return Err(Error::refusal(Reason::ClusterVersion, text));
        }
        Ok(answer.into_inner())
    }
}
