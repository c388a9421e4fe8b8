//! Work shared among living members.
//!
//! A member holds `GROUP/members` as a read lock, with its id as the value, and watches that lock's holders. Each
//! member computes its shards from that list, and locks `GROUP/shard-N` for each. Members whose lists differ delay a
//! move, but the lock never has two owners. The clients in all languages agree on these names and on the hash.
//! The weight of a membership is its number of shards plus 1.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::{AbortHandle, Aborted, OptionFuture, abortable};
use futures::stream::FuturesUnordered;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::{Cause, Error};
use crate::held::{Grant, Held};
use crate::outcome::{Outcome, pause_before_next};
use crate::pb::holdfast::{Place, WatchRequest, WatchResponse};
use crate::request::Request;
use crate::tasks::Changes;

/// The cluster shows no longer values of places.
const MAX_ID_BYTES: usize = 1024;
/// A single member must be able to hold them all, beside its membership.
const MAX_SHARDS: u32 = 9_999;
/// Even without a grace, work has this long to stop before it counts as hung.
const MIN_GRACE: Duration = Duration::from_secs(1);

impl Client {
    /// The ids of the members of a group. Unlike [`Client::group`], this takes no share of its shards.
    ///
    /// # Errors
    ///
    /// As [`Client::queue`].
    pub async fn members(&self, group: impl AsRef<[u8]>) -> Result<BTreeSet<Bytes>, Error> {
        let lock = self.queue([group.as_ref(), b"/members"].concat()).await?;
        Ok(Members::new(lock.holders.iter()).ids)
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
        let lock = Bytes::from([name, b"/members"].concat());
        let (session, membership) =
            (self.session()?.clone(), self.unowned()?.read(&lock).value(member));
        let (terms, followed) = watch::channel(Terms::default());
        let changes = Changes::spawn(self.session()?, 1, |mut report| async move {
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
                report(Members::new(holders.values()));
            };
            let request = WatchRequest { name: lock, prefix: false, accept_changes: true };
            tokio::select! {
                biased;
                error = stay(membership, followed) => error,
                error = session.follow("/holdfast.v1.Locks/Watch", request, receive) => error,
            }
        });
        let (name, member) = (name.to_vec(), member.to_vec());
        Ok(Group { changes, last: Members::default(), terms, client: self.clone(), name, member })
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
    changes: Changes<Members>,
    /// What [`Group::members`] has last returned.
    last: Members,
    terms: watch::Sender<Terms>,
    client: Client,
    name: Vec<u8>,
    member: Vec<u8>,
}

impl Group {
    /// Waits until the members differ from those last returned, and returns the ids of the oldest 1,000. Dropping the
    /// future loses nothing.
    ///
    /// # Errors
    ///
    /// What waiting does not cure, such as [`Error::Denied`] or [`Error::Closed`]. It is final.
    pub async fn members(&mut self) -> Result<BTreeSet<Bytes>, Error> {
        loop {
            let next = self.changes.next().await?;
            if std::mem::replace(&mut self.last, next).ids != self.last.ids {
                return Ok(self.last.ids.clone());
            }
        }
    }

    /// Runs `work` for each of the shards `0..count` that this member owns, until one of them returns by itself.
    ///
    /// Each shard has one owner at a time, and only the shards of a member that comes or goes move. A move or a loss
    /// drops that shard's `work`. All of them run in the caller's task. Every member must use the same `count`.
    /// In a spawned task, write `async move`, as for [`Election::lead`](crate::Election::lead).
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] unless `count` is from 1 to 9,999 and that of the older members; those of [`Group::members`].
    pub async fn shards<T: 'static>(
        mut self,
        count: u32,
        work: impl AsyncFn(u32, Held) -> T,
    ) -> Result<T, Error> {
        if !(1..=MAX_SHARDS).contains(&count) {
            let text = format!("a group can have 1 to {MAX_SHARDS} shards, not {count}");
            return Err(Error::Invalid(text));
        }
        let mut owned = BTreeMap::<u32, AbortHandle>::new();
        let mut running = FuturesUnordered::new();
        let mut members = std::mem::take(&mut self.last);
        self.terms.send_modify(|terms| terms.shards = count);
        loop {
            if let Some((id, theirs)) = members.senior.filter(|(_, theirs)| *theirs != count) {
                let (id, group) =
                    (String::from_utf8_lossy(&id), String::from_utf8_lossy(&self.name));
                return Err(Error::Invalid(format!(
                    "the member {id:?} of the group {group:?} has {theirs} shards, not {count}: \
                     stop all members to change that"
                )));
            }
            // This can take 100,000 hashes, and meanwhile a loss must still drop its work.
            let share = share(members.ids, self.member.clone(), count);
            let mut share = self.client.session()?.spawn_on_worker(share);
            let share = tokio::select! {
                biased;
                share = share.join() => share?,
                output = first_output(&mut running) => return output,
            };
            for shard in 0..count {
                if !share.contains(&shard) {
                    owned.remove(&shard).inspect(|moved| moved.abort());
                    continue;
                }
                owned.entry(shard).or_insert_with(|| {
                    let name = [&self.name, format!("/shard-{shard}").as_bytes()].concat();
                    let (task, handle) =
                        abortable(own(self.client.lock(name), shard, self.terms.clone(), &work));
                    running.push(task);
                    handle
                });
            }
            members = tokio::select! {
                biased;
                members = self.changes.next() => members?,
                output = first_output(&mut running) => return output,
            };
        }
    }
}

