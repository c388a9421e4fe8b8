//! Keeps published keys present.
//!
//! A *sweep* reads the lease of each key, in batches. A missing key is restored in two steps:
//!
//! 1. If it is still missing, it is written with a new, temporary lease.
//! 2. If it still has that lease, it is written with the session's.
//!
//! Either request can take effect long after it has timed out. A late step 2 fails its condition after any other write.
//! A late step 1 would undo a deletion, so if it is in doubt, its lease is revoked before the client writes a published
//! key again.
//!
//! A publish in doubt may apply late or never. So for the rest of that session, sweeps also read
//! the value, and correct it on the condition that the key was not written since.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use log::Level;
use tokio::time::{sleep, timeout};

use super::{Keys, PUT, TXN, copied, needing, txn};
use crate::calls::{Effect, REVOKE};
use crate::client::Client;
use crate::error::Error;
use crate::flight::locked;
use crate::pb::etcd::compare::{CompareTarget, TargetUnion};
use crate::pb::etcd::request_op::Request;
use crate::pb::etcd::response_op::Response;
use crate::pb::etcd::{
    Compare, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, PutRequest, RequestOp,
    TxnRequest, TxnResponse,
};
use crate::pb::holdfast::Reason;
use crate::session::Session;

/// A client with few keys then reads about as often as it renews.
const SWEEP_PAUSE: Duration = Duration::from_secs(3);
/// It follows each batch that wrote nothing, so the load does not grow with the number of keys.
const BATCH_PAUSE: Duration = Duration::from_millis(250);
/// A batch fits a member's default limits for a transaction, and a slow link.
const BATCH_KEYS: usize = 100;
const BATCH_BYTES: usize = 128 << 10;
/// Long enough for both steps. A key outlives a client that ends between them by this much.
const TEMPORARY_TTL_SECONDS: i64 = 10;

#[derive(Default)]
pub(crate) struct Published {
    /// Only the holder of the turn changes it.
    by_key: Mutex<BTreeMap<Bytes, Publication>>,
    /// Held while such a key is written. It has the lease of a step 1 that is in doubt.
    turn: tokio::sync::Mutex<Option<i64>>,
    sweeper: OnceLock<()>,
}

impl Published {
    pub(super) fn keys_under(&self, prefix: &Bytes) -> Vec<Bytes> {
        locked(&self.by_key).keys().filter(|key| key.starts_with(prefix)).cloned().collect()
    }
}

struct Publication {
    value: Bytes,
    /// The lease with which this client has last written the key.
    lease: i64,
    /// The lease of the rival that was last logged. 0 is a key without a lease.
    rival: Option<i64>,
    /// The lease of the last session in which a publish of the key was in doubt.
    doubted_in: Option<i64>,
}

/// What a sweep has seen of a key.
struct Seen {
    lease: i64,
    /// The value and its revision, if they were read.
    written: Option<(Bytes, i64)>,
}

impl Client {
    /// Writes a key that lives as long as this client, such as the address of a service. This overwrites the key. The
    /// client restores it whenever it is missing, but leaves the value of another writer. Deleting or overwriting it
    /// through this client ends that.
    pub async fn publish(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), Error> {
        let (keys, key, value) = (self.keys()?, copied(key), copied(value));
        let (session, published) = (keys.session, &keys.session.published);
        let _turn = keys.turn().await?;
        let lease = keys.lease().await?;
        let start = || drop(session.worker().spawn(keep_present(session.clone(), lease)));
        published.sweeper.get_or_init(start);
        // A write in doubt counts as applied, so no sweep brings an older value back.
        let publication =
            Publication { value: value.clone(), lease, rival: None, doubted_in: Some(lease) };
        let before = locked(&published.by_key).insert(key.clone(), publication);
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let written = keys.call::<_, ()>(PUT, Effect::Writes, put).await;
        if written.is_ok() {
            let mut by_key = locked(&published.by_key);
            let own = by_key.get_mut(&key).expect("this call has the turn");
            own.doubted_in = before.and_then(|it| it.doubted_in);
        } else if written.as_ref().is_err_and(|error| !error.is_outcome_unknown()) {
            match before {
                Some(before) => locked(&published.by_key).insert(key.clone(), before),
                None => locked(&published.by_key).remove(&key),
            };
        }
        written.map_err(needing("readwrite on the key", &[key]))
    }
}

/// Ends the publication of its keys when it is dropped, also with a write that is cancelled.
struct Ending<'a> {
    published: &'a Published,
    keys: &'a [Bytes],
}

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        for key in self.keys {
            locked(&self.published.by_key).remove(key);
        }
    }
}

impl<'a> Keys<'a> {
    /// Runs a write, which ends the publication of its keys if it is applied or in doubt.
    pub(super) async fn overwrite<A>(
        self,
        keys: &[Bytes],
        write: impl Future<Output = Result<A, Error>>,
        is_applied: fn(&A) -> bool,
    ) -> Result<A, Error> {
        let published = &self.session.published;
        if !keys.iter().any(|key| locked(&published.by_key).contains_key(key)) {
            return write.await;
        }
        let _turn = self.turn().await?;
        let ending = Ending { published, keys };
        let answer = write.await;
        if !answer.as_ref().map_or_else(Error::is_outcome_unknown, is_applied) {
            std::mem::forget(ending);
        }
        answer
    }

