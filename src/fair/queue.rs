//! A queue in which users take turns by cost, and so do the connections of each user.
//!
//! Each has a *position* that advances by the cost of its work, and the smallest position is next. The *front* is the
//! position that was served last. One that has not waited lately rejoins a little before the front. So a modest client is
//! served at once, but an idle client earns no credit, and work is free while no other client waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{RESOURCES, Resource, WRITE_NANOS};
use crate::mutant;

/// How far before the front one may rejoin. It pays for several calls.
const MAX_CREDIT: u64 = 2_000_000;
/// The same for the log. A new connection waits until all others have used theirs.
const MAX_LOG_CREDIT: u64 = 8 * WRITE_NANOS;
/// The credit is at most its age divided by this. So a crowd of new connections waits for those that are served already.
const AGE_PER_CREDIT: u64 = 1_000;

/// What a connection is charged for each step of [`Resource::Keeping`]. With the true cost, one slow step would delay its
/// renewals until every other connection had used as much. Its user pays the true cost, and each task has its own limit.
const KEEPING_STEP: u64 = 100_000;

/// A user, and one of its connections.
pub(super) type Payers = [Arc<Share>; 2];

/// A user or a connection.
pub(super) struct Share {
    id: u64,
    pub name: Box<str>,
    born_at: u64,
    positions: [AtomicU64; RESOURCES],
    /// Among the connections of a user.
    fronts: [AtomicU64; RESOURCES],
    /// The cost of its work since the last search for the largest consumer.
    pub used: AtomicU64,
}

impl Share {
    pub fn new(id: u64, name: &str, born_at: u64) -> Share {
        let (positions, used) = Default::default();
        let fronts = [MAX_CREDIT; RESOURCES].map(AtomicU64::new);
        Share { id, name: name.into(), born_at, positions, fronts, used }
    }

    /// The caller has locked the resource.
    fn charge(&self, resource: Resource, cost: i64) {
        let position = &self.positions[resource as usize];
        position.store(position.load(Relaxed).saturating_add_signed(cost), Relaxed);
    }

    /// Positions compare only within one user.
    pub fn for_another_user(&self) -> Share {
        Share {
            used: self.used.load(Relaxed).into(),
            ..Share::new(self.id, &self.name, self.born_at)
        }
    }
}

/// The users that wait, or the connections of one, each with its waiting work `W`.
struct Level<W> {
    /// Position and id. The position may have changed since.
    order: BTreeSet<(u64, u64)>,
    by_id: BTreeMap<u64, (Arc<Share>, W)>,
}

impl<W> Default for Level<W> {
    fn default() -> Self {
        Level { order: BTreeSet::new(), by_id: BTreeMap::new() }
    }
}

impl<W: Default> Level<W> {
    fn join(&mut self, resource: Resource, parent: &Share, share: &Arc<Share>, now: u64) -> &mut W {
        let joined = self.by_id.entry(share.id).or_insert_with(|| {
            let most = if resource == Resource::Log { MAX_LOG_CREDIT } else { MAX_CREDIT };
            let credit = (now.saturating_sub(share.born_at) / AGE_PER_CREDIT).min(most);
            let least = parent.fronts[resource as usize].load(Relaxed) - credit;
            let position = share.positions[resource as usize].fetch_max(least, Relaxed).max(least);
            self.order.insert((position, share.id));
            (share.clone(), W::default())
        });
        &mut joined.1
    }

    /// Takes from the work of the one that is next. `take` also returns whether that has more.
    fn serve<T>(
        &mut self,
        resource: Resource,
        parent: &Share,
        fixed_cost: Option<u64>,
        take: impl FnOnce(&Share, &mut W) -> (Option<Item<T>>, bool),
    ) -> Option<Item<T>> {
        let position = |share: &Share| share.positions[resource as usize].load(Relaxed);
        let (share, work) = loop {
            let (known, id) = self.order.pop_first()?;
            let next = self.by_id.get_mut(&id).expect("both have the same ids");
            if position(&next.0) <= known || self.order.is_empty() {
                break next;
            }
            self.order.insert((position(&next.0), id));
        };
        let front = &parent.fronts[resource as usize];
        front.fetch_max(position(share), Relaxed);
        let ((item, has_more), id) = (take(share, work), share.id);
        if let Some(item) = &item {
            let mut cost = fixed_cost.unwrap_or(item.cost);
            if mutant::is("cost-ignored") {
                cost = 0;
            }
            share.charge(resource, cost.cast_signed());
        }
        if has_more {
            self.order.insert((position(share), id));
        } else {
            self.by_id.remove(&id);
        }
        if self.order.is_empty() {
            // All have been served, so all have their credit again.
            front.fetch_add(2 * MAX_CREDIT, Relaxed);
        }
        item
    }
}

