//! Warns of a store that fills up, raises alarm NOSPACE when it is full, and clears it when there is room again.
//!
//! The member that raised the alarm clears it, because only it has the limits that were reached. The leader does so for
//! a member that was removed or does not answer. The state machine refuses to clear an alarm of an operator or of an
//! earlier release this way (`state_machine/alarm.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::MemoryGuard;
use crate::compaction::when_full::DiskShortage;
use holdfast_base::memory::policy::Room;
use holdfast_base::memory::store_size::{NEARLY_FULL_PERCENT, percent};
use holdfast_base::sync::locked;
use holdfast_base::types::text::{byte_size, printable};
use holdfast_base::types::{CHANGE, MemberId};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Alarm, AlarmAction, AlarmKind, Command, Rejection, Reply};

const INTERVAL: Duration = Duration::from_secs(1);
/// The leader clears the alarm of a member that has not answered for this many election timeouts.
const ABSENT_TIMEOUTS: u32 = 10;
/// The warning is repeated only after the store was below this share of its limit.
const WARN_AGAIN_BELOW_PERCENT: u64 = 70;
/// The alarm ends when the refused write fits, but needs at least the first and at most the second share of the
/// limit to be free. So it neither returns with the next write, nor lasts because of a write that can never fit.
const ROOM_PERCENT: (u64, u64) = (5, 50);
/// The log names a user whose leases take this share of the store. Leases that have keys or sessions take less.
const LEAKED_LEASES_PERCENT: u64 = 50;

/// What this member remembers about a store that fills up. Locked while it compacts or changes the alarm.
#[derive(Debug, Default)]
pub(crate) struct Pressure {
    has_warned: bool,
    /// The size of the write that raised this member's alarm.
    refused_bytes: u64,
}

/// How much must be free to end an alarm that a write of `refused_bytes` has raised.
fn room_bytes(refused_bytes: u64, limit_bytes: u64) -> u64 {
    refused_bytes.clamp(percent(limit_bytes, ROOM_PERCENT.0), percent(limit_bytes, ROOM_PERCENT.1))
}

impl MemoryGuard {
    /// Returns when the store may grow by `growth_bytes` within `limit_bytes`, after a compaction if necessary.
    ///
    /// # Errors
    ///
    /// [`Rejection::NoSpace`] if it may not. That raises the alarm, unless only this write is too large.
    pub(crate) async fn make_room(
        &self,
        growth_bytes: u64,
        limit_bytes: u64,
    ) -> Result<(), Failure> {
        let mut pressure = self.pressure.lock().await;
        if self.replica.shared.space.is_alarmed() {
            return Err(Rejection::NoSpace.into());
        }
        let size = self.compactor.store_size();
        if size.used_bytes + growth_bytes <= limit_bytes {
            return Ok(());
        }
        if let Some(target_bytes) = size.fitting(growth_bytes, limit_bytes) {
            return self.compactor.compact_to(target_bytes, "store").await;
        }
        self.warn_if_nearly_full(&mut pressure);
        let (used_bytes, write_bytes, limit) =
            (size.used_bytes, growth_bytes, self.limit_name(limit_bytes));
        let free_bytes = room_bytes(growth_bytes, limit_bytes);
        if growth_bytes > free_bytes && size.needed_bytes() + free_bytes <= limit_bytes {
            tracing::warn!(
                used_bytes,
                write_bytes,
                limit_bytes,
                "refused a write that needs more than half of {limit}"
            );
        } else {
            tracing::warn!(
                target: CHANGE,
                used_bytes,
                write_bytes,
                limit_bytes,
                "a write would take the store beyond {limit}: raising alarm NOSPACE; {}",
                self.no_space_cure()
            );
            pressure.refused_bytes = growth_bytes;
            self.raise_no_space().await;
        }
        Err(Rejection::NoSpace.into())
    }

    /// Raises the alarm because the process takes more than `limit_bytes` of memory.
    pub(super) async fn on_memory_full(&self, limit_bytes: u64) {
        let mut pressure = self.pressure.lock().await;
        tracing::warn!(
            target: CHANGE,
            used_bytes = self.replica.used_bytes(),
            process_bytes = self.memory.measure().process_bytes,
            limit_bytes,
            "the process nearly fills the memory of this member: raising alarm NOSPACE; {}",
            self.no_space_cure()
        );
        pressure.refused_bytes = 0;
        self.raise_no_space().await;
    }

    async fn raise_no_space(&self) {
        let alarm = Alarm { member: self.replica.identity.member_id, kind: AlarmKind::NoSpace };
        let raise = self.router.call_as_server(Command::Alarm(AlarmAction::Raise(alarm)));
        if let Err(failure) = self.replica.with_timeout(raise).await {
            tracing::warn!(%failure, "raising alarm NOSPACE failed; the next write that exceeds the limit repeats it");
        }
    }

