//! The search for the session's next stream: hedged attempts that race, and a backoff after failures.
//!
//! ```text
//!          Dial            Connected: Send(Attach)           the first message
//! due ------------> dialling ------------------------> racing -----------------> the session's stream
//!  ^-------------------'---------------------------------'
//!       a failure: at once, or after a round with a backoff
//! ```
//!
//! The racing attempts send the same Attach. It has one epoch, so the cluster applies it at most once, and its validity
//! counts from the first sending. No attempt is given up for being slow, because a new one would only add to the load.

use std::time::Duration;

use super::connection::is_final;
use super::timing::ATTEMPT_TIME;
use super::{Machine, Order};
use crate::error::Error;
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_request::{Attach, Request};

/// The size of the smallest cluster that outlasts a member. Fewer addresses may be proxies.
pub(crate) const FEWEST_MEMBERS: usize = 3;
/// So many attempts may run at proxies, which give some of them to a member that hangs.
pub(crate) const MAX_PROXIED_ATTEMPTS: usize = 8;
/// A client that finds no other member in this time stays with one that stops.
pub(super) const MOVE_TIME: Duration = Duration::from_secs(5);

/// Why the session wants a new stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// There is no session yet.
    Open,
    /// There is no stream, or a late one.
    Attach,
    /// The member stops.
    Move,
    /// The stream's token is from a former password.
    Login,
    /// The stream works, but not at the preferred address.
    Return,
}

impl Need {
    /// Whether the present stream works, and is left only for a member that has accepted the call.
    pub fn is_voluntary(self) -> bool {
        matches!(self, Need::Move | Need::Return)
    }
}

#[derive(Debug, Default)]
pub(super) struct Search {
    /// The number of addresses behind the endpoints, if that is known.
    pub addresses: usize,
    /// The endpoints whose members have stalled lately.
    avoided: Vec<usize>,
    need: Option<Need>,
    began_at: Duration,
    /// The failures since the last backoff.
    failures: usize,
    /// The attempts since the need arose.
    begun: usize,
    /// When the next attempt is due. `None` while it waits for another one to end.
    next_at: Option<Duration>,
    /// The index of the endpoint that has the next turn.
    turn: usize,
    /// Whether that was chosen, so that it has the turn even if it is avoided.
    is_turn_given: bool,
    /// Whether the preferred address goes before that.
    tries_preferred: bool,
    last_id: u64,
    /// From the oldest on.
    attempts: Vec<Attempt>,
    race: Option<Race>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempt {
    pub id: u64,
    pub endpoint: usize,
    /// When it was dialled, or has sent its first request.
    pub since: Duration,
    dialled_at: Duration,
    is_racing: bool,
}

#[derive(Debug)]
struct Race {
    attach: Attach,
    first_sent_at: Duration,
    /// The Attach was applied, and its answer may be lost.
    is_superseded: bool,
}

impl Search {
    pub fn is_running(&self) -> bool {
        self.need.is_some()
    }

    pub fn deadline(&self) -> Option<Duration> {
        let limits = self.attempts.iter().map(|attempt| attempt.since + ATTEMPT_TIME);
        limits.chain(self.next_at).min()
    }

    /// Forgets the failures so far, so that the next attempt is due now.
    pub fn begin_anew(&mut self, now: Duration) {
        (self.began_at, self.failures, self.next_at) = (now, 0, Some(now));
    }

    /// Makes the next attempt due now.
    pub fn resume(&mut self, now: Duration) {
        self.next_at = Some(now);
    }

    pub fn give_turn_to(&mut self, endpoint: usize) {
        (self.turn, self.is_turn_given, self.tries_preferred) = (endpoint, true, false);
    }

    /// Whether an attempt to move runs, and another is due after it.
    pub fn is_moving(&self) -> bool {
        self.need == Some(Need::Move) && !self.attempts.is_empty() && self.next_at.is_some()
    }

    pub fn has(&self, id: u64) -> bool {
        self.attempts.iter().any(|attempt| attempt.id == id)
    }

    /// The latest attempt that still runs, and when it was dialled.
    pub fn newest(&self) -> Option<(u64, Duration)> {
        self.attempts.last().map(|attempt| (attempt.id, attempt.dialled_at))
    }

    fn has_racers(&self) -> bool {
        self.attempts.iter().any(|attempt| attempt.is_racing)
    }

    fn take(&mut self, id: u64) -> Option<Attempt> {
        let index = self.attempts.iter().position(|attempt| attempt.id == id)?;
        Some(self.attempts.remove(index))
    }
}

impl Machine {
    pub(crate) fn is_searching(&self) -> bool {
        self.search.is_running()
    }

    /// Gives the machine the number of addresses behind its endpoints.
    pub(crate) fn set_addresses(&mut self, count: usize) {
        self.search.addresses = count;
    }

    pub(crate) fn set_avoided(&mut self, endpoints: Vec<usize>) {
        self.search.avoided = endpoints;
    }

    pub(super) fn may_be_proxied(&self) -> bool {
        self.addresses() < FEWEST_MEMBERS
    }