pub(super) struct Item<T> {
    pub cost: u64,
    pub value: T,
}

/// The ordinary and the urgent work of one connection. They alternate, so neither waits behind all of the other.
struct Lanes<T> {
    lanes: [VecDeque<Item<T>>; 2],
    was_urgent: bool,
}

impl<T> Default for Lanes<T> {
    fn default() -> Self {
        Lanes { lanes: Default::default(), was_urgent: false }
    }
}

impl<T> Lanes<T> {
    fn pop(&mut self) -> (Option<Item<T>>, bool) {
        let [ordinary, urgent] = &mut self.lanes;
        self.was_urgent = ordinary.is_empty() || !urgent.is_empty() && !self.was_urgent;
        let item = if self.was_urgent { urgent.pop_front() } else { ordinary.pop_front() };
        (item, !(ordinary.is_empty() && urgent.is_empty()))
    }
}

pub(super) struct FairQueue<T> {
    resource: Resource,
    root: Share,
    users: Level<Level<Lanes<T>>>,
}

impl<T> FairQueue<T> {
    pub fn new(resource: Resource) -> FairQueue<T> {
        FairQueue { resource, root: Share::new(0, "", 0), users: Level::default() }
    }

    pub fn push(&mut self, [user, connection]: &Payers, is_urgent: bool, now: u64, item: Item<T>) {
        let connections = self.users.join(self.resource, &self.root, user, now);
        connections.join(self.resource, user, connection, now).lanes[usize::from(is_urgent)]
            .push_back(item);
    }

    /// Charges the cost of the item to its user and connection.
    pub fn pop(&mut self) -> Option<T> {
        let fixed_cost = self.fixed_cost();
        let item = self.users.serve(self.resource, &self.root, None, |user, connections| {
            let item = connections.serve(self.resource, user, fixed_cost, |_, lanes| lanes.pop());
            (item, !connections.order.is_empty())
        });
        item.map(|item| item.value)
    }

    /// Charges what an item has cost beyond its estimate. That may be negative.
    pub fn correct(&self, [user, connection]: &Payers, excess: i64) {
        user.charge(self.resource, excess);
        if self.fixed_cost().is_none() {
            connection.charge(self.resource, excess);
        }
    }

    fn fixed_cost(&self) -> Option<u64> {
        if mutant::is("slow-step-delays-renewals") {
            return None;
        }
        (self.resource == Resource::Keeping).then_some(KEEPING_STEP)
    }

    /// Moves the fronts by a part of what an item of `user` has cost. Otherwise they would stand still while connections
    /// come for one item each, and those that are behind the front would wait for ever.
    pub fn advance(&self, user: &Share, cost: u64) {
        let connections = self.users.by_id.get(&user.id).map_or(0, |(_, it)| it.order.len());
        for (parent, waiting) in [(&self.root, self.users.order.len()), (user, connections)] {
            parent.fronts[self.resource as usize]
                .fetch_add(cost / (2 * waiting as u64 + 2), Relaxed);
        }
    }

    pub fn retain(&mut self, keeps: impl Fn(&T) -> bool) {
        self.users.by_id.retain(|_, (_, connections)| {
            connections.by_id.retain(|_, (_, Lanes { lanes, .. })| {
                lanes.iter_mut().for_each(|lane| lane.retain(|item| keeps(&item.value)));
                lanes.iter().any(|lane| !lane.is_empty())
            });
            connections.order.retain(|(_, id)| connections.by_id.contains_key(id));
            !connections.order.is_empty()
        });
        self.users.order.retain(|(_, id)| self.users.by_id.contains_key(id));
    }
}
