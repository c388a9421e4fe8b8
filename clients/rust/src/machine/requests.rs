//! Follows each request through its queue, and leaves the places that no request wants.
//!
//! The sets beside the table of requests keep the cost of a step independent of their number.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use bytes::Bytes;

use super::losses::given_up;
use super::window::{Window, size_bytes};
use super::{Asked, Machine, Ticket, Update, Wish, quoted};
use crate::defect::defect;
use crate::error::{Busy, Cause, Error, Loss};
use crate::pb::holdfast::session_request::{Enter, Explain, Leave, Relax, Request};
use crate::pb::holdfast::session_response::refused::Command;
use crate::pb::holdfast::session_response::{self, Granted, Refused, Relaxed, Response};
use crate::pb::holdfast::{LostHold, Reason};

const MAX_NAMES: usize = 16;
const MAX_LABEL_BYTES: usize = 256;
/// For the names and values of one request. A member ends the whole stream at a message that is too large.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// The cluster's limit for the places of a session. It also bounds what gathers during an outage.
const MAX_REQUESTS: usize = 10_000;
/// Even a shorter wait lasts this long if the cluster has not said yet whether the lock is busy.
const MIN_ANSWER_TIME: Duration = Duration::from_secs(1);
/// The pause before Enters are sent again after a refusal that may pass.
const RESEND_PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Requests {
    /// Boxed, because removing an entry moves its neighbours.
    entries: BTreeMap<Ticket, Box<Entry>>,
    tickets: BTreeMap<u64, Ticket>,
    last_id: u64,
    /// Waiters without an id.
    unsent: BTreeSet<Ticket>,
    window: Window,
    /// No Enter is sent before this, after a refusal that may pass.
    resend_at: Option<Duration>,
    /// Granted, but the caller has not been notified.
    granted: BTreeSet<Ticket>,
    holding: BTreeSet<Ticket>,
    /// The holders with an open Relax.
    relaxing: BTreeSet<Ticket>,
    /// How many holders are lost and have not left.
    stopping: usize,
    timers: BTreeSet<(Duration, Ticket)>,
    /// Ids whose Leave is not answered.
    leaving: BTreeMap<u64, Leaving>,
}

#[derive(Debug, Default)]
struct Leaving {
    id: u64,
    /// The names whose key `NAME/LEASE` it may still have.
    plain_names: Vec<Bytes>,
    /// The request that waits for the answer, and its loss.
    caller: Option<(Ticket, Option<Loss>)>,
    /// To be reported when it has left.
    given_up: Vec<LostHold>,
    exit_code: Option<u8>,
}

#[derive(Debug, Default)]
struct Entry {
    wish: Wish,
    /// `None` if it certainly has no place.
    id: Option<u64>,
    grant: Option<Granted>,
    loss: Option<Loss>,
    /// The end of a wait, or the watchdog's next step.
    timer: Option<Duration>,
    /// The end of a wait, once the cluster has queued it.
    busy_at: Option<Duration>,
    was_queued: bool,
    /// An Explain is due, and could not be sent yet.
    needs_explain: bool,
    /// Its work has ended by itself, so a loss has cost nothing.
    has_finished: bool,
    exit_code: Option<u8>,
    /// The latest request to leave, and the attempt on which it came.
    asked: Option<(Asked, Option<u64>)>,
    /// Only the first has been sent.
    relaxes: VecDeque<Relax>,
}

impl Requests {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether nothing of any request remains.
    #[cfg(test)]
    pub(super) fn is_cleared(&self) -> bool {
        let sets = [&self.unsent, &self.granted, &self.holding, &self.relaxing].map(BTreeSet::len);
        let maps = [self.entries.len(), self.tickets.len(), self.timers.len(), self.leaving.len()];
        sets == [0; 4] && maps == [0; 4] && self.stopping == 0
    }

    pub(super) fn has_holders(&self) -> bool {
        !self.holding.is_empty()
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.entries.len() > self.holding.len() + self.stopping
    }

    pub(super) fn has_places(&self) -> bool {
        !self.tickets.is_empty()
    }

    /// Whether a command has had no answer at all. A waiter that is queued has had one.
    pub(super) fn expects_answer(&self, is_attached: bool) -> bool {
        !(self.window.is_empty() && self.leaving.is_empty() && self.relaxing.is_empty())
            || !is_attached && !self.unsent.is_empty()
    }

