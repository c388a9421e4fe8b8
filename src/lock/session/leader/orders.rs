//! The orders of one stream that are not answered yet, and which of them may be proposed.
//!
//! Proposals can overtake each other on their way into the log. So an order waits for the earlier ones with its id. A try
//! also waits for the earlier Leaves of its names, and later requests for those names wait for that try. All others start in
//! the order of their arrival, except that releases go first while Enters have to wait.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::IDLE_CAPACITY;
use super::messages::Order;
use holdfast_base::mutant;
use holdfast_state_machine::Enter;

/// No Enter starts while this many orders are in flight, and no release while twice as many are.
const MAX_IN_FLIGHT: usize = 1_024;
/// The memory of an order, apart from its names and values.
const ORDER_BYTES: usize = 384;

/// Orders are numbered as they arrive.
#[derive(Default)]
pub(super) struct Orders {
    open: BTreeMap<u64, Open>,
    next_number: u64,
    /// The first and the last open order of each id.
    by_id: BTreeMap<u64, (u64, u64)>,
    /// Those that wait for no other.
    enters: VecDeque<u64>,
    releases: VecDeque<u64>,
    /// The Leaves that no try waits for yet, by name. Only a try updates this, from `unnamed_from` on.
    leaves: BTreeSet<(Bytes, u64)>,
    unnamed_from: u64,
    /// For each name, the last try that has waited for its Leaves.
    tries: BTreeMap<Bytes, u64>,
    in_flight: usize,
    size_bytes: usize,
}

struct Open {
    order: Order,
    is_started: bool,
    /// How many orders it waits for, and those that wait for it.
    awaited: usize,
    followers: Vec<u64>,
    /// Its keys in `leaves` or `tries`.
    names: Vec<Bytes>,
}

impl Orders {
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// `names_of` returns the names in which a request has places.
    pub fn push(&mut self, order: Order, names_of: impl Fn(u64) -> Vec<Bytes>) {
        let (number, mut awaited, mut names) = (self.next_number, Vec::new(), Vec::new());
        if let Order::Enter(enter) = &order {
            awaited.extend(enter.wants.iter().filter_map(|want| self.tries.get(&want.name)));
            // A plain key cannot be created before the previous one is deleted.
            if enter.only_if_free || enter.plain_keys {
                self.name_leaves(names_of);
                names = self.await_leaves(enter, &mut awaited);
            }
        }
        let (_, last) = self.by_id.entry(order.id()).or_insert((number, number));
        awaited.extend(Some(std::mem::replace(last, number)).filter(|last| *last != number));
        for earlier in &awaited {
            self.open.get_mut(earlier).expect("only open orders are listed").followers.push(number);
        }
        self.next_number += 1;
        self.size_bytes += ORDER_BYTES + order.size_bytes();
        let open = Open {
            order,
            is_started: false,
            awaited: awaited.len() + 1,
            followers: Vec::new(),
            names,
        };
        self.open.insert(number, open);
        self.unblock(number);
    }

    fn name_leaves(&mut self, names_of: impl Fn(u64) -> Vec<Bytes>) {
        let unnamed =
            self.open.range(std::mem::replace(&mut self.unnamed_from, self.next_number)..);
        let leaves = unnamed.filter(|(_, it)| matches!(it.order, Order::Leave { .. }));
        for (number, id) in Vec::from_iter(leaves.map(|(number, it)| (*number, it.order.id()))) {
            let mut names = names_of(id);
            if let Order::Enter(enter) = &self.open[&self.by_id[&id].0].order {
                names.extend(enter.wants.iter().map(|want| want.name.clone()));
            }
            self.leaves.extend(names.iter().map(|name| (name.clone(), number)));
            self.open.get_mut(&number).expect("it was just found").names = names;
        }
    }

    /// Adds the Leaves that the next order waits for to `awaited`, and returns their names.
    fn await_leaves(&mut self, enter: &Enter, awaited: &mut Vec<u64>) -> Vec<Bytes> {
        let mut names = Vec::new();
        for name in enter.wants.iter().map(|want| &want.name) {
            let leaves = Vec::from_iter(
                self.leaves.range((name.clone(), 0)..(name.clone(), u64::MAX)).cloned(),
            );
            if !leaves.is_empty() {
                self.tries.insert(name.clone(), self.next_number);
                names.push(name.clone());
            }
            awaited.extend(
                leaves.iter().filter(|it| self.leaves.remove(it)).map(|(_, number)| number),
            );
        }
        names
    }

