//! Follows the members of a group, and the [`shards`] of one of them.
//!
//! The members of `G` hold the read lock `G/members`, with their ids as values. Workers of shards hold `G/workers` instead, with
//! the number of shards plus 1 as the weight.
//!
//! Each member follows its group, so one join must cost each follower little. They share a roster:
//!
//! ```text
//! the watch of each follower --wakes it--> roster: the first reads the queue and assigns the shards
//!                                                  each takes the changes that it lacks, and its own shards
//! ```

mod roster;
pub mod shards;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;

use self::roster::Roster;
pub use self::roster::{Senior, Update};
use holdfast_base::sync::locked;
use holdfast_base::types::KeyRange;
use holdfast_fairness::budget::Charge;
use holdfast_node::Node;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::queue_range;
use holdfast_watch::{Delivery, WatchSpec, WatchStream};

/// A session has at most 10,000 queue entries, and its membership takes one.
pub const MAX_SHARDS: u32 = 9_999;
/// A holder with a longer value is no member.
pub const MAX_ID_BYTES: usize = 1_024;

/// The queues of a group.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Queues {
    members: Bytes,
    /// Set if it has shards.
    workers: Option<Bytes>,
}

impl Queues {
    pub fn of(group: &[u8], has_shards: bool) -> Queues {
        let queue = |suffix: &[u8]| Bytes::from([group, suffix].concat());
        Queues { members: queue(b"/members"), workers: has_shards.then(|| queue(b"/workers")) }
    }

    /// The keys that a follower reads.
    pub fn ranges(&self) -> Vec<KeyRange> {
        self.workers.iter().chain([&self.members]).map(|name| queue_range(name)).collect()
    }
}

type SharedRoster = Arc<tokio::sync::Mutex<Roster>>;

/// The groups that are followed on this member, each with the number of its followers.
#[derive(Default)]
pub struct Groups(Mutex<BTreeMap<Queues, (SharedRoster, usize)>>);

/// Returns the present state of a group, and then its changes.
pub struct Follower {
    groups: Arc<Groups>,
    node: Arc<Node>,
    queues: Queues,
    roster: SharedRoster,
    id: Bytes,
    /// `None` before the first update, and after the watch has fallen behind a compaction.
    watch: Option<WatchStream>,
    /// That of the roster at the last update.
    version: Option<u64>,
    /// Its part of the roster.
    charge: Charge,
}

impl Follower {
    /// Follows the group with `queues`, and the shards of `id`.
    pub fn new(
        groups: Arc<Groups>,
        node: Arc<Node>,
        queues: Queues,
        id: Bytes,
        charge: Charge,
    ) -> Follower {
        let roster = {
            let mut all = locked(&groups.0);
            let (roster, followers) = all.entry(queues.clone()).or_default();
            *followers += 1;
            roster.clone()
        };
        Follower { groups, node, queues, roster, id, watch: None, version: None, charge }
    }

    /// Waits for news. The first update is not older than this member's state at the call.
    ///
    /// # Errors
    ///
    /// If the account of its charge may have no more, or this member stops.
    pub async fn next(&mut self) -> Result<Update, Failure> {
        loop {
            let revision = self.next_change().await?;
            let (update, size_bytes) = self.read_roster(revision).await?;
            let followers = locked(&self.groups.0).get(&self.queues).map_or(1, |(_, count)| *count);
            let share_bytes = size_bytes.div_ceil(followers);
            if self.version.is_none() {
                self.charge.grow_lasting(share_bytes).ok_or(Failure::TooManyRequests)?;
            } else {
                self.charge.resize(share_bytes);
            }
            if self.version.replace(update.version) != Some(update.version) {
                return Ok(update);
            }
        }
    }

    /// Also returns the size of the roster. A task does this, because a client that stops reading also stops its call, which must
    /// not have the roster then, nor wait for it ahead of others.
    async fn read_roster(&self, revision: i64) -> Result<(Update, usize), Failure> {
        let (node, roster, queues) = (self.node.clone(), self.roster.clone(), self.queues.clone());
        let (known, id) = (self.version, self.id.clone());
        let (task, read) = async move {
            let mut roster = roster.lock().await;
            roster.catch_up(&node, &queues, revision).await?;
            Ok((roster.update_since(known, &id), roster.size_bytes()))
        }
        .remote_handle();
        self.node.replica.spawn(task);
        read.await
    }

    /// The next revision at which the queues may have changed.
    async fn next_change(&mut self) -> Result<i64, Failure> {
        if let Some(watch) = &mut self.watch
            && let Delivery::Events { events, .. } = watch.next().await
            && let Some(last) = events.last()
        {
            return Ok(last.record.mod_revision().main);
        }
        let revision = self.node.store().revision();
        let watch = self.watch.insert(self.node.hub().stream(Duration::from_secs(600)));
        watch.charge_to(self.charge.sibling());
        for range in self.queues.ranges() {
            watch.create(WatchSpec::new(range, revision + 1)).or(Err(Failure::TooManyRequests))?;
        }
        Ok(revision)
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let mut all = locked(&self.groups.0);
        match all.get_mut(&self.queues) {
            Some((_, followers @ 2..)) => *followers -= 1,
            _ => _ = all.remove(&self.queues),
        }
    }
}