    /// The ids of the requests whose grants are complete: no Relax is open.
    pub(super) fn settled_grants(&self) -> Vec<u64> {
        let is_settled = |(_, ticket): &(&u64, &Ticket)| {
            (self.holding.contains(ticket) || self.granted.contains(ticket))
                && !self.relaxing.contains(ticket)
        };
        self.tickets.iter().filter(is_settled).map(|(id, _)| *id).collect()
    }

    fn entry(&mut self, ticket: Ticket) -> &mut Entry {
        self.entries.get_mut(&ticket).expect("the sets name only requests that exist")
    }

    fn is_waiting(&self, ticket: Ticket) -> bool {
        !self.holding.contains(&ticket)
            && self.entries.get(&ticket).is_some_and(|entry| entry.loss.is_none())
    }

    fn waiters(&self) -> Vec<Ticket> {
        self.entries.keys().copied().filter(|ticket| self.is_waiting(*ticket)).collect()
    }

    fn set_timer(&mut self, ticket: Ticket, at: Option<Duration>) {
        if let Some(old) = std::mem::replace(&mut self.entry(ticket).timer, at) {
            self.timers.remove(&(old, ticket));
        }
        self.timers.extend(at.map(|at| (at, ticket)));
    }

    /// Separates a request from its places, which the caller must leave unless they are gone.
    fn take_id(&mut self, ticket: Ticket) -> Option<Leaving> {
        let Entry { id, wish, grant, loss, has_finished, exit_code, .. } = self.entry(ticket);
        let (id, exit_code) = (id.take()?, *exit_code);
        let plain = wish.wants.iter().filter(|_| wish.plain_keys);
        let plain_names = plain.map(|want| want.name.clone()).collect();
        let ended = grant.as_ref().zip(loss.as_ref()).filter(|_| !*has_finished);
        let given_up = ended.map(|(grant, loss)| given_up(grant, loss)).unwrap_or_default();
        self.tickets.remove(&id);
        Some(Leaving { id, plain_names, caller: None, given_up, exit_code })
    }

    fn remove(&mut self, ticket: Ticket) -> (Option<Leaving>, Option<Loss>) {
        self.set_timer(ticket, None);
        let places = self.take_id(ticket);
        for set in [&mut self.unsent, &mut self.granted, &mut self.holding, &mut self.relaxing] {
            set.remove(&ticket);
        }
        let loss = self.entries.remove(&ticket).and_then(|entry| entry.loss);
        self.stopping -= usize::from(loss.is_some());
        (places, loss)
    }
}

impl Machine {
    pub(super) fn enter(&mut self, ticket: Ticket, wish: Wish) {
        let admitted = if self.is_closing() {
            Err(Error::Closed)
        } else if self.requests.entries.len() >= MAX_REQUESTS {
            let message = format!("a client can hold or wait for at most {MAX_REQUESTS} locks");
            Err(Error::refusal(Reason::TooManyPlaces, &message))
        } else {
            check(&wish).map_err(Error::Invalid)
        };
        if let Err(error) = admitted {
            return self.report(ticket, Update::Failed(error));
        }
        let limit = wish.wait.map(|wait| {
            if wait.is_zero() { self.settings.timeout } else { wait.max(MIN_ANSWER_TIME) }
        });
        let busy_at = wish.wait.filter(|it| !it.is_zero()).and_then(|it| self.now.checked_add(it));
        let entry = Box::new(Entry { wish, busy_at, ..Entry::default() });
        assert!(self.requests.entries.insert(ticket, entry).is_none(), "ticket {ticket} is in use");
        self.requests.set_timer(ticket, limit.and_then(|limit| self.now.checked_add(limit)));
        self.requests.unsent.insert(ticket);
        self.start();
    }

    pub(super) fn leave(&mut self, ticket: Ticket) {
        if !self.requests.entries.contains_key(&ticket) {
            return;
        }
        let was_waiting = self.requests.is_waiting(ticket);
        // Before Leave is sent, or a successor could start while a handle of this hold is still valid.
        if self.requests.holding.contains(&ticket) {
            self.report(ticket, Update::Lost(Loss::new(Cause::Released)));
        }
        let (places, loss) = self.requests.remove(ticket);
        if defect("cancel-without-leave") && was_waiting {
            return;
        }
        match (places, loss.filter(|loss| loss.cause != Cause::Released)) {
            (Some(places), loss) => {
                self.send_leave(Leaving { caller: Some((ticket, loss)), ..places })
            }
            (None, loss) => {
                self.report(ticket, Update::Left(loss.map_or(Ok(()), |it| Err(it.into()))))
            }
        }
    }

