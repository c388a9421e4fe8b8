//! The orders of one stream that are not answered yet, and which of them may be proposed.
//!
//! Proposals can overtake each other on their way into the log. So an order waits while one with its id is in flight,
//! and a try waits for the Leaves of its names. Orders start in the order of their arrival.

use std::collections::{BTreeMap, VecDeque};

use super::IDLE_CAPACITY;
use super::messages::Order;
use crate::machine::Want;

/// A stream is not read while this many orders are open, or orders of this size.
const MAX_OPEN: usize = 1_024;
const MAX_OPEN_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Orders {
    waiting: VecDeque<Order>,
    /// For the id of each order in flight, whether that is a Leave.
    in_flight: BTreeMap<u64, bool>,
    size_bytes: usize,
}

impl Orders {
    pub fn is_full(&self) -> bool {
        self.waiting.len() + self.in_flight.len() >= MAX_OPEN || self.size_bytes >= MAX_OPEN_BYTES
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }

    pub fn push(&mut self, order: Order) {
        self.size_bytes += order.size_bytes();
        self.waiting.push_back(order);
    }

    /// The next order, if it may be proposed now. `has_name` says whether a request has a place for a want.
    pub fn start(&mut self, has_name: impl Fn(u64, &Want) -> bool) -> Option<Order> {
        let next = self.waiting.front().filter(|next| !self.in_flight.contains_key(&next.id()))?;
        if let Order::Enter(enter) = next
            && enter.only_if_free
        {
            let mut leaving = self.in_flight.iter().filter(|(_, is_leave)| **is_leave);
            if leaving.any(|(id, _)| enter.wants.iter().any(|want| has_name(*id, want))) {
                return None;
            }
        }
        self.in_flight.insert(next.id(), matches!(next, Order::Leave { .. }));
        self.waiting.pop_front()
    }

    pub fn is_leaving(&self, id: u64) -> bool {
        self.in_flight.get(&id) == Some(&true)
    }

    pub fn finish(&mut self, order: &Order) {
        self.in_flight.remove(&order.id());
        self.size_bytes -= order.size_bytes();
        if self.is_empty() {
            self.waiting.shrink_to(IDLE_CAPACITY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Enter;

    fn enter(id: u64, name: &'static str, only_if_free: bool) -> Order {
        let wants = vec![Want { name: name.into(), weight: 1, limit: 1, value: "".into() }];
        Order::Enter(Enter { id, wants, only_if_free, plain_keys: false })
    }

    #[test]
    fn an_order_waits_for_its_id_and_a_try_for_the_leaves_of_its_name() {
        let mut orders = Orders::default();
        let all = [
            enter(1, "a", false),
            Order::Leave { id: 1 },
            enter(2, "a", false),
            enter(3, "b", true),
            enter(4, "a", true),
        ];
        all.iter().for_each(|order| orders.push(order.clone()));
        let started = |orders: &mut Orders| {
            let next = || orders.start(|id, want| id == 1 && want.name == "a");
            std::iter::from_fn(next).collect::<Vec<_>>()
        };
        assert_eq!(started(&mut orders), all[..1]);
        orders.finish(&all[0]);
        assert_eq!(started(&mut orders), all[1..4]);
        orders.finish(&all[1]);
        assert_eq!(started(&mut orders), all[4..]);
        all[2..].iter().for_each(|order| orders.finish(order));
        assert!(orders.is_empty() && orders.size_bytes == 0);
        assert!(orders.waiting.capacity() <= IDLE_CAPACITY);
    }
}
