//! Hierarchical fair queuing by virtual time: a variant of start-time fair queuing, with two levels and equal weights.
//!
//! The *classes* form a tree: the root, its payers, and the flows of each payer. A class with waiting work is *backlogged*.
//! Its *start tag* advances by the cost of its work, and among siblings the smallest tag is next. The *virtual time* of
//! their parent follows the tag that was served last.
//!
//! A class that becomes backlogged starts at most a small *credit* before that virtual time. So a light client is served at
//! once, but an idle client saves up no more than that, and work is free while no other client waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::units::{Atomic, Moment, Nanos, Units, VirtualTime};
use super::{RESOURCES, Resource, WRITE_COST};
use holdfast_base::mutant;

/// The largest credit. It pays for several calls, so a light client passes a flood with each of their steps.
const MAX_CREDIT: Nanos = Nanos::from_millis(2);
/// The same for the log. It is small, because a new flow waits until all others have used theirs.
const MAX_LOG_CREDIT: Nanos = Units(8).cost_at(WRITE_COST);
/// The credit is at most the class's age divided by this. So a crowd of new flows waits for those that are served already.
const AGE_PER_CREDIT: u64 = 1_000;
/// Virtual time begins here, so that a credit can always be subtracted.
const ORIGIN: VirtualTime = VirtualTime(MAX_CREDIT.0);

/// What a flow is charged for each step of [`Resource::Keeping`]. With the true cost, one slow step would delay its
/// renewals until every other flow had used as much. Its payer is charged the true cost, and each task has its own limit.
const KEEPING_STEP: Nanos = Nanos::from_micros(100);

/// Unique among siblings. Of two equal tags, that of the older class is served first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClassId(u64);

impl ClassId {
    pub const ROOT: ClassId = ClassId(0);

    pub fn successor(self) -> ClassId {
        ClassId(self.0 + 1)
    }
}

/// The classes of a payer and of one of its flows.
#[derive(Clone)]
pub(super) struct ClassPath {
    pub payer: Arc<Class>,
    pub flow: Arc<Class>,
}

/// A node of the tree. Its times for a resource change only under the lock of that resource.
pub(super) struct Class {
    id: ClassId,
    created_at: Moment,
    start_tags: [Atomic<VirtualTime>; RESOURCES],
    /// Among its children.
    virtual_times: [Atomic<VirtualTime>; RESOURCES],
    /// The cost of its work since the last search for the largest consumer.
    pub usage: Atomic<Nanos>,
}

impl Class {
    pub fn new(id: ClassId, created_at: Moment) -> Class {
        Class {
            id,
            created_at,
            start_tags: Default::default(),
            virtual_times: [ORIGIN; RESOURCES].map(Atomic::new),
            usage: Atomic::default(),
        }
    }

    /// A copy without the tags, which compare only among siblings.
    pub fn for_another_parent(&self) -> Class {
        Class { usage: Atomic::new(self.usage.get()), ..Class::new(self.id, self.created_at) }
    }

    fn start_tag(&self, resource: Resource) -> &Atomic<VirtualTime> {
        &self.start_tags[resource as usize]
    }

    fn virtual_time(&self, resource: Resource) -> &Atomic<VirtualTime> {
        &self.virtual_times[resource as usize]
    }

    fn charge(&self, resource: Resource, cost: Nanos, refund: Nanos) {
        let tag = self.start_tag(resource);
        tag.set((tag.get() + cost).saturating_sub(refund));
    }
}

pub(super) struct Item<T> {
    /// An estimate, for [`FairQueue::correct`] to replace.
    pub cost: Nanos,
    pub value: T,
}

pub(super) struct FairQueue<T> {
    resource: Resource,
    root: Class,
    payers: Level<Level<Lanes<T>>>,
}

impl<T> FairQueue<T> {
    pub fn new(resource: Resource) -> FairQueue<T> {
        let root = Class::new(ClassId::ROOT, Moment::default());
        FairQueue { resource, root, payers: Level::default() }
    }

    pub fn push(&mut self, path: &ClassPath, is_urgent: bool, now: Moment, item: Item<T>) {
        let flows = self.payers.join(self.resource, &self.root, &path.payer, now);
        let lanes = flows.join(self.resource, &path.payer, &path.flow, now);
        let lane = if is_urgent { &mut lanes.urgent } else { &mut lanes.ordinary };
        lane.push_back(item);
    }

    /// Charges the cost of the item to its payer and flow.
    pub fn pop(&mut self) -> Option<T> {
        let fixed_cost = self.fixed_cost();
        let item = self.payers.serve(self.resource, &self.root, None, |payer, flows| {
            flows.serve(self.resource, payer, fixed_cost, |_, lanes| lanes.pop())
        });
        item.map(|item| item.value)
    }

    /// Replaces the `estimate` that an item was charged by its true `cost`.
    pub fn correct(&self, path: &ClassPath, estimate: Nanos, cost: Nanos) {
        path.payer.charge(self.resource, cost, estimate);
        if self.fixed_cost().is_none() {
            path.flow.charge(self.resource, cost, estimate);
        }
    }