    /// Sends Leave now, or after the next Attach.
    fn send_leave(&mut self, places: Leaving) {
        let (id, exit_code) = (places.id, places.exit_code.map(u32::from));
        self.requests.leaving.insert(id, places);
        if self.is_attached() {
            self.send(Request::Leave(Leave { id, exit_code }));
        }
    }

    /// The id has no places any more. `cause` says why, if that was not its Leave.
    fn left(&mut self, id: u64, cause: Option<Cause>) {
        let Some(left) = self.requests.leaving.remove(&id) else { return };
        // The cluster has recorded any other cause itself.
        if cause.is_none() {
            self.unreported.add(left.given_up);
        }
        if let Some((ticket, loss)) = left.caller {
            let lost = loss.or(cause.map(Loss::new)).map(Error::from);
            // After a close that has failed, the places may stay until the lease expires.
            let error = lost.or_else(|| self.status.closed.clone()?.err());
            self.report(ticket, Update::Left(error.map_or(Ok(()), Err)));
        }
    }

    /// Ends a request that was not granted.
    fn reject(&mut self, ticket: Ticket, error: Error) {
        if let (Some(places), _) = self.requests.remove(ticket) {
            self.send_leave(places);
        }
        self.report(ticket, Update::Failed(error));
    }

    /// Cancels the work of a holder. Does nothing for other requests.
    pub(super) fn lose(&mut self, ticket: Ticket, loss: Loss) {
        if !self.requests.holding.remove(&ticket) {
            return;
        }
        self.requests.stopping += 1;
        self.requests.relaxing.remove(&ticket);
        let entry = self.requests.entry(ticket);
        entry.loss = Some(loss.clone());
        entry.relaxes.clear();
        self.progress(ticket);
        self.report(ticket, Update::Lost(loss));
        if defect("leave-before-return") {
            self.leave(ticket);
        }
    }

    pub(super) fn lose_all(&mut self, loss: impl Fn() -> Loss) {
        for ticket in self.requests.holding.clone() {
            self.lose(ticket, loss());
        }
    }

    /// Another client has removed a place of the request, or its lease has ended. A waiter that was removed fails: it would
    /// otherwise run after the requests for which an operator has removed it.
    fn removed(&mut self, ticket: Ticket, loss: Loss) {
        let is_final =
            loss.cause != Cause::SessionEnded && !self.requests.entry(ticket).wish.is_endless;
        match is_final && self.requests.is_waiting(ticket) {
            true => self.reject(ticket, Error::Lost(loss)),
            false => self.displace(ticket, loss),
        }
    }

    /// A place of the request is gone. A holder is lost. A waiter leaves what remains, and enters again.
    fn displace(&mut self, ticket: Ticket, loss: Loss) {
        if !self.requests.is_waiting(ticket) {
            return self.lose(ticket, loss);
        }
        if let Some(places) = self.requests.take_id(ticket) {
            self.send_leave(places);
        }
        self.requests.entry(ticket).grant = None;
        self.requests.granted.remove(&ticket);
        self.requests.unsent.insert(ticket);
    }

    /// Restarts the watchdog of a granted request.
    pub(super) fn progress(&mut self, ticket: Ticket) {
        let Some(entry) = self.requests.entries.get(&ticket) else { return };
        if self.requests.is_waiting(ticket) {
            return;
        }
        let mut is_watched = !entry.wish.unwatched;
        if defect("ignore-watchdog") {
            is_watched = false;
        }
        // Cancelled work that hangs never leaves. It gets at least as long as if the renewals had stopped.
        let least = if entry.loss.is_some() { self.ttl } else { Duration::ZERO };
        let limit = self.settings.watchdog.filter(|_| is_watched).map(|it| it.max(least));
        self.requests.set_timer(ticket, limit.and_then(|it| self.now.checked_add(it)));
    }

