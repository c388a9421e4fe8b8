//! Expires leases.
//!
//! The leader proposes the end of a lease once its own clock has passed the deadline. The proposal names the last
//! renewal that the leader has applied, so it has no effect if the lease was renewed in the meantime.

use std::sync::Arc;
use std::time::Duration;

use crate::machine::{Command, ExpiredLease};
use crate::node::{Node, until_true};
use crate::types::Timestamp;

/// The maximum of leases that expire in one entry.
const EXPIRED_PER_ENTRY: usize = 1000;
/// No further lease expires in an entry that deletes this many keys, so that other entries are not held up for long.
const EXPIRED_KEYS_PER_ENTRY: usize = 10_000;
/// How far cluster time may lag behind the leader's clock while leases exist. A change of leader can extend leases by
/// this time.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// The resolution of cluster time.
const RESOLUTION: Duration = Duration::from_millis(1);

/// The pause after a failed proposal, and the shortest one while the leader's clock is stopped.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

impl Node {
    /// Expires leases while this member leads. Runs as long as the member.
    pub(in crate::node) async fn run_lease_expiry(self: Arc<Self>) {
        let mut role = self.shared.role.subscribe();
        let mut stopping = self.stopping.subscribe();
        loop {
            let now = *role.borrow_and_update();
            let due = match now.leading {
                None => Due::Later(None),
                Some(leading) => self.due(leading.now(self.clock.as_ref())),
            };
            let (command, pause) = match due {
                Due::Expired(leases) => {
                    (Some(Command::LeaseExpire { term: now.term, leases }), None)
                }
                Due::Tick => (Some(Command::Tick), None),
                Due::Later(pause)
                    if now.leading.is_some_and(|it| it.is_running(self.clock.as_ref())) =>
                {
                    (None, pause)
                }
                Due::Later(pause) => (None, pause.map(|pause| pause.max(RETRY_PAUSE))),
            };
            if let Some(command) = command {
                // After a failure, the next iteration proposes the same again.
                if let Err(failure) = self.propose(None, command).await {
                    tracing::debug!(%failure, "proposing the expiry of leases or a tick failed; retrying");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                continue;
            }
            let sleep = async {
                match pause {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = sleep => {}
                () = self.shared.lessor.notified() => {}
                changed = role.changed() => if changed.is_err() { return },
                () = until_true(&mut stopping) => return,
            }
        }
    }

    fn due(&self, now: Timestamp) -> Due {
        let machine = self.machine();
        let leases = machine.leases();
        if machine.alarm_kinds().corrupt {
            // No lease expires until the alarm is cleared, which wakes the lessor.
            return match now.since(machine.now()) {
                behind if leases.is_empty() || behind < TICK_INTERVAL => {
                    let left = TICK_INTERVAL.saturating_sub(behind);
                    Due::Later((!leases.is_empty()).then_some(left))
                }
                _ => Due::Tick,
            };
        }
        let mut keys = 0;
        let expired: Vec<ExpiredLease> = leases
            .iter_by_deadline()
            .take_while(|(_, lease)| has_passed(lease.deadline, now))
            .take(EXPIRED_PER_ENTRY)
            .take_while(|(_, lease)| {
                keys += lease.keys.len();
                keys - lease.keys.len() < EXPIRED_KEYS_PER_ENTRY
            })
            .map(|(id, lease)| ExpiredLease { id, renewed_at_index: lease.renewed_at_index })
            .collect();
        if !expired.is_empty() {
            return Due::Expired(expired);
        }
        let Some((_, next)) = leases.iter_by_deadline().next() else { return Due::Later(None) };
        let behind = now.since(machine.now());
        if behind >= TICK_INTERVAL {
            return Due::Tick;
        }
        let left = next.deadline.since(now) + RESOLUTION;
        Due::Later(Some(left.min(TICK_INTERVAL - behind)))
    }
}

/// Whether the whole millisecond of `deadline` has passed.
///
/// A timestamp is rounded down to a millisecond. With a plain comparison, a lease that is renewed late in one
/// millisecond and expires early in another would live up to a millisecond less than its TTL.
fn has_passed(deadline: Timestamp, now: Timestamp) -> bool {
    now >= deadline.plus(RESOLUTION)
}

/// What the leader has to propose now.
enum Due {
    Expired(Vec<ExpiredLease>),
    Tick,
    /// Nothing is due for this long. `None` if there are no leases or this member is not the leader.
    Later(Option<Duration>),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::{Clock, ManualClock};
    use crate::node::leadership::role::RoleTracker;
    use crate::types::MemberId;

    #[test]
    fn no_lease_ends_before_its_whole_time_has_passed() {
        const TTL: Duration = Duration::from_secs(2);
        let clock = Arc::new(ManualClock::default());
        let tracker = RoleTracker::new(MemberId(1), clock.clone());
        tracker.on_raft(1, Some(MemberId(1)), Timestamp(0));
        tracker.on_applied(1, Timestamp(0));
        tracker.on_quorum(Duration::ZERO, 2 * TTL);
        let leading = tracker.get().leading.expect("promoted");

        clock.advance(Duration::from_micros(900));
        let (renewed_at, deadline) = (clock.monotonic(), leading.now(clock.as_ref()).plus(TTL));
        while !has_passed(deadline, leading.now(clock.as_ref())) {
            clock.advance(Duration::from_micros(100));
        }
        let lived = clock.monotonic() - renewed_at;
        assert!(lived >= TTL, "{lived:?}");
        assert!(lived <= TTL + RESOLUTION, "{lived:?}");
    }
}
