//! Why a session wants a new stream, and how urgently.
//!
//! The machine of a [`Client`](crate::Client) does not order a connection. It has a [`Need`], and keeps its present
//! stream until the client has found another. Only then does the epoch rise. The machine of [`Machine::new`] behaves as
//! if a stream at the next endpoint were always found at once.

use std::time::Duration;

use super::connection::is_final;
use super::{Action, Machine, Settings};
use crate::error::Error;
use crate::pb::holdfast::Reason;

/// The size of the smallest cluster that outlasts a member. Fewer addresses may be proxies.
pub(crate) const FEWEST_MEMBERS: usize = 3;
/// When a member fails, all its clients connect at once, and further attempts would only add to that load.
const MAX_HEAD_START: Duration = Duration::from_secs(4);
/// Waiters are removed if their client stays away for 3 s.
const MAX_WAITING_HEAD_START: Duration = Duration::from_secs(2);
/// A healthy member needs this long on a busy machine.
const MIN_HEAD_START: Duration = Duration::from_millis(100);
/// A client without holds adds an attempt at least every 16 s, in case the others hang for good.
const MAX_DOUBLINGS: usize = 3;
/// A client that finds no other member in this time stays.
const MOVE_TIME: Duration = Duration::from_secs(5);
/// A client obeys so many moves for balance in a row, and one more after each refill. Its addresses may all lead to the
/// same member.
const MAX_MOVES: u32 = 3;
const MOVE_REFILL: Duration = Duration::from_secs(300);
/// A client receives no news of its locks while it rests.
const MAX_REST: Duration = Duration::from_secs(4);
/// A client that is asked to stay waits at most so much longer, because its own connection may be the cause.
const MAX_STAY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// There is no session yet.
    Open,
    /// There is no stream, or a slow one without holds.
    Attach,
    /// Holds depend on a slow stream.
    Replace,
    /// The member has asked the client to leave.
    Move,
    /// The stream's token cannot enter the requests that wait, or is from a former password.
    Login,
}

/// An input about the choice of a stream.
pub(crate) enum Routing {
    /// Offers a stream, which [`Action::Connect`] takes. If it `only_keeps`, its token cannot enter requests.
    Found { endpoint: usize, only_keeps: bool },
    /// An attempt has failed before it was ready, or has used up its head start.
    Missed { endpoint: usize, error: Error },
    /// The member of this attempt asks the client to leave.
    Move { attempt: u64, is_stopping: bool },
    /// If the stream of this attempt breaks, the clients of its member should attach over this time.
    Spread { attempt: u64, spread: Duration },
    /// Whether the cluster has no quorum without the member of this attempt.
    Stay { attempt: u64, is_needed: bool },
    /// Asks for one attempt to replace the token of an attached stream.
    NewPassword,
}

#[derive(Debug, Default)]
pub(super) struct Needs {
    /// Whether the caller searches for streams.
    pub are_served: bool,
    has_listed_order: bool,
    /// From then on, the client has all its moves again.
    pub moves_refilled_at: Duration,
    /// Whether the pause before the next stream is only for the sake of other clients.
    pub is_resting: bool,
    pub stream: StreamState,
}

/// The state that ends with a stream.
#[derive(Debug, Default)]
pub(super) struct StreamState {
    pub is_overdue: bool,
    pub only_keeps: bool,
    has_old_password: bool,
    move_until: Duration,
    spread: Duration,
    stays: bool,
}

impl Machine {
    /// A machine whose caller serves [`Machine::need`].
    pub(crate) fn with_search(settings: Settings, has_listed_order: bool) -> Machine {
        let needs = Needs { are_served: true, has_listed_order, ..Needs::default() };
        Machine { needs, ..Machine::new(settings) }
    }

    pub(crate) fn need(&self) -> Option<Need> {
        let stream = &self.needs.stream;
        if stream.is_overdue && self.requests.has_holders() {
            Some(Need::Replace)
        } else if stream.is_overdue || self.is_searching() {
            Some(if self.status.lease.is_some() { Need::Attach } else { Need::Open })
        } else if !self.is_attached() {
            None
        } else if self.now < stream.move_until {
            Some(Need::Move)
        } else {
            let is_blocked = stream.only_keeps && self.requests.has_unsent();
            (is_blocked || stream.has_old_password).then_some(Need::Login)
        }
    }

    /// Whether the session lacks a stream, and no hold depends on finding one soon.
    pub(crate) fn is_patient(&self) -> bool {
        matches!(self.need(), Some(Need::Open | Need::Attach)) && !self.requests.has_holders()
    }

