//! Leases: their [`renewal`] in a [`batch`] and at a [`pace`], their [`expiry`], and reads of them.

mod batch;
mod expiry;
pub(super) mod pace;
pub(super) mod renewal;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use crate::propose::Proposer;
use holdfast_base::types::LeaseId;
use holdfast_forwarding::read_index::Reader;
use holdfast_raft::replica::{Failure, Replica};
use holdfast_state_machine::LeaseKeys;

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

/// Renews, expires and reads leases.
pub struct Leases {
    pub(crate) replica: Arc<Replica>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) renewals: renewal::Renewals,
    /// Wakes the lessor, because a lease may end earlier than expected, or this member has become the leader.
    pub(crate) lessor: Arc<Notify>,
    /// Held by the one scan of keys that takes several steps. Many at once would all end late, and fill the memory.
    pub(crate) scan_turn: tokio::sync::Mutex<()>,
}

impl Leases {
    /// The TTL and the remaining time of lease `id`, with its keys if `keys` is true. `None` if it does not exist.
    pub async fn lease_info(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseInfo>, Failure> {
        let point = self.reader.read_point().await?;
        let is_long = keys && LeaseKeys::needs_steps(id, &self.replica.machine());
        let _turn = if is_long { Some(self.scan_turn.lock().await) } else { None };
        let mut scan = keys.then(|| LeaseKeys::new(id));
        let (lease, keys) = loop {
            {
                let machine = self.replica.machine();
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
        self.reader.read_barrier().await?;
        let list = match self.replica.machine().leases() {
            few if few.len() <= MAX_LISTED_AT_ONCE => return Ok(few.ids_by_deadline().collect()),
            many => many.list_later(),
        };
        self.replica.in_background(list).await
    }
}
