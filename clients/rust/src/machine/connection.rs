//! Keeps the session attached to a member and its lease renewed, and closes it.
//!
//! Any doubt, such as an error or an answer that is late, leads to an Attach on another stream. The first round of
//! attempts has no pauses. Only the cluster's refusal ends a session, and then the next attempt opens another.

use std::collections::BTreeSet;
use std::time::Duration;

use super::needs::StreamState;
use super::{Action, Closed, Lease, Machine, Status};
use crate::defect::defect;
use crate::error::{Cause, Error, Loss};
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_request::{Attach, Close, Open, Ping, Request};
use crate::pb::holdfast::session_response::{Attached, Response};

const FIRST_PAUSE: Duration = Duration::from_millis(25);
/// The longest pause between two attempts.
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(500);
/// The time limit for an answer grows up to this while all members are slower than it.
const MAX_GROWN_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for the default limit without holders. With less, the attempts of thousands of clients can keep a cluster
/// too slow to answer any.
const MAX_TIMEOUT_WITHOUT_HOLDERS: Duration = Duration::from_secs(16);
/// Waiters are removed if their client stays away for 3 s.
const MAX_CROWDED_WITH_WAITERS: Duration = Duration::from_millis(2_500);
/// While the application waits, a long TTL is renewed as often as the default one.
const WAITING_PING_INTERVAL: Duration = Duration::from_millis(3_334);
/// The time limit for closing, and for each answer meanwhile.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Connection {
    phase: Phase,
    endpoint: usize,
    attempt: u64,
    epoch: u64,
    last_ping: u64,
    /// Failures since a stream has last lasted for [`MAX_PAUSE`].
    failures: usize,
    /// Answers that were too late, since the last prompt one.
    timeouts: usize,
    /// Since when the application has been waiting without any message from the member.
    expecting_since: Option<Duration>,
    closing: Option<Closing>,
}

#[derive(Debug, Default)]
enum Phase {
    /// No session is wanted.
    #[default]
    Idle,
    Pausing {
        until: Duration,
    },
    /// The caller searches for a stream.
    Searching,
    /// Open or Attach is not answered yet. The member has `reported` these ids so far.
    Attaching {
        since: Duration,
        reported: BTreeSet<u64>,
    },
    /// The last Ping, or Close, was sent at `asked_at` and is not answered yet.
    Attached {
        since: Duration,
        asked_at: Option<Duration>,
    },
}

#[derive(Debug)]
struct Closing {
    /// `None` until all cancelled work has returned.
    give_up_at: Option<Duration>,
    /// The attempt on which Close was last sent.
    sent_on: Option<u64>,
}

/// Whether other members would refuse the session too.
pub(super) fn is_final(error: &Error, status: &Status) -> bool {
    match error.reason() {
        Reason::BadRequest | Reason::Unauthenticated | Reason::PermissionDenied => true,
        Reason::ClusterVersion => status.lease.is_none(),
        _ => error.is_alarm(),
    }
}

impl Machine {
    /// The index of the endpoint of the present stream.
    pub(crate) fn endpoint(&self) -> usize {
        self.connection.endpoint
    }

    pub(super) fn is_searching(&self) -> bool {
        matches!(self.connection.phase, Phase::Searching)
    }

    pub(super) fn is_current(&self, attempt: u64) -> bool {
        attempt == self.connection.attempt && self.has_stream()
    }

    pub(super) fn attempt(&self) -> u64 {
        self.connection.attempt
    }

    pub(crate) fn set_endpoints(&mut self, endpoints: Vec<String>) {
        self.connection.endpoint %= endpoints.len();
        self.status.failures.retain(|at, _| endpoints.contains(at));
        self.settings.endpoints = endpoints;
    }

    /// Whether a member was given up for silence, and none has answered promptly since.
    pub(crate) fn was_silent(&self) -> bool {
        self.connection.timeouts > 0
    }

    fn has_stream(&self) -> bool {
        matches!(self.connection.phase, Phase::Attaching { .. } | Phase::Attached { .. })
    }

    /// Whether commands may be sent.
    pub(super) fn is_attached(&self) -> bool {
        matches!(self.connection.phase, Phase::Attached { .. }) && !self.has_sent_close()
    }

