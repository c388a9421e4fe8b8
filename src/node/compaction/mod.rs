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

use std::sync::Arc;

use crate::memory::Memory;
use holdfast_forwarding::proposals::Router;
use holdfast_raft::replica::Replica;

/// Compacts the key history and purges the log.
pub struct Compactor {
    pub(crate) replica: Arc<Replica>,
    pub(crate) router: Arc<Router>,
    pub(crate) memory: Arc<Memory>,
}
