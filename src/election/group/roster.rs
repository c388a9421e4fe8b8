//! The latest state of a group on this member, and its recent changes.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::{MAX_ID_BYTES, MAX_SHARDS, Queues, shards};
use holdfast_fairness::fair::{self, Resource};
use holdfast_node::Node;
use holdfast_raft::replica::Failure;

/// No more entries of a queue can hold.
const MAX_HOLDERS: usize = 10_000;
/// So many changes are kept, or one for each member if that is more. Beyond that, the whole state is shorter.
const MIN_KEPT_CHANGES: usize = 64;
/// Shards are assigned on the runtime if that can take no more than about this many steps.
const MAX_INLINE_STEPS: usize = 20_000;
/// The memory of an id in a collection, apart from its bytes.
const ID_BYTES: usize = 96;

#[derive(Default)]
pub(super) struct Roster {
    /// The state is not older than this.
    revision: i64,
    /// The shards of each id.
    members: BTreeMap<Bytes, Vec<u32>>,
    senior: Option<Senior>,
    /// The slots of `members`.
    slots: Vec<u32>,
    /// Rises with each change of the above.
    version: u64,
    /// The ids that have joined (true) or left, each with the first version that shows it.
    changes: VecDeque<(u64, Bytes, bool)>,
    /// No change after this version is missing.
    complete_since: u64,
    size_bytes: usize,
}

/// The oldest worker of a group. Its number of shards is the group's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Senior {
    pub id: Bytes,
    pub shards: u32,
}

/// What a follower lacks.
pub struct Update {
    pub(super) version: u64,
    pub revision: i64,
    /// Whether `joined` has all members.
    pub is_whole: bool,
    pub joined: Vec<Bytes>,
    pub left: Vec<Bytes>,
    /// All shards of the follower's id.
    pub shards: Vec<u32>,
    pub senior: Option<Senior>,
}

struct Holder {
    id: Bytes,
    token: i64,
    slot: u32,
    shards: u32,
}

impl Roster {
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Reads the queues, unless that was done at `revision` or later. Changes nothing if it is cancelled.
    pub async fn catch_up(
        &mut self,
        node: &Node,
        queues: &Queues,
        revision: i64,
    ) -> Result<(), Failure> {
        if self.revision >= revision {
            return Ok(());
        }
        let revision = revision.max(node.store().revision());
        let (senior, slot_of) = read(node, queues);
        let slots = Vec::from_iter(slot_of.values().copied());
        if senior != self.senior || slots != self.slots || !slot_of.keys().eq(self.members.keys()) {
            let count = senior.as_ref().map_or(0, |it| it.shards);
            let owned = assign(count, slots.clone()).await?;
            self.replace_members(slot_of.into_keys().zip(owned).collect());
            (self.senior, self.slots) = (senior, slots);
        }
        self.revision = revision;
        Ok(())
    }

    fn replace_members(&mut self, members: BTreeMap<Bytes, Vec<u32>>) {
        self.version += 1;
        let before = std::mem::replace(&mut self.members, members);
        for (all, others, has_joined) in
            [(&self.members, &before, true), (&before, &self.members, false)]
        {
            let changed = all.keys().filter(|id| !others.contains_key(*id));
            self.changes.extend(changed.map(|id| (self.version, id.clone(), has_joined)));
        }
        let excess = self.changes.len().saturating_sub(self.members.len().max(MIN_KEPT_CHANGES));
        if let Some((version, ..)) = self.changes.drain(..excess).next_back() {
            self.complete_since = version;
        }
        let ids = self.members.keys().chain(self.changes.iter().map(|(_, id, _)| id));
        let shards = self.members.values().map(|shards| size_of_val(&shards[..]));
        self.size_bytes = ids.map(|id| ID_BYTES + id.len()).chain(shards).sum();
    }

    /// The update for a follower of `id` that has the version `known`.
    pub fn update_since(&self, known: Option<u64>, id: &Bytes) -> Update {
        let known = known.filter(|known| *known >= self.complete_since);
        let (joined, left) = match known {
            Some(known) => self.changes_since(known),
            None => (self.members.keys().cloned().collect(), Vec::new()),
        };
        let (shards, senior) =
            (self.members.get(id).cloned().unwrap_or_default(), self.senior.clone());
        let Roster { version, revision, .. } = *self;
        Update { version, revision, is_whole: known.is_none(), joined, left, shards, senior }
    }

