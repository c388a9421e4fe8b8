//! The operator's settings for etcd's Lock and Election services, and a count of the leases that the server
//! creates for calls without one.

use std::sync::Mutex;
use std::time::Duration;

use holdfast_base::clock::Clock;

/// `--holdfast-lease0`: for a call with lease 0, how long the server-created lease lives after the grant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Lease0 {
    /// For its TTL, without renewal.
    #[default]
    Etcd,
    /// As long as the call's connection and the key exist, and then for its TTL.
    Connection,
}

/// Which keys Unlock deletes: `--holdfast-unlock`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UnlockRule {
    /// Only the keys of places in queues.
    #[default]
    Strict,
    /// Any key.
    Etcd,
}

/// The operator's settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rules {
    pub lease0: Lease0,
    pub unlock: UnlockRule,
}

/// The interval between two warnings about leases that the server created.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Counts server-created leases and warns about them. The holder may be unaware of such a lease, and lose its lock
/// while it is still working.
#[derive(Default)]
pub struct ServerLeases {
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    created: u64,
    /// The time of the last warning, and the value of `created` then.
    last_warning: Option<(Duration, u64)>,
}

impl ServerLeases {
    /// How many leases were created since the member started.
    pub fn created(&self) -> u64 {
        self.lock().created
    }

    pub(super) fn count(&self, clock: &dyn Clock) {
        if let Some(since_warning) = self.record(clock.monotonic()) {
            tracing::warn!(
                calls = since_warning,
                "Lock or Campaign without a lease: the server created one, which is not renewed after \
                 the grant; pass a lease of your own and keep it alive"
            );
        }
    }

    /// Counts one lease. If it is time for a warning, returns how many there were since the last one.
    fn record(&self, now: Duration) -> Option<u64> {
        let mut counts = self.lock();
        counts.created += 1;
        let before = match counts.last_warning {
            Some((at, _)) if now.saturating_sub(at) < WARNING_INTERVAL => return None,
            Some((_, created)) => created,
            None => 0,
        };
        counts.last_warning = Some((now, counts.created));
        Some(counts.created - before)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lease_is_counted_and_a_warning_is_logged_once_a_minute() {
        let leases = ServerLeases::default();
        let at = Duration::from_secs;
        assert_eq!(leases.record(at(5)), Some(1));
        for second in 5..65 {
            assert_eq!(leases.record(at(second)), None);
        }
        assert_eq!(leases.record(at(65)), Some(61));
        assert_eq!(leases.record(at(66)), None);
        assert_eq!(leases.created(), 63);
    }
}