/// The members of a group.
#[derive(Debug, Clone, Default, PartialEq)]
struct Members {
    ids: BTreeSet<Bytes>,
    /// The oldest member that has announced its number of shards, with that number.
    senior: Option<(Bytes, u32)>,
}

impl Members {
    fn new<'a>(holders: impl Iterator<Item = &'a Place> + Clone) -> Members {
        let senior = holders.clone().filter(|it| it.weight > 1).min_by_key(|it| it.token);
        Members {
            ids: holders.map(|it| it.value.clone()).filter(|id| !id.is_empty()).collect(),
            senior: senior.map(|it| (it.value.clone(), it.weight - 1)),
        }
    }
}

/// What a membership depends on.
#[derive(Debug, Clone, Copy, Default)]
struct Terms {
    shards: u32,
    /// How many works outlast their locks.
    hung: usize,
}

/// Holds a membership, and enters again after each loss.
async fn stay(request: Request, mut terms: watch::Receiver<Terms>) -> Error {
    let mut request = request.standby();
    request.wish.unwatched = true;
    // It stays until the next is granted, so that the others see no gap.
    let mut held = None;
    loop {
        let Terms { shards, hung } = *terms.borrow_and_update();
        held = held.filter(|held: &Held| hung == 0 && held.valid());
        if hung == 0 {
            match request.clone().weight(shards + 1).acquire().await {
                Ok(next) => held = Some(next),
                Err(error) => return error,
            }
        }
        tokio::select! {
            biased;
            Ok(()) = terms.changed() => {}
            Some(_) = OptionFuture::from(held.as_ref().map(|held| held.lost())) => {}
            else => return Error::Closed,
        }
    }
}

/// Runs `work` under the lock of a shard, and again after each loss.
async fn own<T: 'static>(
    request: Request,
    shard: u32,
    terms: watch::Sender<Terms>,
    work: &impl AsyncFn(u32, Held) -> T,
) -> Result<T, Error> {
    let request = request.standby();
    loop {
        let held = request.clone().acquire().await?;
        let view = held.view.clone();
        view.session.runtime.spawn(stay_out_while_hung(held.grant(), shard, terms.clone()));
        if let Ok(output) = held.clone().supervise(work(shard, held)).await {
            if Outcome::of(&output, &view) != Outcome::Outage {
                return Ok(output);
            }
            drop(output);
            pause_before_next(&view).await;
        }
        view.dropped().await;
    }
}

/// Work that outlasts its lock keeps this member from its shard, so others must take it. This runs on the session's
/// runtime, because the work may block the caller's.
async fn stay_out_while_hung(grant: Grant, shard: u32, terms: watch::Sender<Terms>) {
    let (view, session) = (&grant.view, &grant.view.session);
    let limit = session.grace().max(MIN_GRACE);
    if grant.lost().await.cause != Cause::Released && timeout(limit, view.dropped()).await.is_err()
    {
        let text = "outlasts its lock: leaving the group until it returns";
        session.events.emit(
            log::Level::Error,
            "hung",
            format_args!("the work of shard {shard} {text}"),
        );
        terms.send_modify(|terms| terms.hung += 1);
        view.dropped().await;
        terms.send_modify(|terms| terms.hung -= 1);
    }
}

/// Runs the works until one returns by itself.
async fn first_output<T>(
    running: &mut FuturesUnordered<impl Future<Output = Result<T, Aborted>>>,
) -> T {
    while let Some(ended) = running.next().await {
        if let Ok(output) = ended {
            return output;
        }
    }
    std::future::pending().await
}

/// The shards of `member` among `0..count`.
async fn share(members: BTreeSet<Bytes>, member: Vec<u8>, count: u32) -> BTreeSet<u32> {
    let mut share = BTreeSet::new();
    for shard in 0..count {
        if owns(&member, &members, shard) {
            share.insert(shard);
        }
        // The client's calls share this thread.
        tokio::task::yield_now().await;
    }
    share
}

/// Rendezvous hashing: a shard belongs to the member with the greatest SHA-256 of its id, a zero byte and the shard in
/// decimal. The search ends at the first greater hash, which takes about ln(members) of them.
fn owns(member: &[u8], members: &BTreeSet<Bytes>, shard: u32) -> bool {
    let suffix = format!("\0{shard}");
    let hash = |id: &[u8]| Sha256::new().chain_update(id).chain_update(&suffix).finalize();
    let own = hash(member);
    members.contains(member) && members.iter().all(|id| hash(id) <= own)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owners(ids: &[&'static str]) -> Vec<u8> {
        let members = ids.iter().map(|id| Bytes::from(*id)).collect();
        let owners = |shard| {
            ids.iter().filter(|id| owns(id.as_bytes(), &members, shard)).collect::<Vec<_>>()
        };
        (0..16).flat_map(owners).map(|id| id.as_bytes()[0]).collect()
    }

    #[test]
    fn owners_are_those_of_the_other_clients_and_only_a_leavers_shards_move() {
        let before = owners(&["a", "b", "c"]);
        assert_eq!(before, b"bbaacbbbccbaccca");
        for (before, after) in before.into_iter().zip(owners(&["a", "b"])) {
            assert!(before == after || before == b'c');
        }
    }
}
