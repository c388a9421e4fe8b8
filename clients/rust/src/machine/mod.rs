//! The client's side of `Locks/Session`, as a pure state machine: events and the time go in, orders come out.
//!
//! The module `session` runs it. This file has its vocabulary and its main step.
//! `connection` keeps the session renewed, `search` finds its streams, `timing` has the times of both,
//! `checks` notices a stalled member, `preference` keeps a fleet spread, and `requests` follows each request through its queue:
//!
//! ```text
//!            Enter        Granted          a fresh renewal        loss
//! Unsent ----------> Sent -------> Granted ---------------> Holding ----> Stopping
//!    ^----------------'---------------'                        '------------'--> Leave
//!          its place is gone: a new id                       when the work has returned
//! ```
//!
//! Invariants:
//!
//! - A request is Holding only before `until - grace`. Each step checks that first, so no late answer undoes a loss.
//! - No id is used twice, and only copies of one Attach share an epoch.
//! - Only Open or Attach is sent before Attached.
//! - Each place that no request wants is left.

mod checks;
mod connection;
mod losses;
mod preference;
mod requests;
mod search;
#[cfg(test)]
mod tests;
mod timing;
mod window;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

pub(crate) use self::checks::CHECK_AFTER;
use self::checks::Checks;
use self::connection::Connection;
pub(crate) use self::losses::Unreported;
use self::preference::Preference;
use self::requests::Requests;
pub use self::requests::check_label;
use self::search::Search;
pub(crate) use self::search::{FEWEST_MEMBERS, MAX_PROXIED_ATTEMPTS, Need};
pub(crate) use self::timing::{Grace, PROXIED_ANSWER_TIME, with_jitter};
use crate::error::{Busy, Error, Loss};
use crate::pb::holdfast::{Kind, session_request, session_response};

/// The caller's number for a request. Unlike its id on the stream, it stays when the request enters again.
pub type Ticket = u64;

/// The settings of a session. [`Config`](crate::Config) explains them.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Not empty.
    pub endpoints: Vec<String>,
    pub owner: String,
    pub ttl: Duration,
    pub grace: Duration,
    pub timeout: Duration,
    pub watchdog: Option<Duration>,
    pub ping_interval: Option<Duration>,
    pub waiting_ping_interval: Option<Duration>,
    pub answer_timeout: Option<Duration>,
}

impl Settings {
    /// How long one member may take to connect, so that a call has time to try another.
    pub(crate) fn patience(&self) -> Duration {
        (self.timeout / 5 * 2).clamp(Duration::from_secs(2), Duration::from_secs(3600))
    }
}

/// What a caller wants to hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wish {
    /// One for each name.
    pub wants: Vec<session_request::Want>,
    /// Zero tries, and `None` waits without a limit.
    pub wait: Option<Duration>,
    /// Whether the keys are `NAME/LEASE`.
    pub plain_keys: bool,
    /// Whether it outlasts alarms from the start. Other requests do so once they have been queued.
    pub persistent: bool,
    /// Whether it belongs to a loop, which enters again even after another client has removed it.
    pub is_endless: bool,
    /// Whether it has no work whose progress the watchdog could expect.
    pub unwatched: bool,
    /// Empty if there is none.
    pub label: String,
    pub kind: Kind,
    /// Whether each Enter asks for the obstacle.
    pub explain: bool,
}

/// An input of the machine.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "events are passed, not stored")]
pub enum Event {
    /// Only time has passed.
    Tick,
    /// Opens the session, unless it is open.
    Start,
    /// A new request, with a ticket that was never used.
    Enter(Ticket, Wish),
    /// Cancels the work of a holder. Its places stay until Leave.
    Stop(Ticket, Loss),
    /// The caller no longer waits, or its work has returned. Every request ends with this or with
    /// [`Update::Failed`].
    Leave(Ticket),
    /// The work of a holder has made progress.
    Progress(Ticket),
    /// Asks the cluster what a waiter waits for, as soon as it is queued.
    Explain(Ticket),
    /// Changes one place of a holder. The machine sets the id.
    Relax(Ticket, session_request::Relax),
    /// Ends all waits and cancels all work. The session ends after the last Leave.
    Close,
    /// Does to one request what Close does to all.
    Dismiss(Ticket),
    /// The work of this holder has ended by itself, but it keeps its places for now.
    Finished(Ticket),
    /// The job of this holder has ended with this exit code. Its Leave must come together with Close.
    Exited(Ticket, u8),
    /// The attempt of an [`Order::Dial`] is ready for its first request.
    Connected(u64),
    /// A message on the stream of this attempt.
    Received(u64, session_response::Response),
    /// An empty message there.
    Heartbeat(u64),
    /// The end of an [`Order::Check`]. If the member has stalled, it has the endpoint of a healthy one.
    Checked(u64, Option<usize>),
    /// The stream of this attempt has ended, or could not be opened.
    Failed(u64, Error),
    /// As Failed, but the member follows a new leader. So the next attempt is at the same endpoint.
    Moved(u64, Error),
    /// The member of this attempt stops.
    Stopping(u64),
    /// Asks for one attempt to replace the token of an attached stream.
    NewPassword,
    /// Another cluster has replaced the session's own.
    ClusterReplaced,
}