    pub(super) fn explain(&mut self, ticket: Ticket) {
        if self.requests.is_waiting(ticket) {
            self.requests.entry(ticket).needs_explain = true;
            self.send_explain(ticket);
        }
    }

    /// Sends an Explain that is due, unless the member could not answer it.
    fn send_explain(&mut self, ticket: Ticket) {
        let is_attached = self.is_attached();
        let entry = self.requests.entry(ticket);
        let is_queued = entry.was_queued && entry.grant.is_none();
        if let Some(id) = entry.id.filter(|_| entry.needs_explain && is_queued && is_attached) {
            entry.needs_explain = false;
            self.send(Request::Explain(Explain { id }));
        }
    }

    fn note_obstacle(&mut self, ticket: Ticket, obstacle: Option<session_response::Busy>) {
        let Some(obstacle) = obstacle else { return };
        let entry = self.requests.entry(ticket);
        if entry.grant.is_none() {
            entry.needs_explain = false;
            self.report(ticket, Update::Obstacle(Busy::reported(obstacle)));
        }
    }

    pub(super) fn relax(&mut self, ticket: Ticket, relax: Relax) {
        if self.requests.holding.contains(&ticket) {
            self.requests.relaxing.insert(ticket);
            let relaxes = &mut self.requests.entry(ticket).relaxes;
            relaxes.push_back(relax);
            if relaxes.len() == 1 {
                self.send_relax(ticket);
            }
        }
    }

    /// Sends the oldest Relax of a holder, after answering those that need no command.
    fn send_relax(&mut self, ticket: Ticket) {
        let is_attached = self.is_attached();
        loop {
            let entry = self.requests.entry(ticket);
            let (Some(id), Some(grant), Some(relax)) =
                (entry.id, &entry.grant, entry.relaxes.front())
            else {
                self.requests.relaxing.remove(&ticket);
                return;
            };
            let place = grant.places.iter().find(|place| place.name == relax.name);
            let answer = match place.map(|place| (place.weight, place.limit)) {
                Some(held) if held == (relax.weight, relax.limit) => Ok(grant.places.clone()),
                Some((weight, limit))
                    if (1..=weight).contains(&relax.weight) && relax.limit >= limit =>
                {
                    let relax = Relax { id, ..relax.clone() };
                    if is_attached {
                        self.send(Request::Relax(relax));
                    }
                    return;
                }
                Some((weight, limit)) => Err(format!(
                    "the weight must be from 1 to {weight} and the limit at least {limit}: \
                     to take more, release the lock and request it again"
                )),
                None => Err(format!("{} is not a name of this lock", quoted(&relax.name))),
            };
            entry.relaxes.pop_front();
            self.report(ticket, Update::Relaxed(answer.map_err(Error::Invalid)));
        }
    }

