//! Checks commands against the alarms, the quota and the memory of this member before they are proposed.
//!
//! A command that exceeds the quota or the memory waits for a compaction, or raises alarm NOSPACE
//! (`memory/no_space.rs`). Each member has its own limits, so the replicated state must not depend on them, except for the alarm.
//!
//! The state machine itself enforces the alarms, at the same entry on every member. The check here only keeps commands
//! that it would reject out of the log. Commands that are in flight when the alarm is raised can still exceed the
//! limits: at most the calls that may be open (`proposals/calls.rs`).
//!
//! Locks pass the alarm within their reserve (`state_machine/reserve.rs`), and wait for a compaction when history fills that.

use std::sync::Arc;

use tokio_util::task::AbortOnDropHandle;

use super::MemoryGuard;
use holdfast_raft::replica::Failure;
use holdfast_raft::replica::space::Space;
use holdfast_state_machine::{Command, Cost, Principal, Rejection};

/// What a client receives for `failure`. Without the alarm, a limit that `is_local` must not pass for a full store,
/// because another member may accept the write.
fn reported(space: &Space, failure: Failure, is_local: bool) -> Failure {
    let is_misleading = failure == Rejection::NoSpace.into() && is_local && !space.is_alarmed();
    if is_misleading { Failure::TooManyRequests } else { failure }
}

/// Why `command`, which adds `growth_bytes`, must not be proposed, or `None`. The store may grow to `limit_bytes`.
fn obstacle(
    space: &Space,
    command: &Command,
    growth_bytes: u64,
    limit_bytes: Option<u64>,
) -> Option<Obstacle> {
    let alarms = space.alarm_kinds();
    // The state machine itself lets users and roles grow.
    let is_full = (alarms.no_space && growth_bytes > 0).then_some(Rejection::NoSpace);
    if let Some(rejection) = alarms.refusal(command).or(is_full) {
        return Some(Obstacle::Alarm(rejection));
    }
    let limit_bytes = limit_bytes?;
    let full = growth_bytes > 0 && space.used_bytes() + growth_bytes > limit_bytes;
    full.then_some(Obstacle::Quota { limit_bytes })
}

/// Why a command is not proposed.
#[derive(Debug, PartialEq, Eq)]
enum Obstacle {
    Alarm(Rejection),
    /// The quota, or the memory of this member.
    Quota {
        limit_bytes: u64,
    },
}

/// Runs `work`, which locks `pressure`, outside the caller's flow. Otherwise each write of a flood would keep that lock until
/// its next turn, and other clients would wait for seconds.
async fn as_member(
    work: impl Future<Output = Result<(), Failure>> + Send + 'static,
) -> Result<(), Failure> {
    AbortOnDropHandle::new(tokio::spawn(work)).await.map_err(|_| Failure::Stopping)?
}

impl MemoryGuard {
    /// Whether the store is below its limit, and no alarm forbids it to grow.
    pub fn has_room(&self) -> bool {
        self.has_space(&Command::Tick, Cost { growth_bytes: 1, ..Cost::default() })
    }

    /// Whether [`MemoryGuard::check_space`] accepts `command` at once.
    pub(crate) fn has_space(&self, command: &Command, cost: Cost) -> bool {
        obstacle(&self.replica.shared.space, command, cost.growth_bytes, self.store_limit_bytes())
            .is_none()
    }

    /// Refuses `command` if an alarm forbids it, or if it exceeds the quota or the memory of this member
    /// and no compaction makes room. The latter raises alarm NOSPACE. A lock may then use the reserve.
    pub(crate) async fn check_space(
        self: &Arc<Self>,
        principal: Option<&Principal>,
        command: &Command,
        cost: Cost,
    ) -> Result<(), Failure> {
        if self.has_space(command, cost) {
            return Ok(());
        }
        // Boxed, so that the future of every write stays small.
        Box::pin(async {
            if self.fits_reserve(principal, command).await? {
                return Ok(());
            }
            let checked = self.check_limits(command, cost).await;
            // That may have raised the alarm, or caught up with it.
            let is_full = checked == Err(Rejection::NoSpace.into());
            if is_full && self.fits_reserve(principal, command).await? { Ok(()) } else { checked }
        })
        .await
    }

    /// Whether the reserve is open and has room for `command`, after a compaction if one is due and allowed.
    async fn fits_reserve(
        self: &Arc<Self>,
        principal: Option<&Principal>,
        command: &Command,
    ) -> Result<bool, Failure> {
        if !command.may_use_reserve() || !self.replica.machine().is_reserve_open() {
            return Ok(false);
        }
        let is_due = self.replica.machine().compaction_for_reserve().is_some();
        if is_due && self.compactor.store_size().compacts {
            let compaction = as_member(self.clone().compact_for_reserve());
            self.replica.with_timeout(compaction).await?;
        }
        let user = match principal {
            Some(Principal::User { name, .. }) => name,
            Some(Principal::Server) | None => "",
        };
        Ok(self.replica.machine().reserve_admits(user, command))
    }

