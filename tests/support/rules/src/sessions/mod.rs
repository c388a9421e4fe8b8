//! Readers, semaphores and requests for several locks keep the rule of their queues (see [`History`]).
//!
//! | | invariant | rule | file |
//! | --- | --- | --- | --- |
//! | 1 | A grant names a revision at which all its places hold. | `AllHold` | `grants.rs` |
//! | 2 | The held weight never exceeds the limit of any holder. | `WithinLimit` | `grants.rs` |
//! | 3 | Places hold in the order of their tokens, and until they end. | `InOrder`, `Lasting` | `grants.rs`, `guards.rs` |
//! | 4 | Slots are distinct and below the limit, and the tokens of one slot grow. | `Slot` | `grants.rs` |
//! | 5 | An id has one token, and its places have one create revision. | `OneToken` | `places.rs` |
//! | 6 | At rest, the places are those that clients want: a late command has no effect. | `NoGhost` | `places.rs` |
//! | 7 | Without forced removal, the valid guards obey 2 in real time. | `ValidTogether` | `guards.rs` |
//! | 8 | A database accepts each holder, and no former one after a conflicting successor. | `Database` | `database.rs` |
//! | 9 | After faults end, each request whose predecessors leave is granted. | `NoLostWakeUp` | `places.rs` |
//!
//! The calls are those that a program makes to the client library, so the rules judge the library with the server. A
//! recorded [`Request::Release`] of a session's key, or [`Request::Revoke`] of its lease, is a *forced removal*.

mod database;
mod grants;
mod guards;
mod places;

use std::collections::HashMap;
use std::time::Duration;

pub use self::database::Database;
use crate::{Call, Environment, Generation, History, Request, Response, Violation};

#[derive(Debug, Default, Clone, Copy)]
pub struct Summary {
    pub grants: usize,
    /// Grants that waited for an earlier holder.
    pub waited: usize,
    /// Granted places that held beside an older one.
    pub shared: usize,
    /// Grants of several locks.
    pub several: usize,
    pub relaxed: usize,
    pub busy: usize,
    pub cancelled: usize,
    pub lost: usize,
    pub stores_accepted: usize,
    pub stores_refused: usize,
}

impl Summary {
    /// What a run of all modes should have had, and has not.
    pub fn missing(self) -> impl Iterator<Item = &'static str> {
        let counts = [
            (self.waited, "grant that waited"),
            (self.shared, "holder beside another"),
            (self.several, "grant of several locks"),
            (self.relaxed, "downgrade"),
            (self.busy, "refused try"),
            (self.cancelled, "cancelled wait"),
            (self.stores_refused, "write that the database refused"),
        ];
        counts.into_iter().filter_map(|(count, what)| (count == 0).then_some(what))
    }
}

/// One place of a granted request.
#[derive(Clone, Copy)]
struct Grant<'a> {
    call: &'a Call,
    place: &'a Generation<'a>,
    /// The revision that the grant names.
    revision: i64,
    slot: u32,
    floor: i64,
}

struct Checker<'a> {
    history: &'a History<'a>,
    environment: &'a dyn Environment,
    /// By key.
    grants: HashMap<&'a str, Grant<'a>>,
    /// When the first attempt began to remove a key, or a lease, by force.
    forced_keys: HashMap<&'a str, Duration>,
    forced_leases: HashMap<i64, Duration>,
    summary: Summary,
    violations: &'a mut Vec<Violation>,
}

pub(crate) fn check(
    history: &History,
    environment: &dyn Environment,
    violations: &mut Vec<Violation>,
) -> Summary {
    let mut checker = Checker {
        history,
        environment,
        grants: HashMap::new(),
        forced_keys: HashMap::new(),
        forced_leases: HashMap::new(),
        summary: Summary::default(),
        violations,
    };
    history.calls.iter().for_each(|call| checker.index(call));
    checker.check_grants();
    checker.check_guards();
    checker.check_database();
    checker.check_places();
    checker.summary
}

impl<'a> Checker<'a> {
    fn index(&mut self, call: &'a Call) {
        let keep_first = |first: &mut Duration| *first = call.began.min(*first);
        match (&call.request, &call.response) {
            (Request::Release { key }, _) => {
                keep_first(self.forced_keys.entry(key).or_insert(call.began));
            }
            (Request::Revoke { lease }, _) => {
                keep_first(self.forced_leases.entry(*lease).or_insert(call.began));
            }
            (_, Response::Entered { token, revision, places }) => {
                for held in places {
                    let Some(place) = self.history.with_token(&held.key, *token) else { continue };
                    let (revision, slot, floor) = (*revision, held.slot, held.floor);
                    self.grants.insert(&held.key, Grant { call, place, revision, slot, floor });
                }
            }
            (_, Response::Busy) => self.summary.busy += 1,
            (Request::Valid { .. }, Response::Lost) => self.summary.lost += 1,
            (Request::Enter { .. }, Response::Cancelled) => self.summary.cancelled += 1,
            _ => {}
        }
    }

    /// Whether another client may have removed `place` by `time`.
    fn may_be_forced(&self, place: &Generation, time: Duration) -> bool {
        let attempts = [self.forced_keys.get(place.key), self.forced_leases.get(&place.lease)];
        attempts.into_iter().flatten().any(|began| *began <= time)
    }

    /// The deadline for the client of `enter` to act on an event at `since`. After a fault it may need a TTL more, to
    /// notice that its stream is dead and to attach elsewhere.
    fn deadline(&self, enter: &Call, since: Duration) -> Duration {
        let deadline = self.environment.wake_up_deadline(since);
        match self.environment.is_disturbed(since.saturating_sub(ttl(enter)), deadline) {
            true => self.environment.wake_up_deadline(deadline.saturating_add(ttl(enter))),
            false => deadline,
        }
    }
}

/// The TTL of the session of a [`Request::Enter`].
fn ttl(enter: &Call) -> Duration {
    let Request::Enter { ttl_seconds, .. } = enter.request else { unreachable!("{enter}") };
    Duration::from_secs(ttl_seconds.unsigned_abs())
}
