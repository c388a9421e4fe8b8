//! Expires leases.
//!
//! The leader proposes the end of a lease once its own clock has passed the deadline. The proposal names the last
//! renewal that the leader has applied, so it has no effect if the lease was renewed in the meantime.
//!
//! Deleting the keys of very many leases takes seconds. So if one entry cannot do it, the requests of sessions that
//! others wait for go first. At most every other entry does that, so new waiters cannot keep leases from ending.

use std::sync::Arc;
use std::time::Duration;

use super::Leases;
use holdfast_base::sync::until_true;
use holdfast_base::types::{LeaseId, Timestamp};
use holdfast_state_machine::{Command, ExpiredLease, Lease, Machine};

/// The maximum of leases that expire in one entry, or of requests.
const EXPIRED_PER_ENTRY: usize = 1000;
/// No further lease expires in an entry that deletes this many keys, so that other entries are not held up for long.
const EXPIRED_KEYS_PER_ENTRY: usize = 2_000;
/// How many expired leases are searched for requests that others wait for.
const SEARCHED_LEASES: usize = 10_000;
/// How far cluster time may lag behind the leader's clock while leases exist. A change of leader can extend leases by
/// this time.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// The resolution of cluster time.
const RESOLUTION: Duration = Duration::from_millis(1);

/// The pause after a failed proposal, and the shortest one while the leader's clock is stopped.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

