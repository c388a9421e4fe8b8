//! Groups of living members. `shards` divides work among them.
//!
//! A member holds `GROUP/members` as a read lock, with its id as the value, and watches that lock's holders. A worker of
//! shards holds `GROUP/workers` instead. The clients in all languages agree on these names.

mod shards;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::client::Client;
use crate::error::Error;
use crate::pb::holdfast::{Place, WatchRequest, WatchResponse};
use crate::request::Request;
use crate::tasks::Changes;

/// The cluster shows no longer values of places.
const MAX_ID_BYTES: usize = 1024;
const MEMBERS: &str = "/members";
const WORKERS: &str = "/workers";
/// A group that is not used within this time joins by itself. One that is created for [`Group::shards`] should never appear
/// among the plain members, to whom workers of 0.9.0 would give shards.
const JOIN_DELAY: Duration = Duration::from_millis(100);

impl Client {
    /// The ids of the members of a group, and of the workers of its shards. This joins nothing.
    ///
    /// # Errors
    ///
    /// As [`Client::queue`].
    pub async fn members(&self, group: impl AsRef<[u8]>) -> Result<BTreeSet<Bytes>, Error> {
        let read = |suffix| self.queue(lock_name(group.as_ref(), suffix));
        let (members, workers) = tokio::join!(biased; read(MEMBERS), read(WORKERS));
        // A user may have the right only to a plain group.
        let workers = match workers {
            Err(Error::Denied(_)) => Vec::new(),
            workers => workers?.holders,
        };
        Ok(ids(members?.holders.iter().chain(&workers)))
    }

    /// Joins the group `name` as `member`, an id of 1 to 1,024 bytes. After a loss it joins again.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for an empty name or a wrong id. [`Group::members`] has the others.
    pub fn group(&self, name: impl AsRef<[u8]>, member: impl AsRef<[u8]>) -> Result<Group, Error> {
        let (name, member) = (name.as_ref(), member.as_ref());
        if name.is_empty() || !(1..=MAX_ID_BYTES).contains(&member.len()) {
            let text =
                format!("a group needs a name, and a member id of 1 to {MAX_ID_BYTES} bytes");
            return Err(Error::Invalid(text));
        }
        let (lock, is_used) = (lock_name(name, MEMBERS), Arc::new(Notify::new()));
        let (session, membership) =
            (self.session()?.clone(), self.unowned()?.read(&lock).value(member));
        let first_use = is_used.clone();
        let changes = Changes::spawn(self.session()?, 1, |mut report| async move {
            _ = timeout(JOIN_DELAY, first_use.notified()).await;
            let mut holders = BTreeMap::<Bytes, Place>::new();
            let receive = |_: &mut WatchRequest, answer: WatchResponse| {
                let WatchResponse { lock, mut joined, left, .. } = answer;
                if let Some(lock) = lock {
                    holders.clear();
                    joined = lock.holders;
                } else if joined.is_empty() && left.is_empty() {
                    return;
                }
                for place in left {
                    holders.remove(&place.key);
                }
                holders.extend(joined.into_iter().map(|place| (place.key.clone(), place)));
                report(ids(holders.values()));
            };
            let request = WatchRequest { name: lock, prefix: false, accept_changes: true };
            tokio::select! {
                biased;
                error = stay(membership, watch::channel(0).1) => error,
                error = session.follow("/holdfast.v1.Locks/Watch", request, receive) => error,
            }
        });
        let (name, member) = (Bytes::copy_from_slice(name), Bytes::copy_from_slice(member));
        let (last, client, label) = (BTreeSet::new(), self.clone(), String::new());
        Ok(Group { changes, is_used, last, client, name, member, label })
    }
}

/// A membership, which ends when this is dropped.
///
/// ```no_run
/// # async fn consume(partition: u32, token: i64) {}
/// # async fn example(hf: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// hf.group("consumers", "host-1")?
///     .shards(16, async |shard, held| consume(shard, held.token()).await)
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping a group leaves it"]
pub struct Group {
    changes: Changes<BTreeSet<Bytes>>,
    is_used: Arc<Notify>,
    /// What [`Group::members`] has last returned.
    last: BTreeSet<Bytes>,
    client: Client,
    name: Bytes,
    member: Bytes,
    label: String,
}

impl Group {
    /// As [`Request::label`], for the locks of [`Group::shards`].
    pub fn label(self, label: impl Into<String>) -> Group {
        Group { label: label.into(), ..self }
    }

    /// Waits until the members differ from those last returned, and returns the ids of the oldest 1,000. The workers of
    /// [`Group::shards`] are not among them. Dropping the future loses nothing.
    ///
    /// # Errors
    ///
    /// What waiting does not cure, such as [`Error::Denied`] or [`Error::Closed`]. It is final.
    pub async fn members(&mut self) -> Result<BTreeSet<Bytes>, Error> {
        self.is_used.notify_one();
        loop {
            let next = self.changes.next().await?;
            if std::mem::replace(&mut self.last, next) != self.last {
                return Ok(self.last.clone());
            }
        }
    }
}

fn lock_name(group: &[u8], suffix: &str) -> Bytes {
    [group, suffix.as_bytes()].concat().into()
}

fn ids<'a>(holders: impl Iterator<Item = &'a Place>) -> BTreeSet<Bytes> {
    holders.map(|it| it.value.clone()).filter(|id| !id.is_empty()).collect()
}

/// Holds a membership, and enters again after each loss. It stays out while any works are `hung`.
async fn stay(request: Request, mut hung: watch::Receiver<usize>) -> Error {
    let mut request = request.standby();
    (request.wish.unwatched, request.is_background) = (true, true);
    loop {
        let has_hung = *hung.borrow_and_update() > 0;
        let held = match OptionFuture::from((!has_hung).then(|| request.clone().acquire())).await {
            Some(Err(error)) => return error,
            held => held.and_then(Result::ok),
        };
        let changed = async { hung.wait_for(|count| (*count > 0) != has_hung).await.map(drop) };
        tokio::select! {
            biased;
            Ok(()) = changed => {}
            Some(_) = OptionFuture::from(held.as_ref().map(|held| held.lost())) => {}
            else => return Error::Closed,
        }
    }
}
