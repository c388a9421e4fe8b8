//! The address that a client prefers: the first one of its first endpoint, in its own order.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::sleep;

use super::Session;
use crate::link::Connection;
use crate::route::UNRESOLVED;

/// A name may lack a member while that restarts, and have a new address for it afterwards.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(15);
/// The interval doubles up to this while the answer stays the same, so that a fleet does not burden its name server.
const MAX_LOOKUP_INTERVAL: Duration = Duration::from_secs(300);

impl Session {
    /// Whether the client prefers another address than that of `connection`. It prefers none among proxies, which choose
    /// the member themselves, and none that has stalled lately.
    pub(super) fn is_away(&self, connection: &Connection) -> bool {
        if self.setup.has_listed_order || self.may_be_proxied() {
            return false;
        }
        let (addresses, first) = (&self.route.dialer.addresses, &self.urls()[0]);
        addresses.note_reached(connection.address);
        let preferred = addresses.preferred(first);
        (connection.url != *first || preferred.is_some_and(|it| it != connection.address))
            && !addresses.is_avoided(first, preferred.unwrap_or(UNRESOLVED))
    }

    /// Looks the first endpoint up again and again, once that has had several addresses.
    pub(super) async fn follow_first_name(&self) {
        if self.setup.has_listed_order {
            return;
        }
        let (dialer, mut has_had_several) = (&self.route.dialer, false);
        let mut schedule = Schedule::default();
        loop {
            sleep(LOOKUP_INTERVAL).await;
            let first = &self.urls()[0];
            has_had_several |= dialer.addresses.count(first) > 1;
            // Each new connection looks the name up too, and may have found a change.
            schedule.note_answer(dialer.addresses.known(first));
            if has_had_several && schedule.is_due() {
                // After a failure, the previous answer stays in use.
                _ = dialer.look_up(first).await;
            }
        }
    }
}

/// When to look a name up, in steps of [`LOOKUP_INTERVAL`].
#[derive(Default)]
struct Schedule {
    answer: BTreeSet<SocketAddr>,
    interval: Duration,
    waited: Duration,
}

impl Schedule {
    fn note_answer(&mut self, answer: BTreeSet<SocketAddr>) {
        if answer != self.answer {
            (self.answer, self.interval) = (answer, LOOKUP_INTERVAL);
        }
    }

    /// Takes one step.
    fn is_due(&mut self) -> bool {
        self.waited += LOOKUP_INTERVAL;
        let is_due = self.waited >= self.interval;
        if is_due {
            self.waited = Duration::ZERO;
            self.interval = (2 * self.interval).clamp(LOOKUP_INTERVAL, MAX_LOOKUP_INTERVAL);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookups_slow_down_until_the_answer_changes() {
        let mut schedule = Schedule::default();
        let mut seconds_until_lookup = |port| {
            let steps = (1..).find(|_| {
                schedule.note_answer([SocketAddr::from(([10, 0, 0, 1], port))].into());
                schedule.is_due()
            });
            steps.unwrap() * LOOKUP_INTERVAL.as_secs()
        };
        let ports = [1, 1, 1, 1, 1, 1, 1, 2, 2];
        assert_eq!(ports.map(&mut seconds_until_lookup), [15, 30, 60, 120, 240, 300, 300, 15, 30]);
    }
}
