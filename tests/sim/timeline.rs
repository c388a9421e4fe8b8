//! The simulation's [`Environment`]: bounds on commit times, and deadlines under faults.
//!
//! No client sees the moment of a commit. A revision was committed before any client received it or a later one,
//! and after the start of any linearizable call that returned an earlier one. Each rule uses the bound that
//! favours the cluster.
//!
//! A fault extends deadlines until the cluster must have recovered, or until all members are seen to serve. That
//! often takes more than 5 s: the simulated network does not retransmit, so a connection that lost a packet stays
//! dead, and a member notices this only after 2 s of silence and a ping timeout of 3 s (`src/raft/links.rs`). After
//! a fault that loses packets, the members must therefore serve once more when that time has passed.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_rules::{Call, Environment, Request, Response, Tolerances};

use crate::record::Record;

pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit for wake-ups, clean-ups and watch events without faults.
pub const RESPONSE_LIMIT: Duration = Duration::from_millis(500);
/// The same after a membership change, which may have removed the leader.
const RECONFIGURATION: Duration = Duration::from_secs(3);
/// How long a lease may outlive its TTL.
const EXPIRY_DELAY: Duration = ELECTION_TIMEOUT.saturating_add(Duration::from_secs(1));

pub struct Timeline {
    /// By revision: when a client first received it or a later one.
    committed: BTreeMap<i64, Duration>,
    /// By revision: the latest start of a linearizable call that returned it or an earlier one.
    current: BTreeMap<i64, Duration>,
    /// The first revision that was not witnessed.
    next: i64,
    /// Faults and reconfigurations, each from its start until recovery, in order.
    disturbances: Vec<(Duration, Duration)>,
    /// When each term acknowledged its first write.
    terms: Vec<Duration>,
    stops: Vec<(usize, Duration)>,
    full_disks: Vec<(usize, Duration)>,
    faults: Vec<(Duration, Duration)>,
    outages: Vec<(Duration, Duration)>,
    reachable: Option<(Duration, Duration)>,
    now: Duration,
}

impl Timeline {
    pub fn new(record: &Record, now: Duration) -> Timeline {
        let mut committed = record.revisions_seen.borrow().clone();
        let mut current: BTreeMap<i64, Duration> = BTreeMap::new();
        let mut disturbances = record.faults.borrow().clone();
        for call in record.calls.borrow().iter() {
            disturbances.extend(disturbance(call));
            if let Some(revision) = call.response.revision().filter(|_| is_linearizable(call)) {
                let at = current.entry(revision).or_default();
                *at = call.began.max(*at);
            }
        }
        let mut earliest = Duration::MAX;
        for at in committed.values_mut().rev() {
            earliest = earliest.min(*at);
            *at = earliest;
        }
        let mut latest = Duration::ZERO;
        for at in current.values_mut() {
            latest = latest.max(*at);
            *at = latest;
        }
        disturbances.sort_unstable();
        Timeline {
            committed,
            current,
            next: record.witnessed.borrow().revision() + 1,
            disturbances,
            terms: record.terms_seen.borrow().values().copied().collect(),
            stops: record.stops.borrow().clone(),
            full_disks: record.full_disks.borrow().clone(),
            faults: record.faults.borrow().clone(),
            outages: record.outages.borrow().clone(),
            reachable: record.reachable.get(),
            now,
        }
    }

    fn deadline(&self, since: Duration) -> Duration {
        extend(since.saturating_add(RESPONSE_LIMIT), &self.disturbances)
    }
}

impl Environment for Timeline {
    fn tolerances(&self) -> Tolerances {
        Tolerances {
            crossing: Duration::from_millis(10),
            retry: RESPONSE_LIMIT,
            drift: Duration::from_millis(5),
            delivery: Some(Duration::from_millis(20)),
            retransmits: false,
            ends_with_holders: true,
        }
    }

    fn end(&self) -> Duration {
        self.now
    }

    fn committed_by(&self, revision: i64) -> Duration {
        self.committed[&revision]
    }