    /// The ids that have joined, and those that have left. One that has done both is in neither list.
    fn changes_since(&self, known: u64) -> (Vec<Bytes>, Vec<Bytes>) {
        let mut net = BTreeMap::new();
        let first = self.changes.partition_point(|(version, ..)| *version <= known);
        for (_, id, has_joined) in self.changes.range(first..) {
            if net.remove(id).is_none() {
                net.insert(id, *has_joined);
            }
        }
        let ids = |wanted| net.iter().filter(move |it| *it.1 == wanted).map(|it| (*it.0).clone());
        (ids(true).collect(), ids(false).collect())
    }
}

/// The senior, and the slot of each member. A worker with another number of shards is about to fail, so it is no member.
fn read(node: &Node, queues: &Queues) -> (Option<Senior>, BTreeMap<Bytes, u32>) {
    let (mut senior, mut members) = (None, holders(node, &queues.members));
    if let Some(workers) = &queues.workers {
        // The libraries of 0.9.0 have their workers among the members. They assign shards by themselves, but with another
        // number, shards with different locks would have the same work.
        let others = std::mem::replace(&mut members, holders(node, workers));
        let sharded =
            members.iter().chain(&others).filter(|it| (1..=MAX_SHARDS).contains(&it.shards));
        let oldest = sharded.min_by_key(|it| it.token);
        senior = oldest.map(|it| Senior { id: it.id.clone(), shards: it.shards });
        members.retain(|it| senior.as_ref().is_some_and(|senior| senior.shards == it.shards));
    }
    // Of several entries with one id, the oldest counts.
    (senior, members.into_iter().rev().map(|it| (it.id, it.slot)).collect())
}

/// The oldest is first.
fn holders(node: &Node, queue: &[u8]) -> Vec<Holder> {
    let keys = node.queue_front(queue, MAX_HOLDERS).keys.into_iter();
    let members = keys.filter(|key| key.holds && key.record.value().len() <= MAX_ID_BYTES);
    let holders = members.filter_map(|key| {
        let (share, (_, id)) = (key.share()?, key.record.shared());
        let token = key.record.create_revision();
        Some(Holder { id, token, slot: share.slot?, shards: share.weight - 1 })
    });
    holders.collect()
}

async fn assign(count: u32, slots: Vec<u32>) -> Result<Vec<Vec<u32>>, Failure> {
    if count as usize * slots.len() <= MAX_INLINE_STEPS {
        return Ok(shards::assign(count, &slots));
    }
    let assigned = fair::on_thread(Resource::Reading, move || shards::assign(count, &slots));
    assigned.await.map_err(|_| Failure::Stopping)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use holdfast_base::random::Random;

    #[test]
    fn followers_at_any_pace_get_the_present_members_and_a_quick_one_only_changes() {
        let (mut roster, mut random) = (Roster::default(), Random::new(1));
        let mut followers = [1, 3, 20, 200].map(|pace| (pace, None, BTreeSet::new(), 0));
        for _ in 0..2_000 {
            let mut members = roster.members.clone();
            for id in (0..=random.below(3)).map(|_| Bytes::from(random.below(30).to_string())) {
                if members.remove(&id).is_none() {
                    members.insert(id, Vec::new());
                }
            }
            roster.replace_members(members);
            for (pace, version, ids, whole_updates) in &mut followers {
                if !random.one_in(*pace) {
                    continue;
                }
                let update = roster.update_since(version.replace(roster.version), &Bytes::new());
                if update.is_whole {
                    ids.clear();
                    *whole_updates += 1;
                }
                assert!(update.left.iter().all(|id| ids.remove(id)));
                assert!(update.joined.into_iter().all(|id| ids.insert(id)));
                assert!(ids.iter().eq(roster.members.keys()));
            }
            assert!(roster.changes.len() <= MIN_KEPT_CHANGES);
        }
        assert!(followers[0].3 == 1 && followers[3].3 > 1);
    }
}
