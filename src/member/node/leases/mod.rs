//! Leases: their [`renewal`] in a [`batch`] and at a [`pace`], their [`expiry`], and reads of them.

mod batch;
mod expiry;
pub(super) mod pace;
pub(super) mod renewal;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::{Failure, Node};
use holdfast_state::machine::LeaseKeys;
use holdfast_state::types::LeaseId;

/// More leases are listed on another thread.
const MAX_LISTED_AT_ONCE: usize = 10_000;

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
        let mut scan = keys.then(|| LeaseKeys::new(id));
        let (lease, keys) = loop {
            {
                let machine = self.machine();
                let Some(lease) = machine.leases().get(id) else { return Ok(None) };
                let remaining = lease.deadline.since(point.now.max(machine.now()));
                let keys = scan.as_mut().map_or(Some(BTreeSet::new()), |it| it.step(&machine));
                if let Some(keys) = keys {
                    break ((lease.ttl_seconds, remaining), keys);
                }
            }
            tokio::task::yield_now().await;
        };
        let (granted_ttl_seconds, remaining) = lease;
        Ok(Some(LeaseInfo { granted_ttl_seconds, remaining, keys: keys.into_iter().collect() }))
    }

    /// All leases, ordered by the time at which they expire.
    pub async fn lease_list(&self) -> Result<Vec<LeaseId>, Failure> {
        self.read_barrier().await?;
        let list = match self.machine().leases() {
            few if few.len() <= MAX_LISTED_AT_ONCE => return Ok(few.ids_by_deadline().collect()),
            many => many.list_later(),
        };
        self.in_background(list).await
    }
}
