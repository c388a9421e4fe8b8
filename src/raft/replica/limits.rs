//! The limits that a member is configured with.

use std::time::Duration;

/// The limits for requests, and the server's own timeouts.
#[derive(Debug, Clone)]
pub struct Limits {
    pub max_request_bytes: usize,
    /// For each list in a transaction.
    pub max_txn_ops: usize,
    pub min_lease_ttl_seconds: i64,
    /// The timeout for calls that need the cluster. Like in etcd: five seconds plus two election timeouts.
    pub call_timeout: Duration,
    pub election_timeout: Duration,
    /// The maximum size of keys, history and leases. `None`: unlimited.
    pub quota_bytes: Option<u64>,
    /// The maximum size of keys, history and leases that fits in this member's memory, if known.
    pub memory_bytes: Option<u64>,
    /// The maximum memory usage of this member's process.
    pub process_bytes: Option<u64>,
    /// The memory of its machine or container.
    pub total_bytes: Option<u64>,
}
