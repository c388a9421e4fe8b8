//! Protects the member and its clients from its disk. `raft/replica/` measures its free space, and detects a stall.
//!
//! - [`growth`]: what is refused while the leader or a majority is low;
//! - [`guard`]: takes the member out of service while its disk keeps it from following the cluster.
//!
//! `leadership/rank.rs` moves the leadership away from such disks.

pub(super) mod growth;
mod guard;

pub(super) use guard::DiskGuard;