    fn unblock(&mut self, number: u64) {
        let open = self.open.get_mut(&number).expect("it has not started");
        open.awaited -= 1;
        if mutant::is("release-behind-requests") && open.awaited == 0 {
            self.enters.push_back(number);
            return;
        }
        match open.order {
            _ if open.awaited > 0 => {}
            Order::Leave { .. } | Order::Relax(_) => self.releases.push_back(number),
            _ => self.enters.push_back(number),
        }
    }

    /// The number of the next order that may be proposed now.
    pub fn start(&mut self, may_enter: bool) -> Option<u64> {
        let enter = self.enters.front().filter(|_| may_enter && self.in_flight < MAX_IN_FLIGHT);
        let release = self.releases.front().filter(|_| self.in_flight < 2 * MAX_IN_FLIGHT);
        let number = *enter.into_iter().chain(release).min()?;
        if enter == Some(&number) { &mut self.enters } else { &mut self.releases }.pop_front();
        self.in_flight += 1;
        self.open.get_mut(&number)?.is_started = true;
        Some(number)
    }

    /// The number and the id of a Leave that is the only open order, and has not started.
    pub fn lone_leave(&self) -> Option<(u64, u64)> {
        let number = *self.releases.front().filter(|_| self.open.len() == 1)?;
        matches!(self.get(number), Order::Leave { .. }).then(|| (number, self.get(number).id()))
    }

    pub fn get(&self, number: u64) -> &Order {
        &self.open[&number].order
    }

    /// Whether a Leave of this request is in flight.
    pub fn is_leaving(&self, id: u64) -> bool {
        let first = self.by_id.get(&id).map(|(first, _)| &self.open[first]);
        first.is_some_and(|it| it.is_started && matches!(it.order, Order::Leave { .. }))
    }

    pub fn finish(&mut self, number: u64) -> Order {
        let Open { order, followers, names, .. } =
            self.open.remove(&number).expect("it has started");
        for name in names {
            if self.tries.get(&name) == Some(&number) {
                self.tries.remove(&name);
            }
            self.leaves.remove(&(name, number));
        }
        match followers.iter().find(|it| self.open[it].order.id() == order.id()) {
            Some(next) => _ = self.by_id.entry(order.id()).and_modify(|(first, _)| *first = *next),
            None => _ = self.by_id.remove(&order.id()),
        }
        followers.into_iter().for_each(|follower| self.unblock(follower));
        self.in_flight -= 1;
        self.size_bytes -= ORDER_BYTES + order.size_bytes();
        if self.is_empty() {
            self.enters.shrink_to(IDLE_CAPACITY);
            self.releases.shrink_to(IDLE_CAPACITY);
            self.open.clear();
        }
        order
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_state_machine::Want;

    fn enter(id: u64, name: &'static str, only_if_free: bool) -> Order {
        let wants = vec![Want { name: name.into(), weight: 1, limit: 1, value: "".into() }];
        Order::Enter(Enter { only_if_free, ..Enter::new(id, wants) })
    }

    /// The numbers of the orders in each commit. Request 0 holds the name `held`.
    fn commits(all: impl IntoIterator<Item = Order>) -> Vec<Vec<u64>> {
        let (mut orders, mut commits) = (Orders::default(), Vec::new());
        all.into_iter()
            .for_each(|it| orders.push(it, |id| Vec::from_iter((id == 0).then(|| "held".into()))));
        while !orders.is_empty() {
            let started = Vec::from_iter(std::iter::from_fn(|| orders.start(true)));
            assert!(!started.is_empty());
            started.iter().for_each(|number| _ = orders.finish(*number));
            commits.push(started);
        }
        assert!(orders.size_bytes == 0 && orders.enters.capacity() <= IDLE_CAPACITY);
        assert!(orders.by_id.is_empty() && orders.tries.is_empty() && orders.leaves.is_empty());
        commits
    }

    #[test]
    fn an_order_waits_for_its_id_and_a_try_for_the_leaves_of_its_name() {
        let all = [
            enter(1, "a", false),
            Order::Leave { id: 1 },
            enter(2, "a", false),
            enter(3, "b", true),
            enter(4, "a", true),
            enter(5, "a", false),
            Order::Leave { id: 0 },
            enter(6, "held", true),
        ];
        assert_eq!(commits(all), [vec![0, 2, 3, 6], vec![1, 7], vec![4], vec![5]]);
    }

    #[test]
    fn a_release_passes_any_number_of_cancelled_waits() {
        let pairs = (1..=1_500).flat_map(|id| [enter(id, "a", false), Order::Leave { id }]);
        let commits = commits(pairs.chain([Order::Leave { id: 0 }]));
        assert!(commits[0].contains(&3_000) && commits.len() <= 4);
    }
}