    pub(super) fn receive_for_request(&mut self, response: Response) {
        self.requests.window.note_received(&response);
        match response {
            Response::Queued(queued) => {
                let Some(ticket) = self.named(queued.id) else { return };
                self.note_obstacle(ticket, queued.obstacle);
                let entry = self.requests.entry(ticket);
                (entry.wish.persistent, entry.was_queued) = (true, true);
                if let Some(at) = entry.busy_at.filter(|_| entry.grant.is_none()) {
                    self.requests.set_timer(ticket, Some(at));
                    if at <= self.now {
                        return self.expire_requests();
                    }
                }
                self.send_explain(ticket);
                // A holder never becomes a waiter.
                if self.requests.entry(ticket).grant.is_some() {
                    self.displace(ticket, Loss::new(Cause::Removed));
                }
            }
            Response::Granted(mut granted) => {
                let Some(ticket) = self.named(granted.id) else { return };
                self.note_obstacle(ticket, granted.obstacle.take().map(|it| *it));
                let token = granted.token;
                match self.requests.entry(ticket).grant.replace(granted) {
                    None => _ = self.requests.granted.insert(ticket),
                    Some(known) if known.token == token => {}
                    Some(_) => self.displace(ticket, Loss::new(Cause::Removed)),
                }
            }
            Response::Lost(lost) => {
                let (id, loss) = (lost.id, Loss::reported(lost));
                // Each Attach repeats the recent removals by force, also of requests that have left since.
                if let Some(&ticket) = self.requests.tickets.get(&id) {
                    self.note_reported(id);
                    self.removed(ticket, loss);
                } else if let Some(leaving) = self.requests.leaving.get_mut(&id) {
                    if let Some((_, known)) = &mut leaving.caller {
                        known.get_or_insert(loss);
                    }
                    self.note_reported(id);
                }
            }
            Response::Busy(busy) => {
                let Some(ticket) = self.unplace_waiter(busy.id) else { return };
                self.reject(ticket, Error::Busy(Busy::reported(busy)));
            }
            Response::Explained(obstacle) => {
                let Some(&ticket) = self.requests.tickets.get(&obstacle.id) else { return };
                self.note_obstacle(ticket, Some(obstacle));
            }
            Response::Blocking(blocking) => {
                let Some(&ticket) = self.requests.tickets.get(&blocking.id) else { return };
                if !self.requests.is_waiting(ticket) {
                    self.report(ticket, Update::Blocking(Box::new(blocking)));
                }
            }
            Response::Asked(asked) => {
                let Some(&ticket) = self.requests.tickets.get(&asked.id) else { return };
                let (asked, attempt) =
                    (Asked { by: asked.by, reason: asked.reason }, self.stream_id());
                let last = self.requests.entry(ticket).asked.replace((asked.clone(), attempt));
                // Each new stream repeats the latest one.
                if last.is_none_or(|(last, on)| last != asked || on == attempt) {
                    self.report(ticket, Update::Asked(asked));
                }
            }
            Response::Refused(refused) => self.refused(&refused),
            Response::Relaxed(relaxed) => self.relaxed(&relaxed),
            Response::Left(left) => self.left(left.id, None),
            // The others are about the session.
            _ => {}
        }
    }

    /// The request of an id that the member reports to have a place.
    fn named(&mut self, id: u64) -> Option<Ticket> {
        self.note_reported(id);
        self.requests.tickets.get(&id).copied()
    }

    /// Takes its id from a waiter whose Enter has created nothing.
    fn unplace_waiter(&mut self, id: u64) -> Option<Ticket> {
        let ticket = *self.requests.tickets.get(&id)?;
        self.requests.entry(ticket).grant.is_none().then(|| {
            self.requests.take_id(ticket);
            ticket
        })
    }

    fn refused(&mut self, refused: &Refused) {
        let error = Error::refusal(refused.reason(), &refused.message);
        match (refused.command(), refused.reason()) {
            (_, Reason::SessionEnded | Reason::Superseded | Reason::OutcomeUnknown)
            | (_, Reason::NoLeader | Reason::Stopping) => self.stream_failed(error, false),
            (Command::Leave, Reason::UnknownId) => self.left(refused.id, Some(Cause::Removed)),
            // The place must not stay. The answer to Attach names it, and it is left again.
            (Command::Leave, _) => self.stream_failed(Error::Unavailable(error.detail()), false),
            (Command::Relax, _) => {
                let Some(&ticket) = self.requests.tickets.get(&refused.id) else { return };
                if self.requests.entry(ticket).relaxes.pop_front().is_some() {
                    self.report(ticket, Update::Relaxed(Err(error)));
                    self.send_relax(ticket);
                }
            }
            (Command::Enter | Command::Unknown, _) => {
                let Some(ticket) = self.unplace_waiter(refused.id) else { return };
                let is_persistent = self.requests.entry(ticket).wish.persistent;
                if error.is_transient() || is_persistent && error.is_alarm() {
                    self.requests.unsent.insert(ticket);
                    self.requests.resend_at = Some(self.now + RESEND_PAUSE);
                } else if let Error::Denied(text) = error {
                    let wants = self.requests.entry(ticket).wish.wants.iter();
                    let prefixes =
                        wants.map(|it| format!("{:?}", String::from_utf8_lossy(&it.name) + "/"));
                    let prefixes = Vec::from_iter(prefixes).join(" and ");
                    let text = format!("{text}: the user needs readwrite on the prefix {prefixes}");
                    self.reject(ticket, Error::Denied(text));
                } else {
                    self.reject(ticket, error);
                }
            }
        }
    }

    fn relaxed(&mut self, relaxed: &Relaxed) {
        let Some(&ticket) = self.requests.tickets.get(&relaxed.id) else { return };
        let places = self.requests.entry(ticket).grant.iter_mut().flat_map(|it| &mut it.places);
        for place in places.filter(|place| place.name == relaxed.name) {
            (place.weight, place.limit) = (relaxed.weight, relaxed.limit);
        }
        self.send_relax(ticket);
    }

