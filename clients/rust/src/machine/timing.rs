//! When a session renews, when an answer is late, and how a search is paced.
//!
//! These times decide only when to send. Safety depends on [`Lease::until`](super::Lease::until) alone.
//! `docs/reference/session-specification.md` has the same rules for all languages.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use super::Machine;

/// A longer TTL counts as this one, so that a waiter still notices a member that hangs.
const MAX_CLOCK_TTL: Duration = Duration::from_secs(60);
/// A proxy may give each call to another member, so a check proves nothing there. While a command has had no answer at
/// all, a renewal tests the stream this often instead, and has this long for its answer. So has a Close anywhere.
pub(crate) const PROXIED_ANSWER_TIME: Duration = Duration::from_secs(2);
/// The time for an attempt to connect, and again for its answer. In a reconnect storm, a whole fleet waits in the
/// members' queues. If each client gave up before its turn, the members would serve only connections that have closed.
pub(super) const ATTEMPT_TIME: Duration = Duration::from_secs(60);
/// The shortest hedging delay and backoff. A healthy member needs this long on a busy machine.
const MIN_DELAY: Duration = Duration::from_millis(100);
/// The first hedging delay without holds. Waiters are removed if their client stays away for 3 s.
const FIRST_IDLE_DELAY: Duration = Duration::from_secs(2);
/// The longest hedging delay without holds, and so their longest backoff.
const MAX_IDLE_DELAY: Duration = Duration::from_secs(10);

/// How long before the lease can end its work must stop, for a granted TTL.
#[derive(Clone)]
pub(crate) struct Grace {
    for_ttl: Arc<dyn Fn(Duration) -> Duration + Send + Sync>,
    /// Whether the caller stops the work itself. Its holds then last as long as the lease, so that it can follow a
    /// renewal that comes while the work stops.
    is_supervised: bool,
}

impl Grace {
    pub fn new(for_ttl: impl Fn(Duration) -> Duration + Send + Sync + 'static) -> Grace {
        Grace { for_ttl: Arc::new(for_ttl), is_supervised: false }
    }

    pub fn supervised(self) -> Grace {
        Grace { is_supervised: true, ..self }
    }

    /// How long before the end of the lease the library cancels its holds.
    pub fn for_ttl(&self, ttl: Duration) -> Duration {
        if self.is_supervised { Duration::ZERO } else { (self.for_ttl)(ttl) }
    }
}

impl fmt::Debug for Grace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Grace")
    }
}

/// `pause` less up to a quarter. The `seed` differs among clients that fail together.
pub(crate) fn with_jitter(pause: Duration, seed: impl Hash) -> Duration {
    pause - part_of(pause / 4, seed)
}

fn part_of(whole: Duration, seed: impl Hash) -> Duration {
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    whole * (hasher.finish() % 1024) as u32 / 1024
}

impl Machine {
    fn clock_ttl(&self) -> Duration {
        self.ttl.min(MAX_CLOCK_TTL)
    }

    /// A part of `whole` that differs among clients, and from one time to the next.
    pub(super) fn random_part(&self, whole: Duration) -> Duration {
        let lease = self.status.lease.map(|lease| lease.id);
        part_of(whole, (whole, self.now, lease, &self.settings.owner))
    }

    /// When the work of the holders must stop. `None` if there is no such work.
    pub(super) fn stop_at(&self) -> Option<Duration> {
        let lease = self.status.lease.filter(|_| self.requests.has_holders())?;
        Some(lease.until().saturating_sub((self.grace.for_ttl)(lease.ttl)))
    }

    fn remaining(&self) -> Option<Duration> {
        self.stop_at()?.checked_sub(self.now)
    }

    /// When an attempt that began at `dialled_at` has used two thirds of the time that the holds had left. Its
    /// connection may be dead, so it then frees its address. `None` just before the holds end, when further attempts
    /// would only add load.
    pub(super) fn stale_at(&self, dialled_at: Duration) -> Option<Duration> {
        let remaining = self.remaining().filter(|it| *it >= self.clock_ttl() / 40)?;
        let stop_at = self.now + remaining;
        Some(stop_at - (stop_at - dialled_at) / 3)
    }

    pub(super) fn renewal_interval(&self) -> Duration {
        let waiting = self.settings.waiting_ping_interval.filter(|_| self.requests.has_waiters());
        let options = self.settings.ping_interval.into_iter().chain(waiting);
        options.fold(self.clock_ttl() / 4, Duration::min)
    }

    /// Follows each renewal, which was sent at `sent_at`. After an Attach or a stall, it moves one Ping to a random
    /// earlier time, because clients that renew together would also notice a hung member together. It waits for a quick
    /// answer, so a slow cluster gets no further Ping.
    pub(super) fn draw_ping_jitter(&mut self, sent_at: Duration) {
        let interval = self.renewal_interval();
        let left = (sent_at + interval).saturating_sub(self.now);
        let is_slow = left < interval / 2;
        let is_due = std::mem::replace(&mut self.connection.may_be_in_step, is_slow) && !is_slow;
        self.connection.ping_jitter = if is_due { self.random_part(left) } else { Duration::ZERO };
    }

    /// When the Ping after this confirmed renewal is due.
    pub(super) fn renewal_after(&self, confirmed_at: Duration) -> Duration {
        let usual =
            confirmed_at + self.renewal_interval().saturating_sub(self.connection.ping_jitter);
        match self.connection.expecting_since.filter(|_| self.may_be_proxied()) {
            Some(since) => {
                usual.min((since + PROXIED_ANSWER_TIME / 2).max(confirmed_at + PROXIED_ANSWER_TIME))
            }
            None => usual,
        }
    }

    /// When the answer to a question is late. A cluster that was slow before gets twice its last time.
    pub(super) fn late_after(&self, asked_at: Duration) -> Duration {
        // Holds need the rest of their time for a search.
        let most = match self.requests.has_holders() {
            true => self.clock_ttl() / 3,
            false if self.is_closing() => Duration::ZERO,
            false => ATTEMPT_TIME,
        };
        let grown = most.min(2 * self.connection.last_answer_time);
        let limit = self.settings.answer_timeout.unwrap_or(self.clock_ttl() / 6);
        let usual = asked_at.saturating_add(limit.max(grown));
        let is_hurried =
            self.may_be_proxied() && self.settings.answer_timeout.is_none() || self.is_closing();
        match self.connection.expecting_since.filter(|_| is_hurried) {
            Some(since) => usual.min(asked_at.max(since) + PROXIED_ANSWER_TIME.max(grown)),
            None => usual,
        }
    }

    /// How long the latest attempt has before another one joins it, in a search that has `lasted` so long.
    pub(super) fn hedging_delay(&self, lasted: Duration) -> Duration {
        let option = self.settings.answer_timeout.unwrap_or(Duration::MAX);
        let delay = match self.remaining() {
            Some(remaining) => option.min(remaining / 3),
            None => lasted.clamp(option.min(FIRST_IDLE_DELAY), MAX_IDLE_DELAY),
        };
        delay.max(MIN_DELAY)
    }

    /// The pause after a round of failures.
    pub(super) fn backoff(&self, lasted: Duration) -> Duration {
        let pause = lasted.max(MIN_DELAY).min(self.clock_ttl() / 3).min(self.hedging_delay(lasted));
        pause - self.random_part(pause / 4)
    }
}
