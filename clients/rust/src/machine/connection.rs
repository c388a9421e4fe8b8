//! Keeps the session's stream, renews its lease there, and closes it.
//!
//! Any doubt, such as an error or a late answer, starts a search for another stream. Only the cluster's refusal ends a
//! session, and then the next attempt opens another.

use std::collections::BTreeSet;
use std::time::Duration;

use super::search::Attempt;
use super::{Closed, Lease, Machine, Order, Status};
use crate::defect::defect;
use crate::error::{Cause, Error, Loss};
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_request::{Attach, Close, Open, Ping, Request};
use crate::pb::holdfast::session_response::{Attached, Response};

/// A stream that breaks sooner is a failure of the search that found it, so that a member which flaps causes a backoff.
const STABLE_TIME: Duration = Duration::from_secs(1);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Connection {
    /// Whether the client needs a session.
    pub is_wanted: bool,
    pub stream: Option<Stream>,
    /// Since when a command has been waiting without any message from the member.
    pub expecting_since: Option<Duration>,
    /// How long the latest Open, Attach or Ping has taken.
    pub last_answer_time: Duration,
    /// Whether a fault may have given many clients the same time of renewal.
    pub may_be_in_step: bool,
    /// The next Ping is due so much earlier.
    pub ping_jitter: Duration,
    epoch: u64,
    last_ping: u64,
    closing: Option<Closing>,
}

#[derive(Debug)]
pub(super) struct Stream {
    /// That of its attempt.
    pub id: u64,
    pub endpoint: usize,
    pub adopted_at: Duration,
    pub has_old_password: bool,
    /// The answer to the open question is late, or the member has stalled.
    pub is_late: bool,
    /// Until then, the client looks for a member that is not stopping.
    pub move_until: Duration,
    /// The end of a running return to the preferred address.
    pub return_until: Option<Duration>,
    /// When the open question was sent: Open, Attach, Ping or Close.
    asked_at: Option<Duration>,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// The answer to Open or Attach is not complete. The member has `reported` these ids so far.
    Attaching {
        first_sent_at: Duration,
        reported: BTreeSet<u64>,
    },
    Attached {
        since: Duration,
    },
}

#[derive(Debug)]
struct Closing {
    /// `None` until all cancelled work has returned.
    give_up_at: Option<Duration>,
    /// The stream on which Close was last sent.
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
    /// The attempt that has become the session's stream.
    pub(crate) fn stream_id(&self) -> Option<u64> {
        self.connection.stream.as_ref().map(|stream| stream.id)
    }

    pub(crate) fn set_endpoints(&mut self, endpoints: Vec<String>) {
        self.status.failures.retain(|at, _| endpoints.contains(at));
        self.settings.endpoints = endpoints;
    }

    fn endpoint_name(&self, endpoint: usize) -> String {
        let endpoints = &self.settings.endpoints;
        endpoints[endpoint % endpoints.len()].clone()
    }

    /// Whether commands may be sent.
    pub(super) fn is_attached(&self) -> bool {
        let has_answer = |stream: &Stream| matches!(stream.phase, Phase::Attached { .. });
        self.connection.stream.as_ref().is_some_and(has_answer) && !self.has_sent_close()
    }

    pub(super) fn is_closing(&self) -> bool {
        self.connection.closing.is_some()
    }

    fn has_sent_close(&self) -> bool {
        let sent_on = self.connection.closing.as_ref().and_then(|closing| closing.sent_on);
        sent_on.is_some() && sent_on == self.stream_id()
    }

    /// Notes that the answer to Attach has named this id.
    pub(super) fn note_reported(&mut self, id: u64) {
        if let Some(Stream { phase: Phase::Attaching { reported, .. }, .. }) =
            &mut self.connection.stream
        {
            reported.insert(id);
        }
    }

    pub(super) fn note_new_password(&mut self) {
        let is_attached = self.is_attached();
        if let Some(stream) = &mut self.connection.stream {
            stream.has_old_password = is_attached;
        }
    }

    pub(super) fn start(&mut self) {
        if !self.connection.is_wanted && !self.is_closing() {
            self.connection.is_wanted = true;
            self.status.detached_since = Some(self.now);
            self.search.begin_anew(self.now);
        }
    }

    /// Makes the attempt the session's stream, and sends Open on it.
    pub(super) fn open(&mut self, attempt: Attempt) {
        // An Open that is replaced has taken at least this long, so the next one gets twice the time.
        if let Some(asked_at) = self.connection.stream.as_ref().and_then(|it| it.asked_at) {
            self.connection.last_answer_time = self.now - asked_at;
        }
        self.drop_stream();
        self.adopt(attempt, self.now);
        let first = Request::Open(Open {
            owner: self.settings.owner.clone(),
            ttl_seconds: self.settings.ttl.as_secs_f64().ceil() as i64,
        });
        self.orders.push(Order::Send(attempt.id, first));
    }

