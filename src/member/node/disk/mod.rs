//! Protects the member from its disk.
//!
//! - [`space`]: refuses writes before the disk is full;
//! - [`stall`]: a disk that hangs;
//! - [`followers`]: a leader whose quorum includes a full disk.

mod followers;
pub(super) mod space;
pub(super) mod stall;

use std::sync::Arc;

use crate::node::leadership::Leadership;
use crate::node::replica::Replica;

/// Moves the leadership away from a disk that is full or stalled.
pub(super) struct DiskGuard {
    replica: Arc<Replica>,
    leadership: Arc<Leadership>,
}

impl DiskGuard {
    pub fn new(replica: Arc<Replica>, leadership: Arc<Leadership>) -> DiskGuard {
        DiskGuard { replica, leadership }
    }
}