    fn addresses(&self) -> usize {
        self.search.addresses.max(self.settings.endpoints.len())
    }

    fn lasted(&self) -> Duration {
        self.now - self.search.began_at
    }

    pub(super) fn need(&self) -> Option<Need> {
        let mends = Some(if self.status.lease.is_some() { Need::Attach } else { Need::Open });
        match &self.connection.stream {
            None => mends.filter(|_| self.connection.is_wanted),
            Some(stream) if stream.is_late => mends,
            Some(_) if !self.is_attached() => None,
            Some(stream) if self.now < stream.move_until => Some(Need::Move),
            Some(stream) if stream.has_old_password => Some(Need::Login),
            Some(stream) => {
                stream.return_until.filter(|_| !self.is_closing()).map(|_| Need::Return)
            }
        }
    }

    /// The attempts that occupy their address. A stale one continues all the same, because its member may only be slow.
    pub(crate) fn occupying(&self) -> impl Iterator<Item = &Attempt> {
        let is_stale = |it: &Attempt| self.stale_at(it.dialled_at).is_some_and(|at| self.now >= at);
        self.search.attempts.iter().filter(move |attempt| !is_stale(attempt))
    }

    /// Lets the search begin at another member than that of `endpoint`.
    pub(super) fn turn_from(&mut self, endpoint: usize) {
        (self.search.turn, self.search.is_turn_given) = (endpoint + 1, false);
        self.search.tries_preferred = self.preference.begins_search();
    }

    /// The next in turn among the endpoints that the fewest attempts occupy. Those that are avoided end a round.
    fn next_endpoint(&mut self) -> usize {
        let count = self.settings.endpoints.len();
        let is_given = std::mem::take(&mut self.search.is_turn_given);
        let Search { avoided, failures, .. } = &self.search;
        let is_end = failures + self.occupying().count() + avoided.len() >= count;
        let rank = |turn: &usize| {
            let running = self.occupying().filter(|it| it.endpoint == *turn).count();
            (running, !is_given && avoided.contains(turn) != is_end)
        };
        let turns = (0..count).map(|step| (self.search.turn + step) % count);
        let chosen = turns.min_by_key(rank).expect("a session has an endpoint");
        self.search.turn = chosen + 1;
        chosen
    }

    /// Starts or ends the search, and does what is due by now.
    pub(super) fn advance_search(&mut self) {
        let now = self.now;
        let is_over = |attempt: &&Attempt| now >= attempt.since + ATTEMPT_TIME;
        while let Some(&Attempt { id, .. }) = self.search.attempts.iter().find(is_over) {
            self.attempt_failed(id, silence(), false);
        }
        let need = self.need();
        let before = std::mem::replace(&mut self.search.need, need);
        // The attempts of a move also serve when the stream breaks meanwhile.
        if before != need && (before, need) != (Some(Need::Move), Some(Need::Attach)) {
            self.drop_attempts(|_| true);
            self.search.begun = 0;
            if matches!(need, Some(Need::Move | Need::Login | Need::Return)) {
                self.search.begin_anew(now);
            }
        }
        match need {
            None => self.search.next_at = None,
            Some(need) if self.search.next_at.take_if(|at| *at <= now).is_some() => self.dial(need),
            Some(_) => {}
        }
    }

    pub(super) fn drop_attempts(&mut self, is_dropped: impl Fn(&Attempt) -> bool) {
        let dropped = self.search.attempts.extract_if(.., |attempt| is_dropped(attempt));
        self.orders.extend(dropped.map(|it| Order::Drop { attempt: it.id, is_silent: false }));
    }

    /// Begins an attempt, unless the most that are allowed run already.
    fn dial(&mut self, need: Need) {
        let latest = self.search.attempts.last().filter(|it| it.id == self.search.last_id);
        if let (Some(slow), Need::Open | Need::Attach) = (latest, need) {
            self.note_failure(slow.endpoint, &silence());
        }
        let addresses = self.addresses();
        let most = if self.may_be_proxied() { MAX_PROXIED_ATTEMPTS } else { addresses };
        if need == Need::Move && self.search.begun + 1 >= addresses {
            return;
        }
        if self.occupying().count() >= most {
            let room_at = self.occupying().filter_map(|it| self.stale_at(it.dialled_at)).min();
            self.search.next_at = room_at;
            return;
        }
        let is_for_preferred = std::mem::take(&mut self.search.tries_preferred)
            && need != Need::Login
            || need == Need::Return;
        let endpoint = match (need, &self.connection.stream) {
            (Need::Login, Some(stream)) => stream.endpoint,
            _ if is_for_preferred => {
                // The first endpoint gets no second turn in a row.
                self.search.turn = (self.search.turn % self.settings.endpoints.len()).max(1);
                0
            }
            _ => self.next_endpoint(),
        };
        self.status.refusal = None;
        self.search.begun += 1;
        self.search.last_id += 1;
        let id = self.search.last_id;
        let (since, dialled_at) = (self.now, self.now);
        let attempt = Attempt { id, endpoint, since, dialled_at, is_racing: false };
        self.search.attempts.push(attempt);
        // A login uses the present connection, where a second one would not be faster. A return has one address.
        if !matches!(need, Need::Login | Need::Return) {
            self.hedge();
        }
        self.orders.push(Order::Dial { attempt: id, endpoint, need, is_for_preferred });
    }

