//! Alarms: conditions that stop writes until they are cleared.
//!
//! An alarm is raised for one member and applies to all, because a write that one member cannot store must
//! not happen on any. It is a command like any other, so all members start to refuse writes at the same
//! entry, including writes that were proposed before the alarm and are applied after it.
//!
//! | alarm | refuses | allows |
//! | --- | --- | --- |
//! | [`AlarmKind::NoSpace`] | what makes the store larger | deletes, compaction, renewals, the end of leases, repeated lock calls, and locks from the [reserve](super::reserve) |
//! | [`AlarmKind::Corrupt`] | every change of keys, leases and history | renewals of leases |
//! | [`AlarmKind::Diverged`] | nothing | everything: the majority agrees, and the other member has stopped |
//!
//! From cluster version 2 on, a NOSPACE alarm that a member raises on its own is *self-clearing*. Members can clear
//! only those on their own. So the alarms of operators and of earlier releases stay, whatever entries race.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::apply::Edit;
use super::{Command, CommandEntry, Join, Machine, Rejection, Reply, schema};
use holdfast_base::types::MemberId;
use holdfast_mvcc::Record;

/// The maximum number of raised alarms. Clients can raise them for any member id.
const MAX_ALARMS: usize = 1_000;

/// The cluster version from which NOSPACE does not refuse a [repeated call](Command::repeats_place).
const REPEAT_WITHOUT_SPACE_SINCE: u32 = 2;

/// The cluster version from which an alarm can be self-clearing.
pub const SELF_CLEARING_SINCE: u32 = 2;

/// The stored value of a self-clearing alarm. That of other alarms is empty.
const SELF_CLEARING: [u8; 1] = [1];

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

impl AlarmKind {
    /// etcd's name of the alarm.
    pub fn name(self) -> &'static str {
        match self {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt | AlarmKind::Diverged => "CORRUPT",
        }
    }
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
    /// A subset of `raised`.
    self_clearing: BTreeSet<Alarm>,
}

impl Alarms {
    /// Adds a stored alarm.
    pub fn load(&mut self, alarm: Alarm, value: &[u8]) {
        self.raised.insert(alarm);
        if value == SELF_CLEARING {
            self.self_clearing.insert(alarm);
        }
    }

    /// The stored value of a raised alarm.
    pub fn value(&self, alarm: Alarm) -> &'static [u8] {
        if self.self_clearing.contains(&alarm) { &SELF_CLEARING } else { &[] }
    }

    pub fn any(&self, kind: AlarmKind) -> bool {
        self.raised.iter().any(|alarm| alarm.kind == kind)
    }

    /// Whether NOSPACE is raised, and all alarms that refuse writes are self-clearing.
    pub fn is_full_by_itself(&self) -> bool {
        let mut others = self.raised.difference(&self.self_clearing);
        !self.self_clearing.is_empty() && others.all(|alarm| alarm.kind == AlarmKind::Diverged)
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
    pub fn repeats_place(&self, get: impl FnOnce(&[u8]) -> Option<Record>) -> bool {
        let Command::Join(join @ Join { claim: Some(_), .. }) = self else { return false };
        get(&join.key()).is_some_and(|record| !join.rewrite || record.value() == join.value)
    }

    /// Whether this is a downgrade that a full store allows, because it advances a queue like a release.
    pub fn is_downgrade(&self, get: impl FnOnce(&[u8]) -> Option<Record>) -> bool {
        /// Each one writes the value of its place again.
        const MAX_VERSION: i64 = 8;
        let Command::Session(super::SessionCommand {
            lease,
            action: super::SessionAction::Relax(relax),
            ..
        }) = self
        else {
            return false;
        };
        if holdfast_base::mutant::is("downgrade-needs-space") {
            return false;
        }
        get(&relax.key(*lease)).is_none_or(|record| record.version() <= MAX_VERSION)
    }
}