    /// Raises the epoch.
    pub(super) fn next_attach(&mut self, lease: i64) -> Attach {
        self.connection.epoch += 1;
        Attach { lease, epoch: self.connection.epoch, granted: self.requests.settled_grants() }
    }

    pub(super) fn adopt(&mut self, attempt: Attempt, first_sent_at: Duration) {
        self.connection.stream = Some(Stream {
            id: attempt.id,
            endpoint: attempt.endpoint,
            adopted_at: self.now,
            has_old_password: false,
            is_late: false,
            move_until: Duration::ZERO,
            return_until: None,
            asked_at: Some(self.now),
            phase: Phase::Attaching { first_sent_at, reported: BTreeSet::new() },
        });
        if self.status.lease.is_some() {
            self.connection.last_answer_time = self.now - attempt.since;
        }
    }

    pub(super) fn drop_stream(&mut self) {
        if let Some(Stream { id, is_late, .. }) = self.connection.stream.take() {
            self.orders.push(Order::Drop { attempt: id, is_silent: is_late });
        }
    }

    pub(super) fn receive(&mut self, response: Response) {
        self.note_message();
        match response {
            Response::Attached(attached) => self.attached(&attached),
            Response::Renewed(renewed) => self.renewed(renewed.ping_id),
            Response::Closed(closed) if self.is_closing() => {
                self.has_noted_exit = closed.has_noted_exit;
                self.finish(Ok(Closed::Revoked));
            }
            Response::Closed(_) => {}
            about_request => self.receive_for_request(about_request),
        }
    }

    fn attached(&mut self, attached: &Attached) {
        let Some(stream) = &mut self.connection.stream else { return };
        let Phase::Attaching { first_sent_at, reported } = &mut stream.phase else { return };
        let (confirmed_at, mut reported) = (*first_sent_at, std::mem::take(reported));
        reported.extend(&attached.granted);
        (stream.phase, stream.asked_at) = (Phase::Attached { since: self.now }, None);
        self.connection.may_be_in_step = self.status.lease.is_some();
        if self.status.lease.is_none() {
            self.connection.epoch = attached.epoch;
            self.connection.last_answer_time = self.now - confirmed_at;
        }
        self.ttl = Duration::from_secs(attached.ttl_seconds.clamp(1, u32::MAX.into()) as u64);
        self.settings.grace = self.grace.for_ttl(self.ttl);
        self.status.lease = Some(Lease { id: attached.lease, ttl: self.ttl, confirmed_at });
        self.note_attached();
        self.reconcile(&reported);
        self.draw_ping_jitter(confirmed_at);
        self.postpone_return();
    }

    fn renewed(&mut self, ping_id: u64) {
        if ping_id != self.connection.last_ping || !self.is_attached() {
            return;
        }
        let (Some(stream), Some(lease)) = (&mut self.connection.stream, &mut self.status.lease)
        else {
            return;
        };
        let Some(sent_at) = stream.asked_at.take() else { return };
        lease.confirmed_at = sent_at;
        if defect("until-from-answer") {
            lease.confirmed_at = self.now;
        }
        self.connection.last_answer_time = self.now - sent_at;
        let Phase::Attached { since } = stream.phase else { return };
        if stream.is_late {
            self.note_attached();
        }
        self.draw_ping_jitter(sent_at);
        if let Some(until) = self.consider_return(sent_at, self.now - since) {
            self.connection.stream.as_mut().expect("it has answered").return_until = Some(until);
        }
    }

    fn note_attached(&mut self) {
        let stream = self.connection.stream.as_mut().expect("it has answered");
        stream.is_late = false;
        let endpoint = stream.endpoint;
        self.status.endpoint = Some(self.endpoint_name(endpoint));
        self.status.detached_since = None;
        self.status.failures.clear();
    }

    fn note_detached(&mut self) {
        self.status.endpoint = None;
        self.status.detached_since.get_or_insert(self.now);
    }

    pub(super) fn note_failure(&mut self, endpoint: usize, error: &Error) {
        self.note_detached();
        self.status.failures.insert(self.endpoint_name(endpoint), error.detail());
    }

    /// The stream stays while the client searches for another.
    pub(super) fn note_late(&mut self, failure: String) {
        if self.is_closing() && self.status.lease.is_none() {
            return self.finish(Ok(Closed::NoSession));
        }
        let stream = self.connection.stream.as_mut().expect("only a stream is late");
        stream.is_late = true;
        match stream.phase {
            Phase::Attaching { .. } => self.search.resume(self.now),
            Phase::Attached { .. } => self.search.begin_anew(self.now),
        }
        let endpoint = stream.endpoint;
        self.turn_from(endpoint);
        self.note_failure(endpoint, &Error::Unavailable(failure));
    }

    /// Another cluster has replaced this one. The lease is kept, so that the places are left in the usual way if their
    /// cluster answers after all.
    pub(super) fn give_up_cluster(&mut self) {
        let reason = "its cluster has been replaced";
        self.lose_all(|| Loss { reason: reason.to_owned(), ..Loss::new(Cause::SessionEnded) });
        // These may wait at a member of the old cluster.
        self.drop_stream();
        self.drop_attempts(|_| true);
        self.search.begin_anew(self.now);
    }