    fn hedge(&mut self) {
        self.search.next_at = Some(self.now + self.hedging_delay(self.lasted()));
    }

    /// Leaves the present stream, and lets the attempt send its first request.
    pub(super) fn connected(&mut self, id: u64) {
        let Some(attempt) = self.search.attempts.iter_mut().find(|it| it.id == id) else { return };
        attempt.since = self.now;
        let attempt = *attempt;
        let Some(lease) = self.status.lease else {
            // Each Open creates a lease, so it cannot race.
            self.search.take(id);
            self.end_search();
            return self.open(attempt);
        };
        let has_racers = self.search.has_racers();
        let joins = |race: &Race| has_racers && !race.is_superseded;
        let race = self.search.race.take().filter(joins).unwrap_or_else(|| {
            self.drop_stream();
            self.drop_attempts(|it| it.is_racing);
            let attach = self.next_attach(lease.id);
            Race { attach, first_sent_at: self.now, is_superseded: false }
        });
        let first = Request::Attach(race.attach.clone());
        self.search.race = Some(race);
        self.search.attempts.iter_mut().for_each(|it| it.is_racing |= it.id == id);
        self.orders.push(Order::Send(id, first));
        let before = self.search.need.replace(Need::Attach);
        if before != Some(Need::Attach) || self.search.next_at.is_none() {
            self.hedge();
        }
    }

    fn end_search(&mut self) {
        self.drop_attempts(|_| true);
        (self.search.need, self.search.next_at) = (None, None);
    }

    /// Makes the attempt the session's stream, if it still races.
    pub(super) fn win(&mut self, id: u64) {
        if !self.search.attempts.iter().any(|it| it.id == id && it.is_racing) {
            return;
        }
        let winner = self.search.take(id).expect("it races");
        let race = self.search.race.take().expect("it has a racer");
        self.end_search();
        self.adopt(winner, race.first_sent_at);
    }

    /// With `stays`, the next attempt is at the same endpoint.
    pub(super) fn attempt_failed(&mut self, id: u64, error: Error, stays: bool) {
        let Some(attempt) = self.search.take(id) else { return };
        self.orders.push(Order::Drop { attempt: id, is_silent: false });
        let has_ended = error.reason() == Reason::SessionEnded;
        let is_refused = is_final(&error, &self.status);
        let stream = self.connection.stream.as_mut();
        if self.search.need == Some(Need::Return) {
            // After a suspension, the stream can break in the step in which the attempt expires.
            if let Some(stream) = stream {
                stream.return_until = None;
            }
            return self.preference.note_refusal();
        }
        // The refusal of an attempt never ends a stream that has holds.
        let keeps_stream = stream.is_some() && self.requests.has_holders();
        if let Some(stream) = stream {
            stream.has_old_password = false;
        }
        if (stays || has_ended) && self.search.need != Some(Need::Move) {
            self.search.give_turn_to(attempt.endpoint);
        }
        match self.search.need {
            Some(Need::Login | Need::Move) | None => {}
            Some(_) if error.reason() == Reason::Superseded && self.search.has_racers() => {
                // The winner's answer may be under way.
                self.search.race.as_mut().expect("it has a racer").is_superseded = true;
                if self.search.next_at.is_none() {
                    self.hedge();
                }
                return;
            }
            Some(_) if keeps_stream || !(is_refused || has_ended) => {
                self.note_failure(attempt.endpoint, &error);
            }
            Some(_) => {
                self.drop_stream();
                self.conclude_failure(id, attempt.endpoint, error);
                if has_ended {
                    return self.search.resume(self.now);
                }
            }
        }
        // A client stays only once on a connection, so that needs no backoff.
        match stays {
            true => self.search.resume(self.now),
            false => self.count_failure(is_refused),
        }
    }

    /// Makes the next attempt due at once, or after a backoff if the round is over. A refusal that all members would
    /// give `ends_round`.
    pub(super) fn count_failure(&mut self, ends_round: bool) {
        self.search.failures += 1;
        let round = self.addresses().saturating_sub(self.occupying().count());
        let mut pause = Duration::ZERO;
        if ends_round || self.search.failures >= round {
            self.search.failures = 0;
            pause = self.backoff(self.lasted());
        }
        self.search.next_at = Some(self.now + pause);
    }

    pub(super) fn asked_to_move(&mut self, id: u64) {
        let Some(stream) = self.connection.stream.as_mut().filter(|it| it.id == id) else { return };
        stream.move_until = self.now + MOVE_TIME;
        let endpoint = stream.endpoint;
        if matches!(self.search.need, None | Some(Need::Return)) {
            self.turn_from(endpoint);
        }
    }
}

fn silence() -> Error {
    Error::Unavailable("no response in time".to_owned())
}
