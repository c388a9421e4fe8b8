//! Rebuilds the queues from the stored places, after a start.
//!
//! With many locks, a start mostly waits for memory, once for each lookup. So the usual place, which holds its lock alone and
//! is attached to its lease, is looked up once. Only the others are visited again.

use std::ops::Bound;

use bytes::Bytes;

use super::shares::Shares;
use super::{PlaceRow, Places, names_lease, names_request, queue_name};
use crate::{Machine, Table};
use holdfast_mvcc::Record;

impl Places {
    /// Makes room for the places among `pairs`, before the first one is loaded.
    pub fn expect(&mut self, pairs: &[Record]) {
        let may_be_place =
            |it: &&Record| names_lease(it.key(), it.lease()) || names_request(it.key(), it.lease());
        self.by_key = Table::with_capacity(pairs.iter().filter(may_be_place).count());
    }
}

pub struct QueueLoader {
    /// How many of the stored places are in their queues.
    stored: usize,
    /// The places that are detached, have not been granted, or are from cluster version 0.
    unusual: Vec<Bytes>,
}

impl QueueLoader {
    pub fn new(machine: &mut Machine) -> QueueLoader {
        machine.places.shares = Shares::after(machine.history.published());
        QueueLoader { stored: 0, unusual: Vec::new() }
    }

    /// Adds a current pair to its queue, if it is a place. Returns its key, in memory that the machine already has.
    pub fn add(&mut self, machine: &mut Machine, record: &Record) -> Bytes {
        let shared = machine.keys.shared(record.key()).expect("the pair is current");
        let row = machine.places.by_key.row(record.key()).cloned();
        let key = row.as_ref().map_or_else(|| shared.to_bytes(), |row| row.0.clone());
        if row.is_none() && !machine.places.is_place(&key) {
            return key;
        }
        machine.queues.add(shared, record.create_revision());
        let is_usual =
            |row: &PlaceRow| row.1.lease() == Some(record.lease()) && row.1.standing().has_turn;
        if !row.as_ref().is_some_and(is_usual) {
            self.unusual.push(key.clone());
        }
        if let Some(row) = row {
            self.stored += 1;
            machine.places.shares.add(record.create_revision(), row);
        }
        key
    }

    /// Adds the places whose keys have no lease, and finds the standing of all that are not the usual one.
    pub fn finish(mut self, machine: &mut Machine) {
        if self.stored < machine.places.by_key.len() {
            let places = machine
                .places
                .by_key
                .sorted()
                .into_iter()
                .filter_map(|(key, _)| machine.keys.get(key));
            for record in Vec::from_iter(places.filter(|record| !is_queued(machine, record))) {
                self.add(machine, &record);
            }
        }
        let mut keys = self.unusual;
        let contended =
            machine.queues.starting_at(Bound::Unbounded).filter(|(_, queue)| queue.len() > 1);
        keys.extend(contended.flat_map(|(_, queue)| queue.iter()).map(|(_, key)| key.to_bytes()));
        keys.sort_unstable();
        keys.dedup();
        for key in &keys {
            let name = queue_name(key).unwrap_or_default();
            let is_alone = machine.queues.length(name) == 1;
            let has_turn = is_alone || machine.holders(name).has_turn(key);
            if !is_alone {
                machine.places.mark_contended(key);
            }
            machine.places.update_standing(key, |standing| standing.has_turn = has_turn);
            let lease = machine.keys.get(key).expect("a place has a key").lease();
            machine.places.lease_changed(key, lease);
        }
    }
}

fn is_queued(machine: &Machine, record: &Record) -> bool {
    let key = || machine.keys.shared(record.key()).expect("the pair is current");
    let name = queue_name(record.key()).unwrap_or_default();
    !record.lease().is_none() || machine.queues.contains(name, &(record.create_revision(), key()))
}
