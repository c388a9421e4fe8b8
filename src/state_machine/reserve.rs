//! The reserve from which a full store still grants locks.
//!
//! It is open while NOSPACE is raised only by members themselves. An operator's alarm stops all growth, as in etcd.
//! The reserve has two parts of [`PART_BYTES`] each, because a lock takes room in two ways:
//!
//! | part | a user is charged for | until |
//! | --- | --- | --- |
//! | live | its new leases, sessions and places | as much of its leases, sessions and places has ended |
//! | history | the records that its locks write | a compaction has passed them |
//!
//! A record is followed by at most one tombstone, and may outlive a compaction. So the store grows by at most five parts.
//!
//! Each part is shared by *dynamic thresholds*, like the buffer of a switch: a user may have [`SHARE_FACTOR`] times what
//! stays free. The charges end when the members have cleared the alarm. They outlast a disarm, which makes no room.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::alarm::{Alarms, ROW_BYTES};
use super::apply::Edit;
use super::{ClusterVersion, Command, Fault, Machine, OWNERS_SINCE, Pair, codec, schema};
use holdfast_base::encoding;
use holdfast_mvcc::{Record, record_bytes};
use holdfast_sled_store::FlatBatch;

/// Enough for thousands of locks, while five parts fit into the memory that every member keeps spare.
const PART_BYTES: u64 = 8 << 20;
/// A user that is alone gets seven eighths, and three users at their limits still leave room for a dozen locks.
const SHARE_FACTOR: u64 = 7;
/// A compaction is due at this much history, well before any user's share of it ends.
const COMPACT_AT_BYTES: u64 = PART_BYTES / 2;
/// The newest history, which that compaction leaves for watchers.
const KEPT_BYTES: u64 = PART_BYTES / 4;
/// History is charged in runs of this size, so that the stored charge of a user stays short.
const RUN_BYTES: u64 = PART_BYTES / 32;
/// The value of a place whose job runs once. Such a job cannot start without writing its record. Without the lock, its
/// client waits for the end of the alarm; with it, the client would give up after a minute.
pub(super) const ONCE_VALUE: &[u8] = b"holdfast:once";

#[derive(Debug, Default)]
pub(super) struct Reserve {
    /// No charge is zero. Callers without a login have the empty name.
    by_user: BTreeMap<String, Charge>,
    /// The sums of all charges.
    live_bytes: u64,
    history_bytes: u64,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Charge {
    live_bytes: u64,
    /// Oldest first.
    history: Vec<Run>,
}

/// Consecutive records of one user.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Run {
    last_revision: i64,
    size_bytes: u64,
}

impl Charge {
    fn history_bytes(&self) -> u64 {
        self.history.iter().map(|run| run.size_bytes).fold(0, u64::saturating_add)
    }

    fn encode(&self) -> Vec<u8> {
        encoding::encode(self, 16 * (1 + self.history.len()))
    }
}

impl Reserve {
    pub fn is_open(alarms: &Alarms, version: ClusterVersion) -> bool {
        version.number >= OWNERS_SINCE && alarms.is_full_by_itself()
    }

    /// Whether `command` takes a lock, and fits into the shares of `user`.
    pub fn admits(&self, user: &str, command: &Command) -> bool {
        let growth_bytes = command.growth_bytes();
        let fits = |own_bytes: u64, all_bytes: u64| {
            let free_bytes = PART_BYTES.saturating_sub(all_bytes + growth_bytes);
            own_bytes + growth_bytes <= SHARE_FACTOR * free_bytes
        };
        let charge = self.by_user.get(user);
        command.may_use_reserve()
            && fits(charge.map_or(0, |it| it.live_bytes), self.live_bytes)
            && fits(charge.map_or(0, Charge::history_bytes), self.history_bytes)
    }

    /// Notes that a lease or a session of `user` has ended.
    pub fn refund_row(&mut self, user: &str, batch: &mut FlatBatch) {
        self.refund(user, ROW_BYTES, batch);
    }

    /// Notes that the place of `user` with this record has ended.
    pub fn refund_place(&mut self, user: &str, record: &Record, batch: &mut FlatBatch) {
        self.refund(user, record_bytes(record) + ROW_BYTES, batch);
    }

    /// Notes that a place of `user` with this label has ended.
    pub fn refund_label(&mut self, user: &str, label: &str, batch: &mut FlatBatch) {
        if !label.is_empty() {
            self.refund(user, label.len() as u64, batch);
        }
    }

    fn refund(&mut self, user: &str, bytes: u64, batch: &mut FlatBatch) {
        if self.by_user.get(user).is_some_and(|charge| charge.live_bytes > 0) {
            self.update(user, batch, |it| it.live_bytes = it.live_bytes.saturating_sub(bytes));
        }
    }