    /// How long the latest of the `running` attempts has before another one joins them.
    pub(crate) fn head_start(&self, running: usize, addresses: usize) -> Duration {
        let cancel_at = self.cancel_at().filter(|_| self.requests.has_holders());
        let (Some(lease), Some(cancel_at)) = (self.status.lease, cancel_at) else {
            let first = self.first_answer_timeout().min(MAX_WAITING_HEAD_START);
            return first * (1 << running.saturating_sub(2).min(MAX_DOUBLINGS));
        };
        let has_met_silence = self.needs.stream.is_overdue || running > 1;
        let wanted = if addresses < FEWEST_MEMBERS && has_met_silence {
            // A proxy gives every third attempt to the member that hangs. A dozen fit into the time that remains.
            lease.ttl / 50
        } else {
            (cancel_at.saturating_sub(self.now) / 2).max(lease.ttl / 16)
        };
        let longest =
            if self.requests.has_waiters() { MAX_WAITING_HEAD_START } else { MAX_HEAD_START };
        wanted.min(self.settings.answer_timeout.unwrap_or(longest)).clamp(MIN_HEAD_START, longest)
    }

    /// As [`Machine::handle`].
    pub(crate) fn route(&mut self, now: Duration, routing: Routing) -> Vec<Action> {
        self.begin_step(now);
        match routing {
            Routing::Found { endpoint, only_keeps } if self.need().is_some() => {
                self.switch_to(endpoint);
                self.needs.stream.only_keeps = only_keeps;
            }
            Routing::Missed { endpoint, error } => self.missed(endpoint, error),
            Routing::Move { attempt, is_stopping } if self.is_current(attempt) => {
                self.asked_to_move(is_stopping)
            }
            Routing::Spread { attempt, spread } if self.is_current(attempt) => {
                self.needs.stream.spread = spread.min(MAX_REST)
            }
            Routing::Stay { attempt, is_needed } if self.is_current(attempt) => {
                self.needs.stream.stays = is_needed
            }
            Routing::NewPassword => self.needs.stream.has_old_password = self.is_attached(),
            Routing::Found { .. }
            | Routing::Move { .. }
            | Routing::Spread { .. }
            | Routing::Stay { .. } => {}
        }
        self.end_step()
    }

    /// How long to *rest* before attaching if the stream breaks now. The clients of a lost member then arrive in the order
    /// of their renewals, and none later than its renewal was due.
    pub(super) fn rest(&self) -> Duration {
        if self.requests.expects_answer() || self.requests.is_relaxing() || self.is_closing() {
            return Duration::ZERO;
        }
        let (Some(lease), Some(ping_at), Some(cancel_at)) =
            (self.status.lease, self.ping_deadline(), self.cancel_at())
        else {
            return Duration::ZERO;
        };
        let period = lease.ttl / 3;
        let latest = ping_at.min(cancel_at.saturating_sub(period));
        let part = self.needs.stream.spread.min(period).div_duration_f64(period);
        latest.saturating_sub(self.now).mul_f64(part)
    }

    /// Postpones the `usual` deadline for an answer if no other member could answer sooner. A tenth of the TTL remains
    /// for another connection.
    pub(super) fn stay_until(&self, usual: Duration) -> Duration {
        let is_automatic = self.settings.answer_timeout.is_none();
        let stays = self.needs.stream.stays && is_automatic && !self.is_closing();
        let (true, Some(lease), Some(cancel_at)) = (stays, self.status.lease, self.cancel_at())
        else {
            return usual;
        };
        let latest = cancel_at.saturating_sub(lease.ttl / 10);
        latest.clamp(usual, usual.saturating_add(MAX_STAY))
    }

    /// The refusal of an attempt never ends a stream that has holds.
    fn missed(&mut self, endpoint: usize, error: Error) {
        let is_refused = is_final(&error, &self.status) || error.reason() == Reason::SessionEnded;
        self.needs.stream.has_old_password = false;
        match self.need() {
            Some(Need::Login) if is_refused => self.refuse_unsent(&error),
            Some(Need::Open | Need::Attach) if is_refused => self.fail_at(endpoint, error),
            Some(Need::Open | Need::Attach | Need::Replace) => self.note_failure(endpoint, &error),
            Some(Need::Login | Need::Move) | None => {}
        }
    }

    fn asked_to_move(&mut self, is_stopping: bool) {
        let needs = &mut self.needs;
        let refilled_at = needs.moves_refilled_at.max(self.now) + MOVE_REFILL;
        if is_stopping {
            needs.moves_refilled_at = Duration::ZERO;
        } else if needs.has_listed_order || refilled_at > self.now + MOVE_REFILL * MAX_MOVES {
            return;
        } else {
            needs.moves_refilled_at = refilled_at;
        }
        needs.stream.move_until = self.now + MOVE_TIME;
    }
}