    fn limit_name(&self, limit_bytes: u64) -> &'static str {
        match self.replica.limits.quota_bytes == Some(limit_bytes) {
            true => "--quota-backend-bytes",
            false => "this member's memory for data",
        }
    }

    fn no_space_cure(&self) -> String {
        let free = match self.compactor.store_size().compacts {
            true => "delete keys",
            false => "compact the history, set --holdfast-compact-when-full",
        };
        let leases = self.leaked_leases().unwrap_or_default();
        format!(
            "{free} or raise the limit, and the alarm clears itself; `holdfast usage` shows what fills the store{leases}"
        )
    }

    /// A remark on a user whose leases take much of the store, because deleting keys does not free those.
    fn leaked_leases(&self) -> Option<String> {
        let machine = self.replica.machine();
        let (user, size_bytes) = machine.leases().largest_user()?;
        (size_bytes >= percent(machine.used_bytes(), LEAKED_LEASES_PERCENT)).then(|| {
            format!("; the leases of the user {} take {}", printable(user), byte_size(size_bytes))
        })
    }

    fn warn_if_nearly_full(&self, pressure: &mut Pressure) {
        let Some(limit_bytes) = self.expected_limit_bytes() else { return };
        let size = self.compactor.store_size();
        let share = match pressure.has_warned {
            true => WARN_AGAIN_BELOW_PERCENT,
            false => NEARLY_FULL_PERCENT,
        };
        let is_nearly_full = size.needed_bytes() >= percent(limit_bytes, share);
        if std::mem::replace(&mut pressure.has_warned, is_nearly_full) || !is_nearly_full {
            return;
        }
        let cure = match size.compacts {
            true => {
                " with live data: delete keys or raise the limit; `holdfast usage` shows what fills it"
            }
            false => ": compact the history, or set --holdfast-compact-when-full to have that done",
        };
        tracing::warn!(
            used_bytes = size.used_bytes,
            live_bytes = size.live_bytes,
            limit_bytes,
            "the store has reached {NEARLY_FULL_PERCENT} % of {}{cure}",
            self.limit_name(limit_bytes)
        );
    }

    /// Warns, compacts and clears the alarm when each is due. Runs as long as the member.
    pub(crate) async fn run_space_check(self: Arc<Self>) {
        let (mut absent_since, mut shortage) = (BTreeMap::new(), DiskShortage::default());
        loop {
            tokio::time::sleep(self.replica.time_to_tick(INTERVAL)).await;
            // Alarm CORRUPT refuses compactions.
            if self.replica.leader().is_none() || self.replica.machine().alarm_kinds().corrupt {
                continue;
            }
            let check = async {
                let mut pressure = self.pressure.lock().await;
                let memory = &self.memory;
                // Records may have been removed or pinned since the last entry.
                memory.record(&self.replica.machine());
                memory.update_expected_limit();
                self.warn_if_nearly_full(&mut pressure);
                locked(&memory.sample).is_leader = self.replica.role().leading.is_some();
                let decision = memory.decide_unless(|it| it.compaction.is_some());
                self.compactor.compact_as_decided(&decision).await?;
                self.compactor.compact_for_disk(&mut shortage).await?;
                let members = self.alarms_to_clear(&mut absent_since);
                self.clear_if_room(members, &mut pressure).await
            };
            if let Err(failure) = self.replica.with_timeout(check).await {
                tracing::debug!(%failure, "no space was freed in the store; trying again");
            }
        }
    }

    /// The members whose alarms this one is responsible for. `absent_since` is kept between calls.
    fn alarms_to_clear(&self, absent_since: &mut BTreeMap<MemberId, Duration>) -> Vec<MemberId> {
        let mut members: Vec<MemberId> = self.replica.machine().self_clearing_alarms().collect();
        let (me, now) = (self.replica.identity.member_id, self.replica.clock.monotonic());
        let leads = self.replica.role().leading.is_some();
        let is_absent = |member| leads && self.contacts.since(member).is_none();
        absent_since.retain(|member, _| members.contains(member) && is_absent(*member));
        let patience = ABSENT_TIMEOUTS * self.replica.limits.election_timeout;
        members.retain(|member| {
            *member == me
                || is_absent(*member)
                    && now >= *absent_since.entry(*member).or_insert(now) + patience
        });
        members
    }

    async fn clear_if_room(
        &self,
        members: Vec<MemberId>,
        pressure: &mut Pressure,
    ) -> Result<(), Failure> {
        if members.is_empty() {
            return Ok(());
        }
        // A member that has restarted may be looking at an old state.
        self.reader.read_barrier().await?;
        if !self.free_room(pressure.refused_bytes).await? {
            return self.compactor.drop_tombstones().await;
        }
        for member in members {
            let clear = AlarmAction::Clear(Alarm { member, kind: AlarmKind::NoSpace });
            let (used_bytes, limit_bytes) = (self.replica.used_bytes(), self.store_limit_bytes());
            if let Reply::Alarm(Some(_)) = self.router.call_as_server(Command::Alarm(clear)).await?
            {
                tracing::info!(target: CHANGE, used_bytes, limit_bytes, "cleared alarm NOSPACE: the store has free space");
            }
        }
        pressure.refused_bytes = 0;
        Ok(())
    }

    /// Whether store and process have room for the alarm to end. Compacts if that makes the room.
    async fn free_room(&self, refused_bytes: u64) -> Result<bool, Failure> {
        if let Some(limit_bytes) = self.store_limit_bytes() {
            let free_bytes = room_bytes(refused_bytes, limit_bytes);
            let lacks_room = || self.replica.used_bytes() + free_bytes > limit_bytes;
            if lacks_room()
                && let Some(target_bytes) =
                    self.compactor.store_size().freeing(free_bytes, limit_bytes)
            {
                self.compactor.compact_to(target_bytes, "store").await?;
            }
            if lacks_room() {
                return Ok(false);
            }
        }
        let decision = self.memory.decide_unless(|it| it.room < Room::Enough);
        Ok(decision.room == Room::Enough)
    }
}