/// An output of the machine. Several attempts can run at once.
#[derive(Debug)]
pub enum Order {
    /// Connect, and answer with [`Event::Connected`] or [`Event::Failed`].
    Dial {
        attempt: u64,
        endpoint: usize,
        need: Need,
        /// Whether it goes to the client's preferred address, which is one of the first endpoint.
        is_for_preferred: bool,
    },
    /// End the attempt or its stream. If it `is_silent`, its member has stalled, or left a renewal unanswered.
    Drop { attempt: u64, is_silent: bool },
    /// Send this on the stream of this attempt. The first one is Open or Attach.
    Send(u64, session_request::Request),
    /// Find out whether the member of this attempt has stalled, and answer with [`Event::Checked`] unless it is dropped.
    Check(u64),
    /// Report this to the caller of a request.
    Update(Ticket, Update),
}

/// What has happened to a request.
#[derive(Debug, Clone)]
pub enum Update {
    /// The work may start.
    Granted {
        /// The session's lease.
        lease: i64,
        /// The token and the places.
        granted: session_response::Granted,
    },
    /// The request was not granted, and has ended.
    Failed(Error),
    /// What keeps a waiter from its grant, or has done so.
    Obstacle(Box<Busy>),
    /// A holder has kept others waiting for long.
    Blocking(Box<session_response::Blocking>),
    /// Another client asks the request to leave.
    Asked(Asked),
    /// The work must stop.
    Lost(Loss),
    /// The answer to the oldest open Relax, with all places. A loss ends those that are still open.
    Relaxed(Result<Vec<session_response::Held>, Error>),
    /// The end of a Leave. It fails with a loss that came first, or with the error of a close that gave up before the answer.
    Left(Result<(), Error>),
}

/// Another client's request to give up a lock, as `holdfast locks` and `holdfast elections transfer` send it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Asked {
    /// Who asks, in its own words.
    pub by: String,
    /// Why it asks.
    pub reason: String,
}

/// The state of a client's session. Times are those of its clock: see [`Client::now`](crate::Client::now).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The session's lease and its latest renewal. `None` while there is no session.
    pub lease: Option<Lease>,
    /// The endpoint at which the session is attached.
    pub endpoint: Option<String>,
    /// The id and the incarnation of the client's cluster, once a member has responded.
    pub cluster: Option<String>,
    /// Since when the client has been trying to attach.
    pub detached_since: Option<Duration>,
    /// The latest error of each endpoint that has failed since then.
    pub failures: BTreeMap<String, String>,
    /// Why the cluster refused the latest attempt, if other members would do the same.
    pub refusal: Option<Error>,
    /// How closing the client has ended.
    pub closed: Option<Result<Closed, Error>>,
}

impl Status {
    /// The error for a call that has run out of time.
    pub(crate) fn unavailable(&self) -> Error {
        let failures = self.failures.iter().map(|(at, failure)| format!("{at}: {failure}"));
        let text = failures.collect::<Vec<_>>().join("; ");
        Error::Unavailable(if text.is_empty() { "no response in time".to_owned() } else { text })
    }
}

/// A session's lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lease {
    /// As in etcd's Lease service.
    pub id: i64,
    /// As the cluster granted it.
    pub ttl: Duration,
    /// When the latest renewal that was answered had been sent.
    pub confirmed_at: Duration,
}

impl Lease {
    /// The time before which the lease certainly lasts. A twentieth of the TTL allows for clocks that drift.
    pub fn until(&self) -> Duration {
        self.confirmed_at + self.ttl - self.ttl / 20
    }
}

/// How a client was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Closed {
    /// The lease was revoked, with all places.
    Revoked,
    /// The session had ended before, or was never opened.
    NoSession,
}

