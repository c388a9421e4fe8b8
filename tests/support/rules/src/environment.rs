//! What the timing rules need to know about a run: when revisions were committed, and how faults extend deadlines.
//!
//! [`WallClock`] serves all tests of real processes. The simulation has its own implementation, because it has
//! exact times and a record of each crash.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Call;

/// The clock and the faults of one run.
pub trait Environment {
    fn tolerances(&self) -> Tolerances;

    /// The end of the record.
    fn end(&self) -> Duration;

    /// A time by which the witnessed `revision` was certainly committed.
    fn committed_by(&self, revision: i64) -> Duration;

    /// The latest time at which `revision` counts as not committed. `None` is a change that was never witnessed.
    fn pending_until(&self, revision: Option<i64>) -> Duration;

    /// The deadline for notifying a client of an event at `since`.
    fn wake_up_deadline(&self, since: Duration) -> Duration;

    /// The deadline for deleting a key that was abandoned at `since`.
    fn clean_up_deadline(&self, since: Duration) -> Duration;

    /// The deadline for deleting the keys of a lease whose last renewal was at `renewed`.
    fn expiry_deadline(&self, renewed: Duration, ttl: Duration) -> Duration;

    /// The latest time at which `call` may have renewed the lease that it uses; `None` if it cannot have.
    fn may_renew_until(&self, call: &Call) -> Option<Duration>;

    /// Whether a fault was active at some time in the interval.
    fn is_disturbed(&self, from: Duration, to: Duration) -> bool;

    /// The intervals in which cluster time certainly stood still for lack of a quorum, in order.
    fn outages(&self) -> &[(Duration, Duration)];

    /// Whether the member of `call` certainly reached a leader with a quorum during the whole call.
    fn reaches_leader(&self, call: &Call) -> bool;

    /// Whether the member of `call` stopped before `deadline` in a way that its client cannot notice.
    fn excuses_silence(&self, call: &Call, deadline: Duration) -> bool;

    /// Whether a fault may have prevented the clean-up after `abandoned`, which is one of the `attempts` to
    /// acquire its key.
    fn excuses_ghost(&self, abandoned: &Call, attempts: &[&Call]) -> bool;
}

/// What the rules may assume about an environment.
#[derive(Debug, Clone, Copy)]
pub struct Tolerances {
    /// How long a cancellation may be in flight. If the lock is granted meanwhile, the client must release the key.
    pub crossing: Duration,
    /// A call with the same key that begins this soon after an abandoned one takes over the key.
    pub retry: Duration,
    /// How much earlier a lease may end because the members' clocks run fast.
    pub drift: Duration,
    /// How long an answer may take from the member to the client. `None` if either can be paused.
    pub delivery: Option<Duration>,
    /// Whether the network retransmits, so that a message can arrive seconds after a fault has healed.
    pub retransmits: bool,
    /// Whether the run may end while clients still have keys in queues.
    pub ends_with_holders: bool,
}

/// Time limits without faults.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// From the delete of a queue key to the response to the affected waiter.
    pub wake_up: Duration,
    /// From a cancellation, or the end of a TTL, to the delete of the key.
    pub clean_up: Duration,
}

/// The environment of real processes: a revision counts as committed when the witness receives it, and each limit
/// restarts at the end of a fault.
#[derive(Debug, Clone)]
pub struct WallClock {
    /// When the witness received each revision.
    pub seen: BTreeMap<i64, Duration>,
    /// From the start of each fault until all members served again.
    pub faults: Vec<(Duration, Duration)>,
    pub limits: Limits,
    pub end: Duration,
}

impl WallClock {
    fn deadline(&self, since: Duration, limit: Duration) -> Duration {
        self.faults.iter().fold(since + limit, |deadline, (from, to)| {
            if *from < deadline { deadline.max(*to + limit) } else { deadline }
        })
    }
}

impl Environment for WallClock {
    fn tolerances(&self) -> Tolerances {
        Tolerances {
            crossing: Duration::from_millis(100),
            retry: self.limits.clean_up,
            drift: Duration::ZERO,
            delivery: None,
            retransmits: true,
            ends_with_holders: false,
        }
    }

    fn end(&self) -> Duration {
        self.end
    }

    fn committed_by(&self, revision: i64) -> Duration {
        self.seen[&revision]
    }

    fn pending_until(&self, revision: Option<i64>) -> Duration {
        revision.map_or(self.end, |revision| self.committed_by(revision))
    }

    fn wake_up_deadline(&self, since: Duration) -> Duration {
        self.deadline(since, self.limits.wake_up)
    }

    fn clean_up_deadline(&self, since: Duration) -> Duration {
        self.deadline(since, self.limits.clean_up)
    }

    fn expiry_deadline(&self, renewed: Duration, ttl: Duration) -> Duration {
        self.deadline(renewed, ttl + self.limits.clean_up)
    }

    /// Any call counts, which allows for a server that renews a lease while a Lock call waits on it.
    fn may_renew_until(&self, call: &Call) -> Option<Duration> {
        Some(call.ended)
    }

    fn is_disturbed(&self, from: Duration, to: Duration) -> bool {
        self.faults.iter().any(|(began, ended)| *began < to && *ended > from)
    }

    /// The record does not show which faults took the quorum.
    fn outages(&self) -> &[(Duration, Duration)] {
        &[]
    }

    /// A busy machine can delay any member.
    fn reaches_leader(&self, _: &Call) -> bool {
        false
    }

    /// The kernel closes the connections of a dead process.
    fn excuses_silence(&self, _: &Call, _: Duration) -> bool {
        false
    }

    fn excuses_ghost(&self, abandoned: &Call, _: &[&Call]) -> bool {
        let window = abandoned.began..abandoned.ended + self.limits.clean_up;
        self.faults.iter().any(|(began, _)| window.contains(began))
    }
}
