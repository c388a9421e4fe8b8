//! Alarms: conditions that stop writes until an operator clears them.
//!
//! An alarm is raised for one member and applies to all, because a write that one member cannot store must
//! not happen on any. It is a command like any other, so all members start to refuse writes at the same
//! entry, including writes that were proposed before the alarm and are applied after it.
//!
//! | alarm | refuses | allows |
//! | --- | --- | --- |
//! | [`AlarmKind::NoSpace`] | what makes the store larger | deletes, compaction, renewals, the end of leases, and repeated lock calls |
//! | [`AlarmKind::Corrupt`] | every change of keys, leases and history | renewals of leases |
//! | [`AlarmKind::Diverged`] | nothing | everything: the majority agrees, and the other member has stopped |

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::apply::Edit;
use super::{Command, Enqueue, Machine, Record, Rejection, Reply, queue_key, schema};
use crate::types::MemberId;

/// The maximum number of raised alarms. Clients can raise them for any member id.
const MAX_ALARMS: usize = 1_000;

/// The cluster version from which NOSPACE does not refuse a [repeated call](Command::repeats_place).
const REPEAT_WITHOUT_SPACE_SINCE: u32 = 2;

/// The size that [`Machine::used_bytes`] counts for each lease and each row of the other small tables.
pub(super) const ROW_BYTES: u64 = 256;

/// What is wrong. The order is part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlarmKind {
    /// The store has grown beyond the quota.
    NoSpace,
    /// The members' states differ, and no majority of them agrees.
    Corrupt,
    /// This member's state differs from that of the majority. Clients see it as CORRUPT. A member never has
    /// both `Corrupt` and `Diverged` raised. Since cluster version 1.
    Diverged,
}

/// An alarm and the member that it was raised for. As in etcd, the id need not belong to an existing member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Alarm {
    pub member: MemberId,
    pub kind: AlarmKind,
}

/// What an entry does to the alarms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlarmAction {
    /// Raises the alarm, unless it is raised already.
    Raise(Alarm),
    Clear(Alarm),
    /// Restarts the [`Digest`](super::Digest) after this entry. Members compare digests to detect different
    /// states.
    BeginDigest,
}

/// The alarms that are raised.
#[derive(Debug, Default, Clone)]
pub(super) struct Alarms {
    pub raised: BTreeSet<Alarm>,
}

impl Alarms {
    pub fn any(&self, kind: AlarmKind) -> bool {
        self.raised.iter().any(|alarm| alarm.kind == kind)
    }

    pub fn kinds(&self) -> AlarmKinds {
        AlarmKinds { no_space: self.any(AlarmKind::NoSpace), corrupt: self.any(AlarmKind::Corrupt) }
    }
}

/// Which kinds of alarms are raised, for any member.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct AlarmKinds {
    pub no_space: bool,
    pub corrupt: bool,
}

impl AlarmKinds {
    /// Returns the rejection for `command` if one of these alarm kinds blocks it.
    pub fn refusal(self, command: &Command) -> Option<Rejection> {
        if self.corrupt && command.changes_data() {
            Some(Rejection::Corrupt)
        } else if self.no_space && command.growth_bytes() > 0 {
            Some(Rejection::NoSpace)
        } else {
            None
        }
    }
}

impl Command {
    /// Whether this is a lock call or campaign that finds its key and leaves it unchanged, as when a holder
    /// reconnects. It adds only its claim, of which a key has a bounded number. `get` reads a key.
    pub(crate) fn repeats_place(&self, get: impl FnOnce(&[u8]) -> Option<Record>) -> bool {
        let Command::JoinWithClaim(join) = self else { return false };
        let Enqueue { name, lease, value, rewrite } = join.enqueue();
        get(&queue_key(name, *lease)).is_some_and(|record| !rewrite || record.value() == value)
    }
}

impl Edit<'_> {
    /// Returns the rejection for `command` if a raised alarm blocks it.
    pub(super) fn alarm_refusal(&self, command: &Command) -> Option<Rejection> {
        if self.alarms.raised.is_empty() {
            return None;
        }
        let rejection = self.alarms.kinds().refusal(command)?;
        let is_exempt = rejection == Rejection::NoSpace
            && self.version.number >= REPEAT_WITHOUT_SPACE_SINCE
            && command.repeats_place(|key| self.writer.get(key));
        (!is_exempt).then_some(rejection)
    }

    pub(super) fn alarm(&mut self, action: AlarmAction) -> Result<Reply, Rejection> {
        Ok(match action {
            AlarmAction::Raise(alarm) => {
                let raised = &self.alarms.raised;
                let corrupt = Alarm { kind: AlarmKind::Corrupt, ..alarm };
                if alarm.kind == AlarmKind::Diverged && raised.contains(&corrupt) {
                    return Ok(Reply::Alarm(Some(corrupt)));
                }
                if raised.len() >= MAX_ALARMS && !raised.contains(&alarm) {
                    return Err(Rejection::TooManyAlarms(MAX_ALARMS));
                }
                if alarm.kind == AlarmKind::Corrupt {
                    self.clear_alarm(Alarm { kind: AlarmKind::Diverged, ..alarm });
                }
                if self.alarms.raised.insert(alarm) {
                    self.writer.batch().put(schema::alarm_key(alarm), []);
                }
                Reply::Alarm(Some(alarm))
            }
            AlarmAction::Clear(alarm) => {
                let mut was_raised = self.clear_alarm(alarm);
                if alarm.kind == AlarmKind::Corrupt {
                    was_raised |= self.clear_alarm(Alarm { kind: AlarmKind::Diverged, ..alarm });
                }
                Reply::Alarm(was_raised.then_some(alarm))
            }
            AlarmAction::BeginDigest => Reply::Done,
        })
    }

    /// Returns whether the alarm was raised.
    fn clear_alarm(&mut self, alarm: Alarm) -> bool {
        let was_raised = self.alarms.raised.remove(&alarm);
        if was_raised {
            self.writer.batch().remove(schema::alarm_key(alarm));
        }
        was_raised
    }
}

impl Machine {
    /// The raised alarms, ordered by member.
    pub fn alarms(&self) -> impl Iterator<Item = Alarm> {
        self.alarms.raised.iter().copied()
    }

    /// Which kinds of alarms are raised.
    pub fn alarm_kinds(&self) -> AlarmKinds {
        self.alarms.kinds()
    }

    /// The size of keys, history, leases and small tables, in bytes. It is equal on all members that have
    /// applied the same entries, and does not depend on how much garbage each has removed.
    pub fn used_bytes(&self) -> u64 {
        self.space.used_bytes() + self.rows_bytes()
    }

    /// The part of [`Machine::used_bytes`] that is not history.
    pub(super) fn rows_bytes(&self) -> u64 {
        let places = &self.places;
        let places = places.by_key.len() + places.claims.len() + places.forced.len();
        let rows = self.leases.len() + self.members.len() + places + self.auth.rows();
        rows as u64 * ROW_BYTES
    }
}