impl Edit<'_> {
    pub(super) fn alarm(&mut self, action: AlarmAction) -> Result<Reply, Rejection> {
        let is_automatic = |alarm: Alarm| {
            self.is_by_server
                && alarm.kind == AlarmKind::NoSpace
                && self.version.number >= SELF_CLEARING_SINCE
        };
        Ok(match action {
            AlarmAction::Clear(alarm)
                if is_automatic(alarm) && !self.alarms.self_clearing.contains(&alarm) =>
            {
                Reply::Alarm(None)
            }
            AlarmAction::Raise(alarm) => {
                let (raised, is_automatic) = (&self.alarms.raised, is_automatic(alarm));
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
                let is_new = self.alarms.raised.insert(alarm);
                // An operator can take over a member's alarm, but not the other way round.
                let is_changed = match is_automatic {
                    true => is_new && self.alarms.self_clearing.insert(alarm),
                    false => self.alarms.self_clearing.remove(&alarm),
                };
                if is_new || is_changed {
                    self.writer.batch().put(schema::alarm_key(alarm), self.alarms.value(alarm));
                }
                Reply::Alarm(Some(alarm))
            }
            AlarmAction::Clear(alarm) => {
                let has_room = is_automatic(alarm);
                let mut was_raised = self.clear_alarm(alarm);
                if has_room && !self.alarms.any(AlarmKind::NoSpace) {
                    self.reserve.clear(self.writer.batch());
                }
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
            self.alarms.self_clearing.remove(&alarm);
            self.writer.batch().remove(schema::alarm_key(alarm));
        }
        was_raised
    }
}

impl Machine {
    /// Returns whether `entry` is applied from the reserve of a full store, or its rejection if a raised alarm blocks it.
    pub(super) fn check_alarms(&self, entry: &CommandEntry) -> Result<bool, Rejection> {
        if self.alarms.raised.is_empty() {
            return Ok(false);
        }
        let command = &entry.command;
        let Some(rejection) = self.alarms.kinds().refusal(command) else { return Ok(false) };
        let (version, get) = (self.version.number, |key: &[u8]| self.keys.get(key));
        let is_exempt = rejection == Rejection::NoSpace
            && (version >= REPEAT_WITHOUT_SPACE_SINCE && command.repeats_place(get)
                || version >= super::LASTING_SESSIONS_SINCE && command.is_downgrade(get));
        if is_exempt {
            return Ok(false);
        }
        if self.reserve_admits(entry.user(), command) { Ok(true) } else { Err(rejection) }
    }

    /// The raised alarms, ordered by member.
    pub fn alarms(&self) -> impl Iterator<Item = Alarm> {
        self.alarms.raised.iter().copied()
    }

    /// The members whose NOSPACE alarm is self-clearing.
    pub fn self_clearing_alarms(&self) -> impl Iterator<Item = MemberId> {
        self.alarms.self_clearing.iter().map(|alarm| alarm.member)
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

    /// What [`Machine::used_bytes`] would be without any overwritten record and any tombstone.
    pub fn live_bytes(&self) -> u64 {
        self.space.live_bytes() + self.rows_bytes()
    }

    /// The oldest revision at which a compaction leaves at most `target_bytes` in use, or else the newest one. `None`
    /// if no compaction is needed or possible.
    pub fn compaction_leaving(&self, target_bytes: u64) -> Option<i64> {
        let excess_bytes = self.used_bytes().checked_sub(target_bytes).filter(|it| *it > 0)?;
        self.history.revision_freeing(excess_bytes, &self.space)
    }

    /// Whether [`Command::DropTombstones`] would free anything.
    pub fn has_compacted_tombstones(&self) -> bool {
        let revision = self.history.published();
        self.history.compacted() == revision && self.space.has_tombstones_of(revision)
    }

    /// The part of [`Machine::used_bytes`] that is not history.
    pub(super) fn rows_bytes(&self) -> u64 {
        let places = &self.places;
        let places = places.by_key.len() + places.claims.len() + places.forced.len();
        let leases = self.leases.len() + self.sessions.by_lease.len();
        let rows = leases + self.members.len() + places + self.auth.rows();
        rows as u64 * ROW_BYTES
            + self.places.label_bytes
            + self.auth.counted_bytes()
            + self.receipts.used_bytes()
    }
}
