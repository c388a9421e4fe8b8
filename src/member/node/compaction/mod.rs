//! Removal of old data.
//!
//! - [`auto`]: compacts the key history automatically;
//! - [`when_full`]: compacts it before it fills the store;
//! - [`history`]: removes compacted history;
//! - [`log_purge`]: purges the Raft log.

pub(super) mod auto;
mod history;
pub(super) mod log_purge;
pub(super) mod when_full;
