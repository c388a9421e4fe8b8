//! How long entries took to apply: by operation for the metrics, and the last long one for the election timer.

use std::sync::Mutex;
use std::time::Duration;

use holdfast_base::metrics::{Attempts, Buckets};
use holdfast_base::sync::locked;
use holdfast_state_machine::Operation;

/// etcd's names for the operations, in the order of [`Operation`].
const OPERATIONS: [&str; 8] =
    ["Put", "DeleteRange", "Txn", "Compaction", "LeaseGrant", "LeaseRevoke", "Alarm", "Auth"];

#[derive(Debug)]
pub struct ApplyTimes {
    operations: [Attempts; OPERATIONS.len()],
    /// When the last long entry began and ended, by the monotonic clock.
    long_entry: Mutex<Option<(Duration, Option<Duration>)>>,
}

impl Default for ApplyTimes {
    fn default() -> ApplyTimes {
        ApplyTimes {
            operations: OPERATIONS.map(|_| Attempts::new(Buckets::APPLY)),
            long_entry: Mutex::default(),
        }
    }
}

impl ApplyTimes {
    pub(super) fn for_operation(&self, operation: Operation) -> &Attempts {
        &self.operations[operation as usize]
    }

    pub fn all(&self) -> impl Iterator<Item = (&'static str, &Attempts)> {
        OPERATIONS.into_iter().zip(&self.operations)
    }

    pub(super) fn record_long_entry(&self, began_at: Duration, ended_at: Option<Duration>) {
        *locked(&self.long_entry) = Some((began_at, ended_at));
    }

    /// Whether another member may be silent only because of a long entry. It may take twice as long as this member, and
    /// a leader of an earlier release then withholds its heartbeats for a little more than one `election_timeout`.
    pub fn explains_silence(&self, now: Duration, election_timeout: Duration) -> bool {
        let long_entry = *locked(&self.long_entry);
        long_entry.is_some_and(|(began_at, ended_at)| {
            ended_at.is_none_or(|at| now < at + at.saturating_sub(began_at) + 2 * election_timeout)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_state_machine::Command;

    #[test]
    fn a_long_entry_delays_an_election_only_for_a_time() {
        let (times, seconds) = (ApplyTimes::default(), Duration::from_secs);
        let explains = |now| times.explains_silence(seconds(now), seconds(1));
        assert!(!explains(0));
        times.record_long_entry(seconds(10), None);
        assert!(explains(13));
        times.record_long_entry(seconds(10), Some(seconds(13)));
        assert!(explains(17) && !explains(18));
    }

    #[test]
    fn a_command_is_counted_under_the_name_of_its_operation() {
        use Operation::*;
        for operation in [Put, DeleteRange, Txn, Compaction, LeaseGrant, LeaseRevoke, Alarm, Auth] {
            assert_eq!(OPERATIONS[operation as usize], format!("{operation:?}"));
        }
        assert_eq!(Command::Compact { revision: 1 }.operation(), Some(Compaction));
        let unlock = Command::Unlock { key: "m/1".into(), client: String::new() };
        assert_eq!(unlock.operation(), Some(Txn));
        assert_eq!(Command::Tick.operation(), None);
    }
}