    pub(super) fn is_closing(&self) -> bool {
        self.connection.closing.is_some()
    }

    fn has_sent_close(&self) -> bool {
        let Connection { closing, attempt, .. } = &self.connection;
        closing.as_ref().is_some_and(|closing| closing.sent_on == Some(*attempt))
    }

    /// Notes that the answer to Attach has named this id.
    pub(super) fn note_reported(&mut self, id: u64) {
        if let Phase::Attaching { reported, .. } = &mut self.connection.phase {
            reported.insert(id);
        }
    }

    pub(super) fn start(&mut self) {
        if matches!(self.connection.phase, Phase::Idle) && !self.is_closing() {
            self.status.detached_since = Some(self.now);
            self.connect();
        }
    }

    fn connect(&mut self) {
        self.status.refusal = None;
        self.connection.phase = Phase::Searching;
        if !self.needs.are_served {
            self.switch_to(self.connection.endpoint);
        }
    }

    /// Leaves the present stream, and begins one at `endpoint`.
    pub(super) fn switch_to(&mut self, endpoint: usize) {
        if self.has_stream() {
            self.disconnect();
        }
        self.connection.endpoint = endpoint % self.settings.endpoints.len();
        let connection = &mut self.connection;
        connection.attempt += 1;
        connection.epoch += 1;
        connection.phase = Phase::Attaching { since: self.now, reported: BTreeSet::new() };
        let Connection { attempt, endpoint, epoch, .. } = *connection;
        self.actions.push(Action::Connect { attempt, endpoint });
        self.send(match self.status.lease {
            Some(lease) => Request::Attach(Attach {
                lease: lease.id,
                epoch,
                granted: self.requests.settled_grants(),
            }),
            None => Request::Open(Open {
                owner: self.settings.owner.clone(),
                ttl_seconds: self.settings.ttl.as_secs_f64().ceil() as i64,
            }),
        });
    }

    pub(super) fn receive(&mut self, response: Response) {
        self.connection.expecting_since = None;
        match response {
            Response::Attached(attached) => self.attached(&attached),
            Response::Renewed(renewed) => self.renewed(renewed.ping_id),
            Response::Closed(_) if self.is_closing() => self.finish(Ok(Closed::Revoked)),
            Response::Closed(_) => {}
            about_request => self.receive_for_request(about_request),
        }
    }

    fn attached(&mut self, attached: &Attached) {
        let Phase::Attaching { since, reported } = &mut self.connection.phase else { return };
        let (sent_at, mut reported) = (*since, std::mem::take(reported));
        reported.extend(&attached.granted);
        let ttl = Duration::from_secs(attached.ttl_seconds.clamp(1, u32::MAX.into()) as u64);
        if self.status.lease.is_none() {
            self.connection.epoch = attached.epoch;
        }
        self.connection.phase = Phase::Attached { since: self.now, asked_at: None };
        self.status.lease = Some(Lease { id: attached.lease, ttl, confirmed_at: sent_at });
        self.note_attached();
        self.note_answer(sent_at);
        self.reconcile(&reported);
    }

    fn renewed(&mut self, ping_id: u64) {
        if ping_id != self.connection.last_ping || self.has_sent_close() {
            return;
        }
        let Phase::Attached { asked_at, .. } = &mut self.connection.phase else { return };
        let (Some(sent_at), Some(lease)) = (asked_at.take(), &mut self.status.lease) else {
            return;
        };
        lease.confirmed_at = sent_at;
        if defect("until-from-answer") {
            lease.confirmed_at = self.now;
        }
        if self.needs.stream.is_overdue {
            self.note_attached();
        }
        self.note_answer(sent_at);
    }

    fn note_attached(&mut self) {
        self.needs.stream.is_overdue = false;
        self.status.endpoint = Some(self.settings.endpoints[self.connection.endpoint].clone());
        self.status.detached_since = None;
        self.status.failures.clear();
    }

    fn note_detached(&mut self) {
        self.needs.moves_refilled_at = Duration::ZERO;
        self.status.endpoint = None;
        self.status.detached_since.get_or_insert(self.now);
    }

