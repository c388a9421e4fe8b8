//! When the session checks whether its member has stalled. The module `stall` performs the check.
//!
//! A check is due when a command has no response, or when a waiter misses its heartbeats. It is for the session's stream,
//! or during a search for the newest attempt. Holders that wait for nothing cause none, and keep the clock of `timing`.

use std::time::Duration;

use super::{Machine, Need, Order};

/// How long a call or a command waits for any response before its first check.
pub(crate) const CHECK_AFTER: Duration = Duration::from_millis(500);
/// The same for a waiter, which gets a heartbeat after each quiet second.
const SILENCE: Duration = Duration::from_millis(1_500);

#[derive(Debug)]
pub(super) struct Checks {
    /// The attempt whose check runs, unless that attempt has ended.
    running: Option<u64>,
    /// Both waits count from here at the earliest.
    restarted_at: Duration,
    /// For a command. Each check doubles it, until there is a new command.
    patience: Duration,
    /// For a waiter. Each check doubles it, because members of the previous release send no heartbeats. A heartbeat
    /// resets it, and so does a new command: a busy session has no quiet second, and so gets none.
    silence: Duration,
    /// Since when a waiter has had no message.
    waiting_since: Option<Duration>,
}

impl Default for Checks {
    fn default() -> Checks {
        Checks {
            running: None,
            restarted_at: Duration::ZERO,
            patience: CHECK_AFTER,
            silence: SILENCE,
            waiting_since: None,
        }
    }
}

impl Machine {
    /// The member of the session's stream has sent a message.
    pub(super) fn note_message(&mut self) {
        (self.connection.expecting_since, self.checks.waiting_since) = (None, None);
    }

    pub(super) fn note_heartbeat(&mut self, attempt: u64) {
        if self.stream_id() == Some(attempt) {
            self.note_message();
            self.checks.silence = SILENCE;
        }
    }

    pub(super) fn note_command(&mut self) {
        self.checks.silence = SILENCE;
        if std::mem::replace(&mut self.checks.patience, CHECK_AFTER) > CHECK_AFTER {
            self.checks.restarted_at = self.now;
        }
    }

    /// With a `winner`, the member of `attempt` has stalled, and that of this endpoint is healthy.
    pub(super) fn checked(&mut self, attempt: u64, winner: Option<usize>) {
        if !self.is_running(attempt) {
            return;
        }
        self.checks.running.take_if(|it| *it == attempt);
        self.checks.restarted_at = self.now;
        let Some(winner) = winner else { return };
        match &self.connection.stream {
            Some(stream) if stream.id == attempt && !stream.is_late => {
                self.note_late("it has stalled".to_owned());
            }
            _ => self.search.resume(self.now),
        }
        self.search.give_turn_to(winner);
    }

    fn is_running(&self, attempt: u64) -> bool {
        self.stream_id() == Some(attempt) || self.search.has(attempt)
    }

    /// The attempt to check, and when it began. `None` while a check runs.
    fn subject(&self) -> Option<(u64, Duration)> {
        if self.checks.running.is_some_and(|attempt| self.is_running(attempt)) {
            return None;
        }
        match self.need() {
            Some(Need::Open | Need::Attach) => self.search.newest(),
            _ => self.connection.stream.as_ref().map(|stream| (stream.id, stream.adopted_at)),
        }
    }

    /// When a check is due for a command, and for a waiter.
    fn check_times(&self) -> [Option<Duration>; 2] {
        let Some((_, began)) = self.subject() else { return [None; 2] };
        let Checks { restarted_at, patience, silence, waiting_since, .. } = self.checks;
        [(self.connection.expecting_since, patience), (waiting_since, silence)]
            .map(|(since, wait)| since?.max(began).max(restarted_at).checked_add(wait))
    }

    pub(super) fn check_deadline(&self) -> Option<Duration> {
        self.check_times().into_iter().flatten().min()
    }

    /// Orders a check if one is due.
    pub(super) fn advance_checks(&mut self) {
        let (now, since) = (self.now, &mut self.checks.waiting_since);
        *since = self.requests.has_waiters().then(|| since.unwrap_or(now));
        let [is_unanswered, is_silent] =
            self.check_times().map(|at| at.is_some_and(|at| now >= at));
        let Some((attempt, _)) = self.subject().filter(|_| is_unanswered || is_silent) else {
            return;
        };
        let checks = &mut self.checks;
        checks.running = Some(attempt);
        checks.patience = checks.patience.saturating_mul(1 + u32::from(is_unanswered));
        checks.silence = checks.silence.saturating_mul(1 + u32::from(is_silent));
        self.orders.push(Order::Check(attempt));
    }
}
