//! Reads the keys of one lease in short steps, so that entries are applied in the meantime.
//!
//! Each step corrects the keys that were read before by the records written since. So the result is that of the last step.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;

use super::Machine;
use holdfast_base::types::{LeaseId, Revision};
use holdfast_mvcc::HistoryPin;

const KEYS_PER_STEP: usize = 1_000;

pub struct LeaseKeys {
    id: LeaseId,
    keys: BTreeSet<Bytes>,
    /// The last key that was read, and the revision and history of that step.
    after: Option<(Bytes, i64, HistoryPin)>,
}

impl LeaseKeys {
    pub fn new(id: LeaseId) -> LeaseKeys {
        LeaseKeys { id, keys: BTreeSet::new(), after: None }
    }

    /// Whether lease `id` has more keys than one step reads.
    pub fn needs_steps(id: LeaseId, machine: &Machine) -> bool {
        machine.leases.get(id).is_some_and(|lease| lease.keys.len() > KEYS_PER_STEP)
    }

    /// Returns the keys once they are complete.
    pub fn step(&mut self, machine: &Machine) -> Option<BTreeSet<Bytes>> {
        let history = &machine.history;
        let revision = history.published();
        let start = match self.after.take().filter(|(.., pin)| pin.is_of(history)) {
            Some((last, since, _pin)) => {
                let written =
                    history.records(Revision::first_of(since + 1), Revision::last_of(revision));
                for record in written.filter(|record| record.key() <= &last[..]) {
                    match record.lease() == self.id {
                        true => self.keys.insert(Bytes::copy_from_slice(record.key())),
                        false => self.keys.remove(record.key()),
                    };
                }
                Bound::Excluded(last)
            }
            // The first step, or the first after a snapshot has replaced the state.
            None => {
                self.keys.clear();
                Bound::Unbounded
            }
        };
        let Some(lease) = machine.leases.get(self.id) else { return Some(BTreeSet::new()) };
        let mut rest = lease.keys.range((start, Bound::Unbounded));
        self.keys.extend(rest.by_ref().take(KEYS_PER_STEP).cloned());
        if rest.next().is_none() {
            return Some(std::mem::take(&mut self.keys));
        }
        self.after = self.keys.last().map(|last| (last.clone(), revision, history.pin()));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::testing::{Member, delete, grant, one, put_on};
    use holdfast_base::random::Random;

    #[test]
    fn the_keys_are_those_of_the_last_step() {
        let (mut random, mut member) = (Random::new(1), Member::new());
        let mut change = |member: &mut Member| {
            let key = random.below(8_000).to_string();
            member.apply(match random.below(8) {
                0 => Command::delete(delete(one(&key))),
                draw => Command::put(put_on(&key, "", if draw == 1 { 2 } else { 1 })),
            });
        };
        member.ok(grant(1, 60));
        member.ok(grant(2, 60));
        (0..8_000).for_each(|_| change(&mut member));
        let (mut scan, mut steps) = (LeaseKeys::new(LeaseId(1)), 0);
        let keys = loop {
            if let Some(keys) = scan.step(&member.machine) {
                break keys;
            }
            steps += 1;
            (0..500).for_each(|_| change(&mut member));
            member.ok(Command::Compact { revision: member.view().revision() });
            member.machine.scrub(usize::MAX, &mut Default::default());
            if steps == 2 {
                member.restart();
            }
        };
        assert!(steps >= 5, "{steps}");
        assert_eq!(keys, member.machine.leases().get(LeaseId(1)).unwrap().keys);
    }
}