    pub(super) fn note_failure(&mut self, endpoint: usize, error: &Error) {
        let endpoints = &self.settings.endpoints;
        self.status.failures.insert(endpoints[endpoint % endpoints.len()].clone(), error.detail());
    }

    fn disconnect(&mut self) {
        self.needs.stream = StreamState::default();
        self.actions.push(Action::Disconnect);
    }

    /// An answer is late. The stream stays while the caller searches for another.
    fn note_overdue(&mut self, error: Error) {
        self.connection.timeouts += 1;
        if !self.needs.are_served || self.is_closing() && self.status.lease.is_none() {
            return self.fail(error);
        }
        self.needs.stream.is_overdue = true;
        self.note_detached();
        self.note_failure(self.connection.endpoint, &error);
    }

    fn note_answer(&mut self, sent_at: Duration) {
        if self.now - sent_at < self.first_answer_timeout() {
            self.connection.timeouts = 0;
        }
    }

    /// Another cluster has replaced this one. The next step returns the actions. The lease is kept, so that the places
    /// are left in the usual way if their cluster answers after all.
    pub(crate) fn give_up_cluster(&mut self) {
        let reason = "its cluster has been replaced";
        self.lose_all(|| Loss { reason: reason.to_owned(), ..Loss::new(Cause::SessionEnded) });
        // The present attempt may wait at a member of the old cluster.
        if self.has_stream() {
            self.fail(Error::Unavailable(reason.to_owned()));
        }
    }

    pub(super) fn fail_and_stay(&mut self, error: Error) {
        let endpoint = self.connection.endpoint;
        self.fail(error);
        self.connection.endpoint = endpoint;
    }

    /// Drops the stream, and decides whether and when to attach again.
    pub(super) fn fail(&mut self, error: Error) {
        self.fail_at(self.connection.endpoint, error);
    }

    pub(super) fn fail_at(&mut self, endpoint: usize, error: Error) {
        let has_ended = error.reason() == Reason::SessionEnded;
        let is_final = is_final(&error, &self.status);
        if let Some(closing) = &self.connection.closing {
            if has_ended || self.status.lease.is_none() {
                let was_sent = closing.sent_on.is_some_and(|on| on < self.connection.attempt);
                return self.finish(Ok(if was_sent { Closed::Revoked } else { Closed::NoSession }));
            } else if is_final && !self.requests.has_places() {
                return self.finish(Err(error));
            }
        }
        let connection = &mut self.connection;
        if matches!(connection.phase, Phase::Attached { since, .. } if self.now - since >= MAX_PAUSE)
        {
            connection.failures = 0;
        }
        connection.failures += 1;
        let rest = if has_ended || is_final { Duration::ZERO } else { self.rest() };
        self.disconnect();
        self.note_detached();
        if !has_ended {
            self.note_failure(endpoint, &error);
            self.connection.endpoint = (endpoint + 1) % self.settings.endpoints.len();
        }
        let pause = if is_final { MAX_PAUSE } else { self.pause_after(self.connection.failures) };
        self.needs.is_resting = rest > pause;
        self.connection.phase = Phase::Pausing { until: self.now + pause.max(rest) };
        if has_ended {
            self.status.lease = None;
            self.end_places();
        } else if is_final {
            self.refuse_waiters(&error);
            self.status.refusal = Some(error);
            if self.requests.is_empty() {
                self.connection.phase = Phase::Idle;
            }
        }
    }

    /// The application needs the stream.
    pub(super) fn end_rest(&mut self) {
        if self.needs.is_resting && matches!(self.connection.phase, Phase::Pausing { .. }) {
            self.connect();
        }
    }

    pub(crate) fn pause_after(&self, failures: usize) -> Duration {
        let Some(beyond) = failures.checked_sub(self.settings.endpoints.len() + 1) else {
            return Duration::ZERO;
        };
        let pause = (FIRST_PAUSE * (1 << beyond.min(8))).min(MAX_PAUSE);
        // Clients that fail together spread out by their leases, which needs no source of randomness.
        let spread = self.status.lease.map_or(0, |lease| lease.id.rem_euclid(61)) as u32;
        pause - pause * spread / 256
    }