    /// Waits until no other write of a published key runs, and no restoration can take effect late.
    async fn turn(self) -> Result<tokio::sync::MutexGuard<'a, Option<i64>>, Error> {
        let mut in_doubt = self.session.published.turn.lock().await;
        if let Some(id) = *in_doubt {
            let request = LeaseRevokeRequest { id };
            match self.session.call::<_, ()>(REVOKE, Effect::Repeatable, request, None).await {
                Err(error) if error.reason() != Reason::LeaseNotFound => return Err(error),
                _ => *in_doubt = None,
            }
        }
        Ok(in_doubt)
    }

    /// The lease of the session, which is opened if necessary.
    async fn lease(self) -> Result<i64, Error> {
        if let Some(lease) = attached_lease(self.session) {
            return Ok(lease);
        }
        let session = self.session.clone();
        self.session.within(async move { session.attached().await.map(drop) }).await?;
        attached_lease(self.session).ok_or_else(|| self.session.status.borrow().unavailable())
    }
}

fn attached_lease(session: &Session) -> Option<i64> {
    let status = session.status.borrow();
    status.lease.filter(|_| status.endpoint.is_some()).map(|lease| lease.id)
}

/// A closing client must not restore the keys that end with its session.
async fn keep_present(session: Arc<Session>, lease: i64) {
    let keys = Keys { session: &session, holder: None };
    let sweeper = Sweeper { keys, old_refusals: BTreeSet::new(), refusals: BTreeSet::new() };
    tokio::select! {
        biased;
        () = session.closing() => {}
        () = sweeper.run(Some(lease)) => {}
    }
}

struct Sweeper<'a> {
    keys: Keys<'a>,
    /// The refusals of the previous sweep and of this one. One that lasts is logged once.
    old_refusals: BTreeSet<String>,
    refusals: BTreeSet<String>,
}