    fn fixed_cost(&self) -> Option<Nanos> {
        if mutant::is("slow-step-delays-renewals") {
            return None;
        }
        (self.resource == Resource::Keeping).then_some(KEEPING_STEP)
    }

    /// Advances the virtual times by a part of what an item of `payer` has cost. Otherwise they would stand still while
    /// flows come for one item each, and those with later tags would starve.
    pub fn advance(&self, payer: &Class, cost: Nanos) {
        // Half of an equal part for the served class and its siblings, so that virtual time does not overtake their tags.
        let part = |backlogged: usize| cost / (2 * (backlogged as u64 + 1));
        let flows = self.payers.by_id.get(&payer.id).map_or(0, |it| it.backlog.order.len());
        self.root.virtual_time(self.resource).add(part(self.payers.order.len()));
        payer.virtual_time(self.resource).add(part(flows));
    }

    pub fn retain(&mut self, keeps: impl Fn(&T) -> bool) {
        self.payers.prune(|flows| {
            flows.prune(|lanes| {
                lanes.ordinary.retain(|item| keeps(&item.value));
                lanes.urgent.retain(|item| keeps(&item.value));
            });
        });
    }
}

/// The waiting work of a class.
trait Backlog: Default {
    fn is_empty(&self) -> bool;
}

/// The backlogged children of one class.
#[derive(Default)]
struct Level<B> {
    /// By the start tag at the time of insertion. A correction may have changed it since.
    order: BTreeSet<(VirtualTime, ClassId)>,
    by_id: BTreeMap<ClassId, Child<B>>,
}

struct Child<B> {
    class: Arc<Class>,
    backlog: B,
}

impl<B: Backlog> Backlog for Level<B> {
    fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}

impl<B: Backlog> Level<B> {
    /// Returns the backlog of `class`, to which the caller must add an item.
    fn join(
        &mut self,
        resource: Resource,
        parent: &Class,
        class: &Arc<Class>,
        now: Moment,
    ) -> &mut B {
        let child = self.by_id.entry(class.id).or_insert_with(|| {
            let most = if resource == Resource::Log { MAX_LOG_CREDIT } else { MAX_CREDIT };
            let credit = (now.since(class.created_at) / AGE_PER_CREDIT).min(most);
            let earliest = parent.virtual_time(resource).get() - credit;
            let tag = class.start_tag(resource).raise_to(earliest);
            self.order.insert((tag, class.id));
            Child { class: class.clone(), backlog: B::default() }
        });
        &mut child.backlog
    }

    /// Takes an item from the child with the smallest tag, and charges that child.
    fn serve<T>(
        &mut self,
        resource: Resource,
        parent: &Class,
        fixed_cost: Option<Nanos>,
        take: impl FnOnce(&Class, &mut B) -> Option<Item<T>>,
    ) -> Option<Item<T>> {
        let tag = |class: &Class| class.start_tag(resource).get();
        let Child { class, backlog } = loop {
            let (inserted_tag, id) = self.order.pop_first()?;
            let next = self.by_id.get_mut(&id).expect("both have the same ids");
            if tag(&next.class) <= inserted_tag || self.order.is_empty() {
                break next;
            }
            self.order.insert((tag(&next.class), id));
        };
        let virtual_time = parent.virtual_time(resource);
        virtual_time.raise_to(tag(class));
        let item = take(class, backlog);
        if let Some(item) = &item {
            let mut cost = fixed_cost.unwrap_or(item.cost);
            if mutant::is("cost-ignored") {
                cost = Nanos::ZERO;
            }
            class.charge(resource, cost, Nanos::ZERO);
        }
        let id = class.id;
        if backlog.is_empty() {
            self.by_id.remove(&id);
        } else {
            self.order.insert((tag(class), id));
        }
        if self.is_empty() {
            // The busy period is over. This restores the full credit, even of a class that is ahead by as much.
            virtual_time.add(MAX_CREDIT * 2);
        }
        item
    }

    /// Applies `shorten` to each backlog, and removes the children that have none left.
    fn prune(&mut self, shorten: impl Fn(&mut B)) {
        self.by_id.retain(|_, child| {
            shorten(&mut child.backlog);
            !child.backlog.is_empty()
        });
        self.order.retain(|(_, id)| self.by_id.contains_key(id));
    }
}

/// The ordinary and the urgent work of one flow. They alternate, so neither waits behind all of the other.
struct Lanes<T> {
    ordinary: VecDeque<Item<T>>,
    urgent: VecDeque<Item<T>>,
    was_urgent: bool,
}

impl<T> Default for Lanes<T> {
    fn default() -> Self {
        Lanes { ordinary: VecDeque::new(), urgent: VecDeque::new(), was_urgent: false }
    }
}

impl<T> Backlog for Lanes<T> {
    fn is_empty(&self) -> bool {
        self.ordinary.is_empty() && self.urgent.is_empty()
    }
}

impl<T> Lanes<T> {
    fn pop(&mut self) -> Option<Item<T>> {
        self.was_urgent = self.ordinary.is_empty() || !self.urgent.is_empty() && !self.was_urgent;
        if self.was_urgent { self.urgent.pop_front() } else { self.ordinary.pop_front() }
    }
}
