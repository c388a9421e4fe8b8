//! Work shared among living members.
//!
//! A member holds `GROUP/members` as a read lock, with its id as the value, and watches that lock's holders. Each
//! member computes its shards from that list, and locks `GROUP/shard-N` for each. Members whose lists differ delay a
//! move, but the lock never has two owners. The clients in all languages agree on these names and on the hash.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use sha2::{Digest, Sha256};

use crate::calls::Changes;
use crate::client::Client;
use crate::error::Error;
use crate::held::Held;
use crate::pb::holdfast::{WatchRequest, WatchResponse};
use crate::request::Request;

/// The cluster shows no longer values of places.
const MAX_ID_BYTES: usize = 1024;
/// A single member must be able to hold them all, beside its membership.
const MAX_SHARDS: u32 = 9_999;

impl Client {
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
        let changes = Changes::spawn(self.session()?, 1, |mut report| async move {
            let receive = |_: &mut WatchRequest, answer: WatchResponse| {
                if let Some(lock) = answer.lock {
                    let ids = lock.holders.into_iter().map(|place| place.value);
                    report(ids.filter(|id| !id.is_empty()).collect());
                }
            };
            let request = WatchRequest { name: lock, prefix: false };
            tokio::select! {
                biased;
                error = stay(membership) => error,
                error = session.follow("/holdfast.v1.Locks/Watch", request, receive) => error,
            }
        });
        let (name, member) = (name.to_vec(), member.to_vec());
        Ok(Group { changes, last: BTreeSet::new(), client: self.clone(), name, member })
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
    /// What [`Group::members`] has last returned.
    last: BTreeSet<Bytes>,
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
        self.last = self.changes.next().await?;
        Ok(self.last.clone())
    }

    /// Runs `work` for each of the shards `0..count` that this member owns, until one of them returns by itself.
    ///
    /// Each shard has one owner at a time, and only the shards of a member that comes or goes move. A move or a loss
    /// drops that shard's `work`. All of them run in the caller's task. Every member must use the same `count`.
    /// In a spawned task, write `async move`, as for [`Election::lead`](crate::Election::lead).
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] unless `count` is from 1 to 9,999; those of [`Group::members`].
    pub async fn shards<T>(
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
        loop {
            for shard in 0..count {
                if owner(&members, shard) != Some(&self.member[..]) {
                    owned.remove(&shard).inspect(|moved| moved.abort());
                    continue;
                }
                owned.entry(shard).or_insert_with(|| {
                    let name = [&self.name, format!("/shard-{shard}").as_bytes()].concat();
                    let (task, handle) = abortable(own(self.client.lock(name), shard, &work));
                    running.push(task);
                    handle
                });
            }
            members = loop {
                tokio::select! {
                    biased;
                    members = self.changes.next() => break members?,
                    Some(ended) = running.next() => if let Ok(output) = ended {
                        return output;
                    },
                }
            };
        }
    }
}

/// Holds a membership, and enters again after each loss.
async fn stay(mut request: Request) -> Error {
    request.wish.unwatched = true;
    loop {
        match request.clone().acquire().await {
            Ok(held) => drop(held.lost().await),
            Err(error) => return error,
        }
        request.wish.persistent = true;
    }
}

/// Runs `work` under the lock of a shard, and again after each loss.
async fn own<T>(
    mut request: Request,
    shard: u32,
    work: &impl AsyncFn(u32, Held) -> T,
) -> Result<T, Error> {
    request.wish.persistent = true;
    loop {
        let held = request.clone().acquire().await?;
        let view = held.view.clone();
        if let Ok(output) = held.clone().supervise(work(shard, held)).await {
            return Ok(output);
        }
        view.dropped().await;
    }
}

/// Rendezvous hashing: the member with the greatest SHA-256 of its id, a zero byte and the shard in decimal.
fn owner(members: &BTreeSet<Bytes>, shard: u32) -> Option<&[u8]> {
    let suffix = format!("\0{shard}");
    let hash = |id: &&[u8]| Sha256::new().chain_update(id).chain_update(&suffix).finalize();
    members.iter().map(|id| &id[..]).max_by_key(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owners(ids: &[&'static str]) -> Vec<u8> {
        let members = ids.iter().map(|id| Bytes::from(*id)).collect();
        (0..16).map(|shard| owner(&members, shard).unwrap()[0]).collect()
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
