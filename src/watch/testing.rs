//! A machine with a hub, connected as in the applier, for tests.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;

use super::{Delivery, Hub, WatchStream};
use holdfast_base::types::{KeyRange, LeaseId, Timestamp};
use holdfast_mvcc::{DeleteRange, Event, Put, Store, Txn, TxnOp};
use holdfast_sled_store::Batch;
use holdfast_state_machine::{Command, CommandEntry, Machine, Origin, Outcome, Position};

pub struct Fixture {
    machine: Machine,
    pub store: Store,
    pub hub: Hub,
    index: u64,
    /// All events that were ever applied.
    pub history: Vec<Event>,
}

impl Default for Fixture {
    fn default() -> Fixture {
        Fixture::new()
    }
}

impl Fixture {
    pub fn new() -> Fixture {
        let machine = Machine::new();
        let store = machine.store();
        Fixture { hub: Hub::new(store.clone()), store, machine, index: 0, history: Vec::new() }
    }

    /// Applies an entry without publishing its events.
    pub fn apply(&mut self, command: Command) -> Outcome {
        self.index += 1;
        let position = Position { term: 1, index: self.index };
        let entry =
            CommandEntry { at: Timestamp(0), origin: Origin::default(), command, principal: None };
        let outcome = self.machine.apply(position, &entry, &mut Batch::default()).unwrap();
        self.history.extend_from_slice(&outcome.events);
        outcome
    }

    /// Applies an entry and publishes its events. Returns the new revision.
    pub fn run(&mut self, command: Command) -> i64 {
        let outcome = self.apply(command);
        outcome.reply.unwrap();
        self.hub.publish(outcome.revision, &outcome.events);
        outcome.revision
    }

    pub fn put(&mut self, key: &str, value: &str) -> i64 {
        self.run(put(key, value))
    }

    pub fn delete(&mut self, range: KeyRange) -> i64 {
        self.run(Command::delete(DeleteRange { range, prev_kv: false }))
    }

    /// Writes all pairs in one revision.
    pub fn put_all(&mut self, pairs: &[(&str, &str)]) -> i64 {
        let success = pairs.iter().map(|(key, value)| TxnOp::Put(put_op(key, value))).collect();
        self.run(Command::txn(Txn { compares: vec![], success, failure: vec![] }))
    }

    pub fn compact(&mut self, revision: i64) {
        self.run(Command::Compact { revision });
    }

    /// Removes some of the records that were compacted.
    pub fn scrub(&mut self) {
        self.machine.scrub(100, &mut Batch::default());
    }

    /// Creates a stream with a progress interval of one hour.
    pub fn stream(&self) -> WatchStream {
        self.hub.stream(Duration::from_secs(3600))
    }

    /// Sets the fan-out as if a thousand watchers had just received an event. Wake-ups are then deferred, for
    /// some forty events.
    pub fn force_deferral(&self) {
        self.hub.record_fan_out(1000);
    }

    /// Runs one round of deferred wake-ups, like the task of a member. Must not be called on a runtime.
    pub fn round(&self) {
        futures::executor::block_on(self.hub.wake_deferred());
    }

    /// Simulates the installation of a snapshot: replaces this machine by another member's.
    pub fn install(&mut self, other: Fixture) {
        self.index = other.index;
        self.history = other.history;
        self.machine.exchange(other.machine);
        self.hub.reset();
    }
}

pub fn put(key: &str, value: &str) -> Command {
    Command::put(put_op(key, value))
}

pub fn put_op(key: &str, value: &str) -> Put {
    Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Some(Bytes::copy_from_slice(value.as_bytes())),
        lease: Some(LeaseId::NONE),
        prev_kv: false,
    }
}

pub fn one(key: &str) -> KeyRange {
    KeyRange::One(Bytes::copy_from_slice(key.as_bytes()))
}

pub fn all() -> KeyRange {
    KeyRange::From(Bytes::from_static(b"\0"))
}

/// Returns the next delivery if one is ready.
pub fn ready(stream: &mut WatchStream) -> Option<Delivery> {
    // A stream sometimes yields to other tasks, even if there are none.
    (0..64).find_map(|_| stream.next().now_or_never())
}

/// Returns all deliveries that are ready.
pub fn drain(stream: &mut WatchStream) -> Vec<Delivery> {
    std::iter::from_fn(|| ready(stream)).collect()
}

/// Formats an event as `REVISION PUT KEY=VALUE` or `REVISION DELETE KEY`, followed by ` was VALUE` if it has a
/// previous pair.
pub fn show(event: &Event) -> String {
    let record = &event.record;
    let (main, key) = (record.mod_revision().main, String::from_utf8_lossy(record.key()));
    let change = if record.is_tombstone() {
        format!("{main} DELETE {key}")
    } else {
        format!("{main} PUT {key}={}", String::from_utf8_lossy(record.value()))
    };
    match &event.prev {
        Some(prev) => format!("{change} was {}", String::from_utf8_lossy(prev.value())),
        None => change,
    }
}

/// Returns the events among `deliveries`, by watch.
pub fn shown(deliveries: &[Delivery]) -> BTreeMap<i64, Vec<String>> {
    let mut by_watch: BTreeMap<i64, Vec<String>> = BTreeMap::new();
    for delivery in deliveries {
        if let Delivery::Events { id, events } = delivery {
            by_watch.entry(*id).or_default().extend(events.iter().map(show));
        }
    }
    by_watch
}