impl Leases {
    /// Expires leases while this member leads. Runs as long as the member.
    pub(crate) async fn run_lease_expiry(self: Arc<Self>) {
        let mut role = self.replica.watch_role();
        let mut stopping = self.replica.stopping();
        let mut expiries = Expiries::default();
        loop {
            let now = *role.borrow_and_update();
            let due = match now.leading {
                None => Due::Later(None),
                Some(leading) => {
                    self.due(&mut expiries, now.term, leading.now(self.replica.clock.as_ref()))
                }
            };
            let (command, pause) = match due {
                Due::Expiry(command) => (Some(command), None),
                Due::Tick => (Some(Command::Tick), None),
                Due::Later(pause)
                    if now.leading.is_some_and(|it| it.is_running(self.replica.clock.as_ref())) =>
                {
                    (None, pause)
                }
                Due::Later(pause) => (None, pause.map(|pause| pause.max(RETRY_PAUSE))),
            };
            if let Some(command) = command {
                // After a failure, the next iteration proposes the same again.
                if let Err(failure) = self.proposer.propose(None, command).await {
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
                () = self.lessor.notified() => {}
                changed = role.changed() => if changed.is_err() { return },
                () = until_true(&mut stopping) => return,
            }
        }
    }

    fn due(&self, expiries: &mut Expiries, term: u64, now: Timestamp) -> Due {
        let machine = self.replica.machine();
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
        if let Some(command) = expiries.next(&machine, term, now) {
            return Due::Expiry(command);
        }
        // The pause after a restore ends only when an entry shows that its time has passed.
        let next_tick = || machine.pause_left_seconds().map(|_| now.plus(TICK_INTERVAL));
        let next = leases.iter_by_deadline().next().map(|(_, lease)| lease.deadline);
        let Some(next) = next.or_else(next_tick) else { return Due::Later(None) };
        let behind = now.since(machine.now());
        if behind >= TICK_INTERVAL {
            return Due::Tick;
        }
        let left = next.since(now) + RESOLUTION;
        Due::Later(Some(left.min(TICK_INTERVAL - behind)))
    }
}

#[derive(Default)]
struct Expiries {
    were_requests_last: bool,
}

impl Expiries {
    /// The next command for the leases whose deadlines have passed, if there are any.
    fn next(&mut self, machine: &Machine, term: u64, now: Timestamp) -> Option<Command> {
        let passed = || {
            let leases = machine.leases().iter_by_deadline();
            leases.take_while(|(_, lease)| has_passed(lease.deadline, now))
        };
        let expired = |(id, lease): (LeaseId, &Lease)| ExpiredLease {
            id,
            renewed_at_index: lease.renewed_at_index,
        };
        let mut keys = 0;
        let fitting = passed().take(EXPIRED_PER_ENTRY).take_while(|(_, lease)| {
            keys += lease.keys.len();
            keys - lease.keys.len() < EXPIRED_KEYS_PER_ENTRY
        });
        let leases: Vec<ExpiredLease> = fitting.map(expired).collect();
        let has_more = keys > EXPIRED_KEYS_PER_ENTRY && passed().nth(leases.len()).is_some();
        if !std::mem::take(&mut self.were_requests_last) && has_more {
            let contended = passed()
                .take(SEARCHED_LEASES)
                .map(expired)
                .flat_map(|lease| machine.contended_requests(lease.id).map(move |id| (lease, id)));
            let requests: Vec<_> = contended.take(EXPIRED_PER_ENTRY).collect();
            if !requests.is_empty() {
                self.were_requests_last = true;
                return Some(Command::ExpireRequests(requests));
            }
        }
        (!leases.is_empty()).then_some(Command::LeaseExpire { term, leases })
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
    Expiry(Command),
    Tick,
    /// Nothing is due for this long. `None` if there are no leases or this member is not the leader.
    Later(Option<Duration>),
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::clock::{Clock, ManualClock};
    use holdfast_base::types::MemberId;
    use holdfast_raft::replica::role::RoleTracker;
    use holdfast_state_machine::testing::sessions::{enter, open};
    use holdfast_state_machine::testing::{Member, put_on};
    use holdfast_state_machine::{ClusterVersion, End};

    const LATER: u64 = 20_000;

    /// Session `lease` holds the lock `lease`, and session 9 or a recipe waits for it. It also holds `others` locks.
    fn three_holders(others: u64) -> Member {
        let mut member = Member::new();
        member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
        for lease in 1..=3 {
            member.ok(open(lease));
            member.ok(enter(lease, 1, &[(&lease.to_string(), (1, 1))]));
            for id in 2..2 + others {
                member.ok(enter(lease, id, &[(&format!("{lease}-{id}"), (1, 1))]));
            }
        }
        member.apply_at(LATER, open(9));
        member.ok(enter(9, 1, &[("1", (1, 1))]));
        member.restart();
        member.ok(enter(9, 2, &[("2", (1, 1))]));
        member.ok(Command::put(put_on("3/9", "", 9)));
        member
    }

    fn holders(member: &Member) -> [i64; 3] {
        [b"1", b"2", b"3"].map(|name| member.machine.queue_head(name).unwrap().lease().0)
    }

    fn next(member: &Member) -> Option<Command> {
        Expiries::default().next(&member.machine, 1, Timestamp(LATER))
    }

    #[test]
    fn waiters_get_their_locks_from_the_first_entry_however_many_keys_expire() {
        for (others, entries) in [(0, 1), (EXPIRED_KEYS_PER_ENTRY as u64 / 2, 3)] {
            let mut member = three_holders(others);
            for _ in 0..entries {
                member.ok(next(&member).unwrap());
                assert_eq!(holders(&member), [9; 3]);
            }
            assert_eq!((next(&member), member.machine.leases().len()), (None, 1));
            assert_eq!(member.machine.past_places(b"1")[0].end, End::Expired);
        }
    }

    #[test]
    fn new_waiters_do_not_keep_leases_from_ending() {
        let mut member = three_holders(EXPIRED_KEYS_PER_ENTRY as u64 / 2 + 10);
        let mut expiries = Expiries::default();
        for id in 10..13 {
            member.ok(enter(9, id, &[(&format!("3-{id}"), (1, 1))]));
            member.ok(expiries.next(&member.machine, 1, Timestamp(LATER)).unwrap());
        }
        assert_eq!(member.machine.leases().len(), 1);
    }

    #[test]
    fn a_session_that_is_renewed_before_that_entry_keeps_its_lock() {
        let mut member = three_holders(EXPIRED_KEYS_PER_ENTRY as u64 / 2);
        let expiry = next(&member).unwrap();
        assert!(matches!(expiry, Command::ExpireRequests(_)));
        member.ok(Command::LeaseRenew { ids: vec![LeaseId(2)] });
        member.ok(expiry);
        assert_eq!(holders(&member), [9, 2, 9]);
    }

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
