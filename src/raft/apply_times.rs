//! Metrics: how long entries took to apply, by operation.

use crate::machine::Operation;
use crate::metrics::{APPLY_BOUNDS_US, Attempts};

/// etcd's names for the operations, in the order of [`Operation`].
const OPERATIONS: [&str; 8] =
    ["Put", "DeleteRange", "Txn", "Compaction", "LeaseGrant", "LeaseRevoke", "Alarm", "Auth"];

#[derive(Debug)]
pub struct ApplyTimes([Attempts; OPERATIONS.len()]);

impl Default for ApplyTimes {
    fn default() -> ApplyTimes {
        ApplyTimes(OPERATIONS.map(|_| Attempts::new(APPLY_BOUNDS_US)))
    }
}

impl ApplyTimes {
    pub(super) fn for_operation(&self, operation: Operation) -> &Attempts {
        &self.0[operation as usize]
    }

    pub fn all(&self) -> impl Iterator<Item = (&'static str, &Attempts)> {
        OPERATIONS.into_iter().zip(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Command;

    #[test]
    fn a_command_is_counted_under_the_name_of_its_operation() {
        use Operation::*;
        for operation in [Put, DeleteRange, Txn, Compaction, LeaseGrant, LeaseRevoke, Alarm, Auth] {
            assert_eq!(OPERATIONS[operation as usize], format!("{operation:?}"));
        }
        assert_eq!(Command::Compact { revision: 1 }.operation(), Some(Compaction));
        assert_eq!(Command::Unlock { key: "m/1".into() }.operation(), Some(Txn));
        assert_eq!(Command::Tick.operation(), None);
    }
}