    pub(super) fn close(&mut self) {
        if self.is_closing() {
            return;
        }
        self.connection.closing = Some(Closing { give_up_at: None, sent_on: None });
        self.close_requests();
        // An Open that is under way creates a lease, which would otherwise stay for its TTL.
        let awaits_answer = self.asked_at().is_some();
        if self.status.lease.is_none() && !awaits_answer {
            self.finish(Ok(Closed::NoSession));
        } else if matches!(self.connection.phase, Phase::Idle) {
            self.connect();
        }
    }

    fn finish(&mut self, outcome: Result<Closed, Error>) {
        if self.has_stream() {
            self.disconnect();
        }
        self.connection.phase = Phase::Idle;
        (self.status.lease, self.status.endpoint) = (None, None);
        self.status.closed = Some(outcome);
        self.end_places();
    }

    pub(super) fn note_expectation(&mut self) {
        let expects = self.requests.expects_answer() || self.status.lease.is_none();
        let since = &mut self.connection.expecting_since;
        *since = expects.then(|| since.unwrap_or(self.now));
    }

    /// Does what is due by now.
    pub(super) fn advance_connection(&mut self) {
        let now = self.now;
        if let (Some(closing), None) = (&mut self.connection.closing, &self.status.closed)
            && !self.requests.has_places()
            && now >= *closing.give_up_at.get_or_insert(now + CLOSE_TIMEOUT)
        {
            return self.finish(Err(self.status.unavailable()));
        }
        self.note_expectation();
        if let Some(asked_at) = self.asked_at()
            && let Some(deadline) = self.answer_deadline().filter(|at| now >= *at)
        {
            let waited = deadline - asked_at;
            self.note_overdue(Error::Unavailable(format!("no answer within {waited:.1?}")));
        }
        if matches!(self.connection.phase, Phase::Pausing { until } if now >= until) {
            self.connect();
        }
        let (is_attached, is_ping_due) =
            (self.is_attached(), self.ping_deadline().is_some_and(|at| now >= at));
        let Connection { phase, closing, attempt, last_ping, .. } = &mut self.connection;
        let Phase::Attached { asked_at, .. } = phase else { return };
        if let Some(closing) = closing.as_mut().filter(|it| is_attached && it.give_up_at.is_some())
        {
            (closing.sent_on, *asked_at) = (Some(*attempt), Some(now));
            self.send(Request::Close(Close {}));
        } else if is_ping_due {
            *last_ping += 1;
            *asked_at = Some(now);
            let id = *last_ping;
            self.send(Request::Ping(Ping { id }));
        }
    }

    pub(super) fn connection_deadline(&self) -> Option<Duration> {
        let pause = match self.connection.phase {
            Phase::Idle => return None,
            Phase::Pausing { until } => Some(until),
            Phase::Searching | Phase::Attaching { .. } | Phase::Attached { .. } => None,
        };
        let closing = self.connection.closing.as_ref();
        let closing = closing.and_then(|closing| closing.give_up_at);
        [pause, closing, self.answer_deadline(), self.ping_deadline()].into_iter().flatten().min()
    }

    pub(super) fn ping_deadline(&self) -> Option<Duration> {
        let Phase::Attached { asked_at: None, .. } = self.connection.phase else { return None };
        let lease = self.status.lease?;
        let waiting = self.settings.waiting_ping_interval.filter(|_| self.requests.has_waiters());
        let limits = self.settings.ping_interval.into_iter().chain(waiting);
        let usual = lease.confirmed_at + limits.fold(lease.ttl / 3, Duration::min);
        let quiet_at = self.connection.expecting_since.map(|at| at + self.settings.patience() / 2);
        Some(
            quiet_at
                .map_or(usual, |at| usual.min(at.max(lease.confirmed_at + WAITING_PING_INTERVAL))),
        )
    }

    /// When the question was sent whose answer is awaited.
    fn asked_at(&self) -> Option<Duration> {
        if defect("ignore-silence") && matches!(self.connection.phase, Phase::Attached { .. }) {
            return None;
        }
        match self.connection.phase {
            _ if self.needs.stream.is_overdue => None,
            Phase::Attaching { since, .. } => Some(since),
            Phase::Attached { asked_at, .. } => asked_at,
            _ => None,
        }
    }

