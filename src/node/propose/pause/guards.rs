//! Tracks the guards of this process, so that each is removed once it holds nothing back.
//!
//! A command of another member may be on its way to the log at any time, so no member could prove that a shared guard is idle.
//! Each process therefore relies only on its own guards, and removes only those.
//!
//! Invariant: a guard stays while a command that relies on it can still be applied, and while a key of such a command exists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::Notify;

use holdfast_base::sync::locked;
use holdfast_base::types::LeaseId;

/// The guards by the names of their queues. The store's quota limits their number, because each is a key.
#[derive(Default)]
pub struct Guards {
    by_name: Mutex<BTreeMap<Bytes, Guard>>,
    /// Notified when a command relies on a guard.
    pub(super) used: Notify,
}

struct Guard {
    /// A later guard of the same name has another, so that it is safe from the removal of this one.
    lease: LeaseId,
    /// The number of [`Reliance`]s.
    commands: usize,
    /// The keys that earlier commands may have created behind it.
    keys: BTreeSet<Bytes>,
}

/// Keeps the guard of one queue for one command.
pub struct Reliance {
    guards: Arc<Guards>,
    pub name: Bytes,
    pub lease: LeaseId,
    keys: Vec<Bytes>,
    /// If this is dropped while the command may still be applied, the guard stays until the pause ends.
    pub is_in_flight: bool,
}

impl Guards {
    /// For a command that may create `keys` in the queue `name`. A new guard gets `new_lease`.
    pub fn rely(self: &Arc<Self>, name: Bytes, keys: Vec<Bytes>, new_lease: LeaseId) -> Reliance {
        let mut guards = locked(&self.by_name);
        let new = Guard { lease: new_lease, commands: 0, keys: BTreeSet::new() };
        let guard = guards.entry(name.clone()).or_insert(new);
        guard.commands += 1;
        self.used.notify_one();
        Reliance { guards: self.clone(), name, lease: guard.lease, keys, is_in_flight: false }
    }

    /// Forgets the guards that hold nothing back, and returns their leases. `exists` must read the newest state at each call.
    pub fn take_idle(&self, exists: impl Fn(&[u8]) -> bool) -> Vec<LeaseId> {
        let is_idle = |_: &Bytes, guard: &mut Guard| {
            guard.keys.retain(|key| exists(key));
            guard.commands == 0 && guard.keys.is_empty()
        };
        locked(&self.by_name).extract_if(.., is_idle).map(|(_, guard)| guard.lease).collect()
    }

    /// Forgets all guards. Their leases end by themselves.
    pub fn clear(&self) {
        locked(&self.by_name).clear();
    }
}

impl Drop for Reliance {
    fn drop(&mut self) {
        let mut guards = locked(&self.guards.by_name);
        let guard = guards.get_mut(&self.name).filter(|it| it.lease == self.lease);
        if let Some(guard) = guard.filter(|_| !self.is_in_flight) {
            guard.commands -= 1;
            guard.keys.extend(self.keys.drain(..));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rely(guards: &Arc<Guards>, key: &'static str, new_lease: i64) -> Reliance {
        guards.rely("jobs".into(), vec![key.into()], LeaseId(new_lease))
    }

    #[test]
    fn a_guard_outlives_its_commands_and_their_keys_and_is_never_used_again() {
        let guards = Arc::<Guards>::default();
        let (first, second) = (rely(&guards, "jobs/a", 1), rely(&guards, "jobs/b", 2));
        assert_eq!([first.lease, second.lease], [LeaseId(1); 2]);
        drop(first);
        assert_eq!(guards.take_idle(|_| false), [], "the second is not applied yet");
        drop(second);
        assert_eq!(guards.take_idle(|key| key == b"jobs/b"), []);
        assert_eq!(guards.take_idle(|_| false), [LeaseId(1)]);
        assert_eq!(rely(&guards, "jobs/a", 3).lease, LeaseId(3));
    }

    #[test]
    fn a_command_without_an_outcome_keeps_its_guard() {
        let guards = Arc::<Guards>::default();
        rely(&guards, "jobs/a", 1).is_in_flight = true;
        assert_eq!(guards.take_idle(|_| false), []);
    }
}