impl Sweeper<'_> {
    /// Sweeps after each pause, and at once when the session changes.
    async fn run(mut self, mut swept: Option<i64>) {
        let mut status = self.keys.session.status.subscribe();
        loop {
            let replaced = status.wait_for(|it| it.lease.map(|lease| lease.id) != swept);
            drop(timeout(SWEEP_PAUSE, replaced).await);
            swept = status.borrow().lease.map(|lease| lease.id);
            self.old_refusals = std::mem::take(&mut self.refusals);
            // The session logs outages.
            if let Some(error) = self.sweep().await.err().filter(|error| !error.may_pass()) {
                self.report("the keys", &error);
            }
        }
    }

    /// Halves a batch that is refused, so that one key cannot keep the others away.
    async fn sweep(&mut self) -> Result<(), Error> {
        let mut batches = self.batches();
        while let Some(mut batch) = batches.pop() {
            self.keys.lease().await?;
            match self.reconcile(&batch).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) if error.may_pass() || matches!(error, Error::Unauthenticated(_)) => {
                    return Err(error);
                }
                Err(error) if batch.len() == 1 => {
                    self.report(&format!("{:?}", String::from_utf8_lossy(&batch[0])), &error);
                }
                Err(_) => batches.extend([batch.split_off(batch.len() / 2), batch]),
            }
            sleep(BATCH_PAUSE).await;
        }
        Ok(())
    }

    fn publications(&self) -> std::sync::MutexGuard<'_, BTreeMap<Bytes, Publication>> {
        locked(&self.keys.session.published.by_key)
    }

    fn batches(&self) -> Vec<Vec<Bytes>> {
        let (mut batches, mut total) = (Vec::<Vec<Bytes>>::new(), 0);
        for (key, publication) in self.publications().iter() {
            let size = key.len() + publication.value.len();
            total += size;
            match batches.last_mut() {
                Some(last) if last.len() < BATCH_KEYS && total <= BATCH_BYTES => {
                    last.push(key.clone())
                }
                _ => {
                    batches.push(vec![key.clone()]);
                    total = size;
                }
            }
        }
        batches
    }

    /// Returns whether any key had to be written.
    async fn reconcile(&self, batch: &[Bytes]) -> Result<bool, Error> {
        // A key with a lease in doubt would look like a rival's. The read itself delays no write.
        drop(self.keys.turn().await?);
        let found = self.read(batch).await?;
        let mut in_doubt = self.keys.turn().await?;
        let lease = self.keys.lease().await?;
        let (missing, outdated) = self.judge(batch, &found, lease);
        if !missing.is_empty() {
            let request = LeaseGrantRequest { ttl: TEMPORARY_TTL_SECONDS, id: 0 };
            let temporary: LeaseGrantResponse = self
                .keys
                .call("/etcdserverpb.Lease/LeaseGrant", Effect::Repeatable, request)
                .await?;
            *in_doubt = Some(temporary.id);
            self.put_each(&missing, temporary.id, |key, _| is_missing(key)).await?;
            *in_doubt = None;
        }
        let written = [missing, outdated].concat();
        if !written.is_empty() {
            self.put_each(&written, lease, |key, own| has_lease(key, own.lease)).await?;
        }
        let wrong = self.wrong_values(&found, lease);
        if !wrong.is_empty() {
            let keys = Vec::from_iter(wrong.keys().cloned());
            self.put_each(&keys, lease, |key, _| has_revision(key, wrong[key])).await?;
        }
        Ok(!written.is_empty() || !wrong.is_empty())
    }

    /// The keys that a publish in doubt has left with another value, and their revisions.
    fn wrong_values(&self, found: &BTreeMap<Bytes, Seen>, lease: i64) -> BTreeMap<Bytes, i64> {
        let publications = self.publications();
        let wrong = found.iter().filter_map(|(key, seen)| {
            let own = publications.get(key).filter(|own| own.doubted_in == Some(lease))?;
            let (value, revision) = seen.written.as_ref()?;
            (seen.lease == lease && *value != own.value).then(|| (key.clone(), *revision))
        });
        wrong.collect()
    }

    /// The keys that are missing, and those with an earlier lease of this client. Logs rivals.
    fn judge(
        &self,
        batch: &[Bytes],
        found: &BTreeMap<Bytes, Seen>,
        lease: i64,
    ) -> (Vec<Bytes>, Vec<Bytes>) {
        let (mut missing, mut outdated) = (Vec::new(), Vec::new());
        let mut publications = self.publications();
        for key in batch {
            let Some(own) = publications.get_mut(key) else { continue };
            match found.get(key).map(|seen| seen.lease) {
                None => missing.push(key.clone()),
                Some(seen) if seen == lease => (own.lease, own.rival) = (lease, None),
                Some(seen) if seen == own.lease => outdated.push(key.clone()),
                rival if rival == own.rival => {}
                rival => {
                    own.rival = rival;
                    let key = String::from_utf8_lossy(key);
                    let effect = "this client restores its value only when the key is missing";
                    let text = format_args!(
                        "another client has written the published key {key:?}: {effect}"
                    );
                    self.keys.session.events.emit(Level::Warn, "rival", text);
                }
            }
        }
        (missing, outdated)
    }

    /// No value is transferred while all keys have the session's lease, and none is in doubt.
    async fn read(&self, batch: &[Bytes]) -> Result<BTreeMap<Bytes, Seen>, Error> {
        let lease = self.keys.lease().await?;
        let compare = batch.iter().map(|key| has_lease(key, lease)).collect();
        let failure = batch.iter().cloned().map(txn::read).collect();
        let is_doubted = |key: &Bytes| {
            self.publications().get(key).is_some_and(|own| own.doubted_in == Some(lease))
        };
        let success = batch.iter().filter(|key| is_doubted(key)).cloned().map(txn::read).collect();
        let request = TxnRequest { compare, success, failure };
        let answer: TxnResponse = self.keys.call(TXN, Effect::Repeatable, request).await?;
        let mut found = BTreeMap::new();
        if answer.succeeded {
            found.extend(batch.iter().map(|key| (key.clone(), Seen { lease, written: None })));
        }
        let pairs = answer.responses.into_iter().flat_map(|read| match read.response {
            Some(Response::ResponseRange(range)) => range.kvs,
            _ => Vec::new(),
        });
        for pair in pairs {
            let written = Some((pair.value, pair.mod_revision));
            found.insert(pair.key, Seen { lease: pair.lease, written });
        }
        Ok(found)
    }

    async fn put_each(
        &self,
        keys: &[Bytes],
        lease: i64,
        condition: impl Fn(&Bytes, &Publication) -> Compare,
    ) -> Result<(), Error> {
        let mut request = TxnRequest::default();
        for key in keys {
            let own = &self.publications()[key];
            let put = PutRequest {
                key: key.clone(),
                value: own.value.clone(),
                lease,
                ..PutRequest::default()
            };
            let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
            let step =
                TxnRequest { compare: vec![condition(key, own)], success, failure: Vec::new() };
            request.success.push(RequestOp { request: Some(Request::RequestTxn(step)) });
        }
        self.keys.call::<_, ()>(TXN, Effect::Writes, request).await?;
        for key in keys {
            self.publications().get_mut(key).expect("the caller has the turn").lease = lease;
        }
        Ok(())
    }

    fn report(&mut self, what: &str, error: &Error) {
        if self.refusals.insert(error.to_string())
            && !self.old_refusals.contains(&error.to_string())
        {
            let text = format_args!("cannot keep {what} published: {error}");
            self.keys.session.events.emit(Level::Warn, "unpublished", text);
        }
    }
}

fn is_missing(key: &Bytes) -> Compare {
    txn::equals(key.clone(), CompareTarget::Create, TargetUnion::CreateRevision(0))
}

fn has_lease(key: &Bytes, lease: i64) -> Compare {
    txn::equals(key.clone(), CompareTarget::Lease, TargetUnion::Lease(lease))
}

fn has_revision(key: &Bytes, revision: i64) -> Compare {
    txn::equals(key.clone(), CompareTarget::Mod, TargetUnion::ModRevision(revision))
}