    fn answer_deadline(&self) -> Option<Duration> {
        self.usual_answer_deadline().map(|usual| self.stay_until(usual))
    }

    fn usual_answer_deadline(&self) -> Option<Duration> {
        let (asked_at, patience) = (self.asked_at()?, self.settings.patience());
        let usual = asked_at.saturating_add(self.answer_timeout(asked_at));
        // A long TTL must not keep a caller at a silent member.
        let is_long =
            self.settings.answer_timeout.is_none() && self.first_answer_timeout() > patience;
        let Some(since) = self.connection.expecting_since.filter(|_| is_long) else {
            return Some(usual);
        };
        let rounds = self.connection.timeouts / self.settings.endpoints.len();
        Some(usual.min(asked_at.max(since) + patience * (1 << rounds.min(8))))
    }

    pub(super) fn first_answer_timeout(&self) -> Duration {
        let ttl = self.status.lease.map_or(self.settings.ttl, |lease| lease.ttl);
        self.settings.answer_timeout.unwrap_or(ttl / 6)
    }

    /// Doubles with each round in which no member has answered in time, or a slow cluster would never be reached.
    /// Holders may not last for a round. So it doubles with each late answer, while half of their time remains for others.
    fn answer_timeout(&self, asked_at: Duration) -> Duration {
        let (first, timeouts) = (self.first_answer_timeout(), self.connection.timeouts);
        let doubled = |times: usize| first.saturating_mul(1 << times.min(8));
        let cancel_at = self.cancel_at().filter(|_| self.requests.has_holders());
        let left = cancel_at.unwrap_or_default().saturating_sub(asked_at);
        let grown =
            doubled(timeouts / self.settings.endpoints.len()).max(doubled(timeouts).min(left / 2));
        let grown = match (self.settings.answer_timeout, cancel_at) {
            (Some(_), _) => grown.min(MAX_GROWN_TIMEOUT),
            (None, Some(_)) => grown.min(MAX_GROWN_TIMEOUT).max(self.time_in_a_crowd(asked_at)),
            (None, None) => {
                grown.min(MAX_TIMEOUT_WITHOUT_HOLDERS).max(self.time_in_a_crowd(asked_at))
            }
        };
        let grown = grown.max(first);
        let grown =
            if self.is_last_attach(left.saturating_sub(grown)) { grown.max(left) } else { grown };
        if self.is_closing() { grown.min(CLOSE_ANSWER_TIMEOUT) } else { grown }
    }

    /// Whether an Attach after a late answer keeps all the time of its holders. The whole cluster is probably slow, and
    /// would not answer another in the `remainder`.
    fn is_last_attach(&self, remainder: Duration) -> bool {
        let is_retry = matches!(
            self.connection,
            Connection { phase: Phase::Attaching { .. }, timeouts: 1.., .. }
        );
        let is_automatic = self.needs.are_served && self.settings.answer_timeout.is_none();
        is_retry && is_automatic && remainder < self.first_answer_timeout().min(MAX_GROWN_TIMEOUT)
    }

    /// The time for an Attach after an error. All clients of a lost member attach at once, and if they gave up early,
    /// their next attempts would keep the cluster overloaded. Enough time remains to pass a silent minority.
    fn time_in_a_crowd(&self, asked_at: Duration) -> Duration {
        let Connection { phase: Phase::Attaching { .. }, timeouts: 0, .. } = self.connection else {
            return Duration::ZERO;
        };
        let attempts = (self.settings.endpoints.len() as u32 / 2).max(1);
        let reserve = self.first_answer_timeout().saturating_mul(attempts);
        let left = self.cancel_at().unwrap_or_default().saturating_sub(asked_at);
        let max =
            if self.requests.has_waiters() { MAX_CROWDED_WITH_WAITERS } else { MAX_GROWN_TIMEOUT };
        left.saturating_sub(reserve).min(max)
    }

    /// The time limit for making a connection. It does not grow, because a member that is only slow accepts one.
    pub fn connect_timeout(&self) -> Duration {
        self.first_answer_timeout().max(MAX_GROWN_TIMEOUT)
    }
}