    async fn compact_for_reserve(self: Arc<Self>) -> Result<(), Failure> {
        let _pressure = self.pressure.lock().await;
        let Some(revision) = self.replica.machine().compaction_for_reserve() else { return Ok(()) };
        match self.router.call_as_server(Command::Compact { revision }).await {
            Ok(_) => {
                self.replica.meters().space_compactions.increment();
                tracing::info!(revision, "compacted the oldest history to free space for locks");
                Ok(())
            }
            // A client or another member was faster.
            Err(Failure::Rejected(Rejection::Compacted { .. })) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// [`MemoryGuard::check_space`] without the reserve, for a command that is not accepted at once.
    async fn check_limits(self: &Arc<Self>, command: &Command, cost: Cost) -> Result<(), Failure> {
        let (space, limit_bytes) = (&self.replica.shared.space, self.store_limit_bytes());
        // The local state may be stale: the client may already have cleared the alarm or compacted through
        // another member. Catch up before refusing it.
        self.reader.read_barrier().await?;
        match obstacle(space, command, cost.growth_bytes, limit_bytes) {
            None => Ok(()),
            // The state machine decides: it refuses this in earlier cluster versions while the alarm is raised.
            Some(Obstacle::Alarm(Rejection::NoSpace) | Obstacle::Quota { .. })
                if self.needs_no_space(command) =>
            {
                self.check_copies(cost.growth_bytes)
            }
            Some(Obstacle::Alarm(rejection)) => Err(rejection.into()),
            Some(Obstacle::Quota { limit_bytes }) => {
                let (guard, growth_bytes) = (self.clone(), cost.growth_bytes);
                let made =
                    as_member(async move { guard.make_room(growth_bytes, limit_bytes).await })
                        .await;
                let is_follower = self.replica.role().leading.is_none();
                let is_memory = self.replica.limits.quota_bytes != Some(limit_bytes);
                made.map_err(|failure| reported(space, failure, is_follower && is_memory))
            }
        }
    }

    /// [`Command::repeats_place`] or [`Command::is_downgrade`], in the state of this member. They pass the quota, so
    /// only the memory of the process limits their claims and copies.
    pub(crate) fn needs_no_space(&self, command: &Command) -> bool {
        let get = |key: &[u8]| self.replica.view().get(key);
        command.repeats_place(get) || command.is_downgrade(get)
    }

    /// Whether this member compacts before the store, the memory or the disk is full.
    pub(crate) fn compacts(&self) -> bool {
        self.compactor.store_size().compacts
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use std::sync::atomic::Ordering;

    use super::*;
    use holdfast_base::types::LeaseId;
    use holdfast_mvcc::Put;
    use holdfast_state_machine::AuthChange;

    fn put(value_bytes: usize) -> Command {
        Command::put(Put {
            key: Bytes::from_static(b"k"),
            value: Some(vec![0; value_bytes].into()),
            lease: Some(LeaseId::NONE),
            prev_kv: false,
        })
    }

    #[test]
    fn a_local_shortage_is_a_full_store_only_with_the_alarm() {
        let (space, full) = (Space::default(), || Failure::from(Rejection::NoSpace));
        assert_eq!(reported(&space, full(), true), Failure::TooManyRequests);
        assert_eq!(reported(&space, full(), false), full());
        assert_eq!(reported(&space, Failure::Stopping, true), Failure::Stopping);
        space.no_space.store(true, Ordering::Relaxed);
        assert_eq!(reported(&space, full(), true), full());
    }

    #[test]
    fn the_quota_refuses_growth_beyond_it_and_allows_freeing_space() {
        let space = Space::default();
        let quota_bytes = put(100).growth_bytes() + 1_000;
        space.used_bytes.store(1_000, Ordering::Relaxed);
        let quota = Some(quota_bytes);
        let obstacle = |it: Command, quota| super::obstacle(&space, &it, it.growth_bytes(), quota);
        assert_eq!(obstacle(put(100), quota), None);
        assert_eq!(obstacle(put(101), quota), Some(Obstacle::Quota { limit_bytes: quota_bytes }));
        assert_eq!(obstacle(put(101), None), None);
        space.used_bytes.store(u64::MAX / 2, Ordering::Relaxed);
        assert_eq!(obstacle(Command::Compact { revision: 5 }, quota), None);
        assert_eq!(obstacle(Command::revoke(LeaseId(1)), quota), None);
    }

    #[test]
    fn the_alarm_refuses_a_role_only_if_it_counts_against_the_quota() {
        let (space, add) =
            (Space::default(), Command::Auth(AuthChange::RoleAdd { name: "r".into() }));
        space.no_space.store(true, Ordering::Relaxed);
        assert_eq!(super::obstacle(&space, &add, 0, None), None);
        assert_eq!(
            super::obstacle(&space, &add, 1, None),
            Some(Obstacle::Alarm(Rejection::NoSpace))
        );
    }
}