    /// Notes a compaction at `revision`.
    pub fn refund_history(&mut self, revision: i64, batch: &mut FlatBatch) {
        self.update_all(batch, |it| it.history.retain(|run| run.last_revision > revision));
    }

    pub fn clear(&mut self, batch: &mut FlatBatch) {
        self.update_all(batch, |charge| *charge = Charge::default());
    }

    fn update_all(&mut self, batch: &mut FlatBatch, change: impl Fn(&mut Charge)) {
        for user in Vec::from_iter(self.by_user.keys().cloned()) {
            self.update(&user, batch, &change);
        }
    }

    fn update(&mut self, user: &str, batch: &mut FlatBatch, change: impl FnOnce(&mut Charge)) {
        let mut charge = self.by_user.remove(user).unwrap_or_default();
        self.live_bytes -= charge.live_bytes;
        self.history_bytes -= charge.history_bytes();
        change(&mut charge);
        if charge == Charge::default() {
            batch.remove(schema::reserve_key(user));
        } else {
            batch.put(schema::reserve_key(user), charge.encode());
            self.insert(user, charge);
        }
    }

    fn insert(&mut self, user: &str, charge: Charge) {
        self.live_bytes += charge.live_bytes;
        self.history_bytes += charge.history_bytes();
        self.by_user.insert(user.to_owned(), charge);
    }

    /// Adds a stored charge.
    pub fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let corrupt = |reason: String| Fault::corrupt("the reserve for locks", reason);
        let user = str::from_utf8(&key[1..]).map_err(|_| codec::bad_key("reserve", key))?;
        let charge: Charge = encoding::decode(value).map_err(corrupt)?;
        // The sums must not overflow.
        if charge.live_bytes.max(charge.history_bytes()) > u64::from(u32::MAX) {
            return Err(corrupt("a charge exceeds it".to_owned()));
        }
        self.insert(user, charge);
        Ok(())
    }

    pub fn pairs(&self) -> impl Iterator<Item = Pair> {
        self.by_user.iter().map(|(user, charge)| (schema::reserve_key(user), charge.encode()))
    }
}

impl Edit<'_> {
    /// Charges for a new lease or session, if the entry uses the reserve.
    pub(super) fn charge_row(&mut self) {
        if self.uses_reserve {
            self.reserve.update(self.user, self.writer.batch(), |it| it.live_bytes += ROW_BYTES);
        }
    }

    /// Charges for the label of a new place, if the entry uses the reserve.
    pub(super) fn charge_label(&mut self, label: &str) {
        if self.uses_reserve && !label.is_empty() {
            self.reserve
                .update(self.user, self.writer.batch(), |it| it.live_bytes += label.len() as u64);
        }
    }

    /// Charges the user of a place for its new `record`, if the entry uses the reserve.
    pub(super) fn charge_place(&mut self, record: &Record, replaced: Option<&Record>) {
        if !self.uses_reserve {
            return;
        }
        let place = self.places.by_key.get(record.key());
        let user = place.map_or(self.user, |place| &place.names.user);
        if let Some(replaced) = replaced {
            self.reserve.refund_place(user, replaced, self.writer.batch());
        }
        self.reserve.update(user, self.writer.batch(), |charge| {
            charge.live_bytes += record_bytes(record) + ROW_BYTES;
            let unfinished = charge.history.pop_if(|run| run.size_bytes < RUN_BYTES);
            let size_bytes = unfinished.map_or(0, |run| run.size_bytes) + record_bytes(record);
            charge.history.push(Run { last_revision: record.mod_revision().main, size_bytes });
        });
    }
}

impl Machine {
    /// Whether NOSPACE is raised, and locks are granted from the reserve.
    pub fn is_reserve_open(&self) -> bool {
        Reserve::is_open(&self.alarms, self.version)
    }

    /// Whether `command` of `user` would now be applied from the reserve.
    pub fn reserve_admits(&self, user: &str, command: &Command) -> bool {
        self.is_reserve_open() && self.reserve.admits(user, command)
    }

    /// The revision to compact at, if history is about to use up the reserve.
    pub fn compaction_for_reserve(&self) -> Option<i64> {
        let mut left_bytes = self.reserve.history_bytes;
        if left_bytes < COMPACT_AT_BYTES {
            return None;
        }
        let mut runs = Vec::from_iter(self.reserve.by_user.values().flat_map(|it| &it.history));
        runs.sort_by_key(|run| run.last_revision);
        runs.into_iter().find_map(|run| {
            left_bytes -= run.size_bytes;
            (left_bytes <= KEPT_BYTES).then_some(run.last_revision)
        })
    }
}