    fn pending_until(&self, revision: Option<i64>) -> Duration {
        let earlier = self.current.range(..revision.unwrap_or(self.next)).next_back();
        earlier.map_or(Duration::ZERO, |(_, at)| *at)
    }

    fn wake_up_deadline(&self, since: Duration) -> Duration {
        self.deadline(since)
    }

    fn clean_up_deadline(&self, since: Duration) -> Duration {
        self.deadline(since)
    }

    /// Each new leader may restart the TTL, and the time of a fault may not count.
    fn expiry_deadline(&self, renewed: Duration, ttl: Duration) -> Duration {
        let limit = ttl + EXPIRY_DELAY;
        let mut delays = self.disturbances.clone();
        delays.extend(self.terms.iter().filter(|at| **at >= renewed).map(|at| (*at, *at + limit)));
        let faults = self.faults.iter().filter(|(_, until)| *until >= renewed);
        delays.extend(faults.map(|(from, until)| (*from, until.saturating_add(limit))));
        delays.sort_unstable();
        extend(renewed.saturating_add(limit), &delays)
    }

    fn may_renew_until(&self, call: &Call) -> Option<Duration> {
        match (&call.request, &call.response) {
            (Request::KeepAlive { .. }, Response::Unknown) => Some(self.deadline(call.ended)),
            (Request::KeepAlive { .. } | Request::Grant { .. }, _) => Some(call.ended),
            _ => None,
        }
    }

    fn is_disturbed(&self, from: Duration, to: Duration) -> bool {
        self.disturbances.iter().any(|(began, ended)| *began < to && *ended > from)
    }

    fn outages(&self) -> &[(Duration, Duration)] {
        &self.outages
    }

    fn reaches_leader(&self, call: &Call) -> bool {
        self.reachable.is_some_and(|(from, to)| from <= call.began && call.ended <= to)
    }

    /// The simulated network does not reset the connections of a stopped or removed member.
    fn excuses_silence(&self, call: &Call, deadline: Duration) -> bool {
        let window = call.began..=deadline;
        self.stops.iter().any(|(member, at)| Some(*member) == call.member && window.contains(at))
    }

    /// A member cannot clean up if it stops, or if it installs a snapshot instead of applying the key's entry. One whose disk
    /// fills leaves the places of its waiters on purpose.
    fn excuses_ghost(&self, abandoned: &Call, attempts: &[&Call]) -> bool {
        let deadline = self.deadline(abandoned.ended);
        attempts.iter().any(|call| {
            let is_sent_away = self.full_disks.iter().any(|(member, at)| {
                Some(*member) == call.member && (call.began..=call.ended).contains(at)
            });
            is_sent_away
                || self.deadline(call.began) > call.began + RESPONSE_LIMIT
                || self.excuses_silence(call, deadline)
        })
    }
}

/// Moves `deadline` to the end of each delay that begins before it. `delays` are sorted, so one pass suffices.
fn extend(deadline: Duration, delays: &[(Duration, Duration)]) -> Duration {
    delays
        .iter()
        .fold(deadline, |due, (from, until)| if *from < due { due.max(*until) } else { due })
}

/// The time in which `call` may cause a change of leader.
fn disturbance(call: &Call) -> Option<(Duration, Duration)> {
    let recovery = match call.request {
        Request::MoveLeader { .. } => RESPONSE_LIMIT,
        Request::AddLearner { .. }
        | Request::PromoteMember { .. }
        | Request::RemoveMember { .. } => RECONFIGURATION,
        _ => return None,
    };
    Some((call.began, call.ended.saturating_add(recovery)))
}

/// Whether the revision in the response was the newest at some time during the call.
fn is_linearizable(call: &Call) -> bool {
    matches!(
        call.request,
        Request::Get { serializable: false, .. }
            | Request::Put { .. }
            | Request::Txn { .. }
            | Request::FencedPut { .. }
            | Request::Proclaim { .. }
    )
}