    /// Acts on the complete answer to Open or Attach: exactly the `reported` ids have places.
    pub(super) fn reconcile(&mut self, reported: &BTreeSet<u64>) {
        self.requests.window = Window::default();
        for id in self.requests.leaving.keys().copied().collect::<Vec<_>>() {
            if !reported.contains(&id) {
                self.left(id, None);
            }
        }
        for &id in reported {
            if !self.requests.tickets.contains_key(&id) {
                let known = self.requests.leaving.remove(&id);
                self.send_leave(known.unwrap_or(Leaving { id, ..Leaving::default() }));
            }
        }
        for (id, ticket) in self.requests.tickets.clone() {
            if !reported.contains(&id) {
                self.requests.take_id(ticket);
                self.displace(ticket, Loss::new(Cause::Removed));
            } else if self.requests.relaxing.contains(&ticket) {
                self.send_relax(ticket);
            } else {
                self.send_explain(ticket);
            }
        }
    }

    /// The session has ended, with all its places.
    pub(super) fn end_places(&mut self) {
        let cause = (!self.is_closing()).then_some(Cause::SessionEnded);
        for id in self.requests.leaving.keys().copied().collect::<Vec<_>>() {
            self.left(id, cause);
        }
        for ticket in self.requests.tickets.clone().into_values() {
            self.requests.take_id(ticket);
            self.displace(ticket, Loss::new(Cause::SessionEnded));
        }
    }

    /// The cluster refuses the session for a reason that trying again does not cure.
    pub(super) fn refuse_waiters(&mut self, error: &Error) {
        for ticket in self.requests.waiters() {
            if !(error.is_alarm() && self.requests.entry(ticket).wish.persistent) {
                self.reject(ticket, error.clone());
            }
        }
    }

    pub(super) fn close_requests(&mut self) {
        self.refuse_waiters(&Error::Closed);
        self.lose_all(|| Loss::new(Cause::Closed));
    }

    pub(super) fn dismiss(&mut self, ticket: Ticket) {
        match self.requests.is_waiting(ticket) {
            true => self.reject(ticket, Error::Closed),
            false => self.lose(ticket, Loss::new(Cause::Closed)),
        }
    }

    pub(super) fn note_finished(&mut self, ticket: Ticket) {
        if let Some(entry) = self.requests.entries.get_mut(&ticket) {
            entry.has_finished = true;
        }
    }

    pub(super) fn note_exit(&mut self, ticket: Ticket, code: u8) {
        if let Some(entry) = self.requests.entries.get_mut(&ticket) {
            entry.exit_code = Some(code);
        }
    }

    /// The names of a request that waits.
    pub(crate) fn waiting_names(&self, ticket: Ticket) -> Option<Vec<Bytes>> {
        let entry =
            self.requests.entries.get(&ticket).filter(|_| self.requests.is_waiting(ticket))?;
        Some(entry.wish.wants.iter().map(|want| want.name.clone()).collect())
    }

    /// When the work of all holders is cancelled.
    pub(super) fn cancel_at(&self) -> Option<Duration> {
        Some(self.status.lease?.until().saturating_sub(self.settings.grace))
    }

    /// Ends the holds and waits whose time is over.
    pub(super) fn expire_requests(&mut self) {
        if self.cancel_at().is_none_or(|at| self.now >= at) {
            self.lose_all(|| Loss::new(Cause::Unconfirmed));
        }
        while let Some(&(_, ticket)) = self.requests.timers.first().filter(|it| it.0 <= self.now) {
            if self.requests.is_waiting(ticket) {
                let error = self.timed_out(ticket);
                self.reject(ticket, error);
            } else if self.requests.holding.contains(&ticket) {
                self.lose(ticket, Loss::new(Cause::Stalled));
            } else {
                self.requests.set_timer(ticket, None);
                if let Some(places) = self.requests.take_id(ticket) {
                    self.send_leave(places);
                }
            }
        }
    }