    /// Drops the session's stream. With `stays`, the next attempt is at the same endpoint.
    pub(super) fn stream_failed(&mut self, error: Error, stays: bool) {
        let Some(stream) = &self.connection.stream else { return };
        let Stream { id, endpoint, is_late, .. } = *stream;
        let was_stable =
            matches!(stream.phase, Phase::Attached { since } if self.now - since >= STABLE_TIME);
        let is_refused = is_final(&error, &self.status);
        let stays = stays || error.reason() == Reason::SessionEnded;
        self.drop_stream();
        self.conclude_failure(id, endpoint, error);
        // The search for a successor is running already.
        if (is_late || self.search.is_moving()) && !stays && !is_refused {
            return;
        }
        match stays {
            true => self.search.give_turn_to(endpoint),
            false => self.turn_from(endpoint),
        }
        if was_stable && !is_late {
            self.search.begin_anew(self.now);
        }
        match was_stable && !is_refused {
            true => self.search.resume(self.now),
            false => self.count_failure(is_refused),
        }
    }

    /// Draws the consequences of the error of a stream or an attempt for the session and its requests.
    pub(super) fn conclude_failure(&mut self, id: u64, endpoint: usize, error: Error) {
        let has_ended = error.reason() == Reason::SessionEnded;
        let is_refused = is_final(&error, &self.status);
        if let Some(closing) = &self.connection.closing {
            if has_ended || self.status.lease.is_none() {
                let was_sent = closing.sent_on.is_some_and(|on| on != id);
                return self.finish(Ok(if was_sent { Closed::Revoked } else { Closed::NoSession }));
            } else if is_refused && !self.requests.has_places() {
                return self.finish(Err(error));
            }
        }
        if has_ended {
            self.note_detached();
            self.status.lease = None;
            return self.end_places();
        }
        self.note_failure(endpoint, &error);
        if is_refused {
            self.refuse_waiters(&error);
            self.status.refusal = Some(error);
            self.connection.is_wanted = !self.requests.is_empty();
        }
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
            return self.finish(Ok(Closed::NoSession));
        }
        // A backoff may be longer than the time for closing.
        self.connection.is_wanted = true;
        self.search.begin_anew(self.now);
    }

    fn finish(&mut self, outcome: Result<Closed, Error>) {
        self.drop_stream();
        self.connection.is_wanted = false;
        (self.status.lease, self.status.endpoint) = (None, None);
        self.status.closed = Some(outcome);
        self.end_places();
    }

    pub(super) fn note_expectation(&mut self) {
        let Connection { is_wanted, closing, .. } = &self.connection;
        let expects = *is_wanted
            && (self.requests.expects_answer(self.is_attached())
                || self.status.lease.is_none()
                || closing.as_ref().is_some_and(|it| it.give_up_at.is_some()));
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
        if let Some(stream) = &mut self.connection.stream {
            stream.return_until.take_if(|until| now >= *until);
        }
        self.note_expectation();
        if let Some(asked_at) = self.asked_at()
            && now >= self.late_after(asked_at)
        {
            let waited = self.late_after(asked_at) - asked_at;
            self.note_late(format!("no response within {waited:.1?}"));
        }
        let is_attached = self.is_attached();
        let is_ping_due = self.ping_deadline().is_some_and(|at| now >= at);
        let Connection { stream: Some(stream), closing, last_ping, .. } = &mut self.connection
        else {
            return;
        };
        if let Some(closing) = closing.as_mut().filter(|it| is_attached && it.give_up_at.is_some())
        {
            (closing.sent_on, stream.asked_at) = (Some(stream.id), Some(now));
            self.send(Request::Close(Close {}));
        } else if is_ping_due {
            *last_ping += 1;
            stream.asked_at = Some(now);
            let id = *last_ping;
            self.send(Request::Ping(Ping { id }));
        }
    }

    pub(super) fn connection_deadline(&self) -> Option<Duration> {
        if !self.connection.is_wanted {
            return None;
        }
        let closing = self.connection.closing.as_ref().and_then(|closing| closing.give_up_at);
        let late_at = self.asked_at().map(|asked_at| self.late_after(asked_at));
        let return_until = self.connection.stream.as_ref().and_then(|it| it.return_until);
        [closing, late_at, return_until, self.ping_deadline()].into_iter().flatten().min()
    }

    fn ping_deadline(&self) -> Option<Duration> {
        self.connection.stream.as_ref().filter(|stream| stream.asked_at.is_none())?;
        Some(self.renewal_after(self.status.lease?.confirmed_at))
    }

    /// When the question was sent whose answer is awaited, unless that is late already.
    fn asked_at(&self) -> Option<Duration> {
        let stream = self.connection.stream.as_ref()?;
        if defect("ignore-silence") && matches!(stream.phase, Phase::Attached { .. }) {
            return None;
        }
        stream.asked_at.filter(|_| !stream.is_late)
    }
}