/// The state of one session and its requests.
#[derive(Debug)]
pub struct Machine {
    /// With the grace for the present TTL.
    settings: Settings,
    grace: Grace,
    /// The latest that the cluster has granted, or else the one to ask for.
    ttl: Duration,
    status: Status,
    connection: Connection,
    search: Search,
    checks: Checks,
    preference: Preference,
    requests: Requests,
    pub(crate) unreported: Unreported,
    /// Whether the cluster has confirmed the code of [`Event::Exited`].
    pub(crate) has_noted_exit: bool,
    /// The time of the current step.
    now: Duration,
    orders: Vec<Order>,
}

impl Machine {
    /// A machine that connects at its first [`Event::Start`] or [`Event::Enter`].
    ///
    /// # Panics
    ///
    /// If there is no endpoint.
    pub fn new(settings: Settings, grace: Grace) -> Machine {
        assert!(!settings.endpoints.is_empty(), "a session needs an endpoint");
        Machine {
            ttl: settings.ttl,
            settings,
            grace,
            status: Status::default(),
            connection: Connection::default(),
            search: Search::default(),
            checks: Checks::default(),
            preference: Preference::default(),
            requests: Requests::default(),
            unreported: Unreported::default(),
            has_noted_exit: false,
            now: Duration::ZERO,
            orders: Vec::new(),
        }
    }

    /// Takes one step at `now`, which comes from a clock that counts suspension. Perform the orders in sequence.
    pub fn step(&mut self, now: Duration, event: Event) -> Vec<Order> {
        self.now = self.now.max(now);
        self.expire_requests();
        if matches!(event, Event::Enter(..) | Event::Leave(_) | Event::Relax(..) | Event::Close) {
            self.note_command();
        }
        match event {
            Event::Tick => {}
            Event::Start => self.start(),
            Event::Enter(ticket, wish) => self.enter(ticket, wish),
            Event::Stop(ticket, loss) => self.lose(ticket, loss),
            Event::Leave(ticket) => self.leave(ticket),
            Event::Progress(ticket) => self.progress(ticket),
            Event::Explain(ticket) => self.explain(ticket),
            Event::Relax(ticket, relax) => self.relax(ticket, relax),
            Event::Close => self.close(),
            Event::Dismiss(ticket) => self.dismiss(ticket),
            Event::Finished(ticket) => self.note_finished(ticket),
            Event::Exited(ticket, code) => self.note_exit(ticket, code),
            Event::Connected(attempt) => self.connected(attempt),
            Event::Received(attempt, response) => {
                self.win(attempt);
                if self.stream_id() == Some(attempt) {
                    self.receive(response);
                }
            }
            Event::Heartbeat(attempt) => self.note_heartbeat(attempt),
            Event::Checked(attempt, winner) => self.checked(attempt, winner),
            Event::Failed(attempt, error) => self.failed(attempt, error, false),
            Event::Moved(attempt, error) => self.failed(attempt, error, true),
            Event::Stopping(attempt) => self.asked_to_move(attempt),
            Event::NewPassword => self.note_new_password(),
            Event::ClusterReplaced => self.give_up_cluster(),
        }
        self.advance_connection();
        self.advance_requests();
        self.advance_search();
        self.note_expectation();
        self.advance_checks();
        std::mem::take(&mut self.orders)
    }

    fn failed(&mut self, attempt: u64, error: Error, stays: bool) {
        match self.stream_id() == Some(attempt) {
            true => self.stream_failed(error, stays),
            false => self.attempt_failed(attempt, error, stays),
        }
    }

    /// The time at which the machine needs an [`Event::Tick`], unless another event comes first.
    pub fn deadline(&self) -> Option<Duration> {
        let each = [self.connection_deadline(), self.search.deadline(), self.requests_deadline()];
        each.into_iter().flatten().chain(self.check_deadline()).min()
    }

    /// The state of the session after the last step.
    pub fn status(&self) -> &Status {
        &self.status
    }

    /// Takes back the emptied result of a step, which saves the next one an allocation.
    pub(crate) fn reuse(&mut self, mut orders: Vec<Order>) {
        orders.shrink_to(4);
        self.orders = orders;
    }

    pub(crate) fn set_cluster(&mut self, cluster: Option<String>) {
        self.status.cluster = cluster;
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The time of the latest step.
    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    /// The end of a grace that begins in the latest step.
    pub(crate) fn grace_until(&self) -> Duration {
        self.now + self.settings.grace
    }

    pub(crate) fn has_places(&self) -> bool {
        self.requests.has_places()
    }

    fn send(&mut self, request: session_request::Request) {
        let attempt = self.stream_id().expect("only an attached session sends commands");
        self.orders.push(Order::Send(attempt, request));
    }

    fn report(&mut self, ticket: Ticket, update: Update) {
        self.orders.push(Order::Update(ticket, update));
    }
}

/// A name as it appears in an error.
fn quoted(name: &Bytes) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}