    fn timed_out(&self, ticket: Ticket) -> Error {
        let Entry { wish, was_queued, .. } = &*self.requests.entries[&ticket];
        if !self.is_attached() || self.status.endpoint.is_none() || !was_queued {
            return self.status.unavailable();
        }
        Error::Busy(Box::new(Busy { name: wish.wants[0].name.clone(), holder: None, position: 0 }))
    }

    /// Sends the waiters that have no place, and hands out grants.
    pub(super) fn advance_requests(&mut self) {
        self.requests.resend_at.take_if(|at| self.now >= *at);
        let (Some(lease), Some(cancel_at), true) =
            (self.status.lease, self.cancel_at(), self.is_attached())
        else {
            return;
        };
        let mut after = Unbounded;
        while self.requests.resend_at.is_none()
            && self.requests.window.has_room()
            && let Some(&ticket) = self.requests.unsent.range((after, Unbounded)).next()
        {
            self.send_enter(ticket);
            after = Excluded(ticket);
        }
        // Work that would be cancelled at once waits for the Ping, which is under way by then.
        if self.now < cancel_at.min(lease.confirmed_at + lease.ttl / 2) {
            while let Some(ticket) = self.requests.granted.pop_first() {
                let granted = self.requests.entry(ticket).grant.clone().expect("it was granted");
                self.requests.holding.insert(ticket);
                self.progress(ticket);
                self.report(ticket, Update::Granted { lease: lease.id, granted });
            }
        }
    }

    fn send_enter(&mut self, ticket: Ticket) {
        let requests = &mut self.requests;
        let Wish { wants, wait, plain_keys, label, kind, explain, .. } =
            requests.entry(ticket).wish.clone();
        // Commands with different ids may overtake each other, and these two have the same key.
        let mut taken = requests.leaving.values().flat_map(|places| &places.plain_names);
        if plain_keys && taken.any(|name| wants.iter().any(|want| want.name == name)) {
            return;
        }
        requests.last_id += 1;
        let (id, only_if_free) = (requests.last_id, wait == Some(Duration::ZERO));
        let entry = requests.entry(ticket);
        entry.id = Some(id);
        let explain = std::mem::take(&mut entry.needs_explain) || explain;
        requests.tickets.insert(id, ticket);
        requests.unsent.remove(&ticket);
        let enter =
            Enter { id, wants, only_if_free, plain_keys, label, kind: kind.into(), explain };
        requests.window.note_sent(&enter);
        self.send(Request::Enter(enter));
    }

    pub(super) fn requests_deadline(&self) -> Option<Duration> {
        let cancel_at = self.cancel_at().filter(|_| !self.requests.holding.is_empty());
        let timer = self.requests.timers.first().map(|(at, _)| *at);
        [cancel_at, timer, self.requests.resend_at].into_iter().flatten().min()
    }
}

/// Says what is wrong with a request that the cluster would refuse.
fn check(wish: &Wish) -> Result<(), String> {
    if !(1..=MAX_NAMES).contains(&wish.wants.len()) {
        return Err(format!("a request needs 1 to {MAX_NAMES} names, not {}", wish.wants.len()));
    }
    let size = size_bytes(&wish.wants);
    if size > MAX_REQUEST_BYTES {
        return Err(format!(
            "the names and values of a request may have {MAX_REQUEST_BYTES} bytes, not {size}"
        ));
    }
    for (index, want) in wish.wants.iter().enumerate() {
        let problem = if want.name.is_empty() {
            "a name must not be empty".to_owned()
        } else if wish.wants[..index].iter().any(|earlier| earlier.name == want.name) {
            "a request may have each name only once".to_owned()
        } else if want.limit == 0 {
            "the limit must be at least 1".to_owned()
        } else if !(1..=want.limit).contains(&want.weight) {
            format!("the weight must be from 1 to the limit of {}, not {}", want.limit, want.weight)
        } else if wish.plain_keys && want.limit > 1 {
            "only exclusive locks can have plain keys".to_owned()
        } else {
            continue;
        };
        return Err(format!("lock {}: {problem}", quoted(&want.name)));
    }
    check_label(&wish.label)
}

/// Says what is wrong with a label.
pub fn check_label(label: &str) -> Result<(), String> {
    match label.len() {
        ..=MAX_LABEL_BYTES => Ok(()),
        size => Err(format!("a label may have at most {MAX_LABEL_BYTES} bytes, not {size}")),
    }
}
