//! Leases: their [`renewal`] in a [`batch`], their [`expiry`], and reads of them.

mod batch;
mod expiry;
pub(super) mod renewal;

use std::time::Duration;

use bytes::Bytes;

use super::{Failure, Node};
use crate::types::LeaseId;

/// A lease, as returned by `TimeToLive`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseInfo {
    pub granted_ttl_seconds: i64,
    pub remaining: Duration,
    /// Empty unless requested.
    pub keys: Vec<Bytes>,
}

impl Node {
    /// The TTL and the remaining time of lease `id`, with its keys if `keys` is true. `None` if it does not exist.
    pub async fn lease_info(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseInfo>, Failure> {
        let point = self.read_point().await?;
        let machine = self.machine();
        Ok(machine.leases().get(id).map(|lease| LeaseInfo {
            granted_ttl_seconds: lease.ttl_seconds,
            remaining: lease.deadline.since(point.now.max(machine.now())),
            keys: if keys { lease.keys.iter().cloned().collect() } else { Vec::new() },
        }))
    }

    /// All leases, ordered by the time at which they expire.
    pub async fn lease_list(&self) -> Result<Vec<LeaseId>, Failure> {
        self.read_barrier().await?;
        Ok(self.machine().leases().ids_by_deadline().collect())
    }
}
